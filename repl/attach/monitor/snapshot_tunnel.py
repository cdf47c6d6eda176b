"""The way from a snapshot's device to a node that has a copy. See docs/internals/attach.md.

A holder's tunnel looks for the one primary, whose refusal is final. Here several nodes can serve,
and one node's refusal says nothing about the others.
"""

from __future__ import annotations

import time
from typing import Final

from repl.attach.monitor.holder_link import Replica, ReplicaLink
from repl.attach.monitor.tunnel import SEARCH_S, Holds, Tunnel
from repl.attach.registry import volume_of
from repl.messages.errors import Refused, ReplError

#: The replies of a node that has no copy.
LACKING_CODES: Final = frozenset({"NO_SUCH_SNAPSHOT", "SNAPSHOT_NOT_HELD", "NO_SUCH_VOLUME"})
#: The replies of release 0.4 and older, which take a snapshot's ticket for a holder's.
TOO_OLD_CODES: Final = frozenset({"HOLD_LOST", "NOT_PRIMARY"})


class SnapshotTunnel(Tunnel):
    """The connections of one snapshot's device. `name` is VOLUME@SNAPSHOT.

    It is `lost` when every node says that it cannot serve the snapshot, or when none has served it
    for `dead_after_s`.
    """

    def __init__(self, name: str, snapshot: Holds, dead_after_s: float) -> None:
        super().__init__(name, None, snapshot)
        self._dead_after_s = dead_after_s
        #: The code of each node's last refusal, since the snapshot was last served.
        self._codes: dict[str, str] = {}
        self._unserved_since_s: float | None = None

    async def _search(self, timeout_s: float) -> ReplicaLink | None:
        deadline_s = time.monotonic() + timeout_s
        while not self.lost.is_set():
            began_s = time.monotonic()
            link = await self._ask_preferred() or await super()._search(SEARCH_S)
            if link is not None:
                self._codes.clear()
                self._unserved_since_s = None
                return link
            self._on_unserved(began_s)
            if time.monotonic() >= deadline_s:
                break
        return None

    async def _ask_preferred(self) -> ReplicaLink | None:
        """Ask only the present node, or at first this one.

        Another node that merely answers sooner must not take over, because each change of node
        cuts the device's connection.
        """
        local = next((each for each in self._replicas if each.local_path), None)
        preferred = self._primary or local
        if preferred is None:
            return None
        link = await self._try(preferred)
        if link is not None:
            self._follow(preferred)
        return link

    def _on_unserved(self, began_s: float) -> None:
        """Give up if that is due. The search that began then has also renewed the route."""
        if self._unserved_since_s is None:
            self._unserved_since_s = began_s
        is_overdue = time.monotonic() - self._unserved_since_s >= self._dead_after_s
        if is_overdue or self._replies() <= LACKING_CODES | TOO_OLD_CODES:
            self.why_lost = self._why_unserved()
            self.lost.set()

    def _replies(self) -> set[str]:
        """Return the codes with which the nodes have refused. "" stands for no answer."""
        return {self._codes.get(each.node, "") for each in self._replicas}

    def _on_failure(self, replica: Replica, error: Exception) -> None:
        code = error.code if isinstance(error, ReplError) else ""
        self._codes[replica.node] = code
        if code in TOO_OLD_CODES:
            self._failures[replica.node] = "its release serves no snapshot to a device"

    def _not_attached(self) -> ReplError:
        what = f"{self._volume} could not be attached."
        if self._replies() & TOO_OLD_CODES:
            advice = "upgrade a node that has the snapshot:  replctl version"
            return Refused(what, self._why_unserved(), advice, code="PEER_TOO_OLD")
        advice = f"see which nodes have it:  replctl snapshot list {volume_of(self._volume)}"
        return Refused(what, self._why_unserved(), advice, code="SNAPSHOT_FAILED")
