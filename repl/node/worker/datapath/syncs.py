"""Carrying out the core's syncs of the backing."""

from __future__ import annotations

from typing import cast

from nbdserver.disk.queue import DiskQueue, Io
from repl.core.volume import Volume
from repl.node.worker.datapath.latency import ReplicaLatency
from repl.node.worker.datapath.peer_writes import Applier
from repl.node.worker.datapath.turns import Turns


class Syncer:
    """An executor of `Outbox.sync`."""

    def __init__(
        self,
        volume: Volume,
        turns: Turns,
        disk: DiskQueue,
        applier: Applier,
        latency: ReplicaLatency,
    ) -> None:
        self._volume = volume
        self._turns = turns
        self._disk = disk
        self._applier = applier
        self._latency = latency
        #: The number of the sync that waits for earlier frames to be started, or 0.
        self.waiting_number = 0

    def request(self, number: int) -> None:
        """Take a sync from the core. It waits for `start_if_ready`."""
        # The sync must cover every frame that the core has issued so far, so frames that are
        # waiting for a later turn are started first.
        self.waiting_number = number
        self._applier.sync_asked()

    def start_if_ready(self) -> None:
        """Start the waiting sync, if all earlier frames are in the disk's queue."""
        if not self._applier.sync_waits:
            number = self.waiting_number
            self.waiting_number = 0
            self.start(number)

    def start(self, number: int) -> None:
        """Put a sync into the disk's queue."""
        self._latency.on_sync_started(number, self._volume.now)
        self._disk.sync(self._on_synced, number)

    def _on_synced(self, io: Io) -> None:
        number = cast(int, io.context)
        self._latency.on_sync_ended(number, self._volume.now)
        if io.error is not None:
            self._volume.disk_failed(f"sync: {io.error}")
        else:
            self._volume.sync_done(number)
        # The core may have ended a connection. Its frames must be discarded before the next result.
        self._turns.run()
