"""Derive `repl/cli/outline.json` from the declarations of the commands, keys and codes."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click

from repl.api.codes import all_uses
from repl.cli import outline, parameters
from repl.cli.main import cli
from repl.config import key_index
from repl.config.schema import Key

#: A word in a parameter's metavar, and the source of its completions. The first ones go first.
_SOURCE_OF_WORD: Final = {
    "KEY=VALUE": "setting",
    "CODE": "topic",
    "KEY": "key",
    "COMMAND": "command",
    "VOL": "volume",
    "NODE": "node",
    "DIR": "dir",
    "FILE": "file",
}


def _commands(
    command: click.Command = cli, words: str = ""
) -> Iterator[tuple[str, outline.Command]]:
    shown = [each for each in command.params if not getattr(each, "hidden", False)]
    summary = command.get_short_help_str(limit=200)
    yield words, {"summary": summary, "parameters": list(map(_parameter, shown))}
    if isinstance(command, click.Group):
        for word, inner in command.commands.items():
            if not inner.hidden:
                yield from _commands(inner, f"{words} {word}".strip())


def _parameter(parameter: click.Parameter) -> outline.Parameter:
    found: outline.Parameter = {"name": parameter.name or "", "words": parameter.nargs}
    if isinstance(parameter, click.Option):
        found["forms"] = [*parameter.opts, *parameter.secondary_opts]
        found["help"] = parameter.help or ""
        if parameter.is_flag or parameter.count:
            found["words"] = 0
        if parameter.multiple:
            found["is_repeatable"] = True
    if isinstance(parameter.type, click.Choice):
        found["choices"] = [str(each) for each in parameter.type.choices]
    elif sources := _sources(parameter):
        found["sources"] = sources
    return found


def _sources(parameter: click.Parameter) -> list[str]:
    kind = parameter.type
    metavar = parameter.metavar or ""
    if parameter.name == "confirm":
        return []  # The operator is to type the name.
    if isinstance(kind, parameters.Names) or metavar.startswith("NODE,"):
        return ["nodes"]
    if isinstance(kind, parameters.Name | parameters.SnapshotName):
        return [kind.name]
    if isinstance(kind, click.Path):
        path = "file" if kind.file_okay and metavar != "DIR" else "dir"
        return ["volume@snapshot", path] if "VOL@SNAPSHOT" in metavar else [path]
    words = re.findall(r"[A-Z=]+", metavar)
    return [source for word, source in _SOURCE_OF_WORD.items() if word in words]


def _words_of(key: Key) -> list[str]:
    """Return the values of a key whose form is a list of words, such as "`true` or `false`"."""
    if re.fullmatch(r'(?:(?:`"?\w+"?`|\d)(?:, | or |$))+', key.kind.form):
        return [word for word in re.findall(r"\w+", key.kind.form) if word != "or"]
    return []


def text() -> str:
    """Return the content of the file, with one line for each entry, so that changes merge."""
    sections: dict[str, dict[str, Any]] = {
        "commands": dict(_commands()),
        "settings": {each.name: _words_of(each.key) for each in key_index.settable_keys()},
        "topics": {
            **dict.fromkeys(sorted(use.code for use in all_uses()), "code"),
            **{each.name: "key" for each in key_index.all_keys()},
        },
    }
    blocks = []
    for name, entries in sections.items():
        lines = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries.items())
        blocks.append(f'"{name}": {{\n' + ",\n".join(lines) + "\n}")
    return "{\n" + ",\n".join(blocks) + "\n}\n"


def update() -> None:
    """Bring the file up to date, and print its name if it has changed."""
    path = Path(outline.FILE)
    current = text()
    if not path.exists() or path.read_text(encoding="utf-8") != current:
        path.write_text(current, encoding="utf-8")
        print(f"updated {path}")
