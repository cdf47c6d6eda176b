"""Conversion of stored records to and from JSON, driven by their dataclass field types.

A record becomes an object keyed by field name, an enum becomes its value, and a tuple a list.
Decoding requires exactly those keys and types. Any other shape raises a `FormatError` that names
the field, never a KeyError, and never yields a partly filled record. This module does no I/O.
"""

from __future__ import annotations

import dataclasses
import enum
from typing import Any, TypeVar

from repl.core.model.failover import LogPosition
from repl.core.model.holder import are_marks_possible
from repl.core.model.lineage import Generation
from repl.core.model.record import VolumeRecord
from repl.system.typed_json import JsonReader, Mismatch, field_types

Record = TypeVar("Record")
_PLAIN = (int, str, bool)


class FormatError(ValueError):
    """Data that violates the metadata format. The message is one clause, shown to the operator."""


def to_json(value: Any) -> Any:
    """Return the JSON form of a record (a dataclass of bool, int, str, enum, tuple, record)."""
    kind = type(value)
    if kind in _PLAIN:
        return value
    if isinstance(value, tuple):
        return [to_json(item) for item in value]
    if isinstance(value, enum.Enum):
        return value.value
    if dataclasses.is_dataclass(kind):
        return {name: to_json(getattr(value, name)) for name in field_types(kind)}
    return value


def from_json(kind: type[Record], value: Any, where: str) -> Record:
    """Build a record of type `kind`. Raises FormatError, which names the invalid field."""
    try:
        return _READER.read(kind, value, where)
    except Mismatch as error:
        raise FormatError(str(error)) from error


def _check_generation(fields: dict[str, Any], where: str) -> None:
    if fields["id"] == 0 or fields["counter"] == 0:
        raise FormatError(f"{where} has a generation id or counter of 0")
    members = fields["members"]
    if not members or members != tuple(sorted(set(members))):
        raise FormatError(f"{where}.members is not an ascending, non-empty list of node ids")
    if fields["follower"] in members:
        raise FormatError(f"{where}.follower is a member too")
    marks = (fields[key] for key in ("holder", "holder_number", "second_holder", "shared_number"))
    if not are_marks_possible(*marks):
        raise FormatError(f"{where} has holders and numbers that do not fit together")


def _check_record(fields: dict[str, Any], where: str) -> None:
    if fields["node_id"] == 0 or fields["size_bytes"] == 0:
        raise FormatError(f"{where} has a node id or a size of 0")
    for key in ("guarded", "condemned"):
        if len(fields[key]) % 2 or list(fields[key]) != sorted(fields[key]):
            raise FormatError(f"{where}.{key} is not a list of ascending ranges")
    position = fields["armed_position"]
    if position and len(position) != 1 + len(LogPosition._fields):
        raise FormatError(f"{where}.armed_position is not a position of a log")
    if fields["seed_id"] and fields["known_zeroes"]:
        raise FormatError(f"{where} has a seed and is known to be zeroes")
    names = [peer.name for peer in fields["peers"]]
    if "" in names or len(set(names)) != len(names):
        raise FormatError(f"{where}.peers has an empty or a repeated name")


_READER = JsonReader(
    needs_exact_keys=True, checks={Generation: _check_generation, VolumeRecord: _check_record}
)
