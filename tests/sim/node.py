"""One simulated node: drives a real `Volume` as the engine does, over simulated disk and link.

Disk writes and applies happen within the turn; commits, syncs, copy reads and cold reads take time,
and a crash may come between any two of their steps, or in the middle of a turn.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from repl.core import actions, queries
from repl.core.handshake.hello import FAILOVER_LEVEL
from repl.core.membership.peer_names import configure_peers
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import Arming, FailoverPolicy, PacemakerRequest, RegisterRequest
from repl.core.model.outbox import Outbox
from repl.core.model.pins import Trust
from repl.core.model.placement import Placement
from repl.core.model.record import PEERS_MAX, PeerRecord, VolumeRecord
from repl.core.model.states import ChangeKind, Phase, Role, Task
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.disk.replica.metadata.commit import Loaded, Metadata
from repl.disk.replica.stamp import BackingKind, Stamp
from repl.messages.errors import ReplError
from tests.sim import arbiter, growth_work, pacing
from tests.sim.backlog import Backlog
from tests.sim.cells import Column, Event
from tests.sim.client_port import ClientPort
from tests.sim.disk import DataDisk, Loss, SectorDisk
from tests.sim.disk_work import DiskWork, judge_backing, metadata_disk
from tests.sim.forwarding.port import GatewayPort
from tests.sim.health import Health
from tests.sim.lane.driver import SimulatedDriver
from tests.sim.lane.habits import Habits
from tests.sim.laws import Laws
from tests.sim.ledger import WRITES, Ledger, Op
from tests.sim.network import Socket
from tests.sim.peer_port import PeerPort
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.client import Client
    from tests.sim.healing.work import DigestWork
    from tests.sim.snapshots.work import SnapshotWork
    from tests.sim.world import World

VOLUME = "r0"
LEAVE_TIMEOUT_S = 5.0
#: How often an unsynced sector of the metadata file tears when power is lost.
TEAR = 0.15


#: What the checkers and the aimed faults follow: primary, phase, procedures under way.
Seen = tuple[bool, Phase, ChangeKind | None, Task | None]
_NOTHING_SEEN: Seen = (False, Phase.DOWN, None, None)


def with_engine(lease_s: float = 2.0, prefer: str = "") -> FailoverPolicy:
    """Return the settings of a node that uses the simulated arbiter."""
    return FailoverPolicy("etcd", "simulated", lease_s, prefer)


class FuseBlown(Exception):
    """The process dies here, in the middle of a turn."""


class Node:
    """A machine with two disks, and (while it runs) the process that owns the volume."""

    def __init__(self, world: World, name: str, peer: str, node_id: int) -> None:
        self.world = world
        self.name = name
        self.configured_peer = peer
        self._paced_clients = pacing.Clients(f"{world.seed} {name}" if world.is_paced else "")
        #: With a move, on the node that stays.
        self.placement = Placement()
        self.node_id = node_id
        self.ledger: Ledger = world.ledger
        size_bytes = world.geometry.size_bytes
        self.data = DataDisk(size_bytes)
        self.meta: SectorDisk = metadata_disk(size_bytes)
        self.boot_number = 0
        self.incarnation = 0
        self.running = False
        #: It has had metadata.
        self.started = False
        self.backlog = Backlog()
        self.volume: Volume | None = None
        self.laws: Laws
        self.last_known: Laws | None = None
        self.work: DiskWork
        self._ports: dict[str, PeerPort] = {}
        self._swap_id = 0
        self.client_port = ClientPort(self)
        self.health = Health(self)
        #: Set in a seed with snapshots.
        self.snapshots: SnapshotWork | None = None
        #: Set in a seed with stored digests.
        self.digests: DigestWork | None = None
        #: Set if its next process has the lane, and the lane of the running one.
        self.lane_habits: Habits | None = None
        self.lane: SimulatedDriver | None = None
        self._turn_depth = 0
        #: What is held back for now: "commits", "syncs", "reads", "zeroings"; and the
        #: events that wait.
        self.held: set[str] = set()
        #: No new block can be allocated on the data disk. Outlives the process.
        self.full = False
        #: The backing cannot become larger. Outlives the process.
        self.has_no_room = False
        #: The size and the generation for which `check_served` has last run.
        self._served = (0, 0)
        self._waiting: list[Callable[[], None]] = []
        self.fuse: int | None = None
        self.fuse_loses_power = False
        #: Effects between the failure of the backing and the death of the process; 0: it lives on.
        self.dies_after_failure = 0
        #: A sync failed, and the process died before it had stored that its copy failed.
        self.hidden_failure = False
        #: Its backing was blanked or put back to an older state, and has not been in sync since.
        self.is_tampered = False
        #: The blocks that `Damage` has changed behind the core's back, perhaps under a pin.
        self.evened_out: set[int] = set()
        #: Those of them in which the replicas differed by a write that need not last.
        self.ambiguous: set[int] = set()
        #: Its next start finds no evidence for its backing, as after a crash under wide intents.
        self.is_unproven = False
        #: What its last start has made of its backing.
        self.trust = Trust.PROVEN
        #: It has begun an undo version since the replicas were last in sync.
        self.keeps_version = False
        #: It lost power, and was not started since.
        self.without_cache = False
        self.stopping = False
        self._on_closed: Callable[[], None] = lambda: None
        #: For its next process: the id of the replica that an operator discarded while connected.
        self.discarded_id = 0
        #: The promotion that an operator asked for last.
        self.request: PromoteRequest | None = None
        #: Whether what he said of the peer was true when he said it.
        self.vouched_truly = False
        #: The failover settings in the configuration file, and those of the running daemon.
        self.configured = self.policy = FailoverPolicy()
        #: The rules of failover that it keeps, from its next process on. 0 is release 0.5.
        self.failover_level = FAILOVER_LEVEL
        #: `export = "any"`, from its next process on.
        self.exports_any = False
        #: The daemon outlives a crash of its worker, and keeps the arming for the next one.
        self.has_daemon = False
        self._arming: Arming | None = None
        #: An operator has demoted this process.
        self.was_demoted = False
        #: The speed of this machine's monotonic clock.
        self.clock_rate = 1.0
        self.turns = 0
        self._timer, self._was_resting = object(), False
        self.contact_lost_step = 0
        self._answers: dict[int, Callable[[Verdict], None]] = {}
        self._answer_number = 0
        self._seen: Seen = _NOTHING_SEEN
        self._working_since = 0

    @property
    def peer(self) -> str:
        if self.placement.others:
            return self.world.trio.peer_of(self)
        if self.placement.move is None:
            return self.configured_peer
        return self.world.mover.peer_of_staying()

    def set_peer(self, name: str) -> None:
        self.configured_peer = name

    @property
    def linked_names(self) -> tuple[str, ...]:
        move = self.placement.move
        if move is not None:
            return move.leaving, move.newcomer
        return self.placement.others or (self.configured_peer,)

    @property
    def port(self) -> PeerPort:
        return self.port_to(self.peer)

    def port_to(self, name: str) -> PeerPort:
        if name not in self._ports:
            self._ports[name] = PeerPort(self, name)
        return self._ports[name]

    def phase_towards(self, other: Node) -> Phase:
        session = self.core.parts.sessions.get(other.name)
        return Phase.DOWN if session is None else session.peer.phase

    def say(self, text: str) -> None:
        """A line of the trace."""
        self.world.say(self.name, text)

    def step(self, text: str) -> None:
        """Tell the sweep that a message has arrived here, or that a commit has ended."""
        for listener in self.world.on_step:
            listener(self, text)

    def note(self, column: Column) -> None:
        """Coverage: this happens to the node now."""
        self.world.coverage.note(self.core, self.peer, column)

    def note_drop(self) -> None:
        """Coverage: the turn that is about to end closed the connection."""
        primary, phase, *_ = self._seen
        role = Role.PRIMARY if primary else Role.SECONDARY
        self.world.coverage.hits[(phase, role), Event.DROPS] += 1

    # Disks and life.

    def make_metadata(self, *, known_zeroes: bool, former: VolumeRecord | None = None) -> None:
        """What `repld` does when a volume is first opened. A `former` record has snapshots."""
        size_bytes = self.world.geometry.first_bytes or self.data.size_bytes
        if former is not None:
            size_bytes = former.size_bytes
        growth_work.limit_to(self.data, size_bytes)
        self.meta = metadata_disk(size_bytes)
        record = VolumeRecord(
            node_id=self.node_id,
            size_bytes=size_bytes,
            known_zeroes=known_zeroes,
            peers=tuple(map(PeerRecord, self.placement.others or (self.peer,))),
        )
        if former is not None:
            record = record.inherit_snapshots(former)
        Metadata.create(self.meta, VOLUME, record, Stamp(BackingKind.FILE, size_bytes))
        self.started = True
        if self.world.trio is not None:
            self.world.trio.on_disks_changed(self)

    def take_image(self) -> tuple[DataDisk, SectorDisk]:
        """Return a snapshot of both disks, with what is in the page cache."""
        data, meta = type(self.data)(self.data.size_bytes), SectorDisk(self.meta.size_bytes)
        data.image[:], meta.image[:] = self.data.image, self.meta.image
        data.allocated[:] = self.data.allocated
        if self.digests is not None:
            data.known = self.data.known
        return data, meta

    def stored(self) -> Loaded:
        """What the metadata file holds at this moment, as a restart would read it."""
        return Metadata.load(self.meta.copy(), VOLUME)

    def stored_facts(self) -> VolumeRecord:
        """The stored record."""
        return self.stored().record

    def open(
        self, loaded: Loaded, boot_number: int, random_id: Callable[[], int], trust: Trust
    ) -> Volume:
        """Make the core of a process that starts with this metadata."""
        world, record = self.world, loaded.record
        if world.mover is not None or world.trio is not None:
            names = self.placement.marked_in(record) or self.linked_names
            record = configure_peers(record, loaded.maps, names, PEERS_MAX)
            for name in set(loaded.maps.dirty).difference(names):
                del loaded.maps.dirty[name]
        volume = Volume(
            VOLUME,
            self.name,
            record,
            loaded.maps,
            boot_id=f"{self.name}-{boot_number}",
            random_id=random_id,
            now_s=world.clock.now_s * self.clock_rate,
            wall_clock_s=world.clock.wall_clock_s,
            timeouts=world.timeouts,
            provider=world.provider(),
            discarded_id=self.discarded_id,
            failover=self.policy,
            arming=self._arming,
            trust=trust,
            placement=self.placement,
        )
        volume.state.failover_level = self.failover_level
        return volume

    def start(self, gateway_port: GatewayPort | None = None) -> bool:
        """Start the process; false if its disks do not let it. See `discard` for the argument."""
        assert not self.running
        try:
            loaded = Metadata.load(self.meta, VOLUME)
        except OSError as error:
            self.say(f"cannot start: {error}")
            return False
        except ReplError as error:
            raise Violation(Rule.METADATA, f"{self.name}: {error.lines()}") from error
        for report in loaded.reports:
            self.say(f"metadata: {report}")
        trust = judge_backing(self, loaded, self.data.pread)
        if self.is_unproven and not loaded.record.clean and trust is not Trust.REFUTED:
            trust = Trust.UNPROVEN
        self.is_unproven = False
        self.trust = trust
        if trust is not Trust.PROVEN:
            self.say(f"its backing is {trust.value}")
        self._notice_what_was_stored(loaded.record)
        if not self.has_daemon:
            if self.policy.arbiter_id != self.configured.arbiter_id:
                self.lose_arming()
            self.has_daemon, self.policy = True, self.configured
            self.world.pacemaker.on_daemon_started(self)
        self.world.fencing.on_start(self)
        self.incarnation += 1
        self.running, self.without_cache, self.was_demoted = True, False, False
        self.backlog = Backlog()
        self.stopping = False
        self.fuse = None
        self.request = None
        self.held.clear()
        self.health.on_started()
        self._waiting.clear()
        self._answers.clear()
        self._seen = _NOTHING_SEEN
        self._ports, self._swap_id = {}, loaded.record.move_generation
        self.laws = self.last_known = Laws(self.name, loaded.record, loaded.maps)
        self.laws.allows_marks = self.world.allows_marks
        self.world.exactness.on_started(self, has_crashed=not loaded.record.clean, trust=trust)
        self.volume = self.open(loaded, self.boot_number, self.world.random_id, trust)
        self.volume.set_zeroes_test(_is_zeroes)
        if gateway_port is not None:
            self.client_port = gateway_port
            gateway_port.on_reopened()
        else:
            self.client_port = GatewayPort(self) if self.exports_any else ClientPort(self)
        self.discarded_id = 0
        self.work = DiskWork(self, self.volume, loaded.metadata, trust)
        if self.lane_habits is not None:
            self.lane = SimulatedDriver(self, self.lane_habits)
        if self.snapshots is not None:
            self.snapshots.on_start()
        for listener in self.world.on_start:
            listener(self)
        self.turn(lambda: None)
        self._tick()
        return True

    def _notice_what_was_stored(self, record: VolumeRecord) -> None:
        """A crash may come between a record's last step and the process hearing of it."""
        if self.last_known is not None and self.last_known.record.node_id == record.node_id:
            self.world.lines.stored(self, self.last_known.record, record)

    def _tick(self) -> None:
        if self.volume is None:
            return
        self._was_resting = self.volume.is_resting
        if self.volume.light_tick():
            self._tick_after(self.volume.tick_s)
            return
        self._tick_after(self.volume.tick_s)
        self.health.tick()
        self._paced_clients.tick(self.volume)
        self.client_port.limiter.tick()
        self.client_port.tick()
        self.work.look_for_room()

    def _tick_after(self, delay_s: float) -> None:
        """Replace the timer of the next tick."""
        self._timer = timer = object()
        self.later(delay_s, lambda: self._tick() if self._timer is timer else None)

    def disk_failed(self, reason: str) -> None:
        """The backing returned an error."""
        self.note(Event.DISK_FAILED)
        # Before the core ends what it does for its peer: whose copy is whole is asked about now.
        self.world.copy_failed(self)
        self.core.disk_failed(reason)
        if self.dies_after_failure:
            self.fuse, self.dies_after_failure = self.dies_after_failure, 0

    def metadata_failed(self, error: OSError) -> None:
        """What the file holds is unknown, and the process ends."""
        self.say(f"the metadata cannot be written: {error}")
        self.note(Event.METADATA_FAILED)
        self.crash()
        # The kernel dropped the pages that it could not write.
        self.meta.lose_power(Loss.SOME, self.world.dice.disks)
        self._on_disks_changed()

    def sync_failed(self) -> None:
        """The kernel drops the pages of the backing that it could not write."""
        self.data.lose_power(Loss.SOME, self.world.dice.disks)
        self.world.cache_lost(self)
        self.disk_failed("sync: the disk said no")

    def crash(self) -> None:
        """SIGKILL: the process ends, the kernel's cache stays."""
        if self.running:
            self.note(Event.CRASH)
        self._end(silent=False, died=True)

    def discard(self, former: VolumeRecord | None = None) -> None:
        """`volume adopt --discard`: the core ends. A gateway and its clients outlive that."""
        port = None if self.backlog.frozen or self.meta.failing else self.gateway_port
        if port is not None:
            self.client_port = ClientPort(self)
        self.crash()
        self.discarded_id = self.node_id
        self.world.lines.discarded_ids.add(self.node_id)
        self.world.replace_disk(self, blank=False, former=former)
        if port is not None:
            self.start(port)

    def lose_power(self, loss: Loss, choice: random.Random) -> None:
        """The machine goes off, with what was not synced."""
        if self.running:
            self.note(Event.POWER_LOSS)
        self._end(silent=True, died=True)
        self.end_daemon()
        self.lose_arming()
        self.boot_number += 1
        self.without_cache = True
        self.data.lose_power(loss, choice)
        self.meta.lose_power(loss, choice, tear=TEAR)
        if self.snapshots is not None:
            self.snapshots.place.lose_power(choice)
        if self.digests is not None:
            self.digests.place.lose_power(choice)
        self._on_disks_changed()
        self.world.cache_lost(self)

    def _on_disks_changed(self) -> None:
        if self.world.mover is not None:
            self.world.mover.on_disks_changed()
        if self.world.trio is not None:
            self.world.trio.on_disks_changed(self)

    @property
    def is_armed(self) -> bool:
        return self._arming is not None and self._arming.is_armed

    def end_daemon(self) -> None:
        """The supervisor ends too, after its worker. Under etcd, a file keeps the arming."""
        self.has_daemon = False
        if self._arming is not None and self.policy.engine == "etcd":
            self._arming = self._arming._replace(is_armed=False)
        else:
            self.lose_arming()
        self.world.register.on_daemon_ended(self)
        self.world.pacemaker.on_daemon_ended(self)
        self.world.fencing.on_arming(self, False)

    def lose_arming(self) -> None:
        """The run directory is lost."""
        self._arming = None
        self.world.register.on_arming_lost(self)

    def _end(self, *, silent: bool, died: bool) -> None:
        was_running, self.running = self.running, False
        if was_running and self.core.failed and not self.laws.record.inconsistent:
            self.hidden_failure = True
        self.volume = None
        self.lane = None
        self.backlog = Backlog()
        self.incarnation += 1
        self._on_disks_changed()
        for port in self._ports.values():
            port.end(silent=silent)
        self._ports = {}
        self.client_port.end(silent=silent)
        if self.snapshots is not None:
            self.snapshots.port.end(silent=silent)
        if was_running:
            self.contact_lost_step = self.world.clock.step
            self.world.lines.ended(self, died=died)
            self.world.process_ended(self)

    def stop(self, then: Callable[[], None] = lambda: None) -> None:
        """A clean stop, as the worker does it: leave, drop everything, close."""
        self.stopping = True
        self.note(Event.LEAVE)
        state = {"left": False}

        def left(_verdict: Verdict | None) -> None:
            if not state["left"]:
                state["left"] = True
                self.later(0.0, close)

        def close() -> None:
            self.client_port.abandon()
            for peer in self.core.state.peers_and_extra():
                self.core.drop_peer(peer.name, "this node is stopping")
            self._on_closed = closed
            self.core.close()

        def closed() -> None:
            self._end(silent=False, died=False)
            self.end_daemon()
            then()

        def leave(number: int) -> None:
            self.core.set_clients(["client"] * self.client_port.client_count)
            self.client_port.on_stopping()
            self.core.command(number, actions.Leave())

        self.admin(leave, left)
        self.later(LEAVE_TIMEOUT_S, lambda: left(None))

    @property
    def core(self) -> Volume:
        assert self.volume is not None
        return self.volume

    # Events and turns.

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        """A turn of this very process, later; nothing if it is gone by then."""
        incarnation = self.incarnation

        def event() -> None:
            if self.incarnation == incarnation and self.running:
                self.backlog.unless_frozen(lambda: self.turn(action))

        self.world.clock.after(delay_s, event)

    def beside_lane(self, delay_s: float, action: Callable[[], None]) -> None:
        """Like `later`, for a thread's step: a run of the lane goes on."""
        incarnation = self.incarnation

        def go_on() -> None:
            if self.lane is not None and self.lane.stepped.is_running:
                self.until_death(action)
            else:
                self.turn(action)

        def event() -> None:
            if self.incarnation == incarnation and self.running:
                self.backlog.unless_frozen(go_on)

        self.world.clock.after(delay_s, event)

    def release(self) -> None:
        """Nothing is held back any more."""
        self.held.clear()
        self.health.on_released()
        waiting, self._waiting = self._waiting, []
        for action in waiting:
            self.later(0.0, action)

    @property
    def is_waiting_for_disk(self) -> bool:
        return bool(self._waiting)

    def unless_held(self, what: str, action: Callable[[], None]) -> None:
        if what in self.held:
            self._waiting.append(action)
        else:
            action()

    def turn(self, action: Callable[[], None]) -> None:
        """One turn: an input, then outboxes until there are no more."""
        self.end_lane_run()
        if not self.running:
            return
        volume, clock = self.core, self.world.clock
        self._turn_depth += 1
        try:
            volume.turn(clock.now_s * self.clock_rate, clock.wall_clock_s)
            if not volume.state.outbox.replies:
                self.laws.watch(volume)
            action()
            while self.volume is volume and not (box := self._take()).empty:
                self.turns += 1
                self.laws.watch(volume)
                self._carry_out(box)
                self.work.start_sync()
                self.work.let_go()
        except FuseBlown:
            self._die()
        finally:
            self._turn_depth -= 1
        if self.volume is volume:
            if self.digests is not None:
                self.digests.on_turn_ended()
            self._look()
            self.client_port.resume()
            if self.lane is not None:
                self.lane.after_turn()

    def in_turn(self, action: Callable[[], None]) -> None:
        """Do this in the present turn, or in a new one if there is none."""
        if self._turn_depth:
            action()
        else:
            self.turn(action)

    def until_death(self, action: Callable[[], None]) -> None:
        """Do something outside a turn that has effects, one of which may be the last."""
        try:
            action()
        except FuseBlown:
            self._die()

    def _die(self) -> None:
        self.say("dies in the middle of a turn")
        if self.fuse_loses_power:
            self.world.power_loss(self)
        else:
            self.crash()

    def end_lane_run(self) -> None:
        """Python is about to run in this process, which it never does beside the lane."""
        if self.lane is not None:
            self.lane.end_run()

    def journaled(self) -> list[tuple[int, int]]:
        """Return (offset, length) of the lane's writes that are in no map of the core yet."""
        return [] if self.lane is None else self.lane.stepped.journaled()

    def _take(self) -> Outbox:
        self.client_port.poll()
        return self.core.take()

    @property
    def phase_before(self) -> Phase:
        """The phase of the connection to the peer when this turn began."""
        return self._seen[1]

    def effect(self) -> None:
        """One step towards the outside; with a fuse set, one of them is the last."""
        if self.fuse is not None:
            self.fuse -= 1
            if self.fuse <= 0:
                self.fuse = None
                raise FuseBlown

    def _look(self) -> None:
        """Notice what the turn changed, for the checkers."""
        volume, world = self.core, self.world
        if world.geometry.first_bytes and volume.is_primary:
            served = (volume.served_bytes, self.laws.record.generation.id)
            if served != self._served:
                self._served = served
                growth_work.check_served(self)
        if self.snapshots is not None:
            self.snapshots.look()
        if world.mover is not None:
            world.mover.look()
        session = volume.state.peers[self.peer]
        seen = (
            volume.is_primary,
            session.phase,
            volume.state.generation_change,
            volume.state.role_task,
        )
        before, self._seen = self._seen, seen
        if seen == before:
            return
        primary, phase, kind, task = seen
        rows = world.coverage.rows
        rows.add((phase, Role.PRIMARY if primary else Role.SECONDARY))
        rows.update(row for row in (kind, task) if row is not None)
        if session.phase is not before[1]:
            if session.phase is Phase.SOURCE:
                self._working_since = self.ledger.moment
            elif session.phase is Phase.TARGET:
                world.overwritten(self)
            elif session.phase is Phase.ESTABLISHED and not world.superseded(self):
                if before[1] is Phase.JOINING:
                    self.ledger.durable_everywhere(self._working_since)
                    world.check_durable(self, world.other(self))
                self.ledger.behind -= {self.name, self.peer}
                self.hidden_failure = self.keeps_version = False
                world.fencing.on_established(self)
            elif session.phase is Phase.DOWN:
                self.contact_lost_step = world.clock.step
            elif session.phase is Phase.SPLIT_BRAIN:
                world.lines.split(self)
        if seen[0] and not before[0]:
            world.became_primary(self)
        world.seen(self)

    # Carrying out.

    def _carry_out(self, box: Outbox) -> None:
        if self.core.record.move_generation not in (0, self._swap_id):
            self._swap_id = self.core.record.move_generation
            self.world.mover.on_swap_created(self)
        if self.world.trio is not None and box.commit is not None and box.commit.record:
            self.world.trio.on_commit_begins(self, box.commit.record)
        if box.closed:
            self.later(0.0, self._on_closed)
        if box.changed and self._was_resting != self.core.is_resting:
            self._was_resting = not self._was_resting
            self._tick_after(self.core.tick_s if self._was_resting else 0.0)
        for message in box.messages or ():
            self.effect()
            if isinstance(message, Arming):
                self._arming = message
                self.world.fencing.on_arming(self, message.is_armed)
            elif isinstance(message, PacemakerRequest):
                self.world.pacemaker.request(self, message)
            elif isinstance(message, RegisterRequest):
                if arbiter.claimant(message.value) != arbiter.claimant(message.expected) == 0:
                    self.health.check_claim()
                self.world.register.request(self, message)
        if box.verify is not None:
            self.world.on_verify_jobs(self, box.verify)
        if box.snapshots is not None:
            assert self.snapshots is not None
            self.snapshots.carry_out(box.snapshots)
        self.keeps_version |= box.keep is not None
        if box.commit is not None:
            self.effect()
            self.work.commit(box.commit)
        for name, jobs in box.send.items():
            self.port_to(name).send(jobs)
        self.core.before_replies(box.replies)
        for op in box.replies:
            self.effect()
            (self.snapshots.port if self._is_own(op) else self.client_port).reply(cast(Op, op))
        for op in box.reads:
            self.client_port.read(cast(Op, op))
        if box.disk:
            self.client_port.before_writes(
                [cast(Op, job.op) for job in box.disk if not self._is_own(job.op)]
            )
            self.work.write(box.disk)
        if box.apply:
            for look in self.world.on_apply:
                look(self, box.apply)
            self.work.apply(box.apply)
        for copy in box.copies:
            self.work.copy(copy)
        if box.sync:
            self.work.sync(box.sync)
        for job in box.growth or ():
            growth_work.carry_out(self, job)
        if box.wake_s:
            self.later(box.wake_s + 0.001, lambda: None)
        if box.probe is not None:
            self.health.probe(box.probe)
        if box.abandon_clients:
            self.client_port.abandon()
        for op in box.forget:
            (self.snapshots if self._is_own(op) else self.client_port).forget(cast(Op, op))
        if box.dismissal is not None:
            self.client_port.dismiss(box.dismissal)
        for op in box.rejected or ():
            self.client_port.reject(cast(Op, op))
        for name, reason, _ending in box.drop:
            self.port_to(name).drop(reason)
        for note in box.notes:
            self.say(f"{note.code or note.level}: {note.text}")
            if note.code == "FORK_DISCARDED":
                self.world.exactness.on_fork_discarded(self)
            elif note.code == "MOVE_SET_BACK":
                self.world.exactness.on_set_back(self)
            if self.snapshots is not None:
                self.world.snapshots.on_note(self, note)
        for number, verdict in box.answers:
            answer = self._answers.pop(number, None)
            if answer is None:
                text = f"{self.name}: request {number} was answered twice: {verdict}"
                raise Violation(Rule.OPS, text)
            self.say(f"answer: {verdict.reason} [{verdict.code}]")
            answer(verdict)

    def _is_own(self, op: object) -> bool:
        """Whether a request is a write of a rollback."""
        return self.snapshots is not None and cast(Op, op).owner is self.snapshots

    # Clients.

    @property
    def clients(self) -> list[Client]:
        """The clients that are attached here."""
        return self.client_port.clients

    @property
    def serving(self) -> bool:
        """Whether a client that connects now is served."""
        return self.running and not (self.stopping or self.backlog.frozen) and self.core.serving

    @property
    def gateway_port(self) -> GatewayPort | None:
        """The gateway of the running process, if it has one."""
        port = self.client_port
        return port if self.running and isinstance(port, GatewayPort) else None

    @property
    def accepts_riders(self) -> bool:
        """Whether a client that may be forwarded is taken now."""
        return self.gateway_port is not None and self.gateway_port.accepts

    @property
    def ghosts(self) -> int:
        """Requests of closed connections that may still have an effect."""
        return self.client_port.ghosts

    def submit(self, op: Op) -> None:
        """A request of a client that is attached here."""
        if op.kind in WRITES:
            self.world.exactness.on_requested(op.offset, op.length)
        self.client_port.submit(op)

    def client_gone(self) -> None:
        """A client closed its connection."""
        if self.running and self.gateway_port is None:
            self.note(Event.CLIENT_GONE)

    # Operators and peers.

    def attach(self, end: Socket, sender: str = "") -> None:
        """A new connection to the peer."""
        self.backlog.unless_frozen(lambda: self.port_to(sender or self.peer).attach(end))

    def admin(self, ask: Callable[[int], None], answer: Callable[[Verdict], None]) -> None:
        """Ask the core something; the verdict comes to `answer`."""
        self._answer_number += 1
        number = self._answer_number
        self._answers[number] = answer
        self.backlog.unless_frozen(lambda: self.turn(lambda: ask(number)))

    def command(
        self,
        action: actions.VolumeAction,
        answer: Callable[[Verdict], None] = lambda _verdict: None,
    ) -> None:
        """Give the core an action; the verdict comes to `answer`."""
        self.admin(lambda number: self.core.command(number, action), answer)

    def promote(self, request: PromoteRequest, answer: Callable[[Verdict], None]) -> None:
        """`replctl promote`. The worker repeats a forced one that etcd has not recorded yet.

        The operator interrupts that if the peer starts or ends, or if the word ceases to be true.
        """
        world, other = self.world, self.world.other(self)
        incarnation, was_true = other.incarnation, world.may_vouch(self)
        until_s = world.clock.now_s + world.timeouts.meeting_s

        def answered(verdict: Verdict) -> None:
            is_asking = verdict.cause.name == "third-unheard" and world.clock.now_s < until_s
            is_asking = is_asking or verdict.cause.name == "survivor-unheard"
            if verdict.code == "PROMOTE_UNRECORDED" or is_asking:
                self.later(0.1, lambda: world.clock.after(0.0, lambda: repeat(verdict)))
            else:
                answer(verdict)

        def repeat(verdict: Verdict) -> None:
            is_same = other.incarnation == incarnation and world.may_vouch(self) >= was_true
            if is_same and not self.stopping:
                self._promote_once(request, answered)
            else:
                answer(verdict)

        self._promote_once(request, answered)

    def _promote_once(self, request: PromoteRequest, answer: Callable[[Verdict], None]) -> None:
        if not self.running:
            return
        event = Event.LOSE_DATA if request.lose_data else Event.PROMOTE
        self.note(Event.VOUCH if request.peer_dead else event)

        def ask(number: int) -> None:
            if request.lose_data and not self.core.is_primary:
                verdict = self.core.query(queries.judge_data_loss)
                if not verdict.ok:
                    self.core.state.answer(number, verdict)
                    return
            if request.peer_dead and self.core.is_primary and self.policy.arbiter_id:
                self.world.fencing.on_grant(self)
            if not self.core.state.is_changing_role and not self.core.is_primary:
                self.request = request
                self.vouched_truly = self.world.may_vouch(self)
                if request.peer_dead:
                    self.world.gave_word(self.world.other(self))
            self.core.command(number, actions.Promote(request))

        def answered(verdict: Verdict) -> None:
            if not verdict.ok and self.request is request:
                self.request = None
            answer(verdict)

        self.admin(ask, answered)

    def demote(
        self,
        answer: Callable[[Verdict], None],
        *,
        drop_clients: bool = True,
        hand_over_by: str = "",
    ) -> None:
        """`replctl demote`."""
        self.note(Event.DEMOTE)
        self.was_demoted = True
        self.command(actions.Demote(drop_clients, hand_over_by), answer)

    def pause_failover(self, paused: bool, answer: Callable[[Verdict], None]) -> None:
        """`replctl failover pause` or `resume`."""
        self.say(f"failover {'pause' if paused else 'resume'}")
        self.command(actions.PauseFailover(paused, "uid 0"), answer)

    def adopt(self, answer: Callable[[Verdict], None]) -> None:
        """`replctl volume adopt`."""
        self.note(Event.ADOPT)
        self.command(actions.Adopt(), answer)

    def disconnect(self) -> None:
        """`replctl disconnect`."""
        self.turn(lambda: self.core.state.peers[self.peer].drop("an operator disconnected it"))
        if self.gateway_port is not None:
            self.turn(self.gateway_port.disconnect)

    @property
    def unanswered(self) -> int:
        """Operators' requests without a verdict."""
        return len(self._answers)

    @property
    def writes_in_flight(self) -> bool:
        return self.client_port.writes_in_flight


def _is_zeroes(source: object, start: int, end: int) -> bool:
    payload = source.payload if isinstance(source, Op) else cast(bytes, source)
    return not any(payload[start:end])
