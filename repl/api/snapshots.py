"""Snapshots as a client sees them: the results of their commands, and a device's ticket."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from repl.api.client import Client
from repl.api.commands import BackupAskPrimary, JsonObject, SnapshotList
from repl.api.status import is_connected, is_in_sync, read_volume
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.messages.steps import Step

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


def find_to_read(client: Client, volume: str, name: str, warn: Callable[[str], None]) -> JsonObject:
    """Like `find_snapshot`, but refuse one whose name has passed on without this node knowing.

    warn: takes a clause if no primary can tell. It may be lost, and the snapshot needed.
    """
    listing = client.run(SnapshotList(), volume)
    found, node = find_snapshot(listing, volume, name), listing["node"]
    if not _is_cut_off(client, volume):
        return found
    if (of_primary := _listing_of_primary(client, volume, node)) is not None:
        require_not_replaced(volume, found, of_primary)
        return found
    taken = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(found["made_at_s"]))
    warn(
        f"{node} reaches no primary. This {volume}@{name} was taken on {taken}, and a later "
        "snapshot may have that name now"
    )
    return found


def doubt_of_deletion(client: Client, volume: str, name: str) -> str:
    """Return what a deletion here may leave under that name, or "".

    Raises Refused if the name has passed on without this node knowing.
    """
    if not _is_cut_off(client, volume):
        return ""
    listing = client.run(SnapshotList(), volume)
    node = listing["node"]
    found = next((each for each in listing["snapshots"] if each["name"] == name), None)
    if (of_primary := _listing_of_primary(client, volume, node)) is None:
        return f"{node} reaches no primary. If a later snapshot has that name there, it stays."
    # A name that is not listed here may still be that of a snapshot which the peer had earlier.
    require_not_replaced(volume, found or {"name": name, "id": ""}, of_primary, "delete")
    return ""


def _is_cut_off(client: Client, volume: str) -> bool:
    """Return whether the replica may have missed a change of the snapshots."""
    with contextlib.suppress(ReplError):
        status = read_volume(client.volume(volume))
        if status["role"] != "primary" and not is_in_sync(status):
            return "cluster" in client.status() or not any(map(is_connected, status["peers"]))
    return False


def _listing_of_primary(client: Client, volume: str, asking: str) -> JsonObject | None:
    """Return None if the primary cannot be asked through the cluster."""
    with contextlib.suppress(ReplError):
        if "cluster" in client.status():
            reply = client.run(BackupAskPrimary(request=SnapshotList.verb), volume)["reply"]
            # Without a primary, the node answers itself.
            return None if reply["node"] == asking else dict(reply)
    return None


def require_not_replaced(
    volume: str, entry: Mapping[str, Any], of_primary: JsonObject, verb: str = "read"
) -> None:
    """Raise Refused if the primary's listing has another snapshot under an entry's name."""
    name = entry["name"]
    if any(each["name"] == name and each["id"] != entry["id"] for each in of_primary["snapshots"]):
        primary = of_primary["node"]
        raise Refused(
            f"Cannot {verb} {volume}@{name} here.",
            f"on the primary, {primary}, another snapshot has that name now",
            Step(f"run the command on {primary}", node=primary),
            code="SNAPSHOT_NOT_HELD",
        )


def doubt_of(client: Client, volume: str, taken: JsonObject) -> str:
    """Return why a new snapshot may lack the unsynced writes of a device, or ""."""
    with contextlib.suppress(ReplError):  # the snapshot exists all the same
        if taken.get("frozen") is None and client.volume(volume).get("holder"):
            why = "a node of release 0.3 took part, and confirms no freeze of a holder"
            return f"{volume}@{taken['name']} may be as after a crash: {why}"
    return str(taken.get("doubt", ""))
