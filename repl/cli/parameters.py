"""The types, arguments and options that several commands share.

A value is validated before the daemon is contacted, by the rules of the configuration.
What a shell offers for a parameter follows from its type or its metavar: see
`repl.reference.outline`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import click
from click.core import ParameterSource

from repl.api.paths import absolute
from repl.cli.output import write_words
from repl.config.constants import NAME_PATTERN, NAME_RULE, SNAPSHOT_NAME_PATTERN
from repl.messages.errors import UsageError

T = TypeVar("T")

#: An empty claim or label removes it, and a mount may have no options. An empty `--confirm` has
#: its own refusal.
MAY_BE_EMPTY: Final = ("--claim", "--owner", "--options", "--confirm")
_EMPTY: Final = "it is empty"


class Name(click.ParamType[str]):
    """A click type that accepts what the configuration accepts as a name, and nothing else."""

    def __init__(self, noun: str) -> None:
        self.name = noun

    def convert(self, value: Any, param: Any, ctx: Any) -> str:
        """Return `value` if it is a name; raises UsageError with the rule."""
        text = str(value)
        if not NAME_PATTERN.fullmatch(text):
            raise UsageError(
                f"{text!r} cannot be the name of a {self.name}.",
                f"a name is {NAME_RULE}",
                "see the names in use:  replctl status",
            )
        return text


class Names(Name):
    """Like `Name`, for one name or several that are joined by commas."""

    def convert(self, value: Any, param: Any, ctx: Any) -> str:
        """Return the names without repetitions. Raises UsageError."""
        names = dict.fromkeys(str(value).split(","))
        for each in names:
            super().convert(each, param, ctx)
        return ",".join(names)


class VolumeOrSnapshot(Name):
    """Like `Name`, for a volume or for VOLUME@SNAPSHOT."""

    def convert(self, value: Any, param: Any, ctx: Any) -> str:
        """Return `value` if it has one of these forms. Raises UsageError."""
        volume, at, snapshot = str(value).partition("@")
        super().convert(volume, param, ctx)
        if at and not SNAPSHOT_NAME_PATTERN.fullmatch(snapshot):
            raise UsageError(
                f"{snapshot!r} cannot be the name of a snapshot.",
                "a name is 1 to 64 letters, digits or any of . _ : + -",
                f"see the names in use:  replctl snapshot list {volume}",
            )
        return str(value)


class SnapshotName(click.types.StringParamType):
    """Marks the name of an existing snapshot of the argument `volume`, for completion."""

    name = "snapshot"


class Parsed(click.ParamType[T]):
    """A click type whose values come from `parse`. Its ValueError is a usage error."""

    def __init__(self, name: str, parse: Callable[[Any], T]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: Any, ctx: Any) -> T:
        try:
            return self._parse(value)
        except ValueError as problem:
            self.fail(str(problem), param, ctx)


def volume_size(value: int | str) -> int:
    """Return a volume's size in bytes. If it is rounded down to whole blocks, stderr says so."""
    from repl.config import kinds

    size_bytes, note = kinds.volume_size(value)
    if note:
        write_words(f"The size {note}.")
    return size_bytes


def _directory(path: str) -> str:
    """Return a printable, absolute path. Whether the directory exists is checked later."""
    if not path or not path.isprintable():
        raise UsageError(
            f"{path!r} cannot be a directory.",
            "it is empty or has control characters in it",
            "replctl mount VOL DIR",
        )
    return os.path.normpath(absolute(path))


class _Path(click.Path):
    """Like `click.Path`, which would take an empty path for the working directory."""

    def convert(self, value: Any, param: Any, ctx: Any) -> Any:
        if value == "":
            self.fail(_EMPTY, param, ctx)
        return super().convert(value, param, ctx)


def refuse_empty_values(command: click.Command) -> None:
    """Make a command refuse an empty option or argument, as from a script's unset variable.

    It would count as left out, and so choose another volume, node or source than the script means.
    """
    if command.hidden:  # only a daemon runs it, which may be of an older release
        return
    for parameter in command.params:
        is_value_optional = getattr(parameter, "flag_value", None) == ""
        if not (is_value_optional or parameter.opts[0] in MAY_BE_EMPTY):
            parameter.callback = parameter.callback or _not_empty


def _not_empty(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
    is_given = ctx.get_parameter_source(param.name or "") is ParameterSource.COMMANDLINE
    if is_given and "" in (value if isinstance(value, tuple) else (value,)):
        raise click.BadParameter(_EMPTY)
    return value


VOLUME = Name("volume")
NODE = Name("node")
NODES = Names("node")
SNAPSHOT = SnapshotName()
DIRECTORY = Parsed("directory", _directory)
PATH = _Path(readable=False, path_type=Path)

volume = click.argument("volume", metavar="VOL", type=VOLUME)
volume_or_snapshot = click.argument(
    "volume", metavar="VOL[@SNAPSHOT]", type=VolumeOrSnapshot("volume")
)
optional_volume = click.argument("volume", metavar="[VOL]", type=VOLUME, required=False)
drop_clients = click.option(
    "--drop-clients", is_flag=True, help="Disconnect its clients, which lose unsynced writes."
)
