"""Generation changes: dropping a member, adding a member, promotion and the first generation.

One change runs at a time. Each syncs the local disk, updates the volume record in memory, commits
it, and then announces the new generation. It checks again which peers are connected at the moment
it fixes the in-sync set. Pending acknowledgements and held requests are released only after the
commit.

The rules named here are defined in `docs/internals/replication.md`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from repl.core.handshake import hello as hellos
from repl.core.handshake.decision import Action
from repl.core.membership import former_member, identity, promotion, survivors
from repl.core.membership.permits import Permits
from repl.core.model.failover import PACEMAKER
from repl.core.model.holder import Holds
from repl.core.model.lineage import FORCED_ORIGINS, Generation, Line, Origin, extend
from repl.core.model.outbox import MapName
from repl.core.model.states import ChangeKind, Phase
from repl.core.replication.writes import ClientWrites
from repl.core.state.durability import Waiter
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import PeerError

Step = Callable[[], None]

#: The phases of a peer outside the in-sync set in which the primary's generation may change.
_APART = frozenset({Phase.DOWN, Phase.REFUSED, Phase.SOURCE})


class Generations:
    """The generation change in progress, if any."""

    def __init__(self, volume: VolumeState, writes: ClientWrites, permits: Permits) -> None:
        self._writes = writes
        self._permits = permits
        self._volume = volume
        self._step: Step | None = None
        #: The value of `Syncs.ended` when this change requested its sync.
        self._syncs_before = 0
        #: The mark of a rollback for this change's generation. None: that of its parent.
        self._rollback_to: int | None = None
        #: The same for the text of a standby.
        self._standby: str | None = None
        #: The same for the holds.
        self._holds: Holds | None = None
        #: Whether that generation gets a new `overwrite_id` even without a rollback.
        self._must_mark = False
        #: The line of the backup that a standby holds, for its activation.
        self.followed_line = 0
        #: The id of a generation that is being stored while writes go on, or 0.
        self._unannounced_id = 0

    def poll(self) -> None:
        """Run the pending step if its condition is now met. Called once a turn."""
        if self._step is not None:
            self._step()

    # The peer-loss rule: continue degraded without a member.

    def look_for_losses(self) -> None:
        """Apply the peer-loss rule: continue without an unresponsive member, if permitted."""
        volume = self._volume
        if not volume.is_primary or volume.is_changing_generation or volume.failed:
            return
        if volume.unconfirmed_peers or volume.health.is_disk_lagging:
            return
        for peer in volume.members():
            if self.is_overdue(peer):
                self._lose_unresponsive(peer)
                return

    def is_overdue(self, peer: Peer) -> bool:
        """Return whether a request waits for this member, and the member has run out of time."""
        timeouts, now = self._volume.timeouts, self._volume.now
        if peer.is_established or peer.needed_since_s is None:
            return False
        if identity.has_newer_generation(peer):
            return False
        if peer.phase in (Phase.SOURCE_STARTING, Phase.SOURCE, Phase.JOINING):
            # The peer has reconnected and is being resynced. A crash-recovery resync gets an extra
            # `peer_timeout_s`. Resyncing an inconsistent replica may take hours, so that gets no
            # more time than a broken connection.
            limit = timeouts.reconnect_grace_s
            if peer.source is None or not peer.source.target_is_inconsistent:
                limit += timeouts.peer_timeout_s
            return now - peer.needed_since_s >= limit
        return now - peer.absence.since_s >= timeouts.reconnect_grace_s

    def _lose_unresponsive(self, peer: Peer) -> None:
        """Drop a member that timed out from the in-sync set, if a permit allows it.

        Without a permit, nothing is acknowledged and the member may still come back. The caller
        retries on later ticks.
        """
        permit = self._permits.permit(peer)
        if permit:
            peer.rejoin_backoff.dropped(self._volume.now)
            self.lose([peer], permit)

    def part(self, peer: Peer) -> None:
        """Start a generation without a peer that was force-promoted while this node was primary.

        This is the handshake rule "forced-beside-a-primary". The peer's lineage names this node's
        generation, but after `--lose-data` its replica may lack writes acknowledged under it. The
        new generation makes the divergence visible in both lineages.
        """
        if self._volume.is_changing_generation:
            peer.drop("another change is under way: the handshake begins anew")
        else:
            self.lose([peer], peer.reason("peer-forced").why, agreed=True)

    def leave_peer_behind(self) -> None:
        """Start another generation of a primary that is alone, unless the volume is busy."""
        volume = self._volume
        is_busy = volume.is_changing_generation or volume.is_changing_role or volume.failed
        if volume.is_primary and volume.record.alone and not (is_busy or volume.unconfirmed_peers):
            # The new generation only continues the old one, so it needs no permit of its own.
            self.lose(list(volume.peers.values()), volume.record.generation.permit)

    def lose(self, lost: list[Peer], permit: str, *, agreed: bool = False) -> None:
        """Create a generation without the `lost` members, then release the requests they held up.

        The generation starts with its `answered` mark set if write acknowledgements are waiting for
        it, or if the peer or the arbiter `agreed`. This node must be primary, with no other change
        in progress.
        """
        assert self._volume.is_primary
        self._begin(ChangeKind.LOSE)
        for peer in lost:
            peer.drop("this node continues without it")
        self._volume.note("warning", f"continuing without {', '.join(s.name for s in lost)}")
        self._sync(lambda: self._lose_synced(lost, permit, agreed))

    def _lose_synced(self, lost: list[Peer], permit: str, agreed: bool) -> None:
        volume = self._volume
        if any(map(identity.has_newer_generation, lost)):
            # A lost peer is back with a newer generation, so it was promoted in this node's place.
            # Leave the outcome to the handshake.
            self._end()
            return
        # If another member disconnected during the sync, drop it in the same change.
        absent = [s for s in volume.members() if s in lost or not s.connected]
        if absent and self.may_swap_follower_in:
            self._swap_follower_in(absent[0], permit)
            return
        follower = self._leave_follower_out()
        gone = {peer.node_id for peer in absent}
        members = tuple(m for m in volume.record.generation.members if m not in gone)
        # Check this only now, because the clients that were waiting at the start may have been
        # disconnected since. Also, no write is acknowledged while this node is still checking
        # whether it was superseded during a process pause.
        waits = not volume.unconfirmed_peers and any(
            self._writes.has_client_waiting(peer, Waiter.WRITE) for peer in absent
        )
        answered = agreed or waits
        self._extend(members, volume.record.node_id, Origin.ALONE, permit, answered)
        if waits and not agreed:
            self._writes.replies.on_created_with_mark()
        volume.commits.request(lambda: self._lose_stored(absent, follower), with_maps=True)

    def _lose_stored(self, lost: list[Peer], follower: Peer | None) -> None:
        self._release_follower(follower)
        self._end()
        members = self._volume.commits.stored.generation.members
        for peer in lost:
            assert peer.node_id not in members, "peer-loss rule: released before it is stored"
            self._writes.release_waiting(peer)

    # Three replicas: the swap rule, and dropping the follower.

    @property
    def may_swap_follower_in(self) -> bool:
        """Whether the follower could become the secondary of this primary now."""
        volume, follower = self._volume, self._volume.third
        if follower is None or not (follower.is_follower and follower.is_in_sync):
            return False
        # A demotion leaves its secondary behind without a claim, so that node may take over.
        return volume.is_primary and not (volume.is_changing_role or volume.unconfirmed_peers)

    @property
    def may_record_grants(self) -> bool:
        """Whether this primary knows that all three replicas keep the recording rule."""
        volume = self._volume
        share_arbiter = all(each.terms.shares_arbiter for each in volume.others())
        return volume.do_all_keep_new_rules and share_arbiter and volume.arbiter_id != PACEMAKER

    def _swap_follower_in(self, lost: Peer, permit: str) -> None:
        volume, follower = self._volume, self._volume.third
        assert follower is not None
        volume.hooks.change_peer()
        members = tuple(sorted({volume.record.node_id, follower.node_id}))
        # The new-partner rule: only this node will know of later answers.
        self._extend(members, volume.record.node_id, Origin.JOINED, permit, answered=True)
        self._store_beside_writes(lost)

    def exchange(self, secondary: Peer, permit: str) -> None:
        """After `begin_swap`, make the follower the secondary of a provisional generation."""
        volume, follower = self._volume, self._volume.third
        assert follower is not None
        assert self._writes.drained, "provisional rule: a request is in flight"
        volume.hooks.change_peer()
        me = volume.record.node_id
        members = tuple(sorted({me, follower.node_id}))
        self._extend(members, me, Origin.JOINED, permit, False, former=secondary.node_id)
        self._store_beside_writes(secondary)
        self._writes.freezes.thaw("joining")

    def drop_follower(self) -> None:
        """Start a generation without the follower, unless the secondary is not in sync now."""
        volume = self._volume
        is_busy = volume.is_changing_generation or volume.failed or volume.unconfirmed_peers
        if is_busy or volume.health.is_disk_lagging or not self._is_secondary_in_sync():
            return
        if not volume.record.is_primary:
            return  # a demotion is being stored, and the next primary leaves the follower out
        self._begin(ChangeKind.LOSE)
        follower = self._leave_follower_out()
        if follower is not None:
            follower.rejoin_backoff.dropped(volume.now)
        self._sync(self._drop_follower_synced)

    def _drop_follower_synced(self) -> None:
        volume = self._volume
        if not self._is_secondary_in_sync() or volume.unconfirmed_peers:
            self._end()
            return
        follower = self._leave_follower_out()
        current = volume.record.generation
        self._extend(current.members, current.primary, Origin.PROMOTED, "", answered=False)
        self._store_beside_writes(follower)

    def _is_secondary_in_sync(self) -> bool:
        members = self._volume.members()
        return self._volume.is_primary and bool(members) and all(m.is_in_sync for m in members)

    def _store_beside_writes(self, left_out: Peer | None) -> None:
        """Store the new generation, and then release the requests that waited for `left_out`.

        Their replies still wait until each named replica has confirmed the generation.
        """
        volume = self._volume
        self._unannounced_id = volume.record.generation.id
        for member in volume.members():
            if member is not left_out:
                volume.offer(member.name)

        def release() -> None:
            self._end()
            if left_out is not None:
                self._writes.release_waiting(left_out)

        volume.commits.request(release, with_maps=True)

    def announce_if_stored(self) -> None:
        """Announce a generation that was stored beside writes, before any write carries its id.

        The commit's own callback would be too late, because the same commit can launch writes.
        """
        if self._unannounced_id and self._unannounced_id == self._volume.commits.generation_id:
            self._unannounced_id = 0
            for each in self._volume.named():
                if each.is_established:
                    self.announce(each)

    def _leave_follower_out(self) -> Peer | None:
        """Disconnect and return the follower, if there is one. The next generation lacks it."""
        follower = self._volume.third
        if follower is None or not follower.is_follower:
            return None
        follower.drop("this node continues without it")
        return follower

    def _release_follower(self, follower: Peer | None) -> None:
        """Stop waiting for a follower that a stored generation lacks only for want of a member."""
        if follower is not None:
            self._volume.hooks.on_follower_left_out(follower)
            self._writes.release_waiting(follower)

    # The join rule: add a peer whose replica has become identical.

    def join(self, peer: Peer) -> None:
        """Make the peer a member after its resync has finished and is durable on both nodes."""
        if self._volume.is_changing_generation:
            return
        volume = self._volume
        if peer.source is not None and peer.source.action is Action.FIRST_CONTACT_SOURCE:
            self._first_contact(peer)
            return
        if peer.is_named:
            # Either the join was stored earlier but never confirmed, or a member's replica was
            # resynced from scratch. Announce the same generation again. From then on the peer may
            # be promoted and continue degraded, so our promotion grant is void.
            identity.void_grant(volume)
            peer.move(Phase.JOINING)
            announce = peer.on_this_connection(lambda: self.announce(peer))
            volume.commits.when_stored(volume.record, announce)
            return
        if not volume.is_primary and promotion.join_refusal(volume) is not None:
            return  # an operator must first confirm, by promoting, that no newer replica is left
        if not volume.hooks.may_join(peer) or (peer.is_extra and volume.is_provisional):
            return
        if peer.is_extra and (volume.is_changing_role or volume.unconfirmed_peers):
            return
        if peer.is_extra and not (volume.record.alone or self._is_secondary_in_sync()):
            return
        if volume.full:
            return  # disk full: writes cannot drain, and a freeze would block all other requests
        if peer.is_extra and volume.record.alone:
            # The new-partner rule, ahead of the join. If that is cut short, the former peer would
            # still count as possibly newer, and as the third node it could not consent any more.
            volume.change_record(volume.record.set_answered(True))
            volume.hooks.change_peer()  # the first replica to finish becomes the secondary
        self._begin(ChangeKind.JOIN)
        peer.move(Phase.JOINING)
        self._writes.freezes.freeze("joining")
        self._step = lambda: self._join_drained(peer)

    def _is_still_joining(self, peer: Peer) -> bool:
        """Return whether a join goes on. That of a follower ends if the secondary is lost."""
        if peer.is_extra and not self._is_secondary_in_sync():
            peer.drop("the secondary is not in sync: the join begins anew")
        return peer.phase is Phase.JOINING

    def _join_drained(self, peer: Peer) -> None:
        volume = self._volume
        if not self._is_still_joining(peer):
            self._join_aborted()
        elif volume.full:
            peer.drop("a write waits for free space on this disk, so the join starts again")
            self._join_aborted()
        elif self._writes.drained:
            peer.ask_sync()
            wanted, here = peer.sent_seq, [False]
            self._sync(lambda: here.__setitem__(0, True))
            self._step = lambda: self._join_durable(peer, wanted, here)

    def _join_durable(self, peer: Peer, wanted: int, here: list[bool]) -> None:
        volume = self._volume
        if not self._is_still_joining(peer):
            self._join_aborted()
        elif here[0] and peer.durable_seq >= wanted:
            self._step = None
            if peer.source is not None:
                peer.source.forget_skipped()
            assert not volume.maps.dirty[peer.name].count, "join rule: dirty bits are left"
            self._extend_with(peer)
            for each in volume.named():
                volume.offer(each.name)
            volume.commits.request(lambda: self._join_stored(peer), with_maps=True)

    def _extend_with(self, peer: Peer) -> None:
        volume = self._volume
        current = volume.record.generation
        if peer.is_extra:
            self._extend(current.members, current.primary, Origin.JOINED, "", False, peer.node_id)
            return
        # Build the set from the `Peer`s, not the old set, to retire the ids of replaced disks.
        staying = {member.node_id for member in volume.members()}
        members = tuple(sorted({volume.record.node_id, peer.node_id, *staying}))
        # The new-partner rule: this may be another node than the last secondary.
        answered = bool(volume.placement.others) and volume.is_primary
        self._extend(members, current.primary, Origin.JOINED, "", answered)

    def _join_aborted(self) -> None:
        self._end()
        self._writes.freezes.thaw("joining")

    def _join_stored(self, peer: Peer) -> None:
        self._end()
        if peer.phase is Phase.JOINING:
            self.announce(peer)
        if peer.is_extra:
            for member in self._volume.established_members():
                self.announce(member)
        # It is safe to thaw before the peer confirms. Writes follow the announcement in the stream,
        # and the peer applies and acknowledges none until it has stored the generation. Other
        # client requests need not wait for the peer's disk.
        self._writes.freezes.thaw("joining")

    def begin_swap(self) -> None:
        """Freeze for the join of a new secondary. `swap`, `exchange` or `abort_swap` follows."""
        self._begin(ChangeKind.JOIN)
        self._syncs_before = self._volume.syncs.ended
        self._writes.freezes.freeze("joining")

    def abort_swap(self) -> None:
        self._join_aborted()

    def swap(self, newcomer: Peer, leaving: Peer, *, is_provisional: bool) -> None:
        """Create the generation that has the newcomer in place of the former peer."""
        volume = self._volume
        assert volume.is_primary and self._writes.drained, "swap rule: a request is in flight"
        is_durable = newcomer.durable_seq == newcomer.sent_seq
        is_equal = newcomer.source is not None and newcomer.source.is_complete
        assert is_equal and is_durable, "join rule: the newcomer may lack a write"
        newcomer.move(Phase.JOINING)
        members = tuple(sorted({volume.record.node_id, newcomer.node_id}))
        former = leaving.node_id if is_provisional else 0
        self._extend(members, volume.record.node_id, Origin.JOINED, "", False, former=former)
        volume.offer(newcomer.name)
        volume.change_record(volume.record.begin_move(leaving.name, newcomer.name))
        volume.commits.request(lambda: self._swap_stored(newcomer, leaving), with_maps=True)

    def _swap_stored(self, newcomer: Peer, leaving: Peer) -> None:
        self._writes.release_waiting(leaving)
        self._join_stored(newcomer)

    def announce(self, peer: Peer) -> None:
        """Send the stored current generation and its lineage to a connected peer."""
        record = self._volume.commits.stored
        assert not record.holds_release, "a promotion grant outlives an announcement"
        body: dict[str, Any] = {
            "volume_id": record.volume_id,
            "lineage": [hellos.generation_to_json(entry) for entry in record.lineage],
        }
        # Only a named replica must confirm. Any other resync target just notes the generation.
        peer.send_generation(body, must_confirm=peer.node_id in record.generation.named)

    def confirmed(self, peer: Peer, generation_id: int) -> None:
        """Handle GENERATION_STORED, and complete the peer's join if one is in progress.

        Raises `PeerError` if the connection is in a phase that expects no confirmation.
        """
        volume = self._volume
        if peer.phase not in (Phase.JOINING, Phase.ESTABLISHED):
            raise PeerError("GENERATION_STORED: nothing was announced")
        if not volume.record.lineage or generation_id != volume.record.generation.id:
            return
        volume.set_base(peer.name, generation_id)
        peer.on_confirmed()
        if peer.phase is Phase.JOINING:
            assert not volume.maps.dirty[peer.name].count, "join rule: dirty bits would be lost"
            if not peer.is_extra:
                volume.intents.clear_suspects()
                volume.change_record(volume.record.confirm_join())
                volume.commits.empty(MapName.REMAINING)
            volume.commits.empty(MapName.DIRTY, peer.name)
            self._writes.replies.on_recovery_ended(peer)
            peer.rejoin_backoff.joined(volume.now)
            volume.hooks.on_peer_in_sync(peer)
            peer.send_clear_intents(peer.durable_seq)
        volume.commits.request()

    def _first_contact(self, peer: Peer) -> None:
        volume = self._volume
        self._begin(ChangeKind.CREATE)
        peer.move(Phase.JOINING)
        members = tuple(sorted({volume.record.node_id, peer.node_id}))
        self._create(members, primary=0, origin=Origin.FIRST_CONTACT, answered=False)
        volume.offer(peer.name)
        volume.commits.request(lambda: self._join_stored(peer), with_maps=True)

    # The first generation of an adopted replica, or of a volume without peers.

    def adopt(self, then: Step) -> None:
        """Create the first generation with this node as its only member, then call `then`."""
        assert self._volume.record.fresh
        self._begin(ChangeKind.CREATE)
        self._sync(lambda: self._adopt_synced(then))

    def _adopt_synced(self, then: Step) -> None:
        me = self._volume.record.node_id
        self._create((me,), primary=me, origin=Origin.ADOPTED, answered=True)
        self._volume.commits.request(lambda: self._end(then), with_maps=True)

    def _create(
        self, members: tuple[int, ...], primary: int, origin: Origin, answered: bool
    ) -> None:
        volume = self._volume
        first_id = volume.random_id()
        line = volume.placement.first_line(first_id)
        first = Generation(
            1, first_id, primary, members, answered, origin, volume.wall_clock_s, line=line
        )
        volume_id = volume.placement.volume_id or volume.random_id()
        volume.change_record(volume.record.create(volume_id, first))

    # The promotion-set rule. `Roles` has already checked that the promotion is allowed.

    def promote(
        self, origin: Origin, permit: str, then: Step, asked: Peer | None = None, image_id: int = 0
    ) -> None:
        """Create the generation that names this node as primary, then call `then`.

        `asked` is the peer that agreed to the promotion, if any. With `image_id`, the replica is to
        be rolled back to that image.
        """
        self._begin(ChangeKind.PROMOTE)
        # A rollback that was unfinished before the resync makes the replica whole too.
        self._rollback_to = self._volume.record.generation.rollback_to or image_id
        self._volume.hooks.after_marking_snapshots(
            lambda: self._sync(lambda: self._promote_synced(origin, permit, then, asked))
        )

    def _promote_synced(self, origin: Origin, permit: str, then: Step, asked: Peer | None) -> None:
        volume = self._volume
        staying = [] if origin is Origin.DATA_LOST else volume.established_members()
        gives_up_history = self._gives_up_history(origin)
        if asked is not None and asked.is_member and asked not in staying:
            # The peer agreed but is not established now, as after a broken connection. Keep it in
            # the set, because dropping it takes the peer-loss rule and a permit. The exception is a
            # peer that has stored that its replica is inconsistent.
            incomplete = asked.source is not None and asked.source.target_is_inconsistent
            staying += [] if incomplete else [asked]
        me = volume.record.node_id
        # After a takeover amid an exchange, the former secondary is about to be the follower.
        follower = volume.third if volume.is_provisional else self._leave_follower_out()
        for peer in volume.peers.values():
            if volume.record.is_follower:
                peer.set_exact(False)
            if peer not in staying and peer.phase is not Phase.SOURCE:
                if origin is not Origin.DATA_LOST:
                    peer.assume_missed()
                # After a crash, only the intents tell what a peer that is left out may lack. The
                # same commit stores both the bitmap and the generation.
                peer.mark_intents_in(volume.maps.dirty[peer.name], hot=True)
            if peer not in staying:
                # Acknowledgements wait for a local sync only to protect a member.
                self._writes.replies.on_recovery_ended(peer)
        members = tuple(sorted({me, *(peer.node_id for peer in staying)}))
        current = volume.record.generation
        unchanged = members == current.members == (me,) and current.primary == me
        if origin is not Origin.PROMOTED or not unchanged:
            # Only a change of the set or the primary needs a new generation (the constant-set
            # rule). Plain promotions of a lone node therefore do not grow its lineage.
            # A takeover (`Origin.ALONE`) is `answered` from the start. The old primary can no
            # longer claim, so this node must be able to resume even if nothing was written.
            self._extend(members, me, origin, permit, origin is Origin.ALONE)
        volume.change_record(volume.record.become_primary())
        if gives_up_history:
            self._accept_data_loss()
        for peer in staying:
            volume.offer(peer.name)
        volume.commits.request(lambda: self._release_follower(follower))
        volume.commits.request(lambda: self._promote_stored(staying, then), with_maps=True)

    def _gives_up_history(self, origin: Origin) -> bool:
        """Return whether this is `--lose-data`, and the survivor rule does not apply."""
        return origin is Origin.DATA_LOST and not survivors.shares_power_loss(self._volume)

    def _accept_data_loss(self) -> None:
        """Declare this replica authoritative for `--lose-data`, and void every bitmap base."""
        volume = self._volume
        volume.change_record(volume.record.accept_data_loss())
        volume.commits.empty(MapName.REMAINING)
        for peer in volume.others():
            volume.set_base(peer.name, 0)
            peer.set_exact(False)
        for name in volume.unlinked_names:
            volume.forget_unlinked(name)

    def _promote_stored(self, staying: list[Peer], then: Step) -> None:
        volume = self._volume
        volume.intents.connection_ended()
        for peer in volume.peers.values():
            if peer.phase is Phase.SOURCE or (peer in staying and peer.phase is Phase.ESTABLISHED):
                copies = peer.source if peer.phase is Phase.SOURCE else None
                settles = copies is not None and copies.action is Action.SETTLE_SOURCE
                assert not settles, "promotion-set rule: a crash-recovery resync is running"
                self.announce(peer)
        self._end(then)

    # The rollback rule: a generation that only changes marks: a rollback, a standby, a holder.

    @property
    def may_renew(self) -> bool:
        """Whether this node is primary, and each peer can follow a new generation or is away."""
        volume = self._volume
        is_busy = volume.is_changing_generation or volume.is_changing_role or volume.failed
        if former_member.may_take_over(volume):
            return False
        follower = volume.third
        if follower is not None and follower.is_follower and not follower.is_in_sync:
            return False
        return (volume.is_primary and not (is_busy or volume.unconfirmed_peers)) and all(
            peer.is_established and peer.confirmed if peer.is_member else peer.phase in _APART
            for peer in volume.peers.values()
        )

    def renew(
        self,
        rollback_to: int,
        standby: str,
        then: Step,
        holds: Holds | None = None,
        must_mark: bool = False,
    ) -> None:
        """Start a generation with the same set and these marks. No write may be in flight.

        `then` is also called if this node has ceased to be primary, and nothing was changed.
        """
        assert self.may_renew
        self._begin(ChangeKind.RENEW)
        self._rollback_to = rollback_to
        self._standby = standby
        self._holds = holds
        self._must_mark = must_mark
        self._sync(lambda: self._renew_synced(then))

    def _renew_synced(self, then: Step) -> None:
        volume = self._volume
        current, named = volume.record.generation, volume.named()
        if not volume.is_primary or volume.unconfirmed_peers:
            self._end(then)
            return
        self._extend(
            current.members,
            current.primary,
            Origin.PROMOTED,
            current.permit,
            answered=False,
            follower=current.follower,
        )
        for peer in named:
            volume.offer(peer.name)
        volume.commits.request(lambda: self._renew_stored(then), with_maps=True)

    def _renew_stored(self, then: Step) -> None:
        for peer in self._volume.others():
            if peer.mirroring and (peer.is_named or not peer.is_extra):
                self.announce(peer)
        self._end(then)

    # Shared steps.

    def _begin(self, kind: ChangeKind) -> None:
        assert not self._volume.is_changing_generation, "one generation change runs at a time"
        self._volume.generation_change = kind

    def _sync(self, then: Step) -> None:
        """Sync the local disk before a generation is created (the sync-first rule)."""
        self._syncs_before = self._volume.syncs.ended
        self._volume.syncs.request(then)

    def _extend(
        self,
        members: tuple[int, ...],
        primary: int,
        origin: Origin,
        permit: str,
        answered: bool,
        follower: int = 0,
        former: int = 0,
    ) -> None:
        """Prepend a new generation to the lineage, in memory.

        This is the only way to change the in-sync set (the constant-set rule). Old generations age
        out unless a peer's bitmap base needs them.
        """
        volume = self._volume
        record = volume.record
        assert volume.syncs.ended > self._syncs_before, "sync-first rule: no sync has ended"
        added = {*members} - {*record.generation.members, record.node_id}
        assert not added or origin is Origin.JOINED, "join rule: only a join adds a member"
        holds = record.holds if self._holds is None else self._holds
        assert holds.last_number >= record.holds.last_number, "holder rule: the number goes back"
        # The holder's cache may then differ from the volume. An operator's word is no proof.
        if self._rollback_to or origin in FORCED_ORIGINS:
            holds = holds.keeping()
        new_id, line, followed = (
            volume.random_id(),
            record.generation.line,
            record.generation.followed,
        )
        if origin in FORCED_ORIGINS:
            line = line.forked(new_id)
        elif self._standby:
            followed = ""
        elif record.generation.standby and self._standby == "":
            line, followed = Line(new_id, self.followed_line, new_id), record.generation.standby
        rollback_to = record.generation.rollback_to
        overwrite_id = record.generation.overwrite_id
        if self._rollback_to is not None:
            rollback_to = self._rollback_to
        if self._must_mark or rollback_to != record.generation.rollback_to:
            overwrite_id = new_id
        ancestors, inherited_former = former_member.inheritance(volume, origin)
        former = former or inherited_former
        newest = Generation(
            counter=record.generation.counter + 1,
            id=new_id,
            primary=primary,
            members=members,
            answered=answered and not former,
            origin=origin,
            made_at_s=volume.wall_clock_s,
            permit=permit,
            rollback_to=rollback_to,
            standby=record.generation.standby if self._standby is None else self._standby,
            holder=holds.first.node,
            holder_number=holds.last_number,
            second_holder=holds.second.node if holds.second else "",
            shared_number=holds.first.number if holds.was_shared else 0,
            line=line,
            followed=followed,
            follower=follower,
            former=former,
            records_grants=bool(follower) and self.may_record_grants,
            overwrite_id=overwrite_id,
        )
        keep = [
            identifier for peer in record.peers for identifier in (peer.base_from, peer.base_to)
        ]
        grown = extend(ancestors, newest, keep)
        if self._gives_up_history(origin):
            # A lineage may name only generations whose writes the replica holds, so remove the
            # others. A peer that has all of such a generation then does not look merely older, and
            # is not overwritten without an operator's decision.
            grown = (newest, *grown[1 + record.lacking :])
        volume.change_record(volume.record.start_generation(grown))

    def _end(self, then: Step = lambda: None) -> None:
        """Finish the change, call `then`, and resume the handshakes that waited.

        `then` runs first because it may make this node primary, which changes how a handshake is
        decided.
        """
        self._volume.generation_change = self._rollback_to = self._standby = None
        self._holds = None
        self._must_mark = False
        self._step = None
        then()
        self._volume.hooks.on_handshakes_unblocked()
