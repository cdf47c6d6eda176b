"""A volume in memory, as the shipped code sees it: a source, a schedule's subject and a standby."""

import copy
from dataclasses import dataclass, field

from repl.api.schema import StandbyStatus, conform
from repl.backup.restoring import standby
from repl.backup.restoring.apply import RestorePlan
from repl.backup.store.manifest import Manifest, new_id
from repl.backup.taking.create import create
from repl.config import retention
from tests.backup.scene import CHUNK_BYTES, content

CHUNKS = 6


@dataclass
class Replica:
    """What a forced promotion can bring back."""

    data: bytes = content("." * CHUNKS)
    #: The bytes at each instant that it has passed through, by the snapshot's id.
    bookmarks: dict = field(default_factory=dict)
    restored: list = field(default_factory=list)


class Snapshot:
    """A `Source`."""

    def __init__(self, manifest, replica):
        self._manifest, self._data, self._bookmarks = (
            manifest,
            replica.data,
            dict(replica.bookmarks),
        )

    def describe(self):
        return self._manifest

    def redescribe(self, manifest):
        self._manifest = manifest

    def read(self, offset, length):
        return self._data[offset : offset + length]

    def data(self):
        return self._differences(bytes(len(self._data)))

    def changes_since(self, older):
        old = self._bookmarks.get(older.snapshot_id)
        return None if old is None else self._differences(old)

    def _differences(self, old):
        starts = range(0, len(old), CHUNK_BYTES)
        return [(at, CHUNK_BYTES) for at in starts if self.read(at, 64) != old[at : at + 64]]


class Site:
    """One volume. `world` has the store, the true time, and the record of all backups."""

    def __init__(self, world, name):
        self._world, self.name = world, name
        self.volume_id = self.line_id = self.root = world.new_id()
        self.parent, self.replica, self.stale = "", Replica(), Replica()
        #: How far its clock is wrong.
        self.offset_s = 0
        self.standby = self.unmarked = self.standing = None
        #: Its node's own history of `keep`.
        self.history = retention.KeepHistory({"last": world.dice.randint(1, 3)}, [])
        self.reboot()

    def reboot(self):
        self._boot = self._world.new_id()
        self._booted_at_s = self._world.now_s - self._world.dice.choice((0, 10**7))
        self.set_keep(self.history.keep)  # as the daemon does when it reads its state file

    def move(self):
        """Go on with a node that has no state."""
        self.reboot()
        self.history = retention.KeepHistory(self.history.keep, [])

    def uptime(self):
        uptime_s = self._world.now_s - self._booted_at_s
        return retention.Uptime(self._boot, uptime_s, uptime_s)

    def set_keep(self, keep):
        self.history = retention.advanced(self.history, keep, self.uptime())

    def clock(self):
        return self._world.now_s + self.offset_s

    def write(self, number, letter):
        data, at = self.replica.data, number * CHUNK_BYTES
        self.replica.data = data[:at] + content(letter) + data[at + CHUNK_BYTES :]

    def lose_peer(self):
        self.stale = copy.deepcopy(self.replica)

    def force(self):
        """Promote the replica that was left behind."""
        self.replica = copy.deepcopy(self.stale)
        self.line_id, self.parent = self._world.new_id(), self.line_id

    def _snapshot(self):
        world, now_s = self._world, self.clock()
        origin = "", world.new_id(), "node", self.volume_id
        lines = {"line": self.line_id, "parent_line": self.parent, "root_line": self.root}
        fields = new_id(now_s), self.name, now_s, len(self.replica.data), *origin
        return Snapshot(Manifest(*fields, **lines, position=[1, len(world.cuts)]), self.replica)

    def cut(self):
        """Take the snapshot for a backup."""
        source = self._snapshot()
        self.replica.bookmarks[source.describe().snapshot_id] = self.replica.data
        self._world.on_cut(source.describe(), self.replica)
        return source

    # A schedule's `Volume`.

    def line(self):
        return self.line_id, self.root

    def back_up(self, percent=0, before_publishing=lambda: None, *, full=False):
        source = self.cut()
        options = {"compared_percent": percent, "before_publishing": before_publishing}
        store = self._world.store
        return create(store, source, full=full, restored=self.replica.restored, **options).manifest

    def tell(self, standing):
        self.standing = standing
        self._world.on_standing(self, standing)

    # A standby.

    def follow(self, backup):
        self.apply(backup, conform(StandbyStatus, {"source": backup.volume}))

    def apply(self, backup, followed):
        """Take a backup whole, or not at all."""
        store, image = self._world.store, bytearray(self.replica.data)

        class Sink:
            def send(self, offset, length, data):
                image[offset : offset + length] = data or bytes(length)

            def drain(self):
                pass

        base = next(store.manifests_of([followed["backup"]] if followed["backup"] else []), None)
        RestorePlan(store, backup, self._snapshot(), base).carry_out(Sink())
        self.replica.data = self.replica.bookmarks[backup.snapshot_id] = bytes(image)
        self.replica.restored.append(backup.id)
        self.standby = standby.holding(followed, backup)

    def activate(self):
        self.unmarked, self.standby = self.standby, None
        self.line_id = self.root = self._world.new_id()
        self.parent = self.unmarked["line"]
        self.lose_peer()

    def mark(self):
        standby.mark_activation(self._world.store, self.unmarked, self.name, "node", self.root)
        self.unmarked = None
