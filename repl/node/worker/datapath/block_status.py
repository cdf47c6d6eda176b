"""NBD_CMD_BLOCK_STATUS for a replicated volume. Nothing here modifies the volume.

| context | status bits of a range | source |
|---|---|---|
| `base:allocation` | hole and zero, as NBD defines them | the holes in the backing |
| `x-repl:out-of-sync:PEER` | 1: PEER may lack this range | the core's dirty bitmap for PEER |

The dirty bitmap does not include writes in flight, or writes that an in-sync peer has been sent but
has not confirmed. Such a write is either not acknowledged yet, or will be marked dirty if the peer
is lost.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice

from nbdserver.disk.threads import IoThreads
from nbdserver.files.allocation import EXTENTS_MAX, HOLE, Allocation, NextData
from nbdserver.protocol import NBD_CMD_FLAG_REQ_ONE, NBD_STATE_ZERO
from nbdserver.requests import Extents, StatusRequest
from nbdserver.wire.contexts import BASE_ALLOCATION
from repl.core.model.differences import overlapping
from repl.core.volume import Volume
from repl.disk.replica.backing import Backing
from repl.node.contexts import OUT_OF_SYNC_PREFIX

STATE_OUT_OF_SYNC = 1
#: The most dirty bitmap extents in one reply. The bitmap is scanned on the event loop, and in one
#: turn a client can send as many status requests as it may have in flight.
OUT_OF_SYNC_EXTENTS_MAX = 256


def allocation_of(backing: Backing, next_data: NextData) -> Allocation:
    """Return the `Allocation` that reports the backing's holes to clients."""
    # In a preallocated backing, a write to a hole cannot run out of space. Report such a range only
    # as zeroes, without the hole flag.
    return Allocation(next_data, 1, NBD_STATE_ZERO if backing.keeps_space else HOLE)


class BlockStatus:
    """The handler for `StatusRequest`s. It searches for holes in an I/O thread."""

    def __init__(self, volume: Volume, allocation: Allocation, threads: IoThreads) -> None:
        self._volume = volume
        self._allocation = allocation
        self._threads = threads

    def answer(
        self, request: StatusRequest, done: Callable[[StatusRequest, dict[int, Extents]], None]
    ) -> dict[int, Extents] | None:
        """Return the extents by context id.

        If the backing must be searched for holes, return None instead. `done` then gets the extents
        when the I/O thread has finished.
        """
        count_max = 1 if request.flags & NBD_CMD_FLAG_REQ_ONE else EXTENTS_MAX
        statuses: dict[int, Extents] = {}
        holes_asked = []
        for context, name in request.contexts.items():
            if name == BASE_ALLOCATION:
                holes_asked.append(context)
            else:
                peer = name.removeprefix(OUT_OF_SYNC_PREFIX)
                statuses[context] = self._behind(peer, request, count_max)
        if not holes_asked:
            return statuses

        def looked(extents: Extents | None, error: Exception | None) -> None:
            # "Data" is always a safe reply. A disk error is left for a read of that range to
            # report.
            found = extents if error is None and extents else [(request.length, 0)]
            done(request, statuses | dict.fromkeys(holes_asked, found))

        # Damage may have left a hole where the client must read data. The reply ends before it.
        offset, end = request.offset, request.offset + request.length
        damaged = overlapping(self._volume.damaged, offset, end)
        if damaged and damaged[0].start <= offset:
            return statuses | {key: [(min(end, damaged[0].end) - offset, 0)] for key in holes_asked}
        length = (damaged[0].start if damaged else end) - offset
        self._threads.run(self._allocation.extents, offset, length, count_max, done=looked)
        return None

    def _behind(
        self, peer: str, request: StatusRequest, count_max: int
    ) -> Sequence[tuple[int, int]]:
        if peer not in self._volume.peer_names:
            # The client negotiated this context before the peer was removed from the configuration.
            # The peer's state is unknown, so report everything as out of sync.
            return [(request.length, STATE_OUT_OF_SYNC)]
        extents = self._volume.out_of_sync(peer).extents(request.offset, request.length)
        return [
            (length, STATE_OUT_OF_SYNC if behind else 0)
            for length, behind in islice(extents, min(count_max, OUT_OF_SYNC_EXTENTS_MAX))
        ]
