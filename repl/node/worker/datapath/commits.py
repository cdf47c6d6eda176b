"""Carrying out the core's commits of the metadata, in the commit thread."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from nbdserver.disk.queue import DiskQueue
from nbdserver.disk.threads import IoThreads
from repl.core.model.outbox import Commit
from repl.core.model.pins import PinTable
from repl.core.volume import Volume
from repl.disk.replica.open import ReplicaFiles
from repl.link.connection import PeerConnection
from repl.node.worker.datapath.turns import Turns


class Committer:
    """An executor of `Outbox.commit`. `on_fatal` gets the reason if a commit fails."""

    def __init__(
        self,
        volume: Volume,
        turns: Turns,
        files: ReplicaFiles,
        commit_thread: IoThreads,
        disk: DiskQueue,
        peers: dict[str, PeerConnection],
        on_fatal: Callable[[str], None],
    ) -> None:
        self._volume = volume
        self._turns = turns
        self._files = files
        self._commit_thread = commit_thread
        self._disk = disk
        self._peers = peers
        self._on_fatal = on_fatal

    def start(self, commit: Commit) -> None:
        """Begin a commit. The core hears of its end in a later turn."""
        is_closing = commit.record is not None and commit.record.clean
        is_idle = is_closing and self._is_idle()
        done = partial(self._on_committed, commit.number)
        self._commit_thread.run(self._files.commit, commit, is_idle, done=done)

    def _is_idle(self) -> bool:
        """Return whether no write is in flight, and no peer can send one."""
        return self._volume.is_drained and not self._peers and not self._disk.pending

    def _on_committed(self, number: int, pins: PinTable | None, error: Exception | None) -> None:
        if self._turns.is_closed:
            return  # called from `DataPath.close`; the core takes no more input
        if error is not None:
            # After a failed commit the metadata on disk is unknown, so the volume must stop.
            self._on_fatal(f"the metadata cannot be written: {error}")
            return
        self._turns.begin()
        self._volume.metadata_done(number, pins)
        self._turns.run()
