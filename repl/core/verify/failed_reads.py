"""The rule for a read that meets an unreadable sector: a client's, or that of a resync's source.

The node has the range repaired from its peer, then runs the read again from the start. So the
client gets data from the local disk only, under the usual checks of role and lease.

A block that no replica can supply is listed as lost. The repeated read then fails for a client, and
a resync leaves the block out. In any other case the caller fails the replica, and the client
repeats the read on the node that takes over.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from repl.core.model.outbox import Op
from repl.core.state.volume_state import VolumeState
from repl.core.verify.state import VerifyState
from repl.core.verify.urgent import Urgent

#: A change of generation can interrupt a mend, so one failure proves nothing.
ATTEMPTS_MAX: Final = 3
#: The attempts of this many recent mends are remembered.
REMEMBERED_MAX: Final = 4096


class FailedReads:
    """The reads that have failed."""

    def __init__(self, volume: VolumeState, state: VerifyState, urgent: Urgent) -> None:
        self._volume = volume
        self._state = state
        self._urgent = urgent
        self._attempts: deque[Op] = deque(maxlen=REMEMBERED_MAX)

    def on_error(self, read: Op, offset: int, length: int, again: Callable[[], None]) -> bool:
        """Take over a read that has failed. Return False if the caller must fail the replica.

        `read` identifies it across its attempts. `again` repeats it, and may be called at once.
        """
        volume, sectors = self._volume, self._state.sectors
        has_peer = self._has_peer_to_ask()
        if not self._state.verifies or (volume.members() and not has_peer):
            return False
        if sectors.is_exhausted or self._attempts.count(read) == ATTEMPTS_MAX:
            return False
        self._attempts.append(read)
        repaired_bytes = sectors.repaired_bytes

        def read_again() -> None:
            if sectors.repaired_bytes == repaired_bytes:
                # A repair counts its own error. One that went away by itself counts too.
                sectors.may_repair(offset, length)
            again()

        def on_mended(is_readable: bool) -> None:
            if is_readable or volume.failed:
                read_again()
            else:
                self._urgent.list_unreadable(offset, length, read_again)

        if has_peer:
            self._urgent.mend(offset, length, on_mended)
        else:
            on_mended(False)
        return True

    def _has_peer_to_ask(self) -> bool:
        """Return whether a peer that knows the frames is in sync, or is being resynced."""
        volume = self._volume
        in_sync = [peer for peer in volume.named() if peer.is_established]
        targets = [peer for peer in volume.others() if peer.source and peer.keeps_log]
        hellos = [peer.their_hello for peer in (*in_sync, *targets)]
        return any(hello is not None and hello.verifies for hello in hellos)
