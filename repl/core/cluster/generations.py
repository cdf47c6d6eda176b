"""Generation changes: dropping a member, adding a member, promotion and the first generation.

One change runs at a time. Each syncs the local disk, updates the volume record in memory, commits
it, and then announces the new generation. It checks again which peers are connected at the moment
it fixes the in-sync set. Pending acknowledgements and held requests are released only after the
commit.

The rules named here are defined in `docs/internals/replication.md`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from repl.core.cluster import identity, promotion
from repl.core.handshake import hello as hellos
from repl.core.handshake.decision import Action
from repl.core.model.lineage import Generation, Origin, extend
from repl.core.model.outbox import MapName
from repl.core.model.states import Phase
from repl.core.state.barrier import Waiter
from repl.core.wire import PeerError, Type

if TYPE_CHECKING:
    from repl.core.state.peer import Session
    from repl.core.volume import Volume

Step = Callable[[], None]


class Kind(enum.Enum):
    """The kind of generation change in progress."""

    LOSE = "losing a peer"
    JOIN = "adding a peer"
    PROMOTE = "promotion"
    CREATE = "first generation"


class Changes:
    """The generation change in progress, if any."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self.kind: Kind | None = None
        self._step: Step | None = None
        self._joining: Session | None = None
        #: The value of `Syncs.ended` when this change requested its sync.
        self._syncs_before = 0

    @property
    def busy(self) -> bool:
        """Whether a change is in progress. Hellos and further changes wait until it ends."""
        return self.kind is not None

    def poll(self) -> None:
        """Run the pending step if its condition is now met. Called once a turn."""
        if self._step is not None:
            self._step()

    # The peer-loss rule: continue degraded without a member.

    def lose_unanswered(self, session: Session) -> None:
        """Drop a member that timed out from the in-sync set, if a permit allows it.

        Without a permit, nothing is acknowledged and the member may still come back. The caller
        retries on later ticks.
        """
        permit = self._volume.alone.permit(session)
        if permit:
            session.probation.dropped(self._volume.now)
            self.lose([session], permit)

    def part(self, session: Session) -> None:
        """Start a generation without a peer that was force-promoted while this node was primary.

        This is the handshake rule "forced-beside-a-primary". The peer's lineage names this node's
        generation, but after `--lose-data` its replica may lack writes acknowledged under it. The
        new generation makes the divergence visible in both lineages.
        """
        if self.busy:
            session.drop("another change is under way: the handshake begins anew")
        else:
            self.lose([session], f"{session.name} was promoted as it was", agreed=True)

    def lose(self, lost: list[Session], permit: str, *, agreed: bool = False) -> None:
        """Create a generation without the `lost` members, then release the requests they held up.

        The generation starts with its `answered` mark set if write acknowledgements are waiting for
        it, or if the peer `agreed` to be dropped. This node must be primary, with no other change
        in progress.
        """
        assert self._volume.is_primary and not self.busy
        self.kind = Kind.LOSE
        for session in lost:
            session.drop("this node goes on without it")
        self._volume.note("warning", f"going on without {', '.join(s.name for s in lost)}")
        self._sync(lambda: self._lose_synced(lost, permit, agreed))

    def _lose_synced(self, lost: list[Session], permit: str, agreed: bool) -> None:
        volume = self._volume
        if any(map(identity.went_on, lost)):
            # A lost peer is back with a newer generation, so it was promoted in this node's place.
            # Leave the outcome to the handshake.
            self._end()
            return
        # If another member disconnected during the sync, drop it in the same change.
        absent = [s for s in volume.member_sessions() if s in lost or not s.connected]
        gone = {session.node_id for session in absent}
        members = tuple(m for m in volume.facts.generation.members if m not in gone)
        # Check this only now, because the clients that were waiting at the start may have been
        # disconnected since. Also, no write is acknowledged while this node is still checking
        # whether it was superseded during a process pause.
        waits = (
            any(session.awaited_by(Waiter.WRITE) for session in absent)
            and not volume.absence.doubtful
        )
        answered = agreed or waits
        self._extend(members, volume.facts.node_id, Origin.ALONE, permit, answered)
        if waits and not agreed:
            volume.writes.marked_ahead = volume.facts.generation.id
        volume.commits.request(lambda: self._lose_stored(absent), with_maps=True)

    def _lose_stored(self, lost: list[Session]) -> None:
        self._end()
        members = self._volume.commits.stored.generation.members
        for session in lost:
            assert session.node_id not in members, "G4: it is waited for until that is stored"
            session.release_orphans()

    # The join rule: add a peer whose replica has become identical.

    def join(self, session: Session) -> None:
        """Make the peer a member after its resync has finished and is durable on both nodes."""
        if self.busy:
            return
        volume = self._volume
        if session.source is not None and session.source.action is Action.FIRST_CONTACT_SOURCE:
            self._first_contact(session)
            return
        if session.is_member:
            # Either the join was stored earlier but never confirmed, or a member's replica was
            # resynced from scratch. Announce the same generation again. From then on the peer may
            # be promoted and continue degraded, so our promotion grant is void.
            identity.void_release(volume)
            session.move(Phase.JOINING)
            announce = session.on_this_connection(lambda: self.announce(session))
            volume.commits.when_stored(volume.facts, announce)
            return
        if not volume.is_primary and promotion.join_bar(volume) is not None:
            return  # an operator must first confirm, by promoting, that no newer replica is left
        if volume.full:
            return  # disk full: writes cannot drain, and a freeze would block all other requests
        self.kind = Kind.JOIN
        self._joining = session
        session.move(Phase.JOINING)
        volume.freeze("joining")
        self._step = self._join_drained

    def _join_drained(self) -> None:
        session, volume = self._joining, self._volume
        assert session is not None
        if session.phase is not Phase.JOINING:
            self._join_aborted()
        elif volume.full:
            session.drop("a write waits for room on this disk: the join begins anew")
            self._join_aborted()
        elif volume.writes.drained:
            session.ask_sync()
            wanted, here = session.sent_seq, [False]
            self._sync(lambda: here.__setitem__(0, True))
            self._step = lambda: self._join_durable(session, wanted, here)

    def _join_durable(self, session: Session, wanted: int, here: list[bool]) -> None:
        volume = self._volume
        if session.phase is not Phase.JOINING:
            self._join_aborted()
        elif here[0] and session.durable_seq >= wanted:
            self._step = None
            assert not volume.maps.dirty[session.name].count, "G5: a peer joins with an empty map"
            # Build the set from the sessions, not the old set, to retire the ids of replaced disks.
            staying = {member.node_id for member in volume.member_sessions()}
            members = tuple(sorted({volume.facts.node_id, session.node_id, *staying}))
            self._extend(members, volume.facts.generation.primary, Origin.JOINED, "", False)
            volume.offer(session.name)
            volume.commits.request(lambda: self._join_stored(session), with_maps=True)

    def _join_aborted(self) -> None:
        self._end()
        self._volume.thaw("joining")

    def _join_stored(self, session: Session) -> None:
        self._end()
        if session.phase is Phase.JOINING:
            self.announce(session)
        # It is safe to thaw before the peer confirms. Writes follow the announcement in the stream,
        # and the peer applies and acknowledges none until it has stored the generation. Other
        # client requests need not wait for the peer's disk.
        self._volume.thaw("joining")

    def announce(self, session: Session) -> None:
        """Send the stored current generation and its lineage to a connected peer."""
        facts = self._volume.commits.stored
        assert not facts.holds_release, "whoever has every write may go on without this node"
        body: dict[str, Any] = {
            "volume_id": facts.volume_id,
            "lineage": [hellos.generation_to_json(entry) for entry in facts.lineage],
        }
        session.confirmed = False
        if session.node_id in facts.generation.members:
            # Only a member must confirm. A resync target outside the set just notes the generation.
            session.live.unconfirmed_since_s = self._volume.now
        session.send_control(Type.GENERATION, body)

    def confirmed(self, session: Session, generation_id: int) -> None:
        """Handle GENERATION_STORED, and complete the peer's join if one is in progress.

        Raises `PeerError` if the connection is in a phase that expects no confirmation.
        """
        volume = self._volume
        if session.phase not in (Phase.JOINING, Phase.ESTABLISHED):
            raise PeerError("GENERATION_STORED: nothing was announced")
        if not volume.facts.lineage or generation_id != volume.facts.generation.id:
            return
        session.confirmed = True
        session.live.unconfirmed_since_s = None
        session.release_durable()
        volume.set_base(session.name, generation_id)
        if session.phase is Phase.JOINING:
            assert not volume.maps.dirty[session.name].count, "G5: nothing is forgotten by a join"
            volume.intents.clear_suspects()
            volume.change_facts(cache_lost=False, crashed=False, outdated=False, released=False)
            volume.commits.empty(MapName.DIRTY, session.name)
            volume.writes.sync_first.pop(session.name, None)
            session.probation.joined(volume.now)
            session.established()
            session.clear_intents_there(session.durable_seq)
        volume.commits.request()

    def _first_contact(self, session: Session) -> None:
        volume = self._volume
        self.kind = Kind.CREATE
        session.move(Phase.JOINING)
        members = tuple(sorted({volume.facts.node_id, session.node_id}))
        self._create(members, primary=0, origin=Origin.FIRST_CONTACT, answered=False)
        volume.offer(session.name)
        volume.commits.request(lambda: self._join_stored(session), with_maps=True)

    # The first generation of an adopted replica, or of a volume without peers.

    def adopt(self, then: Step) -> None:
        """Create the first generation with this node as its only member, then call `then`."""
        assert self._volume.facts.fresh and not self.busy
        self.kind = Kind.CREATE
        self._sync(lambda: self._adopt_synced(then))

    def _adopt_synced(self, then: Step) -> None:
        me = self._volume.facts.node_id
        self._create((me,), primary=me, origin=Origin.ADOPTED, answered=True)
        self._volume.commits.request(lambda: self._end(then), with_maps=True)

    def _create(
        self, members: tuple[int, ...], primary: int, origin: Origin, answered: bool
    ) -> None:
        volume = self._volume
        first = Generation(
            1, volume.random_id(), primary, members, answered, origin, volume.wall_clock_s
        )
        volume.change_facts(volume_id=volume.random_id(), lineage=(first,), known_zeroes=False)

    # The promotion-set rule. `Roles` has already checked that the promotion is allowed.

    def promote(
        self, origin: Origin, permit: str, then: Step, asked: Session | None = None
    ) -> None:
        """Create the generation that names this node as primary, then call `then`.

        `asked` is the peer that agreed to the promotion, if any.
        """
        assert not self.busy
        self.kind = Kind.PROMOTE
        self._sync(lambda: self._promote_synced(origin, permit, then, asked))

    def _promote_synced(
        self, origin: Origin, permit: str, then: Step, asked: Session | None
    ) -> None:
        volume = self._volume
        staying = [] if origin is Origin.DATA_LOST else volume.established_members()
        if asked is not None and asked.is_member and asked not in staying:
            # The peer agreed but is not established now, as after a broken connection. Keep it in
            # the set, because dropping it takes the peer-loss rule and a permit. The exception is a
            # peer that has stored that its replica is inconsistent.
            incomplete = asked.source is not None and asked.source.target_is_incomplete
            staying += [] if incomplete else [asked]
        me = volume.facts.node_id
        for session in volume.sessions.values():
            if session not in staying and session.phase is not Phase.SOURCE:
                # Add our uncleared write intents to the dirty bitmap of a peer that is left out.
                # The same commit stores both the bitmap and the generation.
                volume.intents.mark_all_in(volume.maps.dirty[session.name])
            if session not in staying:
                # Acknowledgements wait for a local sync only to protect a member.
                volume.writes.sync_first.pop(session.name, None)
        members = tuple(sorted({me, *(session.node_id for session in staying)}))
        current = volume.facts.generation
        unchanged = members == current.members == (me,) and current.primary == me
        if origin is not Origin.PROMOTED or not unchanged:
            # Only a change of the set or the primary needs a new generation (the constant-set
            # rule). Plain promotions of a lone node therefore do not grow its lineage.
            self._extend(members, me, origin, permit, False)
        volume.change_facts(
            is_primary=True,
            outdated=False,
            holds_release=False,
            known_zeroes=False,
        )
        if origin is Origin.DATA_LOST:
            self._forget_doubts()
        for session in staying:
            volume.offer(session.name)
        volume.commits.request(lambda: self._promote_stored(staying, then), with_maps=True)

    def _forget_doubts(self) -> None:
        """Declare this replica authoritative for `--lose-data`, and void every bitmap base."""
        volume = self._volume
        volume.change_facts(
            inconsistent=False,
            everything_suspect=False,
            source_generation=0,
            cache_lost=False,
            crashed=False,
        )
        volume.commits.empty(MapName.REMAINING)
        for name in volume.sessions:
            volume.set_base(name, 0)

    def _promote_stored(self, staying: list[Session], then: Step) -> None:
        volume = self._volume
        volume.intents.connection_ended()
        for session in volume.sessions.values():
            if session.phase is Phase.SOURCE or (
                session in staying and session.phase is Phase.ESTABLISHED
            ):
                copies = session.source if session.phase is Phase.SOURCE else None
                settles = copies is not None and copies.action is Action.SETTLE_SOURCE
                assert not settles, "a target would take the announcement for its settle's end"
                self.announce(session)
        self._end(then)

    # Shared steps.

    def _sync(self, then: Step) -> None:
        """Sync the local disk before a generation is created (the sync-first rule)."""
        self._syncs_before = self._volume.syncs.ended
        self._volume.syncs.request(then)

    def _extend(
        self, members: tuple[int, ...], primary: int, origin: Origin, permit: str, answered: bool
    ) -> None:
        """Prepend a new generation to the lineage, in memory.

        This is the only way to change the in-sync set (the constant-set rule). Old generations age
        out unless a peer's bitmap base needs them.
        """
        volume = self._volume
        facts = volume.facts
        assert volume.syncs.ended > self._syncs_before, "G3: own data is durable first"
        added = {*members} - {*facts.generation.members, facts.node_id}
        assert not added or origin is Origin.JOINED, "G5: only a join adds a member"
        newest = Generation(
            counter=facts.generation.counter + 1,
            id=volume.random_id(),
            primary=primary,
            members=members,
            answered=answered,
            origin=origin,
            made_at_s=volume.wall_clock_s,
            permit=permit,
        )
        keep = [identifier for peer in facts.peers for identifier in (peer.base_from, peer.base_to)]
        grown = extend(facts.lineage, newest, keep)
        if origin is Origin.DATA_LOST:
            # A lineage may name only generations whose writes the replica holds, so remove the
            # others. A peer that has all of such a generation then does not look merely older, and
            # is not overwritten without an operator's decision.
            grown = (newest, *grown[1 + facts.lacking :])
        # A promotion grant is valid only for the in-sync set in which it was given.
        volume.change_facts(lineage=grown, holds_release=False)

    def _end(self, then: Step = lambda: None) -> None:
        """Finish the change, call `then`, and resume the handshakes that waited.

        `then` runs first because it may make this node primary, which changes how a handshake is
        decided.
        """
        self.kind = None
        self._step = None
        self._joining = None
        then()
        for session in self._volume.sessions.values():
            session.greet()
