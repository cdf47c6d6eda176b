"""A simple replica in place of a worker and its services.

Its files, its record and the decision of its handshake are the product's. Its data is a set of
write ids. Replication and failover are correct by construction: of the members of a generation,
only the first to ask may continue without the others.
"""

import asyncio
import contextlib
import itertools
import secrets
import time
from dataclasses import replace

from repl.api import commands
from repl.api.placeholders import closed_volume, unknown_volume
from repl.api.standby import snapshot_name
from repl.core.handshake import decision, hello
from repl.core.handshake.decision import Action
from repl.core.model import lineage
from repl.core.model.lineage import Generation, Origin, Relation
from repl.core.model.outbox import Commit
from repl.core.model.placement import Placement
from repl.core.model.record import PeerRecord
from repl.core.status import is_forced, is_solitary
from repl.disk.replica.open import adopt_replica, open_replica
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step
from repl.node.supervisor.services.group import Cluster, Group
from repl.node.supervisor.workers.gate import ClientGate
from tests.orders.runtime import require_alive

TAKEOVER_S = 3.0
_NUMBERS = itertools.count(1)
#: A service that never starts.
TYPO = "unit:typo"


def random_id():
    return secrets.randbits(63) or 1


class Services:
    """They write from the moment at which they begin to start."""

    def __init__(self, replica):
        self._replica = replica
        self.site = replica.node.site
        self.group = Group(replica.node.name, replica, self._cluster, self._entry_id)
        self.started_s = None
        self.holds = 0
        #: A process that is no service keeps the mount busy.
        self.is_busy = False
        self.stop_s = replica.world.dice.choice([0.2, 0.2, 3, 25])

    def _cluster(self):
        participant = self._replica.node.participant
        copy = participant.copy
        inquiry = participant.inquiry
        return Cluster(copy.view, inquiry.answers, inquiry.run, copy.change)

    def _entry_id(self):
        return self._replica.settings.entry_id

    @property
    def has_started(self):
        return self.started_s is not None

    @property
    def are_due(self):
        return self._replica.is_primary and not self.holds and bool(self._replica.settings.start)

    @property
    def state(self):
        if self.has_started:
            return "running" if time.monotonic() - self.started_s > 4 else "starting"
        if not self._replica.settings.start:
            return "none"
        return "held" if self.holds and self._replica.is_primary else "stopped"

    @property
    def trial_outcome(self):
        settings = self._replica.settings
        if settings.former_start is None or self.state != "running":
            return False
        is_wrong = any(each.name == TYPO for each in settings.start)
        return ReplError("It has not started.", code="SERVICE_FAILED") if is_wrong else True

    def tick(self):
        if self.are_due and not self.has_started:
            self.started_s = time.monotonic()
        elif not (self._replica.is_primary and self._replica.settings.start):
            self.started_s, self.is_busy = None, False

    async def _stop(self):
        if self.has_started:
            await asyncio.sleep(self.stop_s)
            if self.is_busy:
                raise Refused("It cannot be unmounted.", "it is busy", code="MOUNT_BUSY")
            self.started_s = None

    async def start(self):
        self.holds = 0

    async def stop(self, *, closing):
        self.holds += 1
        await self._stop()

    @contextlib.asynccontextmanager
    async def stopped_for_good(self):
        self.holds += 1
        try:
            await self._stop()
            yield
        except BaseException:
            self.holds -= 1
            raise


class Replica:
    """It is also the volume's `worker`, that one's `instructions`, and its `lifecycle`."""

    has_old_settings = False
    why_stopped = None
    #: How long a stop and a copy take. Its disk may be slow.
    stop_times_s = (0.1, 0.1, 0.1, 10)
    copy_range_s = (0.5, 8)

    def __init__(self, node, settings):
        self.node, self.world, self.settings = node, node.world, settings
        self.name = settings.name
        self.worker = self.instructions = self.lifecycle = self
        self.services = Services(self)
        self.gate = ClientGate()
        self.replica_files = self.record = self.problem = None
        #: When it became primary, or None.
        self.primary_s = None
        #: The replica with which it is in sync, and the resync to it as (source, end).
        self.link = self.resync = None
        self._alone_s = time.monotonic()
        #: The id of the backup that was restored onto it.
        self._restored = ""
        #: The last run of a verify, as the status has it.
        self._self_check = None
        self._open(open_replica)

    def __repr__(self):
        return f"{self.name} on {self.node.name}"

    # The files.

    def _open(self, opener, **options):
        self.close()
        settings = self.settings
        place = self.node.state_dir, self.name, settings.size_bytes, settings.backing
        try:
            self.replica_files, self.problem = opener(*place, (), random_id, **options), None
        except ReplError as error:
            self.problem = error
            return
        self.file = self.world.file_at(settings.backing)
        self._commit(self.replica_files.record.open("the only boot", ()))

    def _commit(self, record):
        self.record = record
        self.replica_files.commit(Commit(next(_NUMBERS), record))

    def close(self):
        self._unlink()
        if self.replica_files is not None:
            self.replica_files.close()
        self.replica_files = self.record = self.primary_s = self.resync = None

    async def stop(self, _by, *, drop_clients):
        await asyncio.sleep(self.world.dice.choice(self.stop_times_s))
        if self.replica_files is not None:
            self._commit(self.record.close(resume=False))
        self.close()
        self.problem = self.why_stopped = Refused("It is stopped.", code="VOLUME_STOPPED")

    async def start(self, *_arguments):
        require_alive()
        self.why_stopped = None
        self._open(open_replica)

    # Replication.

    @property
    def is_primary(self):
        return self.primary_s is not None

    @property
    def _is_swapped(self):
        record, settings = self.record, self.settings
        names = settings.peers[0], settings.newcomer
        return record is not None and (record.moved_from, record.moved_to) == names

    @property
    def peer_name(self):
        return self.settings.newcomer if self._is_swapped else self.settings.peers[0]

    def _reach(self, name):
        """Return that node's replica of this name, if it takes a connection from this node."""
        other = self.world.nodes[name].workers.get(self.name)
        if other is None or other.record is None:
            return None
        return other if self.node.name in (other.peer_name, other.settings.newcomer) else None

    def _unlink(self):
        if self.link is not None:
            self.link._alone_s = self._alone_s = time.monotonic()
            self.link.link = self.link = None

    def _hello(self, other):
        return hello.build(
            node=self.node.name,
            volume=self.name,
            peer=other.node.name,
            record=replace(self.record, peers=(PeerRecord(other.node.name),)),
            block_shift=12,
            primary=self.is_primary,
            has_dirt=False,
            placement=Placement(self.settings.may_create, self.settings.volume_id),
        )

    @property
    def is_whole(self):
        return self.record is not None and not (self.record.fresh or self.record.inconsistent)

    def _line_of(self, generation_id, origin):
        """Return the fork of the backups that a new generation belongs to."""
        if self.record.fresh:
            placement = Placement(self.settings.may_create, self.settings.volume_id)
            return placement.first_line(generation_id)
        line = self.record.generation.line
        return line.forked(generation_id) if origin in lineage.FORCED_ORIGINS else line

    def _with_marks(self, generation):
        """Return a new generation with the marks of the features that a subclass adds."""
        return generation

    def _new_generation(self, *others, origin=Origin.PROMOTED, follower=None):
        me, record = self.record.node_id, self.record
        members = tuple(sorted([me, *(each.record.node_id for each in others)]))
        counter = record.generation.counter + 1 if record.lineage else 1
        new = Generation(counter, random_id(), me, members, False, origin, 0)
        follower_id = follower.record.node_id if follower else 0
        new = replace(new, line=self._line_of(new.id, origin), follower=follower_id)
        volume_id = record.volume_id or self.settings.volume_id or random_id()
        entries = lineage.extend(record.lineage, self._with_marks(new), ())
        for each in filter(None, (self, *others, follower)):
            each._commit(each.record.join(volume_id, entries, released=False))
            each.file.is_whole = True
        for each in others:
            self._unlink()
            self.link, each.link, each.resync = each, self, None
            each.file.writes = set(self.file.writes)

    def _may_continue(self):
        """Ask for the one grant of the current generation."""
        if self.record.alone:
            return True
        grants, me = self.world.grants, self.record.node_id
        return self.world.etcd.is_up and grants.setdefault(self.record.generation.id, me) == me

    @property
    def _is_promotable(self):
        record = self.record
        if record is None or record.fresh or record.inconsistent:
            return False
        is_foreign = self.settings.volume_id not in (0, record.volume_id)
        is_free = not (self.link and self.link.is_primary)
        return not is_foreign and is_free and bool(self.link or record.alone)

    def _promote(self):
        self._new_generation(*[self.link] if self.link else [])
        self.primary_s = time.monotonic()

    def tick(self):
        self.services.tick()
        if self.record is None:
            return
        if not self.settings.newcomer and self.record.moved_to:
            self._commit(self.record.forget_move())
        peer, now_s = self._reach(self.peer_name), time.monotonic()
        if self.link is not peer:
            self._unlink()
        if self.is_whole and self.link is None and now_s - self._alone_s > TAKEOVER_S:
            is_foreign = self.settings.volume_id not in (0, self.record.volume_id)
            is_due = not (self.is_primary and self.record.alone)
            if is_due and not is_foreign and self._may_continue():
                self._new_generation(origin=Origin.ALONE)
                self.primary_s = self.primary_s or now_s
        elif self._is_promotable and not self.is_primary and self.world.dice.random() < 0.2:
            self._promote()
        if peer is not None and self.link is None:
            self._meet(peer)
        if self.is_primary and self.settings.newcomer and not self._is_swapped:
            self._move()

    def _meet(self, peer):
        action = decision.decide(self._hello(peer), peer._hello(self)).action
        is_equal = self.record.lineage and peer.record.lineage
        is_equal = is_equal and lineage.relate(self.record.lineage, peer.record.lineage)
        is_equal = is_equal is Relation.EQUAL and action is not Action.REFUSE
        if peer.peer_name != self.node.name or peer.link is not None:
            return
        if action is Action.FIRST_CONTACT_SOURCE:
            self._new_generation(peer, origin=Origin.FIRST_CONTACT)
        elif is_equal and not (self.record.inconsistent or peer.record.inconsistent):
            self.link, peer.link = peer, self
        elif action in decision.SOURCE_ACTIONS and self._has_copied_to(peer):
            self._new_generation(peer, origin=Origin.JOINED)

    def _has_copied_to(self, target):
        if not self.is_primary or target.is_primary:
            return False
        if target.resync is None or target.resync[0] is not self:
            target._unlink()
            target.resync = self, time.monotonic() + self.world.dice.uniform(*self.copy_range_s)
            source = self.record.generation.id
            record = replace(target.record, known_zeroes=False)
            target._commit(replace(record, inconsistent=True, source_generation=source))
            target.file.writes = {each for each in self.file.writes if each.number % 2}
            target.file.is_whole = False
        return time.monotonic() >= target.resync[1]

    def _move(self):
        settings, newcomer = self.settings, self._reach(self.settings.newcomer)
        if newcomer is None or settings.is_move_cancelled:
            return
        if decision.decide(self._hello(newcomer), newcomer._hello(self)).action not in (
            decision.SOURCE_ACTIONS
        ):
            return
        is_due = self.link is not None or (settings.is_replacement and self.record.alone)
        if self._has_copied_to(newcomer) and is_due and self._may_continue():
            self._new_generation(newcomer, origin=Origin.JOINED)
            moved = self.record.begin_move(settings.peers[0], settings.newcomer)
            self._commit(moved.confirm_move())

    @property
    def can_acknowledge(self):
        return self.is_primary and bool(self.link or self.record.alone)

    def write(self, write):
        if not self.record.generation.answered:
            self._commit(self.record.set_answered(True))
        for each in filter(None, (self, self.link)):
            each.file.writes.add(write)

    @property
    def is_restoring(self):
        """Whether it is blank on purpose, and admits no client until it has a backup's data."""
        entry = self.node.participant and self.node.participant.copy.catalogue.named(self.name)
        return self.settings.is_creating and bool(entry and entry.restored_backup)

    def restore(self, backup_id, writes):
        self._restored = backup_id
        for each in filter(None, (self, self.link)):
            each.file.writes = set(writes)

    # What the supervisor sees.

    @property
    def _promotion_refusal(self):
        if self._is_promotable:
            return ""
        if not self.is_whole:
            return "PROMOTE_FRESH" if self.record.fresh else "PROMOTE_INCONSISTENT"
        is_foreign = self.settings.volume_id not in (0, self.record.volume_id)
        return "PROMOTE_FOREIGN" if is_foreign else "PROMOTE_NO_EVIDENCE"

    def _own_advice(self, other):
        """Return the step that the core gives, which knows only of the pair."""
        if other is not None or self.is_primary:
            return Advice()
        if self.record.fresh:
            adopt = f"replctl volume adopt {self.name}"
            return Advice(f"{adopt} --discard && {adopt}" if self.record.inconsistent else adopt)
        if self._promotion_refusal != "PROMOTE_NO_EVIDENCE":
            return Advice()
        peer = self.peer_name
        promote = f"replctl promote {self.name} --peer-dead {peer}"
        return Advice(Step(f"bring back {peer}", node=peer), Step("if it is dead", promote))

    def take_promoter(self):
        return ""

    def last_volume(self):
        settings, record = self.settings, self.record
        if record is None:
            return closed_volume(self.name, settings.size_bytes, settings.peers, self.problem, 1)
        status = unknown_volume(self.name, settings.size_bytes, [self.peer_name])
        (peer,), other = status["peers"], self._reach(self.peer_name)
        peer["member"] = not record.alone
        if self.link or (other and self.is_primary and other.resync and other.resync[0] is self):
            peer |= {"connection_state": "connected", "replication_state": "sync-source"}
        if self.link:
            peer |= {"disk_state": "up-to-date", "replication_state": "established"}
            peer["role"] = "primary" if self.link.is_primary else "secondary"
        state = "done" if self._is_swapped else "copying"
        state = "cancelled" if settings.is_move_cancelled and not self._is_swapped else state
        promotable = {"ok": self._is_promotable, "code": self._promotion_refusal}
        services = self.services
        return status | {
            "role": "primary" if self.is_primary else "secondary",
            "serving": self.is_primary,
            "alone": {"for_s": 1} if self.is_primary and not self.can_acknowledge else None,
            "disk_state": "up-to-date" if self.is_whole else "inconsistent",
            "volume_id": f"{record.volume_id:016x}" if record.volume_id else "",
            "lineage": [f"{each.id:016x}" for each in record.lineage],
            "is_forced": is_forced(record),
            "is_solitary": is_solitary(record),
            "promotable": status["promotable"] | promotable,
            "generation": {"counter": record.generation.counter if record.lineage else 0, "id": ""},
            "move": {"to": settings.newcomer, "state": state} if settings.newcomer else None,
            **self._own_advice(other).to_json(),
            "services": {
                "state": services.state,
                "entries": [{"service": e.name, "state": services.state} for e in settings.start],
                "error": None,
            },
        }

    async def ask_volume(self):
        require_alive()
        await asyncio.sleep(0.001)
        return self.last_volume()

    await_volume = ask_volume

    async def run(self, command, _caller_fd=None):
        await self.ask_volume()
        if isinstance(command, commands.Adopt):
            return self._adopt(command)
        if self.problem is not None:
            raise self.problem
        if isinstance(command, commands.SnapshotList):
            summary, volume_id = {"used_bytes": 0}, f"{self.record.volume_id:016x}"
            return {"volume_id": volume_id, "snapshots": self._snapshots(), "summary": summary}
        if isinstance(command, commands.SnapshotSeed):
            # `ImageReplica` builds seeds. Elsewhere, a clone is copied.
            raise Refused("It gives no seed.", code="SNAPSHOT_FAILED")
        if isinstance(command, commands.VerifyShow):
            return {"verify": {"ranges": [], "run": self._self_check}}
        if isinstance(command, commands.VerifyStart):
            self._self_check = {
                "id": f"{random_id():016x}",
                "kind": "verify",
                "state": "finished",
                "alone_on": self.node.name,
                "start_bytes": 0,
                "end_bytes": self.last_volume()["size_bytes"],
            }
            return {}
        assert isinstance(command, commands.Promote), command
        if not self.is_primary and (command.peer_dead or command.lose_data):
            self._force(command)
        if not self.is_primary:
            if not self._is_promotable:
                raise Refused("It cannot be promoted.")
            self._promote()
        return {}

    def _snapshots(self):
        """Return the snapshot that a restore leaves while its volume is being created."""
        if not (self._restored and self.settings.is_creating):
            return []
        return [{"id": "1", "name": snapshot_name(self._restored), "kind": "restored", "nodes": []}]

    def _force(self, command):
        if not self.is_whole:
            raise Refused("It is no whole image.", code=self._promotion_refusal)
        if command.peer_dead and self._reach(self.peer_name) is not None:
            raise Refused("Its peer is not dead.", code="PEER_IS_CONNECTED")
        self.world.grants[self.record.generation.id] = self.record.node_id
        self._new_generation(origin=Origin.DATA_LOST if command.lose_data else Origin.PEER_DEAD)
        self.primary_s = time.monotonic()

    async def switch(self):
        if not (self.is_primary and self.link):
            raise Refused("It cannot switch.", code="PEER_NOT_IN_SYNC")
        try:
            async with self.services.stopped_for_good():
                if not self.link:
                    raise Refused("It cannot switch.", code="PEER_NOT_IN_SYNC")
                self.primary_s = None
                self.link._promote()
        except Refused as error:
            if self.settings.start:
                self.world.checks.on_failed_switch(self)
            raise ReplError("The switch failed.", error.why, code="SWITCH_FAILED") from None
        self.services.holds -= 1
        return {}

    def _adopt(self, command):
        record = self.record
        if self.is_primary:
            raise Refused("It is primary.", code="ADOPT_PRIMARY")
        other = self._reach(self.peer_name)
        has_data = other is not None and not other.record.fresh
        if command.discard and record and not (record.fresh or record.inconsistent or has_data):
            raise Refused("It may be the last one.", code="ADOPT_LAST_COPY")
        if record and not command.discard and (has_data or record.lineage or record.inconsistent):
            raise Refused("It needs no adoption.", code="ADOPT_NOT_NEEDED")
        if record is None or command.discard:
            self._open(adopt_replica, discard=command.discard)
            if error := self.problem:
                self._open(open_replica)
                raise error
        if command.discard:
            self.file.is_whole = False
        if command.is_blank:
            self.world.checks.on_made_alone(self)
        if not command.discard:
            self._new_generation(origin=Origin.ADOPTED)
        return {"warnings": []}
