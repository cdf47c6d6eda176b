"""Reading parsed JSON as the types that annotations declare.

| Type | JSON |
|---|---|
| `bool`, `int`, `float`, `str` | The same. A truth value is no number |
| An enum | The text of a member's value |
| `tuple[X, ...]`, `list[X]` | A list |
| `dict[str, X]`, `Mapping[str, X]` | An object with any keys |
| A dataclass or a `TypedDict` | An object with the names of its fields as keys |

`X | None` also takes null, and `Any` takes every value.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import math
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass
from functools import cache
from types import UnionType
from typing import Any, Final, TypeVar, Union, get_args, get_origin, get_type_hints, is_typeddict

#: Most numbers are ids, sizes, times and counters: never negative, never wider than 63 bits.
INTEGER_MAX: Final = (1 << 63) - 1
_PLAIN_NAMES: Final = {bool: "a truth value", str: "a text", bytes: "binary data"}

T = TypeVar("T")


class Mismatch(ValueError):
    """A value does not fit its type. The message is one clause, which names the field."""


@dataclass(frozen=True, slots=True)
class IfMissing:
    """In `Annotated`: the value that a lenient reader gives a missing field of a `TypedDict`."""

    value: object


@dataclass(frozen=True, slots=True)
class JsonReader:
    """The rules by which one format is read.

    By default, a reader is strict: one value that does not fit makes it refuse the whole. It
    ignores unknown keys, and gives a dataclass's missing field its default.
    """

    #: Leave out the items and fields that do not fit. Take any finite number that is not negative
    #: as an `int` or a `float`. Make a `TypedDict`'s missing field null, zero, false or empty.
    is_lenient: bool = False
    #: Refuse an unknown key, and also a missing field that has a default.
    needs_exact_keys: bool = False
    #: Let a strict reader take integers below 0 and above `INTEGER_MAX`.
    takes_any_integer: bool = False
    #: By class: a function that gets the fields and `where` before the constructor, and may raise.
    checks: Mapping[type, Callable[[dict[str, Any], str], None]] = dataclasses.field(
        default_factory=dict
    )

    def read(self, kind: type[T], value: object, where: str) -> T:
        """Return `value` as a `kind`. `where` is the value's name in an error.

        Raises Mismatch, and what a check or a constructor raises.
        """
        result: T = self._read(kind, value, where)
        return result

    def read_fields(
        self, types: Mapping[str, Any], given: Mapping[str, Any], where: str
    ) -> dict[str, Any]:
        """Return those fields of `given` that `types` names, each as its type. Raises Mismatch."""
        fields = {}
        for name, item in given.items():
            if name not in types:
                continue
            kind = types[name]
            # Each commit of the metadata reads its record back, and most fields need only this.
            if type(item) is kind and (
                0 <= item <= INTEGER_MAX if kind is int else kind in _PLAIN_NAMES
            ):
                fields[name] = item
                continue
            try:
                fields[name] = self._read(kind, item, f"{where}.{name}")
            except Mismatch:
                if not self.is_lenient:
                    raise
        return fields

    def _read(self, kind: Any, value: Any, where: str) -> Any:
        if kind is int or kind is float:
            return self._read_number(kind, value, where)
        if kind in _PLAIN_NAMES:
            if not isinstance(value, kind):
                raise Mismatch(f"{where} is not {_PLAIN_NAMES[kind]}")
            return value
        if kind is Any:
            return value
        if isinstance(kind, enum.EnumType):
            try:
                return kind(value)
            except ValueError:
                raise Mismatch(f"{where} is not one of the words known here") from None
        origin, inner = _parts_of(kind)
        if origin is UnionType or origin is Union:  # always `X | None`
            return None if value is None else self._read(inner[0], value, where)
        if origin is tuple or origin is list:
            return origin(self._read_items(inner[0], value, where))
        if not isinstance(value, dict):
            raise Mismatch(f"{where} is not an object")
        if origin is dict or origin is Mapping:
            return self.read_fields(dict.fromkeys(value, inner[1]), value, where)
        return self._read_record(kind, value, where)

    def _read_number(self, kind: Any, value: Any, where: str) -> Any:
        if self.is_lenient:
            with contextlib.suppress(OverflowError):
                if type(value) in (int, float) and 0 <= float(value) < math.inf:
                    return kind(value)
            raise Mismatch(f"{where} is not a finite number of at least 0")
        if kind is int and not self.takes_any_integer:
            if type(value) is not int or not 0 <= value <= INTEGER_MAX:
                raise Mismatch(f"{where} is not a number from 0 to 2**63-1")
        elif type(value) is not kind:
            raise Mismatch(f"{where} is not a {'whole' if kind is int else 'decimal'} number")
        return value

    def _read_items(self, kind: Any, given: Any, where: str) -> list[Any]:
        if not isinstance(given, list):
            raise Mismatch(f"{where} is not a list")
        items = []
        for index, item in enumerate(given):
            try:
                items.append(self._read(kind, item, f"{where}[{index}]"))
            except Mismatch:
                if not self.is_lenient:
                    raise
        return items

    def _read_record(self, kind: Any, given: dict[str, Any], where: str) -> Any:
        types = field_types(kind)
        if self.needs_exact_keys and given.keys() != types.keys():
            odd = ", ".join(map(ascii, sorted(given.keys() ^ types.keys())))
            raise Mismatch(f"{where} has missing or unknown fields: {odd}")
        fields = self.read_fields(types, given, where)
        if len(fields) < len(types):
            missing = [name for name in _required_fields(kind) if name not in fields]
            if missing and not (self.is_lenient and is_typeddict(kind)):
                raise Mismatch(f"{where} has missing fields: {', '.join(missing)}")
            fields |= {name: self._substitute(kind, name) for name in missing}
        if kind in self.checks:
            self.checks[kind](fields, where)
        return kind(**fields)

    def _substitute(self, record: Any, name: str) -> Any:
        """Return the value for a required field of a `TypedDict` that is missing."""
        kind = field_types(record)[name]
        if get_origin(kind) in (Union, UnionType):
            return None
        if is_typeddict(kind):
            return self._read_record(kind, {}, name)
        marks = get_args(record.__annotations__[name])
        return next((each.value for each in marks if isinstance(each, IfMissing)), kind())


LENIENT: Final = JsonReader(is_lenient=True)


@cache
def field_types(kind: Any) -> dict[str, Any]:
    """Return the type of each field of a dataclass or a `TypedDict`, in their declared order."""
    hints = get_type_hints(kind)
    if is_typeddict(kind):
        return hints
    return {each.name: hints[each.name] for each in dataclasses.fields(kind)}


def prepare(kind: Any) -> None:
    """Evaluate the annotations of a dataclass and of its parts, as their first reading would."""
    _, inner = _parts_of(kind)
    is_record: bool = dataclasses.is_dataclass(kind)
    for part in field_types(kind).values() if is_record else inner:
        prepare(part)


@cache
def _parts_of(kind: Any) -> tuple[Any, tuple[Any, ...]]:
    return get_origin(kind), get_args(kind)


@cache
def _required_fields(kind: Any) -> list[str]:
    if is_typeddict(kind):
        return [name for name in field_types(kind) if name in kind.__required_keys__]
    return [
        each.name
        for each in dataclasses.fields(kind)
        if each.default is MISSING and each.default_factory is MISSING
    ]
