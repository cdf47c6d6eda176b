"""The parts of one volume's core, wired together.

Each part gets the shared `VolumeState` and the parts below it that it calls. `Parts` implements
`Hooks`, so this module also shows every call that goes from a lower layer to a higher one.
`Parts.features` is the one list through which the features get their rare events.
"""

from __future__ import annotations

from collections.abc import Callable

from repl.core.failover.automatic import AutomaticFailover
from repl.core.failover.controller import Failover
from repl.core.failover.lease import Lease
from repl.core.failover.managed import ManagedFailover
from repl.core.failover.provisional import Provisional
from repl.core.failover.readiness import Readiness
from repl.core.fitness.fitness import Fitness
from repl.core.follower.exchange import Exchanges
from repl.core.follower.following import Following
from repl.core.follower.levels import Levels
from repl.core.follower.third import Third
from repl.core.follower.vouching import Vouching
from repl.core.growth.growth import Growth
from repl.core.holder.holding import Holding
from repl.core.holder.state import HolderState
from repl.core.membership.connect import Introduction, Session
from repl.core.membership.generations import Generations
from repl.core.membership.permits import AskOperator, Permits, Provider
from repl.core.membership.process_pause import ProcessPause
from repl.core.membership.roles import Roles
from repl.core.membership.splitbrain import SplitBrain
from repl.core.model.failover import PACEMAKER, Arming, FailoverPolicy
from repl.core.model.record import VolumeRecord
from repl.core.moves.moves import Moves
from repl.core.replication.checkpoint import Checkpoints
from repl.core.replication.eager import Eagerness
from repl.core.replication.pinning import Pinning
from repl.core.replication.receiver import Receiver
from repl.core.replication.writes import ClientWrites
from repl.core.resync.exposure import Exposure
from repl.core.snapshots.snapshots import Snapshots
from repl.core.state import events
from repl.core.state.feature import Feature, PollTime
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.verification import Verification
from repl.core.wire import Fields, Frame, PeerError, Type


class Parts:
    """The state of one volume and the parts that work on it, from the lowest layer up."""

    def __init__(
        self,
        state: VolumeState,
        introduction: Introduction,
        provider: Provider,
        policy: FailoverPolicy,
        arming: Arming | None,
    ) -> None:
        self.state = state
        self.introduction = introduction
        self.writes = ClientWrites(state)
        self.checkpoints = Checkpoints(state, self.writes)
        self.eagerness = Eagerness(state, self.writes)
        self.process_pause = ProcessPause(state, self.writes)
        self.permits = Permits(state, provider, self.writes)
        self.generations = Generations(state, self.writes, self.permits)
        self.roles = Roles(
            state, self.writes, self.checkpoints, self.process_pause, self.generations
        )
        #: Those of the peer and of the extra node, by name.
        self.sessions: dict[str, Session] = {}
        #: The same as a list. A change makes a new one, so a loop over it survives the change.
        self.session_list: list[Session] = []
        self.pinning = Pinning(state, self.writes, self._receiver_of)
        self.lease = Lease(state, self.writes, always=isinstance(provider, AskOperator))
        #: Both are None for manual failover.
        self.failover: Failover | None = None
        self.readiness: Readiness | None = None
        if policy.arbiter_id:
            kind = ManagedFailover if policy.engine == PACEMAKER else AutomaticFailover
            self.failover = kind(
                state,
                policy,
                arming,
                self.lease,
                self.process_pause,
                self.permits,
                self.generations,
                self.roles,
            )
            self.readiness = Readiness(state, self.failover)

        holder = HolderState()
        self.verification = Verification(state, self.writes)
        self.verification.digests.in_flight = self._changes_in_flight
        self.growth = Growth(state, self.writes, self.sessions)
        verify, sizes = self.verification.state, self.growth.state
        self.snapshots = Snapshots(
            state,
            self.writes,
            self.generations,
            self._receiver_of,
            self.verification,
            sizes,
            holder,
        )
        self.holding = Holding(
            state, holder, self.writes, self.generations, self.snapshots.rollback
        )
        self.fitness = Fitness(
            state, self.roles, self.permits, verify, self.failover, self.readiness
        )
        register = self.failover.arbiter if isinstance(self.failover, AutomaticFailover) else None
        self.provisional = Provisional(state, self.writes, self.generations, self.roles, register)
        self.moves = Moves(
            state,
            self.writes,
            self.generations,
            self.roles,
            self.process_pause,
            self.snapshots,
            verify,
            self.verification.zeroes,
            sizes,
            holder,
            self.provisional,
            self,
        )
        self.third = Third(state, self.generations, self.roles, self)
        self.following = Following(state, self.writes, self.generations)
        self.exchange = Exchanges(
            state, self.writes, self.generations, self.provisional, self._counts_on_secondary
        )
        self.levels = Levels(state, self._receiver_of)
        #: Each rare event goes to these, in this order.
        self.features: list[Feature] = [
            self.fitness,
            self.verification,
            self.permits,
            self.provisional,  # it hears the former member before these two decline it
            self.moves,  # a swap waits until `permits` has ended its question
            Vouching(state),  # it reads the HELLOs that `third` then declines
            self.third,
            self.following,
            self.exchange,
            self.levels,
            self.growth,
            self.holding,
            self.snapshots,
            Exposure(state),
        ]
        #: The feature that handles each kind of frame at once, and in the ordered stream.
        self.frame_owners = {kind: each for each in self.features for kind in each.frames}
        self.stream_owners = {kind: each for each in self.features for kind in each.ordered_frames}
        self.polled_before_peers = self._polled_at(PollTime.BEFORE_PEERS)
        self.polled_after_peers = self._polled_at(PollTime.AFTER_PEERS)
        #: Whether a feature may need a poll. While it is false, a turn asks none of them.
        self.has_rare_work = True
        self.on_extra_changed()
        state.hooks, state.health = self, self.fitness.state

    def _polled_at(self, time: PollTime) -> list[Feature]:
        return [feature for feature in self.features if feature.poll_time is time]

    def _receiver_of(self, peer: Peer) -> Receiver:
        return self.sessions[peer.name].receiver

    def _counts_on_secondary(self) -> bool:
        """Return whether a snapshot, a rollback, a change of the holder or a grow is under way."""
        is_growing = self.growth.state.served_bytes != self.state.record.size_bytes
        return self.snapshots.is_working or self.holding.state.has_command or is_growing

    def _changes_in_flight(self) -> list[tuple[int, int]]:
        spans = [(write.offset, write.length) for write in self.writes.in_flight.values()]
        spans += self.state.lane.spans()
        for session in self.sessions.values():
            if session.peer.connected:
                spans += session.receiver.unapplied()
        return spans + self.verification.replica.repairing

    @property
    def splits(self) -> dict[str, SplitBrain]:
        """The open split-brains, by peer name."""
        return {name: each.split for name, each in self.sessions.items() if each.split is not None}

    @property
    def is_held_by_backlog(self) -> bool:
        """Whether new requests wait until a resync's target has applied more writes."""
        sources = [session.source for session in self.session_list if session.source is not None]
        return any(source.pace.backlog.holds_clients for source in sources)

    # `moves.Wiring`, where these methods are described.

    def on_extra_changed(self) -> None:
        peers = {peer.name: peer for peer in self.state.peers_and_extra()}
        for name in [name for name in self.sessions if name not in peers]:
            del self.sessions[name]
        for name, peer in peers.items():
            if name not in self.sessions:
                self.sessions[name] = Session(
                    peer,
                    self.writes,
                    self.process_pause,
                    self.generations,
                    self.roles,
                    self.introduction,
                    self.features,
                )
        self.session_list = list(self.sessions.values())

    def mark_pending_for(self, third: Peer) -> None:
        for session in self.session_list:
            session.receiver.mark_for_third()
        third.mark_all_dirty(self._changes_in_flight())

    def on_third_linked(self) -> None:
        for session in self.session_list:
            session.receiver.begin_second_log()

    def on_peer_changed(self, peer: Peer) -> None:
        for feature in self.features:
            feature.on_peer_changed(peer)
        self.state.limit_width()

    def on_retire_stored(self, peer: Peer) -> bool:
        return self.exchange.on_retire_stored(peer)

    def awaits_permit(self) -> bool:
        is_claiming = self.failover is not None and self.failover.wait is not None
        return is_claiming or self.permits.question is not None

    # `Hooks`, where these methods are described.

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        events.stored(self.state, old, new)
        if new.is_primary and not old.is_primary:
            # A primary's dirty bitmap for the third replica must be complete.
            for session in self.session_list:
                session.receiver.mark_for_third()
        for feature in self.features:
            feature.on_record_stored(old, new)
        self.lease.update()
        if self.failover is not None and new.released:
            # LEAVE follows this commit. The peer then continues without asking the arbiter.
            self.failover.arbiter.disarm("it has handed the volume over to its peer")
        if self.failover is not None and new.is_follower:
            self.failover.arbiter.disarm("it is the follower, which takes nothing over")
        if self.failover is not None:
            self.failover.on_record_stored()

    def on_handshake_agreed(self, peer: Peer) -> None:
        if peer.is_extra:
            self.lease.ping(peer)
            return
        for feature in self.features:
            feature.on_handshake_agreed(peer)
        self.lease.ping(peer)
        self.lease.update()
        if self.failover is not None and not peer.terms.shares_arbiter:
            self.failover.arbiter.disarm(f"{peer.name} does not use the same arbiter")

    def on_control_frame(self, peer: Peer, frame: Frame) -> None:
        kind, target = frame[0], self.sessions[peer.name].target
        if kind is Type.MAP:
            target.on_map_page(frame)
        elif kind is Type.START:
            target.on_start(_fields(frame))
        elif kind is Type.GENERATION:
            target.on_generation(_fields(frame))
        elif kind is Type.SETTLED:
            target.on_settled()
        elif kind is Type.PROMOTE_ASK:
            self.roles.on_ask(peer, _fields(frame))
        elif kind is Type.LEAVE:
            self.roles.handover.on_leave(peer, _fields(frame))
        elif kind in self.stream_owners:
            self.stream_owners[kind].on_frame(peer, frame)
        else:
            raise PeerError(f"{kind.name}: not a frame of the stream")

    def on_resync_started(self, peer: Peer) -> None:
        self.roles.try_resume(peer)

    def on_becoming_target(self) -> None:
        for feature in self.features:
            feature.on_becoming_target()

    def on_resync_done(self, peer: Peer) -> None:
        if not peer.is_extra or peer is self.state.third:
            self.generations.join(peer)

    def on_peer_in_sync(self, peer: Peer) -> None:
        for feature in () if peer.is_extra else self.features:
            feature.on_peer_in_sync(peer)
        self.sessions[peer.name].established()
        if self.failover is not None and self.state.placement.volume_id:
            self.failover.arbiter.refresh()  # after a move, no other node could take over

    def on_peer_dropped(self, peer: Peer, reason: str, broken: bool) -> None:
        self.sessions[peer.name].down(reason, broken=broken)

    def on_handshakes_unblocked(self) -> None:
        for session in self.sessions.values():
            session.send_hello()

    def on_withdrawing(self) -> None:
        if self.failover is not None:
            self.failover.arbiter.disarm("it has handed the volume over to its peer")

    def may_join(self, peer: Peer) -> bool:
        return not any(feature.prevents_join(peer) for feature in self.features)

    def image_id(self) -> int:
        return self.snapshots.state.image_id

    def after_marking_snapshots(self, then: Callable[[], None]) -> None:
        self.snapshots.suspicion.after_storing(then)

    def ask_for_polls(self) -> None:
        self.has_rare_work = True

    def before_intents_clear(self) -> None:
        self.levels.send_now()

    def change_peer(self) -> None:
        self.third.change_peer()

    def on_follower_left_out(self, follower: Peer) -> None:
        self.following.await_rejoin(follower)

    def on_checkpoint_aborted(self) -> None:
        self.checkpoints.abort()


def _fields(frame: Frame) -> Fields:
    """Return the fields of a frame whose JSON payload `dispatch` has already decoded."""
    payload = frame[6]
    assert isinstance(payload, dict)
    return Fields(frame[0].name, payload)
