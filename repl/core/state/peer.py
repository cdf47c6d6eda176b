"""The state of one peer: connection phase, handshake and outgoing stream.

A session outlives its connections. Between them it keeps the writes and flushes that wait for the
peer. Sequence numbers, watermarks and the phase belong to one connection and are reset with it.
`Receiver` handles the peer's incoming stream, and `Source` a resync to the peer.

A "member" is a node in the in-sync set. The rules that comments name, such as the join rule, are
defined in `docs/internals/replication.md`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from repl.core import wire
from repl.core.cluster import identity, replacement
from repl.core.cluster.rollback import give_up_unanswered
from repl.core.cluster.splitbrain import SplitBrain
from repl.core.cluster.token_renewal import TokenRenewal
from repl.core.handshake import hello as hellos
from repl.core.handshake.decision import AWAITED, MIRROR, SOURCE_ACTIONS, Action, Decision, decide
from repl.core.handshake.hello import Hello
from repl.core.model import throttle
from repl.core.model.liveness import Liveness
from repl.core.model.outbox import SendJob
from repl.core.model.progress import Progress
from repl.core.model.record import Facts
from repl.core.model.rejoin_backoff import Probation
from repl.core.model.states import MIRRORING, RECEIVING, Phase, check_transition
from repl.core.model.throttle import Wish
from repl.core.replication.receiver import Receiver
from repl.core.replication.writes import Write
from repl.core.resync.source import Source
from repl.core.state import events
from repl.core.state.barrier import Barrier, Waiter
from repl.core.wire import Fields, PeerError, Type

if TYPE_CHECKING:
    from repl.core.volume import Volume


class Session:
    """Everything about one configured peer. All methods run within a turn of the volume."""

    def __init__(self, volume: Volume, name: str) -> None:
        self.volume = volume
        self.name = name
        self.phase = Phase.DOWN
        self._in_mirroring_phase = self._in_receiving_phase = False
        #: Cache for `is_member`: the volume record in memory, the stored record, and the result.
        self._judged: tuple[Facts | None, Facts | None, bool] = (None, None, False)
        #: When the peer was last established or joining, or last showed a newer generation, on the
        #: volume's monotonic clock. `reconnect_grace_s` counts from here.
        self.down_since_s = volume.now
        #: Wall-clock start and end of the peer's last disconnection, or None. For display only.
        self.last_away: tuple[int, int] | None = None
        #: Since when an acknowledgement has waited for this member while it is not established.
        self.needed_since_s: float | None = None
        #: The rejoin backoff: whether the peer's next join has to wait.
        self.probation = Probation(volume.now)
        #: Resync and digest payload bytes sent since the start, excluding mirrored writes.
        self.resync_sent_bytes = 0
        self.decision: Decision | None = None
        #: The events already emitted about this peer. A repetition only goes to the log.
        self.told = events.Told()
        #: Connections that ended because the peer's bytes were damaged or broke the protocol.
        self.broken_connections = 0
        #: The reason and code of the peer's last refusal. Cleared when its HELLO arrives.
        self.refusal = self.refusal_code = ""
        #: This node refused the peer's last hello, which showed a replica without history.
        self.shows_replacement = False
        #: Writes whose acknowledgement waits for this member to reconnect and finish its resync.
        self.orphans: list[Write] = []
        self._orphan_barriers: list[Barrier] = []
        self._reset()

    def _reset(self) -> None:
        self.my_hello: Hello | None = None
        self.their_hello: Hello | None = None
        self._decided = False
        self._decision_sent = False
        #: This connection's handshake reached an agreement that both nodes recorded.
        self.met = False
        self._their_decision: tuple[str, int] | None = None
        self.source: Source | None = None
        #: The split-brain resolution on this connection. None unless there is a split-brain.
        self.split: SplitBrain | None = None
        self.receiver = Receiver(self)
        self.progress = Progress(self.volume.now)
        self.sent_seq = 0
        self.acked_seq = 0
        self.durable_seq = 0
        self._sync_asked_seq = 0
        #: The value of `sent_seq` when the last checkpoint was due.
        self._rested_seq = 0
        #: `awaiting` holds the writes that wait for this member's ACK. `recent` holds the ranges
        #: sent beyond the peer's durable watermark. `replicate` fills both.
        self.awaiting: deque[tuple[int, Write]] = deque()
        self.recent: deque[tuple[int, int, int]] = deque()
        self._barriers: deque[tuple[int, Barrier]] = deque()
        #: The peer has stored the current generation: it showed it in HELLO, or confirmed it.
        self.confirmed = False
        self.peer_status: dict[str, str] = {}
        #: The peer's resync settings: pause and rate limit.
        self.their_wish = Wish()
        self.live = Liveness(self.volume.now, self.volume.wall_clock_s)
        self.token_renewal = TokenRenewal(self)

    # Queries for the rest of the core.

    @property
    def connected(self) -> bool:
        """Whether a connection exists, in any phase."""
        return self.phase is not Phase.DOWN

    @property
    def shows_data(self) -> bool:
        """Whether the peer's HELLO on this connection showed a generation of the volume."""
        return self.their_hello is not None and not self.their_hello.fresh

    @property
    def node_id(self) -> int:
        """The peer's node id on record, or 0 before the first agreed handshake."""
        return self.volume.facts.peer(self.name).node_id

    @property
    def is_member(self) -> bool:
        """Whether the peer is in the in-sync set, either the stored one or the one being stored.

        Writes wait for a peer that is being removed until the generation without it is durable (the
        peer-loss rule). They wait for a joining peer as soon as its generation is created (the join
        rule). Together these keep the all-members rule while the set changes.
        """
        facts, stored = self.volume.facts, self.volume.commits.stored
        if facts is not self._judged[0] or stored is not self._judged[1]:
            # Both records are immutable, so the result holds until one of them is replaced.
            me = self.node_id
            member = any(each.lineage and me in each.generation.members for each in (facts, stored))
            self._judged = facts, stored, member
        return self._judged[2]

    @property
    def mirroring(self) -> bool:
        """Whether this node, as primary, sends its writes to the peer."""
        return self._in_mirroring_phase and self.volume.is_primary

    @property
    def receiving(self) -> bool:
        """Whether numbered frames of the peer's stream may arrive."""
        return self._in_receiving_phase and not self.volume.is_primary

    @property
    def settled(self) -> bool:
        """Whether the peer is established, so that its durable watermark covers all our data."""
        return self.phase is Phase.ESTABLISHED

    def move(self, phase: Phase) -> None:
        """Enter `phase`. The transition must be in `PHASE_TRANSITIONS`."""
        check_transition(self.phase, phase)
        self.phase = phase
        self._in_mirroring_phase = phase in MIRRORING
        self._in_receiving_phase = phase in RECEIVING
        self.volume.outbox.changed = True

    # Connection life cycle.

    def up(self) -> None:
        """Start the handshake on a new connection.

        The data path must hold nothing from an earlier connection.
        """
        assert self.phase is Phase.DOWN
        self._reset()
        self.move(Phase.GREETING)
        self.greet()

    def greet(self) -> None:
        """Send HELLO once the volume record is stored and no generation change is in progress.

        This does not wait for commits of bitmaps or intents: under load, one is always pending.
        """
        volume = self.volume
        if self.phase is not Phase.GREETING or self.my_hello or volume.changes.busy:
            return
        if self.shows_replacement:
            # Wait for the peer's HELLO, or the peer would report a handshake at every attempt.
            return
        if volume.writes.disk_owes:
            return  # `ClientWrites.disk_done` calls this again after the last abandoned write
        if volume.facts is not volume.commits.stored:
            volume.commits.request(self.greet)
            return
        self.my_hello = self._build_hello()
        self.send_control(Type.HELLO, hellos.to_json(self.my_hello))
        self._try_decide()

    def down(self, reason: str, *, broken: bool = False) -> None:
        """End the connection, and mark every write that the peer may have lost as dirty for it.

        `broken` means that the peer's bytes were damaged or violated the protocol.
        """
        if self.phase is Phase.DOWN:
            return
        volume = self.volume
        was, progress = self.phase, self.progress
        went_on = identity.went_on(self)
        if went_on:
            identity.went_on_without(volume)
        returns = went_on or was in (Phase.ESTABLISHED, Phase.JOINING)
        self.move(Phase.DOWN)
        volume.writes.lost(self.name)
        if returns:
            self.down_since_s = volume.now
        dirty = volume.maps.dirty[self.name]
        # Discard the frames that the data path has not been given yet. They were not acknowledged.
        volume.outbox.apply = [job for job in volume.outbox.apply if job[0] != self.name]
        for _seq, offset, length in self.recent:
            dirty.mark(offset, length)
        self.orphans += [write for _seq, write in self.awaiting]
        for _seq, barrier in self._barriers:
            self._keep_waiting(barrier)
        if self.orphans or self._orphan_barriers:
            self.need()
        identity.lost(self)
        self.receiver.ended()
        if self.source is not None:
            self.source.ended()
        if self.split is not None:
            self.split.ended()
        self._reset()
        self.broken_connections += broken
        events.connection_ended(self, was, reason, progress, broken=broken)
        volume.connection_ended(self)

    def drop(self, reason: str, *, broken: bool = False) -> None:
        """Close the connection from this side; `broken` as for `down`."""
        if self.phase is Phase.DOWN:
            return
        self.volume.outbox.send.pop(self.name, None)
        self.volume.outbox.drop.append((self.name, reason))
        self.down(reason, broken=broken)

    def on_this_connection(self, act: Callable[[], None]) -> Callable[[], None]:
        """Wrap a callback so that it does nothing once the current connection has ended."""
        receiver = self.receiver

        def guarded() -> None:
            if self.receiver is receiver and self.connected:
                act()

        return guarded

    def broke_protocol(self, error: PeerError) -> None:
        """Drop the peer for a protocol violation found after the turn that delivered the frame."""
        self.drop(f"it broke the protocol: {error}", broken=True)

    # Handshake.

    def _build_hello(self) -> Hello:
        volume = self.volume
        dirt = volume.maps.dirty[self.name].count + volume.maps.remaining.count
        return hellos.build(
            node=volume.node,
            volume=volume.name,
            peer=self.name,
            facts=volume.facts,
            block_shift=volume.maps.remaining.block_shift,
            primary=volume.is_primary,
            has_dirt=bool(dirt or volume.intents.suspect),
            discarded_id=volume.discarded_id,
        )

    def on_hello(self, body: dict[str, Any]) -> None:
        """Handle the peer's HELLO. Raises `PeerError` if it is unexpected or invalid."""
        if self.phase is not Phase.GREETING or self.their_hello is not None:
            raise PeerError("HELLO: not expected now")
        self.refusal = self.refusal_code = ""
        self.their_hello = hellos.from_json(body)
        if self.their_hello.volume != self.volume.name:
            raise PeerError(f"HELLO: it is about the volume {self.their_hello.volume!r}")
        theirs = self.their_hello
        # A promotion that is being stored lifts the rule; `_try_decide` checks again after it.
        if not self.volume.changes.busy and replacement.needs_confirmation(
            self, theirs, decide(self._build_hello(), theirs)
        ):
            replacement.refuse(self)
        elif self.shows_replacement:
            self.shows_replacement = False
            self.greet()
        else:
            self._try_decide()

    def _try_decide(self) -> None:
        if not (self.my_hello and self.their_hello) or self._decided:
            return
        mine, theirs = self.my_hello, self.their_hello
        if replace(self._build_hello(), has_dirt=mine.has_dirt) != mine:
            self.drop("this side's facts changed during the handshake")
            return
        decision = decide(mine, theirs)
        if replacement.needs_confirmation(self, theirs, decision):
            # This node's role or promotion grant may have ended since the peer's hello arrived.
            replacement.refuse(self)
            return
        if identity.retires_member(self, decision):
            return
        self.decision = decision
        self._decided = True
        volume = self.volume
        events.decided(self, decision)
        token = identity.record(self, decision, theirs)
        body = {"action": decision.action.value, "rule": decision.rule, "token": token}
        volume.commits.when_stored(volume.facts, lambda: self._send_decision(mine, body))

    def _send_decision(self, mine: Hello, body: dict[str, Any]) -> None:
        if self.phase is not Phase.GREETING or self.my_hello is not mine or self.volume.failed:
            return
        self.send_control(Type.DECISION, body)
        self._decision_sent = True
        try:
            self._try_act()
        except PeerError as error:
            self.broke_protocol(error)

    def on_decision(self, fields: Fields) -> None:
        """Handle the peer's DECISION, which must be the mirror image of this node's."""
        if self.phase is not Phase.GREETING or self._their_decision is not None:
            raise PeerError("DECISION: not expected now")
        self._their_decision = fields.text("action"), fields.number("token")
        self._try_act()

    def _try_act(self) -> None:
        if not self._decision_sent or self._their_decision is None:
            return
        assert self.decision is not None and self.their_hello is not None
        theirs, token = self._their_decision
        if MIRROR[self.decision.action].value != theirs:
            raise PeerError(
                f"the two sides decided {self.decision.action.value} and {theirs}, "
                "which do not fit together"
            )
        identity.accept(self, self.decision.action, token)
        self._act(self.decision.action)

    def _act(self, action: Action) -> None:
        volume = self.volume
        if action in identity.WAITS_AT:
            self.move(identity.WAITS_AT[action])
            if action is Action.SPLIT_BRAIN:
                self.split = SplitBrain(self)
                self.split.begin()
        elif action is Action.YIELD:
            give_up_unanswered(self)
        elif action is Action.PART:
            volume.changes.part(self)
        elif action in SOURCE_ACTIONS:
            identity.began(self, action)
            self.move(Phase.SOURCE_STARTING)
            self.source = Source(self, action)
            self.source.start()
        elif volume.is_primary:
            # This node is to be the target. As its generation is an ancestor of the peer's, it has
            # acknowledged nothing that the peer lacks, and can safely step down.
            volume.roles.step_down(f"{self.name} has newer writes; this node becomes its target")
        else:
            identity.began(self, action)
            self.move(Phase.TARGET_STARTING)
        # This can release client replies, so it comes last: a step-down must happen before it.
        if self.connected and action not in AWAITED:
            volume.absence.shook_hands(self)

    # The stream to the peer.

    def send(
        self,
        kind: Type,
        seq: int = 0,
        offset: int = 0,
        length: int = 0,
        flags: int = 0,
        source: object = None,
    ) -> None:
        """Queue a frame; its payload is `source` (see `SendJob`)."""
        volume = self.volume
        # The sync-first rule: a frame carries only a generation that is already stored.
        generation = volume.commits.generation_id
        job: SendJob = (kind, seq, offset, length, generation, flags, source)
        jobs = volume.outbox.send.get(self.name)
        if jobs is None:
            volume.outbox.send[self.name] = [job]
        else:
            jobs.append(job)

    def ping(self) -> int:
        """Send a PING and return its number."""
        self.live.ping_sent(self.volume.now, self.volume.wall_clock_s)
        self.send(Type.PING)
        return self.live.pinged()

    def rested(self) -> Callable[[], None]:
        """Mark a checkpoint, and return a callback that sends CLEAR_INTENTS to the peer.

        The callback covers the frames sent before the previous call of this method. It does nothing
        once this connection has ended.
        """
        seq, self._rested_seq = self._rested_seq, self.sent_seq
        return self.on_this_connection(lambda: self.clear_intents_there(seq))

    def clear_intents_there(self, seq: int) -> None:
        """Let the peer clear its intents up to `seq`, which must be durable on both nodes."""
        self.send(Type.CLEAR_INTENTS, seq)

    def send_control(self, kind: Type, body: dict[str, Any]) -> None:
        """Queue a control frame with a JSON body."""
        self.send(kind, source=wire.encode_body(body))

    def send_status(self, more: dict[str, Any]) -> None:
        """Queue this node's role, disk state and resync throttle, with `more` fields."""
        volume = self.volume
        body = {"role": volume.role_text, "disk_state": volume.disk_state_text}
        self.send_control(Type.STATUS, body | throttle.wish_to_json(volume.pacing.own) | more)

    def send_numbered(
        self, kind: Type, offset: int, length: int, flags: int, source: object
    ) -> int:
        """Queue a frame of the ordered stream and return its number."""
        seq = self.sent_seq = self.sent_seq + 1
        if self.live.unapplied_since_s is None:
            self.live.unapplied_since_s = self.volume.now
        self.send(kind, seq, offset, length, flags, source)
        return seq

    def require_durable(self, barrier: Barrier, *, settled: bool = True) -> None:
        """Notify `barrier` once everything sent so far is durable on the peer.

        Unless `settled` is false, the peer must also be established.
        """
        if settled and not self.settled:
            self._keep_waiting(barrier)
        else:
            self._barriers.append((self.sent_seq, barrier))
            self.ask_sync()
            self.release_durable()

    def release_durable(self) -> None:
        """Complete the barriers that the peer's durable watermark has passed.

        All but checkpoint barriers also wait until the peer has stored the current generation.
        Otherwise a flush with no pending writes could be acknowledged under a generation that the
        peer has never seen.
        """
        while self._barriers and self._barriers[0][0] <= self.durable_seq:
            if not self.confirmed and self._barriers[0][1].waiter is not Waiter.UPKEEP:
                break
            self._barriers.popleft()[1].peer_done(self.name)

    def _keep_waiting(self, barrier: Barrier) -> None:
        """Keep a barrier until the peer is established again, but abandon a checkpoint barrier."""
        if barrier.waiter is Waiter.UPKEEP:
            self.volume.upkeep.checkpoint_given_up()
        else:
            self._orphan_barriers.append(barrier)
            self.need()

    def awaited_by(self, *waiters: Waiter) -> bool:
        """Return whether a client write, or a barrier of the given kinds, waits for this member.

        The wait ends when the member is established again or is removed from the in-sync set.
        """
        if self.volume.writes.silent:
            return False
        return bool(self.orphans) or any(each.waiter in waiters for each in self._orphan_barriers)

    def ask_sync(self) -> None:
        """Ask the peer to make everything sent until now durable."""
        if self._sync_asked_seq < self.sent_seq:
            self._sync_asked_seq = self.sent_seq
            if self.live.unsynced_since_s is None:
                self.live.unsynced_since_s = self.volume.now
            self.send(Type.SYNC, self.sent_seq)

    def on_ack(self, applied: int, durable: int) -> None:
        """Handle a cumulative ACK with the peer's applied and durable watermarks.

        Raises `PeerError` if one moves backwards, or unless `durable <= applied <= sent_seq`.
        """
        if not (self.acked_seq <= applied <= self.sent_seq) or not (
            self.durable_seq <= durable <= applied
        ):
            raise PeerError(f"ACK: {applied}/{durable} does not follow from what was sent")
        if applied > self.acked_seq:
            self.acked_seq = applied
            if self.volume.writes.sync_first:
                self.volume.writes.applied_there(self.name, applied)
            left = applied < self.sent_seq
            self.live.unapplied_since_s = self.volume.now if left else None
            awaiting, writes = self.awaiting, self.volume.writes
            while awaiting and awaiting[0][0] <= applied:
                writes.one_done(awaiting.popleft()[1])
        if durable > self.durable_seq:
            self.durable_seq = durable
            # Under load a newer sync is always outstanding, so each finished one resets the timer.
            ended = durable >= self._sync_asked_seq
            self.live.unsynced_since_s = None if ended else self.volume.now
            while self.recent and self.recent[0][0] <= durable:
                self.recent.popleft()
            self.release_durable()
        if self.source is not None:
            self.source.acked(applied, durable)

    def on_status(self, fields: Fields) -> None:
        """Handle STATUS: record the peer's role, disk state and resync settings."""
        self.peer_status = {
            "role": fields.text("role", 40),
            "disk_state": fields.text("disk_state", 40),
        }
        self.their_wish = throttle.wish_from(fields)
        self.token_renewal.on_status(fields)
        self.volume.outbox.changed = True

    # The peer entered or left the set.

    def release_orphans(self) -> None:
        """Release the waiting writes and barriers: the peer is in sync again, or left the set."""
        self.needed_since_s = None
        orphans, self.orphans = self.orphans, []
        for write in orphans:
            self.volume.writes.one_done(write)
        barriers, self._orphan_barriers = self._orphan_barriers, []
        for barrier in barriers:
            if self.is_member and self.settled:
                self.require_durable(barrier)
            else:
                barrier.peer_done(self.name)

    def forget_waiters(self) -> None:
        """Drop all writes and barriers that wait for this peer, without completing them."""
        self.orphans.clear()
        self._orphan_barriers.clear()
        self.needed_since_s = None
        self.awaiting.clear()
        self._barriers.clear()

    def need(self) -> None:
        """Record that an acknowledgement waits for this member, which is not established.

        This starts the peer-loss rule: see `Upkeep.look_for_losses`.
        """
        if self.needed_since_s is None:
            self.needed_since_s = self.volume.now

    def established(self) -> None:
        """Enter ESTABLISHED: the replicas are equal, and this node has stored that.

        The peer has stored it too, or will before it applies any later frame.
        """
        self.move(Phase.ESTABLISHED)
        events.in_sync(self)
        self.source = None
        self.confirmed = True
        identity.settled(self)
        self.release_orphans()
        self.volume.peer_established(self)
