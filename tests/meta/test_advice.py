"""Advice that drops clients, forces or deletes names the loss, and offers the harmless way first.

The test reads every step and every string of the sources, except docstrings and the help of
options, and each half of every template. It can check that the words are there. Whether they are
true is left to the tests that follow the advice.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from repl.api.codes import all_uses
from repl.messages.steps import Step
from repl.messages.wording.reasons import TEMPLATES
from tests.messages.templates import advice_text_of

ROOT = Path(__file__).parents[2]
AGENTS = ("deploy/pacemaker/repl", "deploy/pacemaker/mount")

_OTHER_REPLICA = r"start|bring|connect|mount|put .* back|save|copy|wait|let the|free"
#: A step that can lose data → the words for its harmless way, one of which must come before it.
#: A function of `CLAUSES` or `BUILDERS` counts as its command, where a string calls it. The
#: fields `resort` and `peer_dead` of a template are such commands too.
RISKY = {
    r"--drop-clients|\{dropping\(": r"stop|unmount|umount|detach|free|demoting",
    r"(?:detach|umount|again\}).{0,45}? --force|`--force`|\{forcing\(": r"wait|stop|bring|status",
    r"replctl .{0,60}?--lose-data|\{resort:steps\}": _OTHER_REPLICA,
    r"replctl .{0,60}?--peer-dead|\{peer_dead:steps\}|stonith_admin --confirm": (
        rf"{_OTHER_REPLICA}|power|switch"
    ),
    r"replctl .{0,60}?--discard|`--discard`|\{_discard\(": (
        rf"{_OTHER_REPLICA}|put the right|keep|holds the|as it is|promote|remove the cause"
    ),
    r"replctl .{0,60}?--(?:full|repair)": r"verify|copy|wait|find out",
    r"splitbrain resolve \S+ --keep": r"show|demote|compare",
    r"undo delete|--delete-data": r"undo image|keep",
    r"\bwipefs -|blkdiscard -|\{attempt.clearing\(|_erase_command\(": r"mount|copy|adopt",
    r"fsck -f?y|xfs_repair -L|\{attempt.repairing\(": r"copy",
    r"(?<![\w-])(?:rm -?[\w/{]|kill -|mkfs\.\w+ [/${]|dd if=)": r"copy|stop|keep",
}
LOSS = re.compile(
    r"\b(?:loses?|losing|loss|(?:is|are|be) (?:then )?lost|overwrit\w+|discards?|erases?|deletes"
    r"|gives? up)\b",
    re.IGNORECASE,
)

#: These name the loss themselves. Their callers give the harmless way.
CLAUSES = {
    "repl/api/usage.py:dropping",
    "peer-dead",
    "peer-dead-after-release",
    "peers-dead",
    "rest-dead",
    "no-better-replica",
}
#: These name the loss, and are appended to the harmless way. `tests/core/test_status.py` checks the
#: advice that a status makes of such templates.
ENDINGS = {
    "awaits-grant",
    "discard-side",
    "give-up-both",
    "give-up-none",
    "give-up-peer",
    "keep-failed",
    "keep-failed-of-three",
    "newer-node-is-inconsistent",
    "serve-instead",
    "serve-on-peer",
    "third-promoted",
    "repl/node/supervisor/listeners/waiting_clients.py:with_waiting_clients",
}
#: Functions and templates that are a bare command. The strings that use them are checked.
BUILDERS = {
    "repl/attach/mount/request.py:clearing",
    "repl/config/backing_content.py:_erase_command",
    "adopt-anew",
    "lose-data",
    "lose-data-half-copied",
    "repl/cluster/catalogue/requests/answers.py:_discard",
    "repl/disk/replica/errors.py:_discard",
}
#: Other places with such a command → why it needs no warning there.
EXCUSED = {
    **dict.fromkeys(
        (
            "repl/cli/commands/remove.py:remove",
            "repl/cli/commands/resync.py:_compare",
            "repl/cli/commands/role.py:promote",
            "repl/cli/commands/splitbrain.py:_confirm",
            "repl/cli/commands/undo.py:delete",
            "repl/cli/commands/verify.py:_confirm_repair",
        ),
        "It completes the operator's own command, and `confirm_by_name` names the loss.",
    ),
    **dict.fromkeys(
        ("agreement-forgotten", "kept-already"),
        "It repeats a choice that an operator has confirmed.",
    ),
    **dict.fromkeys(
        (
            "repl/attach/mount/diagnosis.py:_repair",
            "repl/attach/mount/mount.py:_check_no_other_clients",
            "repl/cli/commands/splitbrain.py:_picture",
        ),
        "The bare command goes into a message that has the loss and the harmless way.",
    ),
    **dict.fromkeys(
        (
            "repl/cluster/catalogue/recovery/recovery.py:_accept_half_copied",
            "repl/cluster/catalogue/recovery/recovery.py:_discard",
            "repl/cluster/catalogue/recovery/recovery.py:_undelete",
        ),
        "A `Step` joins it to its words. `tests/cluster/catalogue/test_recovery.py` checks those.",
    ),
    **dict.fromkeys(
        (
            "repl/health/features/integrity.py:_integrity",
            "repl/disk/replica/growth.py:check_no_data_is_cut",
        ),
        "The harmless step comes first, from a variable.",
    ),
    "repl/attach/mount/mount.py:_undo_mkfs": "The volume was blank before this mkfs.",
    "repl/cluster/setup/voter.py:": "It is a script, and removes its own marker.",
    "repl/disk/replica/growth.py:__init__": (
        "This dd is the harmless way: it only reads the backing."
    ),
}


NO_HARMLESS_WAY, NO_LOSS = "no harmless way comes first", "the loss is not named"


def faults_of(text: str) -> list[str]:
    """Return what a piece of advice lacks."""
    faults = []
    for step, harmless in RISKY.items():
        if found := re.search(step, text):
            # The words of the risky command itself, as in `volume stop`, offer nothing.
            before = re.sub(r"replctl [^:;`(&]*$", "", text[: found.start()])
            if not re.search(harmless, before, re.IGNORECASE):
                faults.append(NO_HARMLESS_WAY)
            is_explained = found[0] in ("{dropping(", "{peer_dead:steps}", "{forcing(")
            # An option's own name, such as --lose-data, does not explain it.
            if not is_explained and not LOSS.search(re.sub(r"--[\w-]+|\{.*?\}", "", text)):
                faults.append(NO_LOSS)
    return faults


def _text_of(node: ast.AST) -> str | None:
    """Return the text of a string expression, with `{source}` for each computed part."""
    match node:
        case ast.Constant(str(text)):
            return text
        case ast.JoinedStr(parts):
            return "".join(_text_of(part) or "" for part in parts)
        case ast.FormattedValue(value):
            return f"{{{ast.unparse(value)}}}"
        case ast.BinOp(left, ast.Add(), right) if _text_of(left) or _text_of(right):
            return "".join(map(_text_or_source, (left, right)))
        case ast.Call(ast.Name("Advice"), parts):
            return "   ".join(map(_text_or_source, parts))
        case ast.Call(ast.Name("Step"), _):
            return str(_step_of(node))
    return None


def _text_or_source(node: ast.AST) -> str:
    return _text_of(node) or f"{{{ast.unparse(node)}}}"


def _step_of(call: ast.Call) -> Step:
    named = {keyword.arg: _text_or_source(keyword.value) for keyword in call.keywords}
    return Step(*map(_text_or_source, call.args), **named) if None not in named else Step()


def _strings(node: ast.AST, function: str = "") -> Iterator[tuple[str, str]]:
    """Yield each string below a node, after the name of its function."""
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    if is_docstring or (isinstance(node, ast.keyword) and node.arg == "help"):
        return
    if (text := _text_of(node)) is not None:
        if " " in text:
            yield function, text
        return
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = function or node.name
    for child in ast.iter_child_nodes(node):
        yield from _strings(child, function)


@pytest.fixture(scope="module")
def faults() -> list[tuple[str, str, str]]:
    """Each fault as its place, what is lacking, and the text. A place may be a code or a reason."""
    texts = [(use.code, use.remedy) for use in all_uses()]
    texts += [(name, each.why) for name, each in TEMPLATES.items()]
    texts += [(name, advice_text_of(each)) for name, each in TEMPLATES.items()]
    for path in (*(ROOT / "repl").rglob("*.py"), *(ROOT / agent for agent in AGENTS)):
        if path.parent != ROOT / "repl/messages/wording":
            tree, name = ast.parse(path.read_text()), path.relative_to(ROOT)
            texts += [(f"{name}:{function}", text) for function, text in _strings(tree)]
    return [(place, fault, text) for place, text in texts for fault in faults_of(text)]


def test_risky_advice_names_the_loss_and_offers_the_harmless_way_first(faults):
    left = [
        f"{place}: {fault}: {text}"
        for place, fault, text in faults
        if place not in {*BUILDERS, *EXCUSED}
        and not (fault == NO_HARMLESS_WAY and place in CLAUSES | ENDINGS)
    ]
    assert not left, "\n".join(left)


def test_every_exception_is_still_needed(faults):
    assert {*CLAUSES, *ENDINGS, *BUILDERS, *EXCUSED} - {place for place, _, _ in faults} == set()


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("replctl volume stop r0 --drop-clients", 2),
        ("replctl demote r0 --drop-clients", 2),
        ("detach them, or: replctl demote r0 --drop-clients", 1),
        ("lose their writes: replctl demote r0 --drop-clients, or unmount it", 1),
        ("unmount it, or lose its unsynced writes: replctl demote r0 --drop-clients", 0),
        ("start the peer, or: replctl promote r0 --lose-data r0", 1),
        ("then:  rm -r /var/lib/repl", 2),
        ("replctl status r0", 0),
    ],
)
def test_check_finds_what_advice_lacks(text, count):
    assert len(faults_of(text)) == count
