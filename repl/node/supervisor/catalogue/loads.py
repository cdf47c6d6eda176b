"""How fast each replica of this node has lately taken space."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import Final, NamedTuple

from repl.cluster.catalogue.views.shortage import Load
from repl.disk.replica.footprint import Footprint
from repl.disk.replica.sharing import Share

#: Growth is measured over this time, from samples that are this far apart.
SPAN_S: Final = 3600.0
SAMPLE_PAUSE_S: Final = 60.0


class _Sample(NamedTuple):
    at_s: float
    own_bytes: int
    written_ns: int


class Loads:
    """The recent sizes of the node's replicas. They are lost when the daemon ends."""

    def __init__(self) -> None:
        #: By the replica's id, the oldest first.
        self._samples: dict[int, deque[_Sample]] = {}

    def keep_only(self, replica_ids: Collection[int]) -> None:
        """Forget all other replicas."""
        for replica_id in self._samples.keys() - replica_ids:
            del self._samples[replica_id]

    def measure(self, replica_id: int, files: Footprint, share: Share, now_s: float) -> Load:
        """Take a measurement, and return the replica's load."""
        now = _Sample(now_s, max(0, files.backing_bytes - share.shared_bytes), files.written_ns)
        samples = self._samples.setdefault(replica_id, deque([now]))
        if now_s - samples[-1].at_s >= SAMPLE_PAUSE_S:
            samples.append(now)
        while now_s - samples[0].at_s > SPAN_S:
            samples.popleft()
        first = samples[0]
        # A block also becomes a file's own when the last other file that had it lets it go.
        was_written = now.written_ns != first.written_ns
        grown_bytes = max(0, now.own_bytes - first.own_bytes) if was_written else 0
        return Load(now.own_bytes, grown_bytes, now_s - first.at_s)
