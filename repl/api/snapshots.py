"""Snapshots as a client sees them: the results of their commands, and a device's ticket."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from repl.api.client import Client
from repl.api.commands import JsonObject
from repl.messages.errors import NoSuchThing, Refused, ReplError

_TICKET: Final = re.compile(r"snapshot (?P<id>[0-9a-f]{16}) (?P<name>\S+)")


@dataclass(frozen=True, slots=True)
class SnapshotTicket:
    """What a snapshot's device shows to a node, where a holder's device shows its ticket."""

    name: str
    id: str

    def __str__(self) -> str:
        return f"snapshot {self.id} {self.name}"

    @classmethod
    def parse(cls, text: str) -> SnapshotTicket | None:
        """Return None for any other text, such as a holder's ticket."""
        found = _TICKET.fullmatch(text)
        return None if found is None else cls(found["name"], found["id"])


def export_description(snapshot_id: str, *, is_suspect: bool = False) -> str:
    """Return the description of a snapshot's NBD export.

    A suspect copy has another one, so a client that compares it reads such a copy only by choice.
    """
    return f"snapshot {snapshot_id}" + (" suspect" if is_suspect else "")


def is_only_suspect(entry: Mapping[str, Any]) -> bool:
    """Return whether each known copy of a snapshot, an entry of `SnapshotList`, is suspect."""
    suspect_on = entry.get("suspect_on", ())
    return bool(suspect_on) and set(entry["nodes"]) <= set(suspect_on)


def suspect_refusal(what: str, volume: str, name: str, node: str) -> Refused:
    """Return the error for a command that may not read a node's suspect copy."""
    # Loading the templates would slow down the start of every `replctl snapshot`.
    from repl.messages.wording.reasons import reason

    cause = reason("snapshot-suspect", volume=volume, name=name, holder=node)
    return Refused(what, cause.why, cause.advice, code="SNAPSHOT_FAILED")


def find_snapshot(listing: JsonObject, volume: str, name: str | None) -> JsonObject:
    """Return a snapshot's entry in the result of `SnapshotList`. Raises NoSuchThing."""
    listed: list[JsonObject] = listing["snapshots"]
    for each in listed:
        if each["name"] == name:
            return each
    raise NoSuchThing(
        f"{volume} has no snapshot named {name!r}.",
        f"its newest are: {', '.join(each['name'] for each in listed[-5:]) or 'none'}",
        f"replctl snapshot list {volume}",
        code="NO_SUCH_SNAPSHOT",
    )


def doubt_of(client: Client, volume: str, taken: JsonObject) -> str:
    """Return why a new snapshot may lack the unsynced writes of a device, or ""."""
    with contextlib.suppress(ReplError):  # the snapshot exists all the same
        if taken.get("frozen") is None and client.volume(volume).get("holder"):
            why = "a node of release 0.3 took part, and confirms no freeze of a holder"
            return f"{volume}@{taken['name']} may be as after a crash: {why}"
    return str(taken.get("doubt", ""))
