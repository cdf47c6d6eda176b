"""Every `replctl` command that a message, a help text, a shipped file or the manual names exists.

That covers its words, its options, the fixed choices of an option, and the keys given to `set`.
A part that is computed at run time is not checked.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from repl.cli.main import cli
from repl.cli.verbs import respelled
from repl.config.key_index import settable_keys
from tests.meta.test_docs import PAGES, ROOT

COMPUTED = "{}"
#: A command ends at a line's end, at punctuation, at an operator of the shell, or at two spaces.
_COMMAND = re.compile(r"(?<![\w.-])replctl((?: (?:[^\s`;&|()<>#]|\|(?=\w))+)+)")
#: These follow `replctl` where it is the subject of a sentence.
_PROSE = {"and", "for", "has", "is", "on", "operates", "to", "uses", "without"}
#: It explains how to add a command, and so names one that does not exist.
_TUTORIAL = "docs/development/adding-a-command.md"
_SETTINGS = {each.name.partition(".")[0] for each in settable_keys()}


def faults_in(text: str) -> list[str]:
    """Return each command in `text` that `replctl` would not understand, with the wrong word."""
    text = re.sub(r" *\\\n *", " ", text)
    text = re.sub(r"\$?\{[^{}]*\}|\$\w+", COMPUTED, text)
    found = []
    for match in _COMMAND.finditer(text):
        words = _words(match[1])
        if words and words[0] not in _PROSE and (wrong := _wrong_word(words)):
            found.append(f"{wrong!r} in: replctl {' '.join(words)}")
    return found


def _words(text: str) -> list[str]:
    """Return the words up to the end of the sentence, or up to the next command."""
    words = []
    for word in text.split():
        if word == "replctl":
            break
        words.append(word.strip("[]'\".,:\\"))
        if word.rstrip("'\"").endswith((".", ",", ":")) and not word.endswith("..."):
            break
    return list(filter(None, words))


def _wrong_word(words: list[str]) -> str:
    command: click.Command = cli
    words = respelled(words)
    while words:
        word = words.pop(0)
        if word == "--":
            break
        if re.match(r"--?[a-z]", word):
            if wrong := _take_option(command, word, words):
                return wrong
        elif isinstance(command, click.Group):
            if not re.fullmatch(r"[a-z][a-z-]*", word):
                break  # a placeholder
            if word not in command.commands:
                return word
            command = command.commands[word]
        elif command.name in ("set", "create") and _has_unknown_key(word):
            return word
    return ""


def _has_unknown_key(word: str) -> bool:
    key = re.match(r"([a-z_]+)[\w.]*[+-]?=", word)
    return key is not None and key[1] not in _SETTINGS


def _take_option(command: click.Command, word: str, rest: list[str]) -> str:
    """Check an option, and remove its value from `rest`. Return the wrong word, if any."""
    form, has_value, value = word.partition("=")
    if form in ("-h", "--help") or COMPUTED in form:
        return ""
    options = [each for each in command.params if form in (*each.opts, *each.secondary_opts)]
    if not options:
        return word
    if not options[0].is_flag and not has_value and rest:
        value = rest.pop(0)
    kind = options[0].type
    is_literal = re.fullmatch(r"[a-z][a-z0-9-]*", value)
    if isinstance(kind, click.Choice) and is_literal and value not in kind.choices:
        return value
    return ""


def _with_program(page: str) -> str:
    """Put `replctl` before the commands that prose shortens, such as `volume stop --force`."""
    page = page.replace("`node status` or `volume status`", "")  # calls of the peer protocol
    verbs = "|".join(cli.commands.keys() - {"mount", "umount"})  # The system has these two.
    return re.sub(rf"`(?=(?:{verbs}) [\w-][^`=]*`)", "`replctl ", page)


def _text_of(node: ast.AST) -> str:
    match node:
        case ast.Constant(str(text)):
            return text
        case ast.JoinedStr(parts):
            return "".join(map(_text_of, parts))
        case ast.BinOp(left, ast.Add(), right):
            return _text_of(left) + _text_of(right)
    return COMPUTED


def _strings(path: Path) -> Iterator[str]:
    """Yield a module's strings, and each command that it writes as separate words."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Constant | ast.JoinedStr | ast.BinOp):
            yield _text_of(node)
        elif isinstance(node, ast.Call | ast.List | ast.Tuple):
            words = list(map(_text_of, node.args if isinstance(node, ast.Call) else node.elts))
            if words[:1] == ["replctl"]:
                yield " ".join(words)


def _files_naming_replctl(folder: str) -> Iterator[Path]:
    for path in sorted((ROOT / folder).rglob("*")):
        is_source = path.is_file() and path.suffix not in (".pyc", ".so", ".md")
        if is_source and b"replctl" in path.read_bytes():
            yield path


@pytest.mark.parametrize("folder", ["repl", "deploy"])
def test_messages_and_shipped_files_name_only_commands_that_exist(folder):
    faults = {
        f"{path.relative_to(ROOT)}: {fault}"
        for path in _files_naming_replctl(folder)
        for text in (_strings(path) if path.suffix == ".py" else [path.read_text()])
        if "replctl " in text
        for fault in faults_in(text)
    }
    assert not faults, "\n".join(sorted(faults))


def test_the_manual_names_only_commands_that_exist():
    faults = [
        f"{page}: {fault}"
        for page in PAGES
        if page != _TUTORIAL
        for fault in faults_in(_with_program((ROOT / page).read_text()))
    ]
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        ("compare them:  replctl config show", "show"),
        ("run `replctl frobnicate {volume}`", "frobnicate"),
        ("replctl --json status db --all", "--all"),
        ("replctl status db && replctl volume stop db --watch", "--watch"),
        ("replctl create db 1G \\\n    --size 2G", "--size"),
        ("replctl create db 1G --mkfs btrfs", "btrfs"),
        ("replctl set db 'rate=1M'", "rate=1M"),
    ],
)
def test_check_finds_the_wrong_word(text, wrong):
    [fault] = faults_in(text)
    assert fault.startswith(repr(wrong))
