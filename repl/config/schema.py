"""The means to declare configuration keys on dataclass fields, and to read tables by them.

A key is declared once, with its name, its kind of value, its default and its description. Reading,
the error messages and `docs/reference/configuration.md` all follow from that declaration.

An invalid value is reported and replaced by its default or by a placeholder. Reading continues, so
one run reports every mistake.
"""

from __future__ import annotations

import dataclasses
import difflib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import MISSING, dataclass, replace
from typing import Any

from repl.config.files import FileContents, KeyPath, dotted
from repl.messages.sanitize import without_password


@dataclass(frozen=True, slots=True)
class KeyPosition:
    """The position of a value in the configuration."""

    contents: FileContents
    path: KeyPath = ()
    #: What was read in another way than it was written. All places of one reading share the list.
    notes: list[str] = dataclasses.field(default_factory=list)

    def below(self, key: str) -> KeyPosition:
        """Return the position of `key` in the table at this position."""
        return KeyPosition(self.contents, (*self.path, key), self.notes)

    def report(self, problem: str) -> None:
        """Record a problem with the value at this position."""
        self.contents.report(self.path, problem)

    def note(self, remark: str) -> None:
        """Record how the value at this position was read, where an operator should know."""
        self.notes.append(f"{dotted(self.path)}: {remark}")


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of value."""

    #: The accepted values, as the reference describes them.
    form: str
    #: Converts a TOML value. It reports a problem at the position, or raises ValueError with it.
    parse: Callable[[Any, KeyPosition], Any]
    #: Replaces a required value that is missing or invalid, so that the other checks can run.
    placeholder: Any = ""


@dataclass(frozen=True, slots=True)
class Key:
    """One key of a table."""

    name: str
    kind: Kind | Table | NamedTables
    description: str
    #: What to add if the key is missing. A key is required if and only if this is set.
    example: str = ""
    #: The default as the reference shows it, where the field's default would not be understood.
    default_text: str = ""
    #: The dataclass field that takes the value.
    field: str = ""
    #: That field's default, or MISSING.
    default: Any = None


@dataclass(frozen=True, slots=True)
class Table:
    """A TOML table with fixed keys. It is read into the dataclass `settings`."""

    settings: Callable[..., Any]
    keys: Sequence[Key]
    #: By a key that belongs elsewhere: what to say in place of "unknown key".
    misplaced: Mapping[str, str] = dataclasses.field(default_factory=dict)

    form = "a table"

    @classmethod
    def of(cls, settings: type[Any], misplaced: Mapping[str, str] | None = None) -> Table:
        """Return the table whose keys are declared on the fields of `settings`."""
        keys = [
            replace(key, name=key.name or field.name, field=field.name, default=field.default)
            for field in dataclasses.fields(settings)
            for key in field.metadata.get("keys", ())
        ]
        return cls(settings, keys, misplaced or {})

    @property
    def placeholder(self) -> Any:
        return self.settings(**self._placeholders())

    def parse(self, table: Any, place: KeyPosition, **other_fields: Any) -> Any:
        """Return the settings in `table`. `other_fields` are the fields that have no key."""
        expect(table, dict, "a table")
        values = self._placeholders()
        for key in self.keys:
            here = place.below(key.name)
            if key.name in table:
                try:
                    values[key.field] = key.kind.parse(table[key.name], here)
                except ValueError as problem:
                    here.report(str(problem))
            elif key.example and key.name not in map(str.lower, table):
                here.report(f"required; add  {key.example}")
        known = [key.name for key in self.keys]
        for name in table:
            if name in self.misplaced:
                place.below(name).report(self.misplaced[name])
            elif name not in known:
                place.below(name).report(f"unknown key{did_you_mean(name, known)}")
        return self.settings(**values, **other_fields)

    def _placeholders(self) -> dict[str, Any]:
        return {key.field: key.kind.placeholder for key in self.keys if key.default is MISSING}


@dataclass(frozen=True, slots=True)
class NamedTables:
    """Any number of `[KEY.NAME]` tables. Each one's name goes into its field `name`."""

    table: Table
    name: Kind

    form = "tables"

    @property
    def placeholder(self) -> Mapping[str, Any]:
        return {}

    def parse(self, tables: Any, place: KeyPosition) -> dict[str, Any]:
        """Return the settings of each table by its name."""
        expect(tables, dict, "a table")
        found = {}
        for name, table in tables.items():
            here = place.below(name)
            try:
                found[name] = self.table.parse(table, here, name=self.name.parse(name, here))
            except ValueError as problem:
                here.report(str(problem))
        return found


def setting(
    kind: Kind | Table | NamedTables,
    description: str,
    *,
    name: str = "",
    example: str = "",
    default: Any = MISSING,
    default_text: str = "",
    alternative: Key | None = None,
) -> Any:
    """Declare a dataclass field that is read from a `Key`, or else from the key `alternative`.

    Without `name`, the key is named like the field.
    """
    key = Key(name, kind, description, example, default_text)
    keys = [key, alternative] if alternative else [key]
    return dataclasses.field(default=default, metadata={"keys": keys})


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return the end of a message that names what is closest to `word`; "" if nothing is close."""
    by_lower_case = {each.lower(): each for each in known}
    close = difflib.get_close_matches(word.lower(), by_lower_case, n=1)
    if not close:
        return ""
    case = " Letter case matters." if close[0] == word.lower() else ""
    return f"; did you mean '{by_lower_case[close[0]]}'?{case}"


def expect(value: Any, types: type | tuple[type, ...], wanted: str) -> None:
    """Raise ValueError unless `value` has exactly one of the types; a bool is not an int."""
    if type(value) not in (types if isinstance(types, tuple) else (types,)):
        raise ValueError(f"must be {wanted}, not {shown(value)}")


def shown(value: Any) -> str:
    """Return a TOML value for an error message, on one short line."""
    if isinstance(value, dict):
        return "a table"
    if isinstance(value, bool):
        return str(value).lower()
    text = without_password(repr(value))
    return text if len(text) <= 60 else text[:60] + "…"
