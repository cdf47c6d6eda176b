"""Each field of the core's shared state is changed only by the module that owns it.

The owners are the "Owner" lines in `repl/core/state/volume_state.py`. The writers are derived from
the source of the core. A change is an assignment, a `del`, or a call that changes a container.

A feature owns the fields in its `state.py`, and the worker sees only the object at its front.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest

from repl.core.state.feature import Feature
from tests.core.pair_of_cores import Pair

ROOT = Path(__file__).resolve().parents[2]
CORE = ROOT / "repl/core"
STATE = "state/volume_state.py"
#: The methods that give the fields their first values.
DECLARING = ("__init__", "reset_connection")
CHANGING_CALLS = re.compile(
    r"add|(append|extend|pop)(left)?|popitem|insert|remove|discard|clear|setdefault|(\w+_)?update"
)
#: The core's names for a `VolumeState`. They tell it from a `Peer` where both have a field.
VOLUMES = {"volume", "_volume", "state"}
#: Names of other objects that have a field named like one of the state's.
STRANGERS = {"box", "command", "commit", "outbox", "reported", "seen"}
#: The core's names for the object that a feature's `state.py` declares.
FEATURE_STATES = {"state", "sizes", "holder", "verify", "snapshots", "health"}


class Change(NamedTuple):
    #: `Class.field`, followed by the attribute if the change is to an object in that field.
    target: str
    module: str
    line: int


@cache
def owners() -> dict[str, str]:
    """Return the owner of each `Class.field`: a path below the core, "none", or "" if unstated."""
    text = (CORE / STATE).read_text()
    stated = {
        number: match[1]
        for number, line in enumerate(text.splitlines(), 1)
        if (match := re.match(r" +# Owner: (none|\S+\.py)", line))
    }
    found = {}
    for name, function in functions(ast.parse(text)):
        if name in ("VolumeState", "Peer") and function.name in DECLARING:
            for node in ast.walk(function):
                path = dotted(node, {})
                if len(path) == 2 and path[0] == "self" and is_stored(node):
                    above = [line for line in stated if function.lineno < line < node.lineno]
                    found[f"{name}.{path[1]}"] = stated[max(above)] if above else ""
    return found


def functions(tree: ast.Module) -> Iterator[tuple[str, ast.FunctionDef]]:
    """Yield each outermost function with the name of its class, or with ""."""
    for node in tree.body:
        name, body = (node.name, node.body) if isinstance(node, ast.ClassDef) else ("", [node])
        yield from ((name, each) for each in body if isinstance(each, ast.FunctionDef))


def is_stored(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load)


def dotted(node: ast.AST, aliases: dict[str, list[str]]) -> list[str]:
    """Return the names in an expression such as `a.b[c].d`, with local aliases resolved."""
    if isinstance(node, ast.Name):
        return aliases.get(node.id, [node.id])
    if isinstance(node, ast.Attribute):
        return [*dotted(node.value, aliases), node.attr]
    if isinstance(node, ast.Subscript):
        return [*dotted(node.value, aliases), "[]"]
    return ["?"]


def aliases_in(function: ast.FunctionDef) -> dict[str, list[str]]:
    """Return the local names that stand for an attribute, as after `queue = peer.awaiting`."""
    found: dict[str, list[str]] = {}
    for node in ast.walk(function):
        if isinstance(node, ast.Assign):
            names, values = node.targets[0], node.value
            pairs = [(names, values)]
            if isinstance(names, ast.Tuple) and isinstance(values, ast.Tuple):
                pairs = list(zip(names.elts, values.elts, strict=True))
            for name, value in pairs:
                if isinstance(name, ast.Name) and isinstance(value, ast.Attribute):
                    found[name.id] = dotted(value, found)
    return found


def target_of(path: list[str], self_class: str) -> str:
    """Return the `Change.target` for a path whose last attribute is changed, or ""."""
    while path[-1] == "[]":
        path = path[:-1]
    for index in (len(path) - 1, len(path) - 2):
        if index < 1 or path[index - 1].lstrip("_") in STRANGERS:
            continue
        holder, field = path[index - 1 : index + 1]
        classes = ["VolumeState"] if holder in VOLUMES else ["Peer", "VolumeState"]
        for name in [self_class] if holder == "self" else classes:
            if f"{name}.{field}" in owners():
                return ".".join([name, *path[index:]])
    return ""


def changes_in(module: str, text: str) -> Iterator[Change]:
    """Yield the changes of the shared state in the text of one module."""
    for name, function in functions(ast.parse(text)):
        if module == STATE and function.name in DECLARING:
            continue
        aliases = aliases_in(function)
        for node in ast.walk(function):
            if is_stored(node):
                target = target_of(dotted(node, aliases), name)
            elif isinstance(node, ast.AugAssign) and isinstance(node.value, ast.List | ast.Set):
                target = target_of(dotted(node.target, aliases), name)
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
                is_changing = CHANGING_CALLS.fullmatch(node.func.attr)
                target = target_of(dotted(node.func.value, aliases), name) if is_changing else ""
                if owners().get(".".join(target.split(".")[:2])) == "none":
                    continue  # an operation of that object, not of a container
            else:
                continue
            if target and not target.startswith("VolumeState.outbox."):
                yield Change(target, module, node.lineno)


@cache
def changes() -> list[Change]:
    return [
        change
        for path in sorted(CORE.rglob("*.py"))
        for change in changes_in(str(path.relative_to(CORE)), path.read_text())
    ]


def test_only_its_owner_changes_a_field() -> None:
    wrong = [
        f"{module}:{line} changes {target}, whose owner is {owners()[target] or 'not stated'}"
        for target, module, line in changes()
        if owners().get(target, module) != module
    ]
    assert not wrong, "\n".join(wrong)


def test_every_field_has_an_owner_that_changes_it() -> None:
    changed = {(".".join(target.split(".")[:2]), module) for target, module, _line in changes()}
    constant = {"Peer.connection_number"}  # changed only while declared
    idle = {field for field in owners().items() if field[1] != "none" and field not in changed}
    assert {field for field, _owner in idle} == constant


def test_at_most_one_module_assigns_to_an_attribute_inside_a_field() -> None:
    writers = defaultdict(set)
    for target, module, _line in changes():
        writers[target].add(module)
    assert not {target: modules for target, modules in writers.items() if len(modules) > 1}


def test_the_record_is_assigned_in_one_place() -> None:
    assert len([change for change in changes() if change.target == "VolumeState.record"]) == 1


def paths_in(source: Path) -> Iterator[tuple[list[str], ast.AST]]:
    """Yield each attribute in a module's functions, as names without leading underscores."""
    for function in ast.walk(ast.parse(source.read_text())):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            aliases = aliases_in(function)
            for node in ast.walk(function):
                if isinstance(node, ast.Attribute | ast.Subscript):
                    yield [name.lstrip("_") for name in dotted(node, aliases) if name != "[]"], node


def test_one_module_of_its_folder_changes_a_field_of_a_feature() -> None:
    folders = {
        field: source.parent
        for source in CORE.glob("*/state.py")
        for field in re.findall(r"^(?: {8}self\.| {4})(\w+)(?:: .+)? = ", source.read_text(), re.M)
    }
    writers = defaultdict(set)
    for source in CORE.rglob("*.py"):
        for path, node in paths_in(source):
            if is_stored(node) and path[-1] in folders and FEATURE_STATES.intersection(path[-2:-1]):
                writers[path[-1]].add(source)
    assert {folders[field] for field in writers} == set(folders.values())
    for field, sources in writers.items():
        assert [source.parent for source in sources] == [folders[field]], (field, sources)


def test_the_worker_uses_only_the_methods_and_properties_of_a_feature() -> None:
    volume = Pair().alpha.volume
    fronts = [name for name in dir(volume) if isinstance(getattr(volume, name), Feature)]
    assert "snapshots" in fronts
    inside = {(name, field) for name in fronts for field in vars(getattr(volume, name))}
    inside |= {(name, field) for name in ("volume", "core") for field in ("state", "parts")}
    wrong = [
        f"{source.relative_to(ROOT)}:{node.lineno} uses {'.'.join(path)}"
        for source in sorted((ROOT / "repl/node/worker").rglob("*.py"))
        for path, node in paths_in(source)
        if tuple(path[-2:]) in inside
    ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    ("statement", "target"),
    [
        ("volume.record = new", "VolumeState.record"),
        ("a, self._volume.name = 1, 2", "VolumeState.name"),
        ("heir.name = None", "Peer.name"),
        ("volume.peers[name].sent_seq += 1", "Peer.sent_seq"),
        ("del volume.unconfirmed_peers[name]", "VolumeState.unconfirmed_peers"),
        ("peer.recent.append(1)", "Peer.recent"),
        ("queue, a = peer.awaiting, 1; queue.popleft()", "Peer.awaiting"),
        ("later(lambda: peer.recent.clear())", "Peer.recent"),
        ("live = peer.live; live.received_s = 0", "Peer.live.received_s"),
        ("self.record = volume.record", None),
        ("volume.outbox.disk.append(1)", None),
    ],
)
def test_the_survey_sees_each_form_of_a_change(statement: str, target: str | None) -> None:
    found = [change.target for change in changes_in("other.py", f"def f():\n    {statement}")]
    assert found == ([target] if target else [])
