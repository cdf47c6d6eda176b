"""The thread pools in which a data path makes its blocking calls."""

from __future__ import annotations

import asyncio

from nbdserver.disk.threads import IoThreads, PolledThread
from repl.node.worker.datapath.lane.event_loop import WatchedLoop


class ThreadPools:
    """One pool for each kind of blocking call, so that a slow kind delays no other."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        flag = loop.thread_news if isinstance(loop, WatchedLoop) else memoryview(bytearray(1))
        #: A single thread. Each call therefore ends before any later commit begins.
        self.commit = PolledThread(loop, "commit", flag, on_demand=False)
        self.disk = IoThreads(loop, "disk", 4, on_demand=True)
        #: Zeroing can take minutes, and must not delay syncs or reads.
        self.zero = IoThreads(loop, "zero", 4, on_demand=True)
        self.snapshots = PolledThread(loop, "snapshots", flag, on_demand=True)
        self.snapshot_reads = IoThreads(loop, "snapshot-reads", 4, on_demand=True)

    def all(self) -> list[IoThreads]:
        """Return every pool."""
        return [self.commit, self.disk, self.zero, self.snapshots, self.snapshot_reads]

    def close(self) -> None:
        """Wait for the pending calls on the replica's own files, and end their threads."""
        # The snapshots' pools are left to `SnapshotJobs`, which does not wait: their disk may hang.
        self.zero.close()
        self.disk.close()
        self.commit.close()


def assert_succeeded(_result: object, error: Exception | None) -> None:
    """Take the result of a thread's call that must not fail."""
    assert error is None, error
