"""Beginning the undo versions that the core asks for (docs/internals/undo.md)."""

from __future__ import annotations

from nbdserver.disk.cached_writes import CachedWrites
from nbdserver.disk.threads import IoThreads
from repl.core.model.differences import Differences
from repl.core.model.undo import UndoCause
from repl.disk.replica.open import ReplicaFiles


class UndoVersions:
    """Carries out `Outbox.keep` and `undo_damage`. Without `cached`, no write runs on the loop."""

    def __init__(
        self, files: ReplicaFiles, commit_thread: IoThreads, cached: CachedWrites | None
    ) -> None:
        self._files = files
        self._backing = files.backing
        self._commit_thread = commit_thread
        self._cached = cached
        #: The number of versions that the thread has yet to begin.
        self._beginning = 0

    def begin(self, cause: UndoCause, damaged: Differences) -> None:
        """Begin a version. The single commit thread puts this before every later commit."""
        self._beginning += 1
        self._commit_thread.run(self._files.undo.begin, cause.value, damaged, done=self._on_begun)

    def name_damage(self, damaged: Differences) -> None:
        """Have the whole version, if any, name this damage before every later commit."""
        if self.is_active():
            self._commit_thread.run(self._files.undo.name_damage, damaged, done=self._on_named)

    def is_active(self) -> bool:
        """Return whether a version is kept or is being begun. It must see each write first."""
        return self._beginning > 0 or self._backing.saver is not None

    def update_cached_writes(self) -> None:
        """Keep writes off the event loop while they may have to save blocks first."""
        if self._cached is not None:
            self._cached.suspended = self._backing.saver is not None

    def _on_named(self, _result: object, error: Exception | None) -> None:
        assert error is None, error
        self.update_cached_writes()

    def _on_begun(self, _result: object, error: Exception | None) -> None:
        self._beginning -= 1
        assert error is None, error
        self.update_cached_writes()
