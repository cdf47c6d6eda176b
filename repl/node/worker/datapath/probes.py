"""Carrying out the core's probes: first the metadata file, then the backing."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from nbdserver.disk.threads import IoThreads
from repl.core.model.fitness import Probe
from repl.disk.replica.open import ReplicaFiles
from repl.disk.replica.probe import is_disk_error, probe_backing


class Prober:
    """An executor of `Outbox.probe`. `done` gets the error, or "" if both files work."""

    def __init__(
        self,
        files: ReplicaFiles,
        commit_thread: IoThreads,
        disk_threads: IoThreads,
        done: Callable[[str], None],
    ) -> None:
        self._files = files
        self._commit_thread = commit_thread
        self._disk_threads = disk_threads
        self._done = done
        self._is_closed = False

    def start(self, probe: Probe) -> None:
        """Begin a probe. The metadata file belongs to the commit thread."""
        self._commit_thread.run(self._files.probe_metadata, done=partial(self._on_metadata, probe))

    def close(self) -> None:
        """Begin no further step."""
        self._is_closed = True

    def _on_metadata(self, probe: Probe, _result: object, error: Exception | None) -> None:
        if error is not None and is_disk_error(error):
            self._done(f"{self._files.metadata_path}: {error}")
        elif not self._is_closed:
            backing = self._files.backing
            self._disk_threads.run(probe_backing, backing, probe.syncs, done=self._on_backing)

    def _on_backing(self, _result: object, error: Exception | None) -> None:
        has_failed = error is not None and is_disk_error(error)
        self._done(f"{self._files.backing.path}: {error}" if has_failed else "")
