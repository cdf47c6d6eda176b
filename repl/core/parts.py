"""The parts of one volume's core, wired together.

Each part gets the shared `VolumeState` and the parts below it that it calls. `Parts` implements
`Hooks`, so this module also shows every call that goes from a lower layer to a higher one.
"""

from __future__ import annotations

from repl.core.failover.automatic import AutomaticFailover
from repl.core.failover.controller import Failover
from repl.core.failover.lease import Lease
from repl.core.failover.managed import ManagedFailover
from repl.core.failover.readiness import Readiness
from repl.core.fitness.examination import Examination
from repl.core.fitness.giving_way import GivingWay
from repl.core.fitness.slow_peers import SlowPeers
from repl.core.holding import Holding
from repl.core.membership import newcomers
from repl.core.membership.connect import Session
from repl.core.membership.generations import Generations
from repl.core.membership.growth import Growth
from repl.core.membership.permits import AskOperator, Permits, Provider
from repl.core.membership.process_pause import ProcessPause
from repl.core.membership.roles import Roles
from repl.core.membership.splitbrain import SplitBrain
from repl.core.model.failover import PACEMAKER, Arming, FailoverPolicy
from repl.core.model.record import VolumeRecord
from repl.core.moves import Moves
from repl.core.replication.checkpoint import Checkpoints
from repl.core.replication.eager import Eagerness
from repl.core.replication.pinning import Pinning
from repl.core.replication.receiver import Receiver
from repl.core.replication.writes import ClientWrites
from repl.core.snapshots.snapshots import Snapshots
from repl.core.state import events
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.verification import Verification
from repl.core.wire import Fields, Frame, PeerError, Type


class Parts:
    """The state of one volume and the parts that work on it, from the lowest layer up."""

    def __init__(
        self, state: VolumeState, provider: Provider, policy: FailoverPolicy, arming: Arming | None
    ) -> None:
        self.state = state
        self.writes = ClientWrites(state)
        self.checkpoints = Checkpoints(state, self.writes)
        self.eagerness = Eagerness(state)
        self.verification = Verification(state, self.writes)
        self.process_pause = ProcessPause(state, self.writes)
        self.permits = Permits(state, provider, self.writes)
        self.generations = Generations(state, self.writes, self.permits)
        self.roles = Roles(
            state, self.writes, self.checkpoints, self.process_pause, self.generations
        )
        self.growth = Growth(state, self.writes)
        #: Those of the peer and of the guest, by name.
        self.sessions: dict[str, Session] = {}
        #: The same, for each turn. Compiled code walks a list much faster.
        self.session_list: list[Session] = []
        self.on_guest_changed()
        self.verification.digests.in_flight = self._changes_in_flight
        self.pinning = Pinning(state, self.writes, self._receiver_of)
        self.snapshots = Snapshots(
            state, self.writes, self.generations, self._receiver_of, self.verification
        )
        self.verification.awaits_snapshots = self.snapshots.check.is_awaited
        self.writes.peer_saves = lambda: bool(self.snapshots.exchange.theirs.snapshots)
        self.holding = Holding(state, self.writes, self.generations, self.snapshots.rollback)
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
        self.examination = Examination(state)
        self.giving_way = GivingWay(state, self.roles, self.readiness)
        self.slow_peers = SlowPeers(state, self.permits, self.failover)
        self.moves = Moves(
            state,
            self.writes,
            self.generations,
            self.roles,
            self.process_pause,
            self.snapshots,
            self,
        )
        state.hooks = self

    def _receiver_of(self, peer: Peer) -> Receiver:
        return self.sessions[peer.name].receiver

    def _changes_in_flight(self) -> list[tuple[int, int]]:
        spans = [(write.offset, write.length) for write in self.writes.in_flight.values()]
        for session in self.sessions.values():
            if session.peer.connected:
                spans += session.receiver.unapplied()
        return spans + self.verification.replica.repairing

    @property
    def splits(self) -> dict[str, SplitBrain]:
        """The open split-brains, by peer name."""
        return {name: each.split for name, each in self.sessions.items() if each.split is not None}

    # `moves.Wiring`, where these methods are described.

    def on_guest_changed(self) -> None:
        peers = {peer.name: peer for peer in self.state.peers_and_guest()}
        for name in [name for name in self.sessions if name not in peers]:
            del self.sessions[name]
        for name, peer in peers.items():
            if name not in self.sessions:
                self.sessions[name] = Session(
                    peer, self.writes, self.process_pause, self.generations, self.roles, self.growth
                )
        self.session_list = list(self.sessions.values())

    def on_peer_changed(self, peer: Peer) -> None:
        self.verification.on_peer_changed(peer)
        self.snapshots.on_peer_changed(peer)
        self.state.limit_width()

    def awaits_permit(self) -> bool:
        is_claiming = self.failover is not None and self.failover.wait is not None
        return is_claiming or self.permits.question is not None

    # `Hooks`, where these methods are described.

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        events.stored(self.state, old, new)
        self.moves.on_record_stored(old, new)
        if new.size_bytes != old.size_bytes:
            for session in self.sessions.values():
                session.on_resized()
        self.growth.update()
        self.snapshots.on_record_stored()
        self.lease.update()
        if self.failover is not None and new.released:
            # LEAVE follows this commit. The peer then continues without asking the arbiter.
            self.failover.arbiter.disarm("it has handed the volume over to its peer")
        if self.failover is not None:
            self.failover.on_record_stored()

    def on_handshake_agreed(self, peer: Peer) -> None:
        if peer.is_guest:
            self.lease.ping(peer)
            return
        self.verification.on_handshake_agreed(peer)
        self.snapshots.on_handshake_agreed(peer)
        self.lease.ping(peer)
        self.lease.update()
        if self.failover is not None and not peer.shares_arbiter:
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
        elif kind is Type.RETIRE:
            newcomers.on_retire(peer)
        elif kind is Type.CUT:
            self.snapshots.on_frame(peer, frame)
        else:
            raise PeerError(f"{kind.name}: not a frame of the stream")

    def on_resync_started(self, peer: Peer) -> None:
        self.roles.try_resume(peer)

    def on_becoming_target(self) -> None:
        self.snapshots.keep_image()

    def on_resync_done(self, peer: Peer) -> None:
        if not peer.is_guest:
            self.generations.join(peer)

    def on_peer_in_sync(self, peer: Peer) -> None:
        self.verification.on_peer_in_sync(peer)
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
            self.failover.arbiter.disarm("it has given the volume up to its peer")

    def on_aloof_hello(self, peer: Peer, is_trusted: bool) -> None:
        self.giving_way.on_hello(peer, is_trusted)

    def on_checkpoint_aborted(self) -> None:
        self.checkpoints.abort()


def _fields(frame: Frame) -> Fields:
    """Return the fields of a frame whose JSON payload `dispatch` has already decoded."""
    payload = frame[6]
    assert isinstance(payload, dict)
    return Fields(frame[0].name, payload)
