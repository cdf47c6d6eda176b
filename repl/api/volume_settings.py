"""The result of `GET /v1/volumes/NAME/settings`: every setting of a volume, without secrets.

The reference reads the annotations at run time, so this module must not use
`from __future__ import annotations`.
"""

from collections.abc import Collection, Mapping
from typing import Annotated, Any, TypedDict

from repl.config import key_index
from repl.config.diff import Effect
from repl.config.key_index import IndexedKey
from repl.config.redaction import REMOVED, without_secrets
from repl.messages.settings import value_text


class SettingStatus(TypedDict):
    """One setting of a volume."""

    key: Annotated[str, "Its name, such as `cache` or `backup.every`."]
    value: Annotated[Any, "Its value as it was written, or else its default; null if it has none."]
    text: Annotated[str, "The value as `replctl set` takes it behind `KEY=`; empty for none."]
    is_set: Annotated[bool, "False if the key is left to its default."]
    default: Annotated[str, "The default: a value, or words such as `no limit`."]
    needs_restart: Annotated[bool, "A change takes effect only when the volume starts again."]
    pending_on: Annotated[list[str], "The nodes that still run with a former value."]
    is_redacted: Annotated[bool, "`[removed]` stands for a part of the value that may be secret."]


class SettingsResult(TypedDict):
    """A volume's settings: the result of `GET /v1/volumes/NAME/settings`."""

    volume: Annotated[str, "The volume's name."]
    node: Annotated[str, "The node that has answered."]
    source: Annotated[str, "`catalogue`, or `file` for a volume of that node's configuration."]
    file: Annotated[str, "That node's main configuration file; empty for the catalogue."]
    settings: Annotated[list[SettingStatus], "Every key that `replctl set` takes."]


def describe_settings(
    table: Mapping[str, Any], pending: Mapping[str, Collection[str]], *, in_catalogue: bool
) -> list[SettingStatus]:
    """Return the status of each key but `replicas`.

    table: the volume's keys as they were written.
    pending: by node, the keys that wait for the volume's next start there.
    """
    redacted = without_secrets(table)
    found: list[SettingStatus] = []
    for each in key_index.settable_keys():
        if each.key is key_index.REPLICAS_KEY:
            continue
        written = _look_up(table, each.name)
        value = _default_in(table, each) if written is None else _look_up(redacted, each.name)
        found.append(
            {
                "key": each.name,
                "value": value,
                "text": value_text(value),
                "is_set": written is not None,
                "default": _default_words(each),
                "needs_restart": each.effect(in_catalogue=in_catalogue) is Effect.VOLUME,
                "pending_on": sorted(node for node, keys in pending.items() if each.name in keys),
                "is_redacted": REMOVED in value_text(value),
            }
        )
    return found


def describe_replicas(count: int, default: int) -> SettingStatus:
    """Return the status of `replicas`, which the catalogue does not store as a key."""
    return {
        "key": key_index.REPLICAS_KEY.name,
        "value": count,
        "text": str(count),
        "is_set": count != default,
        "default": str(default),
        "needs_restart": False,
        "pending_on": [],
        "is_redacted": False,
    }


def _look_up(table: Mapping[str, Any], name: str) -> Any:
    outer, dot, inner = name.partition(".")
    return _look_up(table.get(outer, {}), inner) if dot else table.get(name)


def _default_in(table: Mapping[str, Any], indexed: IndexedKey) -> Any:
    outer, dot, _ = indexed.name.partition(".")
    if dot and outer not in table:
        return None  # To set this value would create a table that lacks its required keys.
    return key_index.default_value(indexed.key)


def _default_words(indexed: IndexedKey) -> str:
    if indexed.key.example:
        return "none"  # It is required only once its table exists.
    return key_index.describe_default(indexed.key).replace("`", "").replace('"', "")
