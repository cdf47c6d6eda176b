"""One replicated volume: the only public object of the core.

The data path calls methods to report what happened, and takes one `Outbox` of effects per turn. The
core is pure: `turn` supplies the time, the constructor supplies randomness, and no payload is ever
inspected. `docs/internals/core-contract.md` describes this contract.

`Volume` is a facade. The state is in `VolumeState`, and `Parts` lists the parts that work on it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence, Sized
from typing import Any, Final, TypeVar

from repl.core import dispatch
from repl.core.actions import SendNotice, VolumeAction
from repl.core.failover.automatic import AutomaticFailover
from repl.core.failover.managed import ManagedFailover
from repl.core.follower import unlinked
from repl.core.forwarding.view import GatewayView
from repl.core.handshake.hello import Hello
from repl.core.lane.access import LaneAccess
from repl.core.membership.connect import Introduction
from repl.core.membership.permits import AskOperator, Manual, Provider
from repl.core.membership.placement import create_if_alone
from repl.core.model.bitmap import Bitmap, runs_of
from repl.core.model.budget import Budget
from repl.core.model.coverage import Coverage
from repl.core.model.differences import Differences, Span, overlapping
from repl.core.model.failover import (
    Arming,
    FailoverPolicy,
    PacemakerView,
    RegisterResult,
)
from repl.core.model.lane import Carrier, Decline, Journal
from repl.core.model.liveness import LinkAdvice
from repl.core.model.outbox import Op, Outbox, WriteKind
from repl.core.model.pins import PinTable, Trust
from repl.core.model.placement import Placement
from repl.core.model.record import Bitmaps, VolumeRecord
from repl.core.model.states import Ending, Phase, Task
from repl.core.model.throttle import ThrottleSettings
from repl.core.model.timeouts import PAUSE_S, Timeouts
from repl.core.model.undo import Room
from repl.core.parts import Parts
from repl.core.rest import Rest
from repl.core.resync import resuming
from repl.core.resync.source import Source
from repl.core.state import invariants, notices, undo
from repl.core.state.feature import Opening
from repl.core.state.volume_state import VolumeState
from repl.core.status import out_of_sync, volume_status
from repl.core.timers import Timers
from repl.core.wire import Frame, PeerError, Type

#: An alias for use in every turn: looking up an enum member is several times slower.
_DOWN: Final = Phase.DOWN
#: The time between two ticks, unless a short lease needs more of them.
TICK_S: Final = 0.2
DOZING_TICK_S: Final = 0.3
TICKS_PER_LEASE: Final = 8
#: The most that is compared because a backing is `Trust.DATED`.
DATED_BYTES_MAX: Final = 256 << 20

T = TypeVar("T")


class Volume:
    """One volume on one node. Only tests and the simulator may use `state` and `parts`."""

    def __init__(
        self,
        name: str,
        node: str,
        record: VolumeRecord,
        maps: Bitmaps,
        *,
        boot_id: str,
        random_id: Callable[[], int],
        now_s: float,
        wall_clock_s: int,
        timeouts: Timeouts | None = None,
        throttle_settings: ThrottleSettings | None = None,
        provider: Provider | None = None,
        discarded_id: int = 0,
        failover: FailoverPolicy | None = None,
        arming: Arming | None = None,
        wide_intents: bool = True,
        trust: Trust = Trust.PROVEN,
        damaged: Collection[int] = (),
        placement: Placement | None = None,
        budget: Budget | None = None,
    ) -> None:
        placement = placement or Placement()
        if placement.move is not None and not placement.move.extra_in(record):
            maps.dirty.pop(placement.move.leaving, None)
        policy = failover or FailoverPolicy()
        uses_lease = bool(policy.arbiter_id) or isinstance(provider, AskOperator)
        self.state = VolumeState(
            name,
            node,
            record,
            maps,
            random_id=random_id,
            now_s=now_s,
            wall_clock_s=wall_clock_s,
            timeouts=timeouts or Timeouts(),
            throttle_settings=throttle_settings or ThrottleSettings(),
            arbiter_id=policy.arbiter_id,
            lease_s=policy.lease_s if uses_lease else 0.0,
            wide_intents=wide_intents,
            placement=placement,
            budget=budget,
        )
        self.parts = Parts(
            self.state, Introduction(discarded_id, trust), provider or Manual(), policy, arming
        )
        self._timers = Timers(self.parts)
        self.rest = Rest(self.parts, lambda: self.requests)
        self.lane = LaneAccess(self.parts)
        self._writes = self.parts.writes
        self._sessions = self.parts.sessions
        self._is_closing = False  # a clean stop waits for its sync
        self.name = name
        #: The budget for background work. The data path tells it of the clients.
        self.budget = self.state.budget
        self.node = node
        # The data path reads the next two in every turn, so they are not properties.
        #: The monotonic time at which the current turn began.
        self.now = now_s
        #: The client writes in flight, for counting.
        self.writes_in_flight: Sized = self._writes.in_flight
        # The data path gives the features their settings and the results of their jobs. It uses
        # only the methods of these objects, never their parts.
        self.fitness = self.parts.fitness
        self.growth = self.parts.growth
        self.holding = self.parts.holding
        self.snapshots = self.parts.snapshots
        self.verification = self.parts.verification
        # Requests and turns read these.
        self._sizes = self.growth.state
        self._holder = self.holding.state
        self._verify = self.verification.state
        self.verification.count_client_reads = lambda: self._client_reads
        self._client_reads = 0
        #: The last stored record under which replies have left. A record is immutable.
        self._judged_record: VolumeRecord | None = None
        self._open(boot_id, trust, damaged)

    def _open(self, boot_id: str, trust: Trust, damaged: Collection[int]) -> None:
        state = self.state
        was_eager = state.record.is_eager
        has_crashed = not state.record.clean
        # A few blocks that are rewritten all the time make the right disk dated too. That must not
        # cost a comparison of wide intents.
        is_few = state.intents.suspect.set_bytes <= DATED_BYTES_MAX
        is_few_and_dated = is_few and trust is Trust.DATED
        # The snapshots share the blocks that a resync will compare. Only a peer can end a doubt.
        is_doubted = bool(state.peers) and (trust is Trust.UNPROVEN or is_few_and_dated)
        opening = Opening(has_crashed, trust, is_doubted, damaged)
        for feature in self.parts.features:
            feature.on_opening(opening)
        state.change_record(state.record.open(boot_id, state.maps.dirty))
        for feature in self.parts.features:
            feature.on_opened()
        if state.placement.excludes(state.record.volume_id):
            state.cancel_resume()
        # After an unclean close, the remaining write intents become dirty bits for every peer
        # outside the in-sync set. Members get a crash-recovery resync instead.
        for peer in state.peers_and_extra():
            if (peer.is_extra or not peer.is_member) and state.record.lineage:
                peer.mark_intents_in(state.maps.dirty[peer.name], hot=False)
            elif peer.is_member and (was_eager or trust is Trust.UNPROVEN or is_few_and_dated):
                # These blocks are compared whichever node is the source, and whatever it knows.
                peer.mark_intents_in(state.maps.remaining, hot=False)
                if trust is Trust.UNPROVEN:
                    state.maps.remaining.mark_all()
        if state.third is not None and has_crashed:
            state.maps.dirty[state.third.name].merge(state.maps.remaining)
        unlinked.on_opened(state)
        resuming.on_opened(state, has_crashed=has_crashed, trust=trust)
        if trust is Trust.REFUTED:
            is_only = state.record.alone and not state.record.inconsistent
            assert not is_only, "the only replica is the operator's to judge"
            state.change_record(state.record.invalidate().become_secondary())
        state.commits.request(self._opened, with_maps=True)

    def _opened(self) -> None:
        self.parts.roles.on_opened()
        create_if_alone(self.state, self.parts.generations)

    # A turn.

    def turn(self, now_s: float, wall_clock_s: int) -> None:
        """Begin a turn at the given monotonic and wall-clock times, and act on the time passed."""
        state = self.state
        assert now_s >= state.now, "time never goes back"
        pause_s = now_s - state.now
        self.now = state.now = now_s
        state.wall_clock_s = wall_clock_s
        if state.lease.is_resting:
            pause_s = self.rest.on_turn(pause_s)
        if now_s > state.lease.ends_s:
            self.parts.lease.update()
        if pause_s > PAUSE_S:
            self.parts.process_pause.on_pause_ended(pause_s)

    def catch_up(self, journal: Journal) -> Decline | None:
        """Take what the lane has done in its run. Call it before anything else, even `turn`.

        A result says why Python must take the requests that wait in the lane.
        """
        state = self.state
        # The lane has seen no pause up to this time. The next `turn` judges the time since.
        self.now = state.now = journal.now_s
        self._client_reads += journal.reads
        if journal.syncs_ended > state.syncs.ended:
            self._timers.on_synced()
        self.lane.fold(journal)
        refusal = self.lane.prepare(journal)
        if journal.now_s > state.lease.ends_s:
            self.parts.lease.update()
        self.lane.act_on(journal)
        return refusal

    def set_lane(self, lane: Carrier) -> None:
        """Tell the core how to reach the writes that are in flight in the lane."""
        self.state.lane = lane

    def take(self) -> Outbox:
        """End the turn: run the steps that waited for its inputs, and return all effects.

        An empty outbox stays `open_outbox`, so the caller must not keep it.
        """
        state = self.state
        self.parts.generations.poll()
        self.parts.roles.poll()
        if self.parts.has_rare_work:
            self._poll_before_peers()
        for session in self.parts.session_list:
            if session.source is not None:
                session.source.advance()
                if session.source is not None:
                    session.source.try_end()
            if session.peer.phase is not _DOWN and not state.failed:
                # A failed replica sends no ACK: its last writes and syncs cannot be trusted.
                session.receiver.acknowledge()
        if self.parts.has_rare_work:
            self._poll_after_peers()
        if state.third is not None:
            self.parts.levels.keep_up(state.third)
        if self._writes.adopted:
            self._writes.resume_adopted()
        if state.gate.is_wanted:
            self.snapshots.keeper.start_save()
        if self._writes.slots.waiting:
            self.parts.checkpoints.free_slots()
        if state.syncs.unsynced.is_sync_due:
            state.syncs.request_background()
        box = state.outbox
        if state.commits.is_due:
            self.parts.eagerness.check()
            if state.extra is not None and state.intents.has_cleared:
                resuming.before_intents_are_cleared(state.extra)
            box.commit = state.commits.take(state.record)
        if state.failed:
            # After a disk failure, cancel all queued I/O to the replica and all client replies.
            self._writes.never_done([job.op for job in box.disk])
            box.forget += [*box.replies, *box.reads]
            box.apply, box.disk, box.copies, box.replies, box.reads = [], [], [], [], []
        else:
            box.sync = state.syncs.take()
            if box.sync:
                self.parts.pinning.on_sync_begins()
            if state.commits.stored is not self._judged_record and box.replies:
                self._judged_record = state.commits.stored
                invariants.replies_may_leave(box, state.commits.stored)
        if not box.empty:
            state.outbox = Outbox()
        return box

    def _poll_before_peers(self) -> None:
        if self.state.lease.is_resting:
            self.rest.poll()
        for feature in self.parts.polled_before_peers:
            if feature.needs_poll:
                feature.poll()

    def _poll_after_peers(self) -> None:
        for feature in self.parts.polled_after_peers:
            if feature.needs_poll:
                feature.poll()
        self.parts.has_rare_work = self._needs_poll

    @property
    def _needs_poll(self) -> bool:
        return self.is_resting or any(feature.needs_poll for feature in self.parts.features)

    @property
    def open_outbox(self) -> Outbox:
        """The outbox that collects the effects now. If `take` returns this one, it is empty."""
        return self.state.outbox

    def tick(self, is_quiet: bool = False) -> None:
        """Run the timers: timeouts, pings, peer loss, background syncs and intent checkpoints.

        is_quiet: no client uses the volume, and its disk is idle. It may then tick less often.
        """
        assert self.parts.has_rare_work or not self._needs_poll, "a feature is not polled"
        self.rest.tick()
        self._timers.tick(is_quiet)

    def light_tick(self) -> bool:
        """Run the few timers of a resting volume. Return False if `tick` is needed instead."""
        return self.state.lease.is_resting and self.rest.light_tick()

    @property
    def tick_s(self) -> float:
        """The time until the next tick. When a rest ends, one is due at once."""
        state = self.state
        if state.lease.is_resting:
            return self.rest.tick_s
        if self._timers.is_dozing:
            return DOZING_TICK_S
        if not state.lease.length_s:
            return TICK_S
        leases = [peer.terms.lease_s for peer in state.peers.values() if peer.terms.lease_s]
        return min(TICK_S, min([state.lease.length_s, *leases]) / TICKS_PER_LEASE)

    @property
    def requests(self) -> int:
        """A number that grows while clients use this replica, here or on the peer."""
        return self._writes.number + self._client_reads + self.state.received_writes

    def note(self, level: str, text: str) -> None:
        """Queue a log message of the data path, in order with the core's own."""
        self.state.note(level, text)

    # Client requests. The data path checks `serving` before it submits them.

    @property
    def serving(self) -> bool:
        """Whether client requests are accepted. They still wait while the volume is frozen."""
        state = self.state
        return state.is_primary and not state.failed and not state.is_withheld

    @property
    def is_changing_holder(self) -> bool:
        """Whether the holder changes. The data path must then submit what it has kept back."""
        return self._holder.is_changing

    def client_write(self, op: Op, kind: WriteKind, offset: int, length: int, fua: bool) -> None:
        """Accept a write, trim or zeroing. It must be in bounds and have its whole payload."""
        if self.serving:
            self._writes.write(op, kind, offset, length, fua)
        else:
            self._writes.refuse(op)

    def client_flush(self, op: Op) -> None:
        """Accept a flush, which makes all acknowledged writes durable here and on every member."""
        if self.serving:
            self._writes.flush(op)
        else:
            self._writes.refuse(op)

    def client_read(self, op: Op) -> None:
        """Accept a read. It appears in `Outbox.reads` when the data path may perform it."""
        if self.serving:
            self._client_reads += 1
            self._writes.read(op)
        else:
            self._writes.refuse(op)

    def forget(self, op: Op) -> None:
        """Drop a request without a reply, so that the data path frees its payload and its slot."""
        self.state.outbox.forget.append(op)

    def before_replies(self, replies: Sequence[Op]) -> None:
        """Report that an outbox's replies are about to be sent. The data path must call this.

        From then on, the generation's `answered` mark can no longer be removed.
        """
        if self._writes.replies.marked_ahead and replies:
            self._writes.replies.make_mark_final()

    def resubmit(self, replies: Iterable[Op], reads: Iterable[Op]) -> None:
        """Return replies and reads that were approved before a pause but not carried out.

        The data path must call this, in a new turn, if a hung disk or a stop of the process delayed
        it between the approval and the sending. The requests are then checked again.
        """
        self._writes.resubmit(replies, reads)

    def set_zeroes_test(self, is_zeroes: Callable[[object, int, int], bool]) -> None:
        """Tell the core how to find out whether a write zeroes a pinned block (`Pins.admits`)."""
        self.state.commits.pins.is_zeroes = is_zeroes

    def set_clients(self, names: list[str]) -> None:
        """Report the export's current clients."""
        self._writes.client_names = names

    def set_bound_clients(self, are_any: bool) -> None:
        """Report whether a client is connected that a failover would not bring along."""
        self.state.has_bound_clients = are_any

    def disk_done(self, op: Op) -> None:
        """Record that the write of `op` has reached the local backing."""
        self._writes.disk_done(op)

    def disk_surveyed(self, op: Op, parts: list[tuple[int, int]]) -> None:
        """Report a `WriteKind.SURVEY`: the ascending parts (offset, length) that may hold data."""
        self._writes.on_surveyed(op, parts)

    def disk_has_room(self, op: Op) -> None:
        """Report that a `WriteKind.PROBE` has found space."""
        self._writes.guarded.on_room(op)

    # Results of this node's own disk.

    def sync_done(self, number: int) -> None:
        """Record that everything written before sync `number` began is durable."""
        if (
            not self.state.failed
        ):  # a failed replica must not create a generation based on this sync
            self._timers.on_synced()
            self.state.syncs.done(number)

    def metadata_done(self, number: int, pins: PinTable | None = None) -> None:
        """Record that commit `number` is durable. `pins` are those that the engine holds now."""
        self.state.commits.done(number, pins)

    def disk_failed(self, reason: str) -> None:
        """Mark the replica as failed, permanently, after a read, write or sync error.

        No request is acknowledged from now on. The failure is stored if possible. Then established
        peers get a LEAVE, and the others are disconnected.
        """
        state = self.state
        if state.failed:
            return
        state.emit("DISK_FAILED", reason=reason)
        state.change_record(state.record.mark_failed())
        self.parts.roles.disk_failed()
        state.outbox.abandon_clients = state.is_primary
        self._writes.replies.remove_mark()  # an unmarked generation can yield to a healthy replica
        self._writes.abandon()
        state.fail(reason)
        state.commits.request(self._failure_stored)
        if self._is_closing:
            state.commits.request(self._on_closed)  # `sync_done` ignores the stop's sync from now

    def mend_read(self, op: Op, offset: int, length: int) -> bool:
        """Report that a client's read has met a bad sector. It then appears in `reads` again.

        If the result is False, the caller must call `disk_failed` and `forget` instead.
        """
        # Otherwise each new attempt would go to that sector again, until the replica fails.
        self.verification.checked_reads.stop_serving([(offset, length)])
        return self.state.is_primary and self.verification.failed_reads.on_error(
            op, offset, length, lambda: self.client_read(op)
        )

    def mend_chunk(self, peer: str, number: int) -> bool:
        """Report that a `CopyJob` has met a bad sector. The resync then reads that range again.

        If the result is False, the caller must call `disk_failed` instead.
        """
        source = self._source_for(peer)
        failed = None if source is None else source.chunk_failed(number)
        if failed is None:
            return True
        offset, length, retry = failed
        read = (self._sessions[peer].peer.connection_number, offset)
        return self.verification.failed_reads.on_error(read, offset, length, retry)

    def _source_for(self, peer: str) -> Source | None:
        # A result of the disk may come after a move has ended.
        return self._sessions[peer].source if peer in self._sessions else None

    def chunk_damaged(self, peer: str, number: int, data: bytes, spans: list[Span]) -> None:
        """Report a `CopyJob` whose `data` differs from the stored digests in these spans."""
        source = self._source_for(peer)
        if source is not None:
            verification = self.verification
            source.chunk_damaged(
                number,
                data,
                spans,
                verification.urgent.heal,
                verification.replica.list_damage,
                verification.rescue.ask,
                verification.share_lost,
            )

    def has_damage(self, offset: int, length: int) -> bool:
        """Return whether a range has a block that is listed as damaged on this replica."""
        return bool(overlapping(self.damaged, offset, offset + length))

    def may_rewrite(self, offset: int, length: int) -> bool:
        """Report a bad sector under a DIGEST. Return whether the range may count as different."""
        return self.verification.may_rewrite(offset, length)

    def on_rewritten(self, peer: str, offset: int, length: int) -> None:
        """Report that a frame of the peer has overwritten a range that could not be read."""
        self.verification.on_rewritten(peer, offset, length)

    def _failure_stored(self) -> None:
        for peer in self.state.peers.values():
            if peer.phase is Phase.ESTABLISHED:
                peer.send_control(Type.LEAVE, {"outdated": True})
            else:
                peer.drop(f"the local replica failed: {self.state.failed}")

    def no_space(self, reason: str) -> None:
        """Handle a full backing filesystem. No data is lost, and the replica is not failed.

        On a primary, the write stays in flight until the data path reports it done. A secondary
        disconnects its peers instead, so that the primary continues degraded. It does not
        acknowledge the frame that did not fit, and applies no later frame.
        """
        state = self.state
        self._writes.guarded.on_no_space()
        if state.full or state.failed:
            return
        state.mark_full(reason)
        state.emit("DISK_FULL", reason=reason)
        for feature in self.parts.features:
            feature.on_disk_full()
        state.outbox.changed = True

    def space_back(self) -> None:
        """Record that no write waits for free space any more."""
        state = self.state
        if state.full:
            state.clear_full()
            state.emit("DISK_HAS_ROOM")
            state.outbox.changed = True

    def chunk_read(self, peer: str, number: int, hole_end: int, digests: bytes | None) -> None:
        """Report a finished `CopyJob`. If `hole_end` > 0, the chunk is in a hole ending there."""
        source = self._source_for(peer)
        if source is not None:
            source.chunk_read(number, hole_end, digests)

    def applied(self, peer: str, seq: int) -> None:
        """Record that frame `seq` of the peer's stream has reached the local backing."""
        self._sessions[peer].receiver.applied(seq)

    def compared(
        self, peer: str, seq: int, offset: int, length: int, different: bytes, damaged: list[Span]
    ) -> None:
        """Report a compared DIGEST frame. Bit n of `different` is set if its block n differs.

        damaged: the blocks that contradict this replica's stored digests.
        """
        session = self._sessions[peer]
        session.receiver.applied(seq)
        different = self.state.coverage.with_damage(offset, length, different, damaged)
        session.peer.send(Type.DIFFERENT, seq, offset, length, 0, different)
        shift = self.state.maps.remaining.block_shift
        blocks = (length + (1 << shift) - 1) >> shift
        for differs, first, last in runs_of(different, blocks):
            start = offset + (first << shift)
            size = min(offset + length, offset + (last << shift)) - start
            session.peer.progress.compared(start, size, differs)
            if not differs:
                session.receiver.on_resynced(seq, start, size)

    # Peers.

    def peer_up(self, peer: str) -> None:
        """Report a new connection. The data path must hold nothing from an earlier one."""
        if peer not in self._sessions:
            reason = "it no longer holds a replica of this volume"
            self.state.outbox.drop.append((peer, reason, Ending.CHOSEN))
        elif not any(feature.refuse_connection(peer) for feature in self.parts.features):
            self._sessions[peer].up()

    def peer_unheard(self, peer: str) -> None:
        """Report that the data path does not read from the peer, whose silence so means nothing."""
        if peer in self._sessions:
            self._sessions[peer].peer.live.on_received(self.state.now)

    def peer_down(self, peer: str, reason: str, *, broken: bool = False) -> None:
        """Report the end of a connection. `broken` means that its bytes were damaged."""
        if peer in self._sessions:
            self._sessions[peer].down(reason, broken=broken)

    def peer_frames(self, peer: str, frames: list[Frame]) -> None:
        """Process a peer's checksum-verified frames, in order.

        Raises `PeerError` for a frame that breaks the protocol; the caller must then drop the peer.
        The frames before it have taken effect.
        """
        dispatch.route(self.parts, peer, frames)

    def backlog(self, peer: str) -> int:
        """Return the number of the peer's frames whose payloads the core still needs."""
        session = self._sessions.get(peer)
        return 0 if session is None else session.receiver.backlog

    def drop_peer(self, peer: str, reason: str) -> None:
        """Close the connection to the peer, if there is one."""
        if peer in self._sessions and self._sessions[peer].peer.connected:
            self._sessions[peer].peer.drop(reason)
        elif peer == self.extra_name:
            self.state.outbox.drop.append((peer, reason, Ending.CHOSEN))

    def peer_broke_protocol(self, peer: str, error: PeerError) -> None:
        """Drop the peer after `peer_frames` raised `error`."""
        self._sessions[peer].peer.broke_protocol(error)

    def peer_unreachable(self, peer: str, refusal: str = "", code: str = "") -> None:
        """Report a failed connection attempt, with the peer's reason and code if it gave any."""
        if peer in self._sessions:
            self._sessions[peer].on_unreachable(refusal, code)

    def peer_holds_offer(self, peer: str) -> None:
        """Report that the peer has accepted a connection, and neither taken nor refused it yet."""
        if peer in self._sessions:
            self._sessions[peer].on_offer_waits()

    def probe_peer(self, peer: str) -> Callable[[], bool] | None:
        """Ping the peer. Return a test of whether it has replied or its connection has ended.

        Returns None, and sends nothing, if the peer is disconnected or still in its handshake.
        """
        probed = self._sessions[peer].peer
        if probed.phase in (Phase.DOWN, Phase.HANDSHAKE):
            return None
        number, ping = probed.connection_number, probed.ping()
        return lambda: probed.connection_number != number or probed.live.has_answered(ping)

    # The arbiter.

    def register_done(self, result: RegisterResult) -> None:
        """Report the end of a `RegisterRequest`. A result may be late, or never come."""
        if isinstance(self.parts.failover, AutomaticFailover):
            self.parts.failover.arbiter.on_result(result)

    def pacemaker_done(self, view: PacemakerView) -> None:
        """Report the end of a `PacemakerRequest`. A result may be late, or never come."""
        if isinstance(self.parts.failover, ManagedFailover):
            self.parts.failover.arbiter.on_view(view)

    # Commands and settings.

    def command(self, number: int, action: VolumeAction) -> None:
        """Begin an action. Its verdict appears in `Outbox.answers` under `number`, unless 0."""
        for feature in self.parts.features:
            feature.on_command()
        if not isinstance(action, SendNotice):
            self.rest.wake()
        action.apply(self.parts, number)

    def query(self, read: Callable[..., T], *arguments: str) -> T:
        """Return the result of a function of `repl.core.queries`. It must not be modified."""
        return read(self.parts, *arguments)

    def set_timeouts(self, timeouts: Timeouts) -> None:
        """Use other timeouts from the next tick on. No lease depends on them."""
        self.state.timeouts = timeouts

    def set_failover_policy(self, policy: FailoverPolicy) -> None:
        """Take the settings of a reload. Only `serve_after_outage_s` may differ."""
        if self.parts.failover is not None:
            self.parts.failover.policy = policy

    def set_undo_room(self, room: Room) -> None:
        """Report the room in the undo area, which the peer's operator is shown too."""
        undo.set_room(self.state, room)

    def set_standing_notice(self, text: str) -> None:
        """Have this text reach the supervisor of each node before any further data of this one."""
        notices.set_standing(self.state, text)

    def enable_forwarding(self) -> None:
        """Tell the peer, in each hello from now on, that this node has a gateway."""
        self.parts.introduction.forwards = True

    def close(self) -> None:
        """Finish a clean stop: sync, and commit the record as closed. `Outbox.closed` follows."""
        self._writes.replies.suppress()
        if self.state.failed:
            # The record of the failure must be durable before the exit. The data cannot be synced.
            self.state.commits.request(self._on_closed)
        else:
            self._is_closing = True
            self.state.syncs.request(self._store_close)

    def _store_close(self) -> None:
        if not self._is_closing:
            return
        state, self._is_closing = self.state, False
        # The next start reads `is_primary` as after a crash: it resumes if the peer agrees.
        resume = state.record.is_primary or state.resume_pending
        self._writes.mark_unwritten()
        for feature in self.parts.features:
            feature.on_closing()
        # A connection's logs become dirty bits only when it ends.
        exact = [name for name, p in state.peers.items() if p.is_exact and not p.connected]
        state.change_record(state.record.close(resume=resume, exact_peers=exact))
        state.commits.request(self._on_closed, with_maps=True)

    def _on_closed(self) -> None:
        self.state.outbox.closed = True

    # What the data path reads. It must not modify the results.

    @property
    def peer_names(self) -> tuple[str, ...]:
        """The peer, if there is one. A move changes it, and so does a third replica."""
        return tuple(self.state.peers)

    @property
    def extra_name(self) -> str:
        """The newcomer of a move or the third replica's node, or ""."""
        extra = self.state.extra
        return "" if extra is None else extra.name

    @property
    def has_follower(self) -> bool:
        """Whether clients wait for the extra node. Otherwise its link may not hold them back."""
        third = self.state.third
        return third is not None and third.is_named

    @property
    def record(self) -> VolumeRecord:
        """The volume record in memory."""
        return self.state.record

    @property
    def size_bytes(self) -> int:
        """The stored size of this replica."""
        return self.state.size_bytes

    @property
    def served_bytes(self) -> int:
        """The size that clients get. Every member has stored it."""
        return self._sizes.served_bytes

    @property
    def stored_record(self) -> VolumeRecord:
        """The volume record as of the last durable commit."""
        return self.state.commits.stored

    @property
    def maps(self) -> Bitmaps:
        """The bitmaps in memory."""
        return self.state.maps

    @property
    def coverage(self) -> Coverage:
        """The blocks that have a valid stored digest."""
        return self.state.coverage

    @property
    def damaged(self) -> Differences:
        """The ranges in which this replica is known to be damaged. No read may trust it there."""
        return self._verify.damaged

    @property
    def is_resting(self) -> bool:
        """Whether both nodes have agreed to stop their pings, and tick seldom."""
        return self.state.lease.is_resting

    @property
    def forwards(self) -> bool:
        """Whether this node has a gateway."""
        return self.parts.introduction.forwards

    @property
    def timeouts(self) -> Timeouts:
        """The configured timeouts."""
        return self.state.timeouts

    @property
    def failed(self) -> str:
        """Why the local replica failed. Empty while it is healthy."""
        return self.state.failed

    @property
    def is_primary(self) -> bool:
        """Whether this node has the primary role."""
        return self.state.is_primary

    @property
    def resume_pending(self) -> bool:
        """Whether this node was primary before its start, and waits to resume that role."""
        return self.state.resume_pending

    @property
    def is_drained(self) -> bool:
        """Whether no client request is in flight."""
        return self._writes.drained

    @property
    def is_revalidating(self) -> bool:
        """Whether replies and reads must wait until the peers are confirmed after a pause."""
        return bool(self.state.unconfirmed_peers)

    @property
    def peer_hello(self) -> Hello | None:
        """The HELLO in which the connected peer has described its replica, or None."""
        for peer in self.state.peers.values():
            return peer.their_hello
        return None

    def forwarding_view(self) -> GatewayView:
        """Return all that this node's gateway knows of the volume."""
        state, stored, hello = self.state, self.stored_record, self.peer_hello
        task = state.role_task
        serving = self.serving and (task is None or task not in (Task.DEMOTING, Task.LEAVING))
        serving = serving and not state.record.is_held  # its device uses no gateway
        forwards = None if hello is None and state.peers else bool(hello and hello.forwards)
        return GatewayView(
            serving,
            stored.node_id,
            stored.volume_id,
            self._sizes.served_bytes,
            stored.lineage,
            forwards,
        )

    def out_of_sync(self, peer: str) -> Bitmap:
        """Return the blocks known to be out of sync with `peer`."""
        return out_of_sync(self.state, peer)

    def status(self, cut_by: str = "", link: LinkAdvice | None = None) -> dict[str, Any]:
        """Return the status JSON. `cut_by` describes the operator who disconnected this node."""
        return volume_status(self.parts, cut_by, link)
