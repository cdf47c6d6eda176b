"""The generated sections of the pages in docs/reference.

The prose of a page is edited in the page. Its tables come from the code: `main` replaces
whatever stands between `<!-- generated: NAME -->` and `<!-- end -->` with the section NAME.
Nothing in the product imports this module.
"""

from __future__ import annotations

import enum
import inspect
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import MISSING
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, NotRequired, Union, get_args, get_origin, get_type_hints, is_typeddict

import click

from repl.api.codes import all_uses
from repl.api.commands import COMMANDS
from repl.api.declaration import Command, arguments_of
from repl.api.finding import CAUSES
from repl.api.schema import ClusterStatus, NodeStatus, ReloadResult, SnapshotEntry
from repl.cli.main import cli
from repl.config.schema import Key, Kind, NamedTables, Table
from repl.config.settings import SCHEMA
from repl.messages import errors, units
from repl.node.http import server
from repl.node.http.metrics import METRICS

PAGES = Path(__file__).resolve().parents[2] / "docs" / "reference"
_GENERATED = re.compile(r"(<!-- generated: ([a-z-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", NoneType: "null"}


def _table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    def line(cells: Sequence[object]) -> str:
        return "| " + " | ".join(str(cell).replace("|", "\\|") for cell in cells) + " |"

    return "\n".join([line(header), "|" + "---|" * len(header), *map(line, rows)])


def _summary(documented: object) -> str:
    return (inspect.getdoc(documented) or "").partition("\n")[0]


# Configuration.


def _keys(table: Table = SCHEMA, prefix: str = "") -> Iterator[str]:
    values = [key for key in table.keys if isinstance(key.kind, Kind)]
    if values:
        yield _table(
            ("Key", "Value", "Default", "Meaning"),
            [(f"`{key.name}`", key.kind.form, _default(key), key.description) for key in values],
        )
    for key in table.keys:
        inner, name = key.kind, prefix + key.name
        if isinstance(inner, NamedTables):
            inner, name = inner.table, f"{name}.NAME"
        if isinstance(inner, Table):
            yield f"## `[{name}]`"
            yield key.description + (" This table is required." if key.example else "")
            yield from _keys(inner, f"{name}.")


def _default(key: Key) -> str:
    default = key.default
    if default is MISSING and key.example:
        return "required"
    if key.default_text or default in (None, "", ()):
        return key.default_text or "none"
    if key.name.endswith("_bytes"):
        default = units.format_size(default).replace(" ", "")
    return f"`{json.dumps(default.value if isinstance(default, enum.Enum) else default)}`"


# The command line.


def _commands(
    command: click.Command = cli, name: str = "replctl", parent: click.Context | None = None
) -> Iterator[str]:
    context = click.Context(command, parent, name, **command.context_settings)
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    yield f"## `{context.command_path}`"
    yield f"```text\n{usage}\n```"
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        # To click, "\b" marks a paragraph that must not be rewrapped.
        is_literal = paragraph.startswith("\b")
        yield f"```text\n{paragraph[1:].strip(chr(10))}\n```" if is_literal else paragraph
    options = [p.get_help_record(context) for p in command.params if isinstance(p, click.Option)]
    if rows := [(f"`{form}`", text) for form, text in filter(None, options)]:
        yield _table(("Option", "Meaning"), rows)
    if isinstance(command, click.Group):
        for inner_name, inner in command.commands.items():
            if not inner.hidden:
                yield from _commands(inner, inner_name, context)


# Errors, events and metrics.


def _exit_statuses() -> Iterator[str]:
    yield _table(
        ("Exit status", "HTTP status", "Meaning"),
        [
            (status, server.http_status(kind("")), _summary(kind))
            for status, kind in errors.BY_EXIT_STATUS.items()
        ],
    )
    for code, status in server.HTTP_STATUS_OF_CODE.items():
        yield f"`{code}` always has the HTTP status {status}."


def _codes(kind: str) -> Iterator[str]:
    uses = [use for use in all_uses() if use.kind == kind]
    if kind == "event":
        rows = [(f"`{use.code}`", use.severity, use.meaning, use.remedy) for use in uses]
        yield _table(("Code", "Severity", "Meaning", "Remedy"), rows)
    else:
        header = ("Code", "Meaning", "Remedy")
        yield _table(header, [(f"`{use.code}`", use.meaning, use.remedy) for use in uses])


def _error_codes() -> Iterator[str]:
    yield from _codes("error")
    yield "## Codes that occur only in the status"
    yield from _codes("problem")


def _metrics() -> Iterator[str]:
    yield _table(
        ("Metric", "Type", "Labels", "Meaning"),
        [
            (
                f"`{metric.name}`",
                metric.type,
                ", ".join(metric.labels) or "–",
                metric.description,
            )
            for metric in METRICS
        ],
    )


# The control API.


def _verbs() -> Iterator[str]:
    def arguments(command: type[Command]) -> str:
        return "<br>".join(
            f"`{name}`: {argument.meaning} (default `{json.dumps(argument.default)}`)"
            for name, argument in arguments_of(command).items()
        )

    yield _table(
        ("Request", "Effect", "Fields", "Result", "Timeout", "Needs its caller"),
        [
            (
                f"`{command.route}`",
                _summary(command),
                arguments(command) or "–",
                ", ".join(f"`{name}`" for name in command.result),
                f"{command.timeout_s:g} s",
                "yes" if command.needs_caller else "no",
            )
            for command in COMMANDS.values()
            if command.route
        ],
    )


def _status() -> Iterator[str]:
    # `_json_type` appends each object that it meets to this list.
    objects: list[Any] = [NodeStatus, ClusterStatus, ReloadResult, SnapshotEntry]
    for schema in objects:
        rows = []
        for name, hint in get_type_hints(schema, include_extras=True).items():
            described = get_args(hint)[0] if get_origin(hint) is NotRequired else hint
            kind, *_, meaning = get_args(described)
            optional = ", optional" if name in schema.__optional_keys__ else ""
            rows.append((f"`{name}`", _json_type(kind, objects) + optional, meaning))
        yield f"### {schema.__name__}"
        yield _summary(schema)
        yield _table(("Field", "Type", "Meaning"), rows)


def _json_type(kind: Any, objects: list[Any]) -> str:
    if is_typeddict(kind):
        if kind not in objects:
            objects.append(kind)
        return f"[{kind.__name__}](#{kind.__name__.lower()})"
    inner = [_json_type(each, objects) for each in get_args(kind)]
    if get_origin(kind) in (Union, UnionType):
        return " or ".join(inner)
    if inner:
        return f"{'array' if get_origin(kind) is list else 'object'} of {inner[-1]}"
    return _JSON_TYPES[kind]


SECTIONS: dict[str, Callable[[], Iterable[str]]] = {
    "keys": _keys,
    "commands": _commands,
    "exit-statuses": _exit_statuses,
    "error-codes": _error_codes,
    "blocker-codes": lambda: _codes("blocker"),
    "causes": lambda: [_table(("Cause", "Meaning"), [(f"`{c}`", m) for c, m in CAUSES.items()])],
    "event-codes": lambda: _codes("event"),
    "metrics": _metrics,
    "verbs": _verbs,
    "status": _status,
}


def updated(page: str) -> str:
    """Return the text of a page with its generated sections brought up to date."""
    return _GENERATED.sub(
        lambda found: "\n\n".join([found[1].rstrip(), *SECTIONS[found[2]](), found[3]]), page
    )


def main(directory: Path = PAGES) -> None:
    """Update the pages in `directory`, and print the names of those that changed."""
    pages = sorted(directory.glob("*.md"))
    if not pages:
        sys.exit(f"There are no pages in {directory}; name the directory docs/reference.")
    for path in pages:
        before = path.read_text(encoding="utf-8")
        if (after := updated(before)) != before:
            path.write_text(after, encoding="utf-8")
            print(f"updated {path}")
