"""One run of `replctl backup create`: here, on the secondary, or for the schedule."""

from __future__ import annotations

import contextlib
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from repl.api.client import Client
from repl.api.commands import BackupFound, BackupOnPeer, BackupProgress
from repl.api.declaration import Command
from repl.api.schema import BackupRunStatus, conform
from repl.api.status import is_in_sync, read_volume
from repl.backup.create import create
from repl.backup.manifest import Manifest
from repl.backup.snapshot import is_foreign, snapshot_of
from repl.backup.store import Progress, Store
from repl.cli.daemon_volumes import DaemonVolumes
from repl.cli.output import write_words
from repl.cli.stores import StoreAccess
from repl.vocabulary.errors import Refused, ReplError, TimedOut

PROGRESS_PAUSE_S: Final = 1.0
POLL_PAUSE_S: Final = 0.25
#: How long the daemon may take for a short request.
TELL_S: Final = 15.0
#: How long the secondary may take to open the store.
OPEN_S: Final = 30.0
#: A backup that is dated further ahead than this has a wrong date, and counts for no period.
SKEW_S: Final = 300


def is_of_period(made_at_s: int, now_s: int, every_s: int, passed_s: int = 0) -> bool:
    """Return whether a backup counts for the period of `now_s`, which was `passed_s` ago."""
    return now_s - now_s % every_s <= made_at_s <= now_s + passed_s + min(SKEW_S, every_s)


class _PeriodHasBackup(Exception):
    """A scheduled backup is not needed."""


@dataclass(frozen=True, slots=True)
class Run:
    """Each way to run it returns the JSON of `replctl backup create`, and raises ReplError."""

    client: Client
    volume: str
    store: Store
    full: bool
    rate_bytes_per_s: int | None
    progress: Progress
    #: Tells this run from others in the requests to the daemon.
    name: str = field(default_factory=lambda: secrets.token_hex(8))

    def here(self, before_publishing: Callable[[], None] = lambda: None) -> dict[str, Any]:
        """Back this node's replica up."""
        client, volume, began_s = self.client, self.volume, time.monotonic()
        address, warnings = DaemonVolumes(client).address(volume), []
        if (newest := self._newest()) is not None and is_foreign(client, volume, newest):
            warnings.append(f"{_of_another(newest)}. Standbys and prunes now prefer this one")
        with self._telling() as progress, snapshot_of(client, address, volume, _warn) as source:
            done = create(
                self.store,
                source,
                full=self.full,
                rate_bytes_per_s=self.rate_bytes_per_s,
                progress=progress,
                before_publishing=before_publishing,
            )
            self._tell_found(done.manifest, time.monotonic() - began_s, is_new=True)
        if done.missed_chunks:
            warnings.append(
                f"the change map missed {done.missed_chunks} changed chunks, which earlier backups "
                f"may lack. Compare the replicas:  replctl verify {volume}"
            )
        return {
            **done.manifest.summary(),
            "base": done.base,
            "missed_chunks": done.missed_chunks,
            "warnings": warnings,
        }

    def _newest(self) -> Manifest | None:
        backups = self.store.manifests(on_damage=lambda _: None)
        return next((each for each in backups if each.volume == self.volume), None)

    def once_in_period(self, now_s: int, every_s: int) -> dict[str, Any]:
        """Back up here, unless the store has a backup of this period, or gets one meanwhile.

        A site that returns after a disaster must not bury the far site's backups under its own. So
        only an operator may add to the backups of another volume.
        """
        began_s = time.monotonic()

        def look() -> None:
            newest = self._newest()
            passed_s = int(time.monotonic() - began_s)
            if newest is None:
                self._tell(BackupFound(location=self.store.location))
                return
            if is_foreign(self.client, self.volume, newest):
                raise Refused(
                    f"{self.volume} is not backed up.",
                    _of_another(newest),
                    f"if a far site has taken over, follow its backups:  replctl backup follow "
                    f"{self.store.backend.words} {self.volume} {self.volume}; only if this volume "
                    "has the current data, back it up once by hand",
                    code="BACKUP_FOREIGN",
                )
            self._tell_found(newest, now_s + passed_s - newest.made_at_s, is_new=False)
            if is_of_period(newest.made_at_s, now_s, every_s, passed_s):
                raise _PeriodHasBackup

        try:
            look()
            return self.here(look)
        except _PeriodHasBackup:
            return {}

    def secondary(self) -> str:
        """Return the name of this primary's secondary if that is in sync, or else ""."""
        found = read_volume(self.client.volume(self.volume))
        is_usable = found["role"] == "primary" and found["peers"] and is_in_sync(found)
        return found["peers"][0]["name"] if is_usable else ""

    def on_daemon(self, access: StoreAccess, *, of_secondary: bool) -> dict[str, Any]:
        """Have a daemon make the backup, with its own key and credentials.

        That is the secondary's, or else that of the node which answers for the volume.
        """
        where: dict[str, Any] = {} if of_secondary else {"here": True}
        order = BackupOnPeer(
            run=self.name,
            name=access.name,
            location=self.store.location,
            key_file=str(access.key_file or ""),
            credentials_file=str(access.credentials_file or ""),
            store_id=self.store.id,
            full=self.full,
            rate_bytes_per_s=self.rate_bytes_per_s or 0,
            **where,
        )
        opens_by_s, has_opened = time.monotonic() + OPEN_S, False
        try:
            while not (reply := self.client.run(order, self.volume, TELL_S))["backup"]:
                has_opened |= reply["running"] is not None
                if not has_opened and time.monotonic() > opens_by_s:
                    raise TimedOut("It cannot open the store.", f"no answer within {OPEN_S:g} s")
                if (running := conform(BackupRunStatus, reply["running"]))["total_bytes"]:
                    self.progress(running["done_bytes"], running["total_bytes"])
                time.sleep(POLL_PAUSE_S)
        finally:
            self._tell(BackupOnPeer(run=self.name, cancels=True, **where))
        done: dict[str, Any] = reply["backup"]
        if not self.store.has_backup(done["id"]):
            raise other_store(self.store.location, f"it has put backup {done['id']} into a copy")
        return done

    @contextlib.contextmanager
    def _telling(self) -> Iterator[Progress]:
        """Tell the daemon the progress, from a thread, so that a slow store does not silence it."""
        latest, ended = BackupProgress(run=self.name), threading.Event()

        def progress(done_bytes: int, total_bytes: int) -> None:
            nonlocal latest
            latest = BackupProgress(run=self.name, done_bytes=done_bytes, total_bytes=total_bytes)
            self.progress(done_bytes, total_bytes)

        def repeat() -> None:
            self._tell(latest)
            while not ended.wait(PROGRESS_PAUSE_S):
                self._tell(latest)
            self._tell(BackupProgress(run=self.name, has_ended=True))

        thread = threading.Thread(target=repeat, daemon=True)
        thread.start()
        try:
            yield progress
        finally:
            ended.set()
            thread.join()

    def _tell_found(self, backup: Manifest, age_s: float, is_new: bool) -> None:
        self._tell(
            BackupFound(
                location=self.store.location,
                id=backup.id,
                made_at_s=backup.made_at_s,
                age_s=max(int(age_s), 0),
                is_new=is_new,
            )
        )

    def _tell(self, command: Command) -> None:
        """Send a request whose failure must not fail the backup."""
        with contextlib.suppress(ReplError):
            self.client.run(command, self.volume, TELL_S)


def other_store(location: str, why: str) -> Refused:
    what = f"The store {location} is not the same on the two nodes."
    return Refused(what, why, "give both nodes the same store, or use --here", code="STORE_DIFFERS")


def _of_another(backup: Manifest) -> str:
    return f"the last backup, {backup.id} from {backup.node}, is of another {backup.volume}"


def _warn(warning: str) -> None:
    write_words(f"Warning: {warning}.")
