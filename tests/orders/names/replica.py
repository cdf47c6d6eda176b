"""The simple replica, with the worker's commands for snapshots, restores and standbys."""

import secrets
import time
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

from repl.api import commands, standby
from repl.core.model.lineage import Line
from repl.messages.errors import NoSuchThing, Refused
from tests.orders.replica import Replica, random_id

#: A restore ends if its writer has not connected within this time.
CONNECT_S = 30


@dataclass(frozen=True)
class Snapshot:
    id: str
    name: str
    kind: str
    order: int
    made_at_s: int
    writes: frozenset


@dataclass
class Area:
    """What lies beside a backing, by name. A bookmark outlasts its snapshot."""

    snapshots: dict = field(default_factory=dict)
    bookmarks: dict = field(default_factory=dict)


@dataclass
class Restore:
    """A restore that is under way. Its writes reach the backings only at its end."""

    ticket: int
    writes: set
    ends_s: float


class NamedReplica(Replica):
    stop_times_s = (0.1,)
    copy_range_s = (0, 1)
    rest = SimpleNamespace(is_resting=False)
    restoring = None
    #: The standby's text for the generation that is being made, if that changes it.
    _new_standby = None

    def __init__(self, node, settings):
        super().__init__(node, settings)
        self.backups = node.backups_of(self)

    @property
    def area(self):
        return self.world.areas[self.file]

    @property
    def followed(self):
        """What it follows if it is a standby, or else None."""
        has_generation = self.record is not None and self.record.lineage
        return standby.decode(self.record.generation.standby) if has_generation else None

    def reopen(self):
        self.close()
        self.node.process.start(self.start())

    def tick(self):
        super().tick()
        is_late = self.restoring is not None and time.monotonic() > self.restoring.ends_s
        if is_late or not self.can_acknowledge:
            self.restoring = None

    # Generations.

    def _with_marks(self, generation):
        if not self.record.lineage:
            return generation
        old = self.record.generation
        if self._new_standby is None:
            return replace(generation, standby=old.standby, followed=old.followed)
        if self._new_standby:
            return replace(generation, standby=self._new_standby)
        line = Line(generation.id, int(self.followed["line"], 16), generation.id)
        return replace(generation, line=line, followed=old.standby)

    def _new_generation(self, *others, **options):
        for each in others:
            each.area.snapshots = dict(self.area.snapshots)
            each.area.bookmarks |= self.area.snapshots
        super()._new_generation(*others, **options)

    def _store_standby(self, text):
        if text != self.record.generation.standby:
            self._new_standby = text
            self._new_generation(*filter(None, [self.link]))
            self._new_standby = None

    # What the supervisor sees.

    def last_volume(self):
        status = super().last_volume()
        record = self.record
        if record is None:
            return status
        line = {key: f"{it:016x}" if it else "" for key, it in _ids_of(record.line).items()}
        primary = self._primary()
        export = {"primary": primary and primary.node.name, "read_only": bool(self.followed)}
        return status | {
            "serving": self.is_primary and not (self.restoring or self.followed),
            "export": status["export"] | export,
            "snapshots": self._summary(),
            "line": line,
            "standby": self.followed,
            "unmarked": standby.decode(record.generation.followed) if record.lineage else None,
        }

    def _primary(self):
        return next((each for each in (self, self.link) if each and each.is_primary), None)

    def _summary(self):
        times_s = [each.made_at_s for each in self.area.snapshots.values()]
        return {
            "count": len(times_s),
            "newest_s": max(times_s, default=None),
            "used_bytes": 0,
            "fetching": None,
            "damaged": 0,
            "lacking_here": 0,
            "lacking_there": 0,
            "rollback": {"restoring": True, "problem": None} if self.restoring else None,
        }

    async def run(self, command, _caller_fd=None):
        work = {
            commands.SnapshotList: self._list_snapshots,
            commands.SnapshotCreate: self._create_snapshot,
            commands.SnapshotDelete: self._delete_snapshot,
            commands.RestoreBegin: self._begin_restore,
            commands.RestoreWrite: self._require_restore,
            commands.RestoreFinish: self._finish_restore,
            commands.Activate: self._activate,
            commands.ActivationMarked: self._confirm_activation,
        }.get(type(command))
        if work is None:
            return await super().run(command)
        await self.ask_volume()
        if self.record is None:
            raise self.problem or Refused("It is closed.", code="WORKER_SILENT")
        return work(command) or {}

    # Snapshots.

    def _list_snapshots(self, _command):
        nodes = [each.node.name for each in (self, self.link) if each]
        common = {"size_bytes": self.settings.size_bytes, "nodes": nodes, "damaged": False}
        common |= {"used_bytes": 0, "freed_bytes": 0}
        keys = ("id", "name", "kind", "order", "made_at_s")
        marks = sorted(self.area.bookmarks.values(), key=lambda each: each.order)
        restored = [each for each in marks if each.kind == "restored"]
        is_unwritten = restored and restored[-1].writes == self.file.writes
        return {
            "volume": self.name,
            "node": self.node.name,
            "volume_id": f"{self.record.volume_id:016x}",
            "summary": self._summary(),
            "snapshots": [
                common | {key: getattr(each, key) for key in keys}
                for each in self.area.snapshots.values()
            ],
            "bookmarks": {each.name: each.id for each in marks},
            "restored": [each.id for each in restored],
            "deleted": [],
            "unwritten_since": restored[-1].name if is_unwritten else "",
            "read_on": [],
            "replaceable_bytes": 1 << 40,
        }

    def _require_primary(self, *, is_here):
        primary = self._primary()
        if primary is None or not primary.can_acknowledge or (is_here and primary is not self):
            raise Refused(f"{self} is not served.", code="NOT_PRIMARY")
        if primary.restoring:
            raise Refused(f"{self} is being restored.", code="VOLUME_BUSY")

    def _cut(self, name, kind):
        order = 1 + max((each.order for each in self.area.bookmarks.values()), default=0)
        writes = frozenset(self.file.writes)
        snapshot = Snapshot(secrets.token_hex(8), name, kind, order, int(time.time()), writes)
        for each in filter(None, (self, self.link)):
            each.area.snapshots[name] = snapshot
            each.area.bookmarks[name] = snapshot

    def _create_snapshot(self, command):
        self._require_primary(is_here=False)
        if command.name in self.area.snapshots:
            raise Refused("It has such a snapshot.", code="SNAPSHOT_EXISTS")
        self._cut(command.name, "backup" if command.for_backup else "operator")
        taken = {"name": command.name, "volumes": [self.name]}
        return taken | {"frozen": False, "doubt": "", "reason": ""}

    def _delete_snapshot(self, command):
        if command.name not in self.area.snapshots:
            raise NoSuchThing("It has no such snapshot.", code="NO_SUCH_SNAPSHOT")
        served = self.followed and standby.snapshot_name(self.followed["backup"])
        if command.name == served and not self.restoring:
            raise Refused("The standby is served from it.", code="SNAPSHOT_IN_USE")
        for each in filter(None, (self, self.link)):
            each.area.snapshots.pop(command.name, None)
        return {"reason": ""}

    # Restores and standbys.

    def _begin_restore(self, command):
        self._require_primary(is_here=True)
        if standby.decode(command.standby) != self.followed:
            code = "IS_STANDBY" if self.followed else "NOT_STANDBY"
            raise Refused("It is not what the restore expects.", code=code)
        if command.dry_run:
            return {}
        stem = "before-update" if command.standby and not command.keeps_undo else "before-restore"
        undo = f"{stem}-{secrets.token_hex(4)}"
        self._cut(undo, "rollback")
        self.restoring = Restore(random_id(), set(self.file.writes), time.monotonic() + CONNECT_S)
        return {"ticket": self.restoring.ticket, "export": f"{self.name}@restore", "undo": undo}

    def _require_restore(self, command):
        if self.restoring is None or self.restoring.ticket != command.ticket:
            raise Refused("It is not being restored.", code="RESTORE_INTERRUPTED")

    def _finish_restore(self, command):
        self._require_restore(command)
        for each in filter(None, (self, self.link)):
            each.file.writes = set(self.restoring.writes)
        self.restoring = None
        if (name := standby.snapshot_name(command.backup)) not in self.area.snapshots:
            self._cut(name, "restored")
        self._store_standby(standby.encode(standby.decode(command.standby)))

    def _activate(self, _command):
        self._require_primary(is_here=True)
        if not self.followed:
            raise Refused("It is no standby.", code="NOT_STANDBY")
        self._store_standby("")

    def _confirm_activation(self, _command):
        self._commit(self.record.confirm_activation())


def _ids_of(line):
    return {"id": line.id, "parent": line.parent, "root": line.root}
