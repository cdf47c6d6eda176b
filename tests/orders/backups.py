"""A backup store in memory, which the shipped schedule fills from the simulated replicas."""

import contextlib
import secrets
import time

from repl.backup.history import choosing
from repl.backup.store.manifest import Manifest, new_id
from repl.backup.taking import schedule
from repl.backup.taking.create import create
from repl.config.retention import Uptime
from repl.messages.errors import ReplError
from tests.backup import scene
from tests.orders.runtime import EPOCH_S

STORE = "far"
SETTINGS = f"backup.store={STORE}\nbackup.every=6h\nbackup.keep={{ last = 2 }}"
#: An image has one byte for each write of a run, which is set if the image has that write.
IMAGE_BYTES = scene.CHUNK_BYTES
#: For the schedules, an hour passes in each second. So the rules of whole days come into play.
HOUR_S = 3600
TURN_PAUSE_S = 6


def _clock():
    return EPOCH_S + int(time.monotonic() * HOUR_S)


def _uptime():
    now_s = _clock() - EPOCH_S
    return Uptime("the only boot", now_s, now_s)


class Scheduled:
    """A primary, as the schedule sees it. It is also the snapshot that a backup reads."""

    def __init__(self, backups, replica):
        self._backups = backups
        self._replica = replica
        self.name = replica.name

    def line(self):
        line = self._replica.record.line
        return f"{line.id:016x}", f"{line.root:016x}"

    def back_up(self, _percent, before_publishing):
        made = create(self._backups.store, self, before_publishing=before_publishing).manifest
        self._backups.on_backup(made, self._replica.file.writes)
        return made

    def tell(self, _standing):
        pass

    def describe(self):
        record = self._replica.record
        line, root = self.line()
        return Manifest(
            id=new_id(_clock()),
            volume=self.name,
            made_at_s=_clock(),
            size_bytes=IMAGE_BYTES,
            snapshot_name="backup",
            snapshot_id=secrets.token_hex(8),
            node=self._replica.node.name,
            volume_id=f"{record.volume_id:016x}",
            line=line,
            parent_line=f"{record.line.parent:016x}" if record.line.parent else "",
            root_line=root,
            position=[record.generation.counter, _clock()],
        )

    def read(self, offset, length):
        numbers = {each.number for each in self._replica.file.writes}
        return bytes(at in numbers for at in range(offset, offset + length))

    def data(self):
        return [(0, IMAGE_BYTES)]

    def changes_since(self, older):
        """A replica has the bookmark of each backup whose instant it has passed through."""
        has_passed = self._backups.contents[older.id] <= self._replica.file.writes
        return self.data() if has_passed else None


class Backups:
    """The store, with the checker of its promise: no backed-up write is pruned or buried."""

    def __init__(self, world):
        self._world = world
        self.store = scene.new_store(scene.Memory())
        #: By backup id: the writes that it has.
        self.contents = {}
        self._next_turn_s = 0.0

    def on_backup(self, manifest, writes):
        self.contents[manifest.id] = frozenset(writes)
        self._world.seen["backup"] += 1
        self._world.note(f"backup {manifest.id} has {len(writes)} writes, in {manifest.line}")

    def writes(self):
        """Return every write that a backup in the store has."""
        return set().union(*(self.contents[each] for each in self.store.backup_ids()))

    def read(self, manifest):
        """Return the writes of a backup, as a restore reads them from the store."""
        image = scene.read(self.store, manifest)
        return {each for each in set().union(*self.contents.values()) if image[each.number]}

    def tick(self):
        if time.monotonic() < self._next_turn_s:
            return
        self._next_turn_s = time.monotonic() + TURN_PAUSE_S
        for replica in self._world.replicas():
            if replica.can_acknowledge and (settings := replica.settings.backup):
                rules = schedule.Rules(settings.every_s, dict(settings.keep))
                schedule.take_turn(self.store, Scheduled(self, replica), rules, _clock, _uptime)
                self._check(replica.name)

    def _check(self, name):
        fail = self._world.checks.fail
        backed_up = set().union(*self.contents.values())
        if pruned := sorted(backed_up - self.writes()):
            fail("backups", f"the last backup with {pruned[0]} is pruned")
        with contextlib.suppress(ReplError):  # forks compete
            latest = choosing.latest(self.store, name)
            if buried := sorted(backed_up - self.contents[latest.id]):
                fail("backups", f"the latest backup {latest.id} lacks {buried[0]}")
