"""Entries and reports as JSON, driven by the types of their fields.

A reader ignores unknown keys, and gives a missing key its default. A value with a higher `format`
is not read at all, and so is never overwritten with less than it held.
"""

from __future__ import annotations

import dataclasses
import json
from typing import Any, Final, TypeVar

from repl.cluster.catalogue.model.entries import (
    FORMAT_VERSION,
    GROUP_FORMAT,
    RENAMED_FORMAT,
    THREE_REPLICAS_FORMAT,
    Entry,
    Horizon,
    NodeEntry,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import REPORT_PARTS, NodeReport
from repl.config.addresses import parse_address
from repl.config.constants import NAME_PATTERN
from repl.messages.sanitize import escaped
from repl.system.typed_json import JsonReader, Mismatch

T = TypeVar("T")
_READER = JsonReader()
#: The formats of a volume's entry, and of a file that contains such entries.
VOLUME_FORMATS: Final = (FORMAT_VERSION, THREE_REPLICAS_FORMAT, RENAMED_FORMAT, GROUP_FORMAT)
_OMITTED: Final = (
    "next_steps",
    "addresses",
    "mounted",
    "fork",
    "list_changes",
    "list_appends",
    "lists",
    "covered",
    "is_second_copy",
    "damaged_on",
)


class Unreadable(ValueError):
    """A value is damaged, or of a later release."""


def encode(record: Any, version: int = FORMAT_VERSION) -> str:
    """Return a dataclass as ASCII text."""
    if isinstance(record, VolumeEntry):
        version = record.format
    fields = dataclasses.asdict(record, dict_factory=_without_unused)
    fields["format"] = version
    if isinstance(record, NodeReport):
        fields["replicas"] = {name: _flat(each) for name, each in fields["replicas"].items()}
    return json.dumps(fields, default=lambda member: member.value, separators=(",", ":"))


def _without_unused(fields: list[tuple[str, Any]]) -> dict[str, Any]:
    """Leave out the empty fields that an entry of release 0.5 lacks, to encode it as that does."""
    return {name: value for name, value in fields if value or name not in _OMITTED}


def _flat(report: dict[str, Any]) -> dict[str, Any]:
    """Put the fields of a `ReplicaReport`'s parts beside its own, where all releases have them."""
    flat = {name: value for name, value in report.items() if name not in REPORT_PARTS}
    for part in REPORT_PARTS:
        flat |= report[part]
    return flat


def _with_parts(flat: Any) -> Any:
    """Invert `_flat`. Each part is offered all fields, and the reader takes those that it has."""
    return flat | dict.fromkeys(REPORT_PARTS, flat) if isinstance(flat, dict) else flat


def decode(kind: type[T], text: str, *versions: int) -> T:
    """Invert `encode`. `versions` replace the formats that it accepts. Raises Unreadable."""
    if not versions:
        versions = VOLUME_FORMATS if kind is VolumeEntry else (FORMAT_VERSION,)
    try:
        fields = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise Unreadable("it is not JSON") from error
    if not isinstance(fields, dict) or fields.get("format") not in versions:
        raise Unreadable("it has the format of another release")
    if kind is NodeReport and isinstance(replicas := fields.get("replicas"), dict):
        fields["replicas"] = {name: _with_parts(each) for name, each in replicas.items()}
    try:
        return _READER.read(kind, fields, kind.__name__)
    except Mismatch as error:
        raise Unreadable(escaped(str(error))) from error


def decode_entry(key: str, text: str) -> Entry:
    """Return the entry that is stored under `key`. Raises Unreadable."""
    if key == Horizon.key:
        return decode(Horizon, text)
    entry = decode(NodeEntry, text) if key.startswith("nodes/") else decode(VolumeEntry, text)
    names = [entry.name]
    if isinstance(entry, VolumeEntry):
        nodes = [each.node for each in entry.placed]
        names += [*nodes, *(each.replica.node for each in entry.retired)]
        names += [each.name for each in entry.former_names]
        names += [each.name for each in entry.mounted]
        is_move = entry.move is None or entry.move.leaving in entry.nodes
        is_set = len(entry.replicas) in (2, 3) and len(set(nodes)) == len(nodes)
        is_placed = all(each.id and each.backing.startswith("/") for each in entry.placed)
        if (local := entry.relocation) is not None:
            is_move = entry.move is None and local.leaving == local.newcomer.node in entry.nodes
            is_placed = is_placed and bool(local.newcomer.id) and local.newcomer.backing[:1] == "/"
        if not (is_move and is_set and is_placed and entry.id and _is_change_valid(entry)):
            raise Unreadable("its replicas do not fit together")
    else:
        try:
            for address in (entry.address, *entry.addresses):
                parse_address(address)
        except ValueError as error:
            raise Unreadable("its address is not valid") from error
    if entry.key != key or not all(map(NAME_PATTERN.fullmatch, names)):
        raise Unreadable("it has an unusable name")
    return entry


def _is_change_valid(entry: VolumeEntry) -> bool:
    """Return whether the fields for a change among three replicas fit the rest of the entry."""
    if not entry.has_three:
        return not (entry.is_shrinking or entry.excluded)
    if entry.move is not None:
        return entry.excluded in ("", entry.move.leaving)
    return not entry.excluded or (entry.is_shrinking and entry.excluded in entry.nodes)
