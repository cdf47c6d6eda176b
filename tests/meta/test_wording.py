"""The core gives reasons with fields, `repl.messages` words them, and no code reads a sentence."""

from __future__ import annotations

import ast
import re
import string
from collections.abc import Iterator
from pathlib import Path

import pytest

from repl.messages.wording import Template, subjects
from repl.messages.wording.reasons import TEMPLATES
from tests.messages.templates import text_of

ROOT = Path(__file__).parents[2]
#: What each way to make a reason adds to the fields of the call.
NAMES = {"volume", "node", "peer"}
IMPLIED = {"reason": NAMES, "emit": NAMES, "_reason": NAMES | {"engine"}}


@pytest.fixture(scope="module")
def trees() -> dict[str, ast.Module]:
    paths = sorted((ROOT / "repl").rglob("*.py"))
    return {str(path.relative_to(ROOT)): ast.parse(path.read_text()) for path in paths}


def calls(trees: dict[str, ast.Module], *folders: str) -> Iterator[tuple[str, str, ast.Call]]:
    """Yield each call with arguments, after its place and its function's last name."""
    for path, tree in trees.items():
        for node in ast.walk(tree) if path.startswith(folders) else ():
            if isinstance(node, ast.Call) and node.args:
                yield f"{path}:{node.lineno}", ast.unparse(node.func).rpartition(".")[2], node


def names_of(node: ast.expr) -> list[str]:
    """Return the names that an argument can stand for. A computed end stands for every one."""
    match node:
        case ast.Constant(str(name)):
            return [name]
        case ast.IfExp(_, body, orelse):
            return names_of(body) + names_of(orelse)
        case ast.JoinedStr([ast.Constant(str(start)), _]):
            return [name for name in TEMPLATES if name.startswith(start)]
    return []


def fields_of(template: Template) -> set[str]:
    parts = string.Formatter().parse(text_of(template))
    return {name.partition("[")[0] for _, name, _, _ in parts if name}


@pytest.fixture(scope="module")
def uses(trees) -> list[tuple[str, str, set[str]]]:
    """Each use of a reason as its place, its name and the fields that it gets."""
    found = []
    for place, function, call in calls(trees, "repl/core/", "repl/messages/wording/"):
        names = names_of(call.args[0]) if function in IMPLIED else []
        if function == "emit" and len(call.args) > 1:  # the cause of these two may be None
            names = [name for name in names if name in ("SET_CHANGED", "VERIFY_STARTED")]
        given = {keyword.arg for keyword in call.keywords}
        if names and isinstance(call.func, ast.Attribute):
            given |= IMPLIED[function]
        found += [(place, name, given) for name in names]
    return found


def test_every_reason_has_a_template_and_gives_its_fields(uses) -> None:
    assert [(place, name) for place, name, _ in uses if name not in TEMPLATES] == []
    lacking = [(place, name, fields_of(TEMPLATES[name]) - given) for place, name, given in uses]
    assert [each for each in lacking if each[2]] == []


def test_every_template_is_used(uses) -> None:
    assert TEMPLATES.keys() - {name for _, name, _ in uses} == set()


def test_every_subject_is_listed() -> None:
    found = {path.stem for path in (ROOT / "repl/messages/wording").glob("*.py")}
    listed = {subject.__name__.rpartition(".")[2] for subject in subjects.SUBJECTS}
    assert found - listed == {"__init__", "reasons", "subjects"}


@pytest.mark.parametrize("table", ["CODES", "TEMPLATES"])
def test_name_in_two_subjects_is_refused(monkeypatch, table: str) -> None:
    monkeypatch.setattr(subjects, "SUBJECTS", subjects.SUBJECTS * 2)
    with pytest.raises(AssertionError, match="given twice"):
        subjects.joined(table)


def test_the_core_spells_no_command() -> None:
    paths = (ROOT / "repl/core").rglob("*.py")
    assert [path for path in paths if "replctl" in path.read_text()] == []


def test_the_core_words_no_verdict_event_blocker_or_ailment(trees) -> None:
    #: How many arguments come before the reason.
    skipped = {"granted": 0, "refused": 1, "emit": 1, "Blocker": 1, "Ailment": 1}
    worded = [
        place
        for place, function, call in calls(trees, "repl/core/")
        if function in skipped
        for argument in call.args[skipped[function] :]
        if isinstance(argument, ast.Constant | ast.JoinedStr)
    ]
    assert worded == []


#: The names under which the product holds its own sentences.
SENTENCE = re.compile(r"(?:^|[.\['])(why|what|reason|next|next_step|sentence|advice)['\]]*$")
#: Places that search one → why they have no code to go by.
EXCUSED = {
    "repl/api/client.py:_request": "A daemon of release 0.2 calls an unknown request only USAGE.",
    "repl/cli/commands/role.py:_held_by_device": "It adds a path that an older daemon leaves out.",
    "repl/link/causes.py:_of_tls_error": "The reason is a constant of OpenSSL.",
    "repl/system/tls/files.py:problem_of": "The reason is a constant of OpenSSL.",
    "repl/node/supervisor/remote/remote_nodes.py:_call": (
        "Release 0.4 calls an unknown argument USAGE."
    ),
}


def searched_by(node: ast.AST) -> ast.expr | None:
    """Return the text in which this expression looks for another."""
    match node:
        case ast.Compare(_, [ast.In() | ast.NotIn()], [text]):
            return text
        case ast.Compare(text, [ast.Eq() | ast.NotEq()], [ast.Constant(str(other))]) if other:
            return text
        case ast.Call(ast.Attribute(text, "startswith" | "endswith" | "find" | "partition")):
            return text
        case ast.Call(ast.Attribute(_, "fullmatch" | "match" | "search"), [*_, text]):
            return text
    return None


def test_no_code_branches_on_a_sentence(trees) -> None:
    found = {
        f"{path}:{function.name}"
        for path, tree in trees.items()
        for function in ast.walk(tree)
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for text in filter(None, map(searched_by, ast.walk(function)))
        if SENTENCE.search(ast.unparse(text))
    }
    assert sorted(found) == sorted(EXCUSED)
