"""The generated sections of the pages in docs/reference.

The prose of a page is edited in the page. Its tables come from the code: `main` replaces
whatever stands between `<!-- generated: NAME -->` and `<!-- end -->` with the section NAME.
Nothing in the product imports this module.
"""

from __future__ import annotations

import inspect
import json
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, NotRequired, Union, get_args, get_origin, get_type_hints, is_typeddict

import click

from repl.api.codes import Use, all_uses
from repl.api.commands import COMMANDS
from repl.api.declaration import Argument, Command, arguments_of
from repl.api.samples import ClusterSample
from repl.api.schema import ClusterStatus, NodeStatus, ProgressStatus, ReloadResult, SnapshotEntry
from repl.api.volume_settings import SettingsResult
from repl.cli.main import cli
from repl.config.key_index import describe_default, keys_of
from repl.config.schema import Kind, NamedTables, Table
from repl.config.settings import SCHEMA
from repl.health.finding import CAUSES
from repl.health.lane import REASONS
from repl.messages import errors
from repl.messages.events import SEVERITIES
from repl.messages.wording import NOTHING
from repl.node.http import server
from repl.node.http.metrics import METRICS

PAGES = Path(__file__).resolve().parents[2] / "docs" / "reference"
_GENERATED = re.compile(r"(<!-- generated: ([a-z-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", NoneType: "null"}
#: An option or a field that this many commands have is described only once.
_SHARED_FROM = 3
#: The page of each kind of code. Of the codes with one remedy, the first in this order prints it.
_CODE_PAGES = {
    "error": "errors.md",
    "problem": "errors.md",
    "blocker": "failover-blockers.md",
    "event": "events.md",
}
#: A remedy of up to this many words is repeated, because a link would hardly be shorter.
_SHORT_REMEDY_WORDS = 8
_USUAL_TIMEOUT_S = 10


def _table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    def line(cells: Sequence[object]) -> str:
        return "| " + " | ".join(str(cell).replace("|", "\\|") for cell in cells) + " |"

    return "\n".join([line(header), "|" + "---|" * len(header), *map(line, rows)])


def _summary(documented: object) -> str:
    return (inspect.getdoc(documented) or "").partition("\n")[0]


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _shared(tables: Iterable[dict[str, str]]) -> dict[str, str]:
    """Return the entries that many tables have. Each name gets its most frequent description."""
    shared: dict[str, str] = {}
    for (name, text), count in Counter(
        row for each in tables for row in each.items()
    ).most_common():
        if count >= _SHARED_FROM:
            shared.setdefault(name, text)
    return dict(sorted(shared.items()))


# Configuration.


def _keys(table: Table = SCHEMA, prefix: str = "") -> Iterator[str]:
    values = [key for key in keys_of(table, prefix[:-1]) if isinstance(key.kind, Kind)]
    if values:
        yield _table(
            ("Key", "Value", "Default", "Meaning"),
            [
                (f"`{key.name}`", key.kind.form, describe_default(key), key.description)
                for key in values
            ],
        )
    for key in table.keys:
        inner, name = key.kind, prefix + key.name
        if isinstance(inner, NamedTables):
            inner, name = inner.table, f"{name}.NAME"
        if isinstance(inner, Table):
            yield f"## `[{name}]`"
            yield key.description + (" This table is required." if key.example else "")
            yield from _keys(inner, f"{name}.")


# The command line.


def _contexts(
    command: click.Command = cli, name: str = "replctl", parent: click.Context | None = None
) -> Iterator[click.Context]:
    """Yield the context of a command, and those of the visible commands below it."""
    context = click.Context(command, parent, name, **command.context_settings)
    yield context
    if isinstance(command, click.Group):
        for inner_name, inner in command.commands.items():
            if not inner.hidden:
                yield from _contexts(inner, inner_name, context)


def _options(context: click.Context) -> dict[str, str]:
    options = (each for each in context.command.params if isinstance(each, click.Option))
    return dict(filter(None, (each.get_help_record(context) for each in options)))


def _commands() -> Iterator[str]:
    header, shared = ("Option", "Meaning"), _shared(map(_options, _contexts()))
    for context in _contexts():
        pieces = context.command.collect_usage_pieces(context)
        usage = " ".join([context.command_path, *pieces]).replace(" [OPTIONS]", "")
        yield f"## `{usage}`"
        for paragraph in inspect.cleandoc(context.command.help or "").split("\n\n"):
            # To click, "\b" marks a paragraph that must not be rewrapped.
            is_literal = paragraph.startswith("\b")
            yield f"```text\n{paragraph[1:].strip(chr(10))}\n```" if is_literal else paragraph
        options = _options(context).items()
        if rows := [(f"`{form}`", text) for form, text in options if shared.get(form) != text]:
            yield _table(header, rows)
        if forms := [form for form, text in options if shared.get(form) == text]:
            yield f"[Shared options](#shared-options): {_names(forms)}."
    yield "## Shared options"
    yield _table(header, [(f"`{form}`", text) for form, text in shared.items()])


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


def _uses(kind: str) -> list[Use]:
    uses = [use for use in all_uses() if use.kind == kind]
    # The problems of a link are declared in the order of their ranks.
    return uses if kind == "problem" else sorted(uses, key=lambda use: use.code)


def _codes(uses: Iterable[Use]) -> str:
    """Return a table of codes. A long remedy that an earlier code has is replaced by a link."""
    first: dict[str, Use] = {}
    for kind in _CODE_PAGES:
        for use in _uses(kind):
            first.setdefault(use.remedy, use)

    def remedy(use: Use) -> str:
        owner = first[use.remedy]
        if owner is use or len(use.remedy.split()) <= _SHORT_REMEDY_WORDS:
            return use.remedy
        return f"See {owner.kind} [`{owner.code}`]({_CODE_PAGES[owner.kind]})."

    rows = [(f"`{use.code}`", use.meaning, remedy(use)) for use in uses]
    return _table(("Code", "Meaning", "Remedy"), rows)


def _error_codes() -> Iterator[str]:
    yield _codes(_uses("error"))
    yield "## Codes that occur only in the status"
    yield _codes(_uses("problem"))


def _event_codes() -> Iterator[str]:
    for severity in reversed(SEVERITIES):
        uses = [use for use in _uses("event") if use.severity == severity]
        yield f"### Severity `{severity}`"
        yield _codes(use for use in uses if use.remedy != NOTHING)
        if rows := [(f"`{use.code}`", use.meaning) for use in uses if use.remedy == NOTHING]:
            yield "Nothing needs to be done about these:"
            yield _table(("Code", "Meaning"), rows)


def _lane_reasons() -> Iterator[str]:
    rows = [(f"`{code}`", reason.cause, reason.advice) for code, reason in REASONS.items()]
    yield _table(("Reason", "Requests miss the lane because", "What to do"), rows)


def _metrics() -> Iterator[str]:
    for kind in dict.fromkeys(metric.type for metric in METRICS):
        yield f"## {kind.capitalize()}s"
        rows = [
            (f"`{metric.name}`", ", ".join(metric.labels) or "–", metric.description)
            for metric in METRICS
            if metric.type == kind
        ]
        yield _table(("Metric", "Labels", "Meaning"), rows)


# The control API.


def _fields(command: type[Command]) -> dict[str, str]:
    """Return the description of each field of a request, by its name."""

    def described(name: str, argument: Argument) -> str:
        head = f"`{name}={json.dumps(argument.default)}`"
        return head if argument.meaning == "true or false" else f"{head}: {argument.meaning}"

    return {name: described(name, argument) for name, argument in arguments_of(command).items()}


def _verbs() -> Iterator[str]:
    commands = [command for command in COMMANDS.values() if command.route]
    shared, rows = _shared(map(_fields, commands)), []
    for command in commands:
        effect = _summary(command)
        if command.timeout_s != _USUAL_TIMEOUT_S:
            effect += f" Timeout: {command.timeout_s:g} s."
        if command.needs_caller:
            effect += " Needs its caller."
        fields = "<br>".join(
            f"`{name}`" if shared.get(name) == text else text
            for name, text in _fields(command).items()
        )
        rows.append((f"`{command.route}`", effect, fields or "–", _names(command.result)))
    yield f"A command's timeout is {_USUAL_TIMEOUT_S} s unless its row gives another."
    yield "A field is written as `name=default`. A bare name stands for one of these:"
    yield "\n".join(f"- {text}" for text in shared.values())
    yield _table(("Request", "Effect", "Fields", "Result"), rows)


def _status() -> Iterator[str]:
    yield "A question mark follows the name of an optional field."
    # `_json_type` appends each object that it meets to this list.
    objects: list[Any] = [
        NodeStatus,
        ClusterStatus,
        ClusterSample,
        ReloadResult,
        SnapshotEntry,
        SettingsResult,
    ]
    progress = get_type_hints(ProgressStatus, include_extras=True)
    for schema in objects:
        hints, rows = get_type_hints(schema, include_extras=True), []
        yield f"### {schema.__name__}"
        yield _summary(schema)
        if progress.items() < hints.items():
            yield f"It also has the fields of {_json_type(ProgressStatus, objects)}."
            hints = {name: hint for name, hint in hints.items() if name not in progress}
        for name, hint in hints.items():
            described = get_args(hint)[0] if get_origin(hint) is NotRequired else hint
            kind, *_, meaning = get_args(described)
            mark = "?" if name in schema.__optional_keys__ else ""
            rows.append((f"`{name}`{mark}", _json_type(kind, objects), meaning))
        yield _table(("Field", "Type", "Meaning"), rows)


def _json_type(kind: Any, objects: list[Any]) -> str:
    if kind is Any:
        return "any"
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
    "blocker-codes": lambda: [_codes(_uses("blocker"))],
    "causes": lambda: [_table(("Cause", "Meaning"), [(f"`{c}`", m) for c, m in CAUSES.items()])],
    "lane-reasons": _lane_reasons,
    "event-codes": _event_codes,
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
