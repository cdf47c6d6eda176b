"""The rule `announced`: only a preview or an unchanged rule lets a backup or a kept copy go."""

import math
import time
from dataclasses import dataclass

from tests.backup import scene
from tests.orders.names.wiring import DATA_BYTES, writes_in

DAY_S = 86400
#: A changed rule counts as unchanged once it is this old.
CHANGE_S = 2 * DAY_S
#: A preview is made this long before its command, at most.
SLACK_S = 60


@dataclass(frozen=True)
class Schedule:
    """A schedule that keeps the last so many backups."""

    every_s: int
    last: int


@dataclass
class Promise:
    """What a schedule had promised to a backup when a command changed it."""

    ends_s: float
    #: When that schedule would have deleted the backup, if no operator makes one by hand.
    expires_s: float
    every_s: int


@dataclass(eq=False)
class Backup:
    id: str
    volume_id: int
    line: str
    data: frozenset
    #: From when a preview has let it go.
    announced_s: float = math.inf
    promises: tuple = ()


class Ledger:
    def __init__(self, world, store):
        self._world = world
        self._store = store
        #: All that the store has ever had, oldest first, and by id those that it has now.
        self.backups = []
        self._stored = {}
        #: By line. It has None for a volume without a schedule that deletes.
        self._schedules = {}
        #: By file: when it was last a volume's replica, and from when a preview has let it go.
        self._used_s = {}
        self._announced_s = {}

    def on_preview(self, preview):
        """Take the preview of a command that is about to run."""
        for each in preview["backups"]:
            if backup := self._stored.get(each["id"]):
                backup.announced_s = min(backup.announced_s, each["deleted_at_s"])
        for each in preview["replicas"]:
            if file := self._world.file_or_none(each["backing"]):
                self._announced_s[file] = time.time() + each["kept_s"]

    def on_backup_by_hand(self, volume_ids):
        """Such a backup counts for `keep` too, so it pushes older ones out sooner."""
        for backup in (each for each in self._stored.values() if each.volume_id in volume_ids):
            if backup.announced_s < math.inf:
                backup.announced_s = 0
            for promise in backup.promises:
                promise.expires_s -= promise.every_s

    def on_loss(self, file):
        self._used_s.pop(file, None)

    def look(self):
        self._look_at_schedules()
        self._look_at_store()
        self._look_at_files()

    def _fail(self, why):
        self._world.checks.fail("announced", why)

    # Backups.

    def _look_at_schedules(self):
        for replica in self._world.replicas():
            if replica.is_primary:
                line = f"{replica.record.line.id:016x}"
                new = _schedule_of(replica.settings.backup)
                if (old := self._schedules.get(line)) != new:
                    self._note_change(line, old)
                self._schedules[line] = new

    def _note_change(self, line, old):
        now_s = time.time()
        for backup in (each for each in self._stored.values() if each.line == line):
            promise = Promise(now_s + CHANGE_S, math.inf, 0)
            if old is not None:
                periods = old.last - self._count_newer(backup)
                promise.expires_s = (now_s // old.every_s + periods) * old.every_s
                promise.every_s = old.every_s
            backup.promises += (promise,)

    def _count_newer(self, backup):
        later = self.backups[self.backups.index(backup) + 1 :]
        return sum(each.line == backup.line for each in later)

    def _look_at_store(self):
        ids = set(self._store.backup_ids())
        for backup_id in sorted(ids - self._stored.keys()):
            manifest = self._store.manifest(backup_id)
            data = writes_in(scene.read(self._store, manifest)[:DATA_BYTES])
            backup = Backup(backup_id, int(manifest.volume_id, 16), manifest.line, data)
            self.backups.append(backup)
            self._stored[backup_id] = backup
            self._world.seen["backup"] += 1
        for backup_id in sorted(self._stored.keys() - ids):
            self._world.note(f"backup {backup_id} is gone")
            self._check_gone(self._stored.pop(backup_id))

    def _check_gone(self, backup):
        now_s = time.time()
        schedule = self._schedules.get(backup.line)
        if now_s >= backup.announced_s - SLACK_S:
            self._world.seen["backup gone as previewed"] += 1
        elif schedule is None or self._count_newer(backup) < schedule.last:
            self._fail(f"no preview and no rule lets the backup {backup.id} go")
        elif any(now_s < min(each.ends_s, each.expires_s) for each in backup.promises):
            self._fail(f"a changed rule deletes the backup {backup.id} before a preview has said")
        else:
            self._world.seen["backup gone by its rule"] += 1

    # The wastebaskets.

    def _look_at_files(self):
        now_s = time.time()
        for replica in self._world.replicas():
            if replica.is_whole:
                self._used_s[replica.file] = now_s
        for file in [each for each in self._used_s if not each.exists]:
            expires_s = self._used_s.pop(file) + self._world.keep_s
            if now_s >= min(expires_s, self._announced_s.get(file, math.inf)) - SLACK_S:
                self._world.seen["copy gone as announced"] += 1
            elif not any(each.exists and file.writes <= each.writes for each in self._used_s):
                self._fail(f"the last copy with {sorted(file.writes)} is erased before its time")


def _schedule_of(settings):
    if settings is None or not settings.keep:
        return None
    return Schedule(settings.every_s, dict(settings.keep)["last"])
