"""The types, arguments and options that several commands share.

A value is validated before the daemon is contacted, by the rules of the configuration.
What a shell offers for a parameter follows from its type or its metavar: see
`repl.reference.outline`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from repl.api.paths import absolute
from repl.cli.output import write_words
from repl.config.constants import NAME_PATTERN, NAME_RULE, SNAPSHOT_NAME_PATTERN
from repl.messages.errors import UsageError

T = TypeVar("T")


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


def not_empty(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    """Refuse an empty option, as from a script's unset variable. It would count as left out."""
    if value == "":
        raise click.BadParameter("it is empty")
    return value


VOLUME = Name("volume")
NODE = Name("node")
NODES = Names("node")
SNAPSHOT = SnapshotName()
DIRECTORY = Parsed("directory", _directory)
PATH = click.Path(readable=False, path_type=Path)

volume = click.argument("volume", metavar="VOL", type=VOLUME)
volume_or_snapshot = click.argument(
    "volume", metavar="VOL[@SNAPSHOT]", type=VolumeOrSnapshot("volume")
)
optional_volume = click.argument("volume", metavar="[VOL]", type=VOLUME, required=False)
drop_clients = click.option(
    "--drop-clients", is_flag=True, help="Disconnect its clients, which lose unsynced writes."
)
