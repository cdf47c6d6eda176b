"""Conversion of stored records to and from JSON, driven by their dataclass field types.

A record becomes an object keyed by field name, an enum becomes its value, and a tuple a list.
Decoding requires exactly those keys and types. Any other shape raises a `FormatError` that names
the field, never a KeyError, and never yields a partly filled record. This module does no I/O.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import typing
from typing import Any, TypeVar

from repl.core.model.lineage import Generation
from repl.core.model.record import VolumeRecord

#: Numbers are ids, sizes, times and counters: never negative, never wider than 63 bits.
INTEGER_MAX = (1 << 63) - 1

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
        return {name: to_json(getattr(value, name)) for name in _hints(kind)}
    return value


def from_json(kind: type[Record], value: Any, where: str) -> Record:
    """Build a record of type `kind`. Raises FormatError, which names the invalid field."""
    record: Record = _decode(kind, value, where)
    return record


def _decode(kind: Any, value: Any, where: str) -> Any:
    if kind is bool or kind is str:
        if type(value) is not kind:
            raise FormatError(f"{where} is not a {'truth value' if kind is bool else 'text'}")
        return value
    if kind is int:
        if type(value) is not int or not 0 <= value <= INTEGER_MAX:
            raise FormatError(f"{where} is not a number from 0 to 2**63-1")
        return value
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        for member in kind:
            if type(value) is str and member.value == value:
                return member
        raise FormatError(f"{where} is not one of the words known here")
    if typing.get_origin(kind) is tuple:
        if type(value) is not list:
            raise FormatError(f"{where} is not a list")
        item_kind = typing.get_args(kind)[0]
        return tuple(_decode(item_kind, item, f"{where}[{i}]") for i, item in enumerate(value))
    assert dataclasses.is_dataclass(kind), f"no JSON form for {kind}"
    return _decode_record(kind, value, where)


def _decode_record(kind: Any, value: Any, where: str) -> Any:
    if type(value) is not dict:
        raise FormatError(f"{where} is not an object")
    hints = _hints(kind)
    if value.keys() != hints.keys():
        odd = ", ".join(sorted(value.keys() ^ hints.keys()))
        raise FormatError(f"{where} has missing or unknown fields: {odd}")
    fields = dict(value)
    for name, hint in hints.items():
        # Each commit reads its record back, and most fields need no more than this.
        item = value[name]
        if type(item) is not hint or (hint is int and not 0 <= item <= INTEGER_MAX):
            fields[name] = _decode(hint, item, f"{where}.{name}")
    if kind is Generation:
        _check_generation(fields, where)
    if kind is VolumeRecord:
        _check_record(fields, where)
    return kind(**fields)


def prepare(kind: Any) -> None:
    """Evaluate the annotations of a record and of its parts, as their first use would."""
    is_record: bool = dataclasses.is_dataclass(kind)
    for part in _hints(kind).values() if is_record else typing.get_args(kind):
        prepare(part)


@functools.cache
def _hints(kind: Any) -> dict[str, Any]:
    hints = typing.get_type_hints(kind)
    return {field.name: hints[field.name] for field in dataclasses.fields(kind)}


def _check_generation(fields: dict[str, Any], where: str) -> None:
    if fields["id"] == 0 or fields["counter"] == 0:
        raise FormatError(f"{where} has a generation id or counter of 0")
    members = fields["members"]
    if not members or members != tuple(sorted(set(members))):
        raise FormatError(f"{where}.members is not an ascending, non-empty list of node ids")


def _check_record(fields: dict[str, Any], where: str) -> None:
    if fields["node_id"] == 0 or fields["size_bytes"] == 0:
        raise FormatError(f"{where} has a node id or a size of 0")
    guarded = fields["guarded"]
    if len(guarded) % 2 or list(guarded) != sorted(guarded):
        raise FormatError(f"{where}.guarded is not a list of ascending ranges")
    names = [peer.name for peer in fields["peers"]]
    if "" in names or len(set(names)) != len(names):
        raise FormatError(f"{where}.peers has an empty or a repeated name")
