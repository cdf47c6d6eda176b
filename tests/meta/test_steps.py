"""Advice is written as steps: a machine, a loss or a second step never hides in a text."""

import ast
import re
from pathlib import Path

import pytest

from repl.messages.steps import Advice
from repl.messages.wording import StepsOf
from repl.messages.wording.link import KINDS
from repl.messages.wording.reasons import TEMPLATES

ROOT = Path(__file__).parents[2]
#: The commands and options that can lose data.
_RISKY = re.compile(
    r"--(?:lose-data|discard|peer-dead|force|purge|drop-clients|full|repair|delete-data)\b"
    r"|resolve \S+ --keep|\b(?:wipefs|blkdiscard) "
)
#: In the short form "WORDS:  COMMAND": a second step, or a machine.
_SECOND_STEP = re.compile(r"\S   \S|\n|(?::  |^replctl ).*(?:; |, |  )")
_MACHINE = re.compile(
    r"(?:^|, |then |and |see |run )(?:on (?:X|both|each|the \w+)|there)\b[^:]*:  "
)
_EXAMPLE = re.compile(r"\b(?:alpha|beta|gamma|r0|eth0|10\.0\.\d|192\.0\.2|192\.168\.|fd00:)")
#: These are parts of a note that a command prints.
_NOTES = {"repl/backup/restoring/lost.py", "repl/cluster/etcd/voters.py"}


def _text_of(node):
    match node:
        case ast.Constant(str(text)):
            return text
        case ast.JoinedStr(parts):
            return "".join(_text_of(part) or "X" for part in parts)
    return None


def _is_step(node):
    return isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Step"


def _texts(node, skips=lambda _node: False):
    """Yield the strings below a node, without docstrings and the help of options."""
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    if is_docstring or skips(node) or (isinstance(node, ast.keyword) and node.arg == "help"):
        return
    if (text := _text_of(node)) is not None:
        yield text
        return
    for child in ast.iter_child_nodes(node):
        yield from _texts(child, skips)


def hides_something(text):
    """Return whether a text in the short form needs to be `Step`s. A note is a whole sentence."""
    text = text.partition("→ ")[2] or text
    has_command = re.match(r"[a-z].*:  \S|replctl ", text, re.DOTALL)
    if not has_command or re.search(r"\. [A-Z]", text):
        return False
    is_risky = ":  " in text and _RISKY.search(text)
    return bool(is_risky or _SECOND_STEP.search(text) or _MACHINE.search(text))


@pytest.fixture(scope="module")
def trees():
    paths = sorted((ROOT / "repl").rglob("*.py"))
    return {str(path.relative_to(ROOT)): ast.parse(path.read_text()) for path in paths}


def test_short_form_is_one_harmless_step_on_the_advising_machine(trees):
    found = [
        f"{path}: {text}"
        for path, tree in trees.items()
        if path not in _NOTES
        for text in _texts(tree, _is_step)
        if hides_something(text)
    ]
    assert not found, "\n".join(found)


def test_step_with_a_risky_command_says_what_it_loses(trees):
    found = [
        f"{path}:{call.lineno}"
        for path, tree in trees.items()
        for call in filter(_is_step, ast.walk(tree))
        if any(_RISKY.search(text) for text in _texts(call))
        if "loses" not in (keyword.arg for keyword in call.keywords)
    ]
    assert not found


def test_template_with_a_risky_command_says_what_it_loses():
    steps = [step for each in TEMPLATES.values() for step in each.steps]
    steps += [step for kind in KINDS.values() for step in Advice(kind.check)]
    own = [step for step in steps if not isinstance(step, StepsOf)]
    assert [step for step in own if _RISKY.search(step.command) and not step.loses] == []


def test_no_message_has_an_example_address_or_name(trees):
    found = [
        f"{path}: {text}"
        for path, tree in trees.items()
        for text in _texts(tree)
        # The reference shows the syntax of a value in backticks.
        if _EXAMPLE.search(re.sub("`.*?`", "", text))
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("on X:  replctl status", True),
        ("add it, then on X:  replctl config reload", True),
        ("replctl list;  then repeat the command", True),
        ("wait:  replctl list   or:  replctl status", True),
        ("or give up:  replctl promote X --lose-data X", True),
        ("see why:  replctl status X", False),
        ("replctl volume stop X && replctl volume start X", False),
    ],
)
def test_check_finds_what_a_text_hides(text, expected):
    assert hides_something(text) is expected
