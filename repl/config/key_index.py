"""The declared keys by their names, for `replctl get`, `set`, `explain` and the reference."""

from __future__ import annotations

import enum
import json
import re
from collections.abc import Iterator
from dataclasses import MISSING
from typing import Any, Final, NamedTuple

from repl.config.cluster import replica_count
from repl.config.diff import EFFECTS, Effect, is_live_in_catalogue
from repl.config.schema import Key, Kind, NamedTables, Table
from repl.config.settings import SCHEMA
from repl.messages import units

VOLUME_TABLE: Final = "volumes.NAME"
#: A volume's keys that `replctl set` does not change, and the command that changes each.
PLACED_KEYS: Final = {
    "size": "replctl volume grow {name} SIZE",
    "backing": "replctl move {name} --from NODE --to NODE --backing DEVICE",
    "peers": "replctl move {name} --from NODE --to NODE",
}
#: `replctl create` and `replctl set` take this key, and no file does.
REPLICAS_KEY: Final = Key(
    "replicas",
    Kind("2 or 3", lambda value, _place: replica_count(value)),
    "The number of the volume's replicas. Only a volume in the catalogue has this key, so it "
    "is not allowed in a configuration file.",
    default_text="`[cluster] replicas`",
)


class IndexedKey(NamedTuple):
    """A key or a table, and where it belongs."""

    #: Such as "volumes.NAME.backup.every".
    path: str
    key: Key

    @property
    def name(self) -> str:
        """The path, but for a volume's key only the part that `replctl set` takes."""
        return self.path.removeprefix(f"{VOLUME_TABLE}.")

    @property
    def is_table(self) -> bool:
        return not isinstance(self.key.kind, Kind)

    @property
    def is_of_volume(self) -> bool:
        return self.path.startswith(f"{VOLUME_TABLE}.")

    def effect(self, *, in_catalogue: bool) -> Effect:
        """Return when a change takes effect."""
        if self.key is REPLICAS_KEY:
            return Effect.LIVE
        if in_catalogue and self.is_of_volume and is_live_in_catalogue(self.name):
            return Effect.LIVE
        return EFFECTS.get(self.path.replace(".NAME", ".*"), Effect.DAEMON)


def keys_of(table: Table, path: str) -> list[Key]:
    """Return the keys of the table at `path`."""
    return [*table.keys, REPLICAS_KEY] if path == VOLUME_TABLE else list(table.keys)


def all_keys(table: Table = SCHEMA, path: str = "") -> Iterator[IndexedKey]:
    """Yield every key and table, in the order of their declarations."""
    for key in keys_of(table, path):
        inner = key.kind
        inner_path = f"{path}.{key.name}" if path else key.name
        if isinstance(inner, NamedTables):
            inner = inner.table
            inner_path += ".NAME"
        yield IndexedKey(inner_path, key)
        if isinstance(inner, Table):
            yield from all_keys(inner, inner_path)


def settable_keys() -> list[IndexedKey]:
    """Return the keys that `replctl get` shows and `replctl set` changes."""
    return [
        each
        for each in all_keys()
        if each.is_of_volume and not each.is_table and each.name not in PLACED_KEYS
    ]


def describe_default(key: Key) -> str:
    """Return a key's default in Markdown: a value in backticks, or words such as "no limit"."""
    default = key.default
    if default is MISSING and key.example:
        return "required"
    if key.default_text or default in (None, "", ()):
        return key.default_text or "none"
    if key.name.endswith("_bytes"):
        default = units.format_size(default).replace(" ", "")
    return f"`{json.dumps(default.value if isinstance(default, enum.Enum) else default)}`"


def default_value(key: Key) -> Any:
    """Return the TOML value that means the same as leaving the key out, or None if none does."""
    literal = re.fullmatch(r'`("[^"]*"|true|false|[\d.]+)`', describe_default(key))
    return json.loads(literal[1]) if literal else None


def without_links(markdown: str) -> str:
    """Return a description for a terminal, where a link's target is of no use."""
    without_pointer = re.sub(r" See \[[^\]]*\]\([^)]*\)\.", "", markdown)
    return re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", without_pointer)
