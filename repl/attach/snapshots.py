"""What the command and the monitor ask the daemon about a snapshot that is attached as a device.

A snapshot's name can pass to another snapshot. So the command looks its id up once, and the
device accepts only connections to a copy with that id.
"""

from __future__ import annotations

from typing import Any

from repl.api.client import Client
from repl.api.commands import SnapshotList
from repl.api.snapshots import SnapshotTicket, find_snapshot, suspect_refusal
from repl.attach.holding import route_to
from repl.attach.monitor.history import Generation, Lineage
from repl.attach.monitor.holder_link import Replica
from repl.messages.errors import Refused
from repl.system.tls.files import TlsFiles


class Snapshot:
    """One snapshot, as its monitor's `Daemon`. Its data never changes, so no lineage matters."""

    def __init__(self, client: Client, volume: str, ticket: SnapshotTicket) -> None:
        self._client = client
        self._volume = volume
        self._ticket = ticket

    def lineage(self, volume: str) -> Lineage:
        return Lineage(1, [Generation(1, 1)])

    def generation(self, volume: str) -> int:
        return 1


class ClusterSnapshot(Snapshot):
    """A snapshot on any node, as the `Holds` of a tunnel. The node that serves it checks its id."""

    def route(self) -> tuple[TlsFiles | None, list[Replica]]:
        return route_to(self._client, self._volume)

    def acquire(self) -> tuple[int, str]:
        """Return the ticket. A reader needs no hold."""
        return 0, str(self._ticket)

    def release(self, number: int) -> None:
        """Do nothing. The snapshot is free when its last connection has ended."""


class LocalSnapshot(Snapshot):
    """This node's own copy of a snapshot, for a daemon without a `[cluster]` table."""

    def lineage(self, volume: str) -> Lineage:
        """Raise ReplError unless the connection that was just negotiated leads to this snapshot."""
        found = require_local_copy(self._client, self._volume, self._ticket.name)
        if found["id"] != self._ticket.id:
            raise Refused(
                f"Another snapshot is called {volume} now.",
                "the attached one was deleted",
                f"replctl snapshot list {self._volume}",
                code="NO_SUCH_SNAPSHOT",
            )
        return super().lineage(volume)


def require_local_copy(client: Client, volume: str, name: str) -> dict[str, Any]:
    """Return the snapshot's entry. Raises ReplError unless this node has a copy that it trusts."""
    listing = client.run(SnapshotList(), volume)
    found = find_snapshot(listing, volume, name)
    what = f"Cannot read {volume}@{name} on {listing['node']}."
    advice = f"see which nodes have it:  replctl snapshot list {volume}"
    if listing["node"] not in found["nodes"]:
        why = "this node has no copy, and without a [cluster] table it cannot read another node's"
        raise Refused(what, why, advice, code="SNAPSHOT_NOT_HELD")
    if listing["node"] in found.get("suspect_on", ()):
        raise suspect_refusal(what, volume, name, listing["node"])
    if found.get("doubted"):
        why = "since a crash, this node's copy has not been verified against its peer's"
        raise Refused(what, why, advice, code="SNAPSHOT_FAILED")
    return found
