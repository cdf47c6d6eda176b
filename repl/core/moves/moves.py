"""Moving or replacing the peer's replica, on the node whose replica stays.

The rest of the core knows one peer. The third node is the **extra node**: the newcomer until the
swap, and from then on the leaving node, until the newcomer has confirmed its join. The rules that
comments name are in `docs/internals/moves.md`.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

from repl.core.failover.provisional import Provisional, make_way
from repl.core.growth.state import GrowthState
from repl.core.handshake.decision import Action, Decision
from repl.core.holder.state import HolderState
from repl.core.membership import former_member, identity, peer_names, succession
from repl.core.membership.generations import Generations
from repl.core.membership.process_pause import ProcessPause
from repl.core.membership.roles import Roles
from repl.core.model import guards, lineage
from repl.core.model.differences import BLOCK_BYTES, Differences
from repl.core.model.failover import PACEMAKER
from repl.core.model.placement import Move
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Ending, Phase
from repl.core.moves import newcomers
from repl.core.replication.writes import ClientWrites
from repl.core.resync import resuming
from repl.core.snapshots.snapshots import Snapshots
from repl.core.state.durability import Waiter
from repl.core.state.feature import Feature, PollTime
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.state import VerifyState
from repl.core.wire import Frame, PeerError, Type
from repl.messages.wording.reasons import Reason, quoted, reason

#: Clients wait this much longer for the newcomer than for the pair, or as long again.
NEWCOMER_GRACE_S: Final = 0.15
#: The first and the longest wait after a swap that was called off.
RETRY_S: Final = 0.5
RETRY_S_MAX: Final = 16.0
#: In these phases, the connection has carried no announcement of the join.
_UNANNOUNCED: Final = (Phase.HANDSHAKE, Phase.SOURCE_STARTING, Phase.SOURCE)


class Wiring(Protocol):
    """What a move needs of the other parts. `Parts` implements it."""

    def on_extra_changed(self) -> None:
        """The extra node has come or gone."""

    def on_peer_changed(self, peer: Peer) -> None:
        """The extra node and the peer have changed places."""

    def on_retire_stored(self, peer: Peer) -> bool:
        """Return whether an exchange of three replicas has taken this RETIRE_STORED."""

    def awaits_permit(self) -> bool:
        """Whether a wait for a permit or a claim still names the peer."""


class Teller(Protocol):
    """Tells a newcomer of its zeroes. `Zeroes` implements it, and describes the methods."""

    def are_known_to(self, newcomer: Peer) -> bool: ...
    def is_telling(self, newcomer: Peer) -> bool: ...
    def tell(self, newcomer: Peer) -> None: ...


class Moves(Feature):
    """The move in `Placement.move`, if any."""

    frames = (Type.RETIRE_STORED,)
    ordered_frames = (Type.RETIRE,)
    poll_time = PollTime.BEFORE_PEERS

    def __init__(
        self,
        volume: VolumeState,
        writes: ClientWrites,
        generations: Generations,
        roles: Roles,
        process_pause: ProcessPause,
        snapshots: Snapshots,
        verify: VerifyState,
        zeroes: Teller,
        sizes: GrowthState,
        holder: HolderState,
        provisional: Provisional,
        wiring: Wiring,
    ) -> None:
        self._volume = volume
        self._writes = writes
        self._generations = generations
        self._roles = roles
        self._process_pause = process_pause
        self._snapshots = snapshots
        self._verify = verify
        self._zeroes = zeroes
        self._sizes = sizes
        self._holder = holder
        self._provisional = provisional
        self._wiring = wiring
        #: The leaving node has shown that it has taken over during a provisional swap.
        self._is_overtaken = False
        #: Why this node has refused the newcomer's last HELLO.
        self._objection: Reason | None = None
        self._procedure = Procedure()
        self._is_frozen = False
        #: Set once the leaving node has been sent RETIRE.
        self._retired: Awaited[None] | None = None
        self._retry_at_s, self._retry_s = 0.0, RETRY_S
        self._was_slow = False
        #: This replica's damage when `_replace_unlisted_zeroes` last looked at it.
        self._damaged: Differences = ()
        #: The lost ranges when `_revisit_lost` last looked at them.
        self._lost: Differences = ()

    @property
    def _peer(self) -> Peer:
        return next(iter(self._volume.peers.values()))

    @property
    def _extra(self) -> Peer | None:
        """The third node of the move. A third replica is not this feature's concern."""
        return self._volume.extra if self._volume.third is None else None

    # The settings.

    def on_opened(self) -> None:
        """Make the record fit the settings with which the volume starts."""
        volume, move = self._volume, self._volume.placement.move
        record = volume.record
        if move is None or not move.is_swapped_in(record):
            is_kept = record.moved_to in volume.peers
            volume.change_record(record.confirm_move() if is_kept else record.forget_move())
            if self._extra is not None and not resuming.is_tracked(self._extra):
                volume.set_base(self._extra.name, 0)
            elif self._extra is not None:
                # The zeroes rule: the last process knew for which of these it had sent zeroes.
                for start, end, _ in guards.ranges_of(record.guarded):
                    self._extra.mark_dirty(start, end - start)

    def on_placed(self, before: Move | None) -> None:
        """Give the volume the extra node that its new placement asks for."""
        volume, move = self._volume, self._volume.placement.move
        names = [None if each is None else (each.leaving, each.newcomer) for each in (before, move)]
        if names[0] == names[1]:
            extra, is_same = volume.extra, before == move
            if (
                extra is not None
                and extra.source is not None
                and self._verify.damaged
                and not is_same
            ):
                # Only a replacement proves the loss of the blocks for which it sends zeroes.
                extra.drop("the move has changed: the handshake begins anew")
            return
        self._call_off()
        self._retry_at_s, self._retry_s, self._was_slow = 0.0, RETRY_S, False
        if self._extra is not None:
            self._dismiss(self._extra)
        if move is not None and (name := move.extra_in(volume.record)):
            volume.change_record(peer_names.with_newcomer(volume.record, name, self._peer.name))
            self._objection = None
            volume.add_extra(name)
            volume.hooks.ask_for_polls()
            self._wiring.on_extra_changed()

    def _dismiss(self, extra: Peer) -> None:
        volume = self._volume
        if volume.record.move_generation:
            newcomers.say_retired(extra)
            volume.change_record(volume.record.confirm_move())
        extra.drop("the move has ended")
        volume.set_base(extra.name, 0)
        volume.remove_extra()
        self._wiring.on_extra_changed()

    @property
    def wants_extra(self) -> bool:
        """Whether the newcomer is to be connected now, or a leaving node that may take over."""
        volume, move = self._volume, self._volume.placement.move
        if self._is_undecided:
            return not volume.failed
        if move is None or move.is_cancelled or move.is_swapped_in(volume.record):
            return False
        return self._why_no_copy() is None

    @property
    def _is_undecided(self) -> bool:
        """Whether the extra node is the leaving node, and may still take over."""
        volume = self._volume
        is_swapped = self._extra is not None and bool(volume.record.move_generation)
        return is_swapped and former_member.may_take_over(volume)

    def _why_no_copy(self) -> Reason | None:
        volume, theirs = self._volume, self._peer.their_hello
        if volume.arbiter_id == PACEMAKER:
            return reason("no-move-under-pacemaker")
        if not volume.is_primary or volume.is_changing_role:
            return volume.reason("move-needs-primary")
        if self._peer.is_established and theirs is not None and not theirs.moves:
            return self._peer.reason("cannot-move")
        return None

    # `Feature`, where these methods are described.

    def refuse_connection(self, name: str) -> bool:
        volume, extra = self._volume, self._volume.extra
        if any(name == each.name for each in volume.others()):
            return False
        if extra is not None and extra.name == name and self.wants_extra:
            return False
        volume.outbox.drop.append((name, "it is not the peer now", Ending.CHOSEN))
        return True

    def refuse_decision(self, peer: Peer, decision: Decision) -> bool:
        if peer is not self._extra:
            return False
        if self._volume.record.move_generation:
            self._on_leaving_node_met(peer, decision)
            return True
        self._objection = newcomers.objection(peer, decision)
        if self._objection is not None:
            newcomers.refuse(peer, self._objection)
        return self._objection is not None

    def _on_leaving_node_met(self, left: Peer, decision: Decision) -> None:
        theirs, record = left.their_hello, self._volume.record
        assert theirs is not None
        if self._is_undecided and decision.action is not Action.REFUSE and not theirs.fresh:
            relation = lineage.relate(record.lineage, theirs.lineage)
            self._is_overtaken = relation is lineage.Relation.FORKED
        left.drop(f"{self._peer.name} takes its place")

    def on_frame(self, peer: Peer, frame: Frame) -> None:
        if frame[0] is Type.RETIRE:
            newcomers.on_retire(peer)
        elif not self._wiring.on_retire_stored(peer):
            self._on_retire_stored(peer)

    def on_goodbye(self, peer: Peer) -> None:
        if peer.absence.refusal_code == newcomers.RETIRED:
            make_way(self._volume)

    def tick(self) -> None:
        if succession.replaced_node(self._volume):
            self._roles.review_return(self._peer)

    def status_fields(self) -> dict[str, Any]:
        return {"move": self.status()}

    @property
    def prevents_dozing(self) -> bool:
        return self.needs_poll

    @property
    def needs_poll(self) -> bool:
        return self._extra is not None

    def poll(self) -> None:
        volume, extra = self._volume, self._volume.extra
        assert extra is not None
        if volume.record.move_generation:
            self._settle(extra)
            return
        if extra.connected and not self.wants_extra:
            extra.drop("the move does not continue now")
        self._replace_unlisted_zeroes(extra)
        self._replace_unproven_zeroes(extra)
        self._revisit_lost(extra)
        if self._procedure.is_running:
            if self._why_no_swap(extra) is not None:
                self._call_off()
        elif _is_copied(extra) and volume.now >= self._retry_at_s and not self._why_no_swap(extra):
            if self._zeroes.are_known_to(extra):
                self._procedure.start(self._swap(extra))
            else:
                self._zeroes.tell(extra)
        self._procedure.advance()

    def _replace_unlisted_zeroes(self, newcomer: Peer) -> None:
        """Keep the zeroes rule: have a lost block copied again once it has left the list."""
        if self._verify.damaged is self._damaged:
            return
        self._damaged = self._verify.damaged
        if newcomer.source is not None and newcomer.source.has_lost_outside(self._damaged):
            # This marks the lost blocks dirty. The newcomer's snapshots may share the zeroes, and
            # it compares them on each new connection.
            newcomer.drop("a lost block is no longer damaged: the handshake begins anew")

    def _replace_unproven_zeroes(self, newcomer: Peer) -> None:
        """Keep the zeroes rule: before a swap, have a lost block without a digest copied again."""
        # Only a replacement gives an unreadable block a digest, so a move that waits would
        # reconnect without end.
        if not self._verify.damaged or self._why_no_swap(newcomer) is not None:
            return
        if self._zeroes.is_telling(newcomer):
            return  # that takes turns for each lost block, and each search visits them all
        if newcomer.source is not None and newcomer.source.has_lost_without_digest():
            newcomer.drop("a lost block has no digest: the handshake begins anew")

    def _revisit_lost(self, newcomer: Peer) -> None:
        """Keep the rescue rule: have the copy read a block again that both members have lost."""
        lost, source = self._volume.coverage.lost, newcomer.source
        # Without the peer, the swap does not wait, and the check after it heals such a block.
        if source is None or not self._peer.is_established or lost == self._lost:
            return
        fresh, self._lost = set(lost) - set(self._lost), lost
        given_up = source.lost_blocks
        for start, end, _ in sorted(fresh):
            is_new = not given_up.issuperset(range(start, end, BLOCK_BYTES))
            if is_new and source.may_have_sent((start, end - start)):
                source.skip(start, end - start)

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        """Tell the newcomer of a new generation, which all later frames carry."""
        volume, extra = self._volume, self._extra
        if (old.moved_to, old.move_generation) != (new.moved_to, new.move_generation):
            volume.outbox.changed = True
        if extra is None or not extra.connected or old.generation.id == new.generation.id:
            return
        if extra.phase is Phase.SOURCE and volume.is_primary:
            self._generations.announce(extra)
        else:
            extra.drop("the generation has changed: the handshake begins anew")

    # The swap.

    def _why_no_swap(self, newcomer: Peer) -> Reason | None:
        volume, peer, move = self._volume, self._peer, self._volume.placement.move
        assert move is not None
        if not _is_copied(newcomer):
            return newcomer.reason("newcomer-behind")
        if move.is_replacement and not peer.is_established:
            is_rival = peer.phase is Phase.SPLIT_BRAIN or identity.has_newer_generation(peer)
            if peer.is_member or is_rival or volume.contact.superseded:
                return volume.reason("not-alone-yet")
        elif not (peer.is_established and peer.confirmed) or peer.is_leaving:
            return peer.reason("move-needs-peer")
        elif volume.placement.is_switching:
            return volume.reason("move-awaits-switch")
        elif volume.listed:
            return volume.reason("move-needs-repair")
        elif lacking := self._snapshots.exchange.lacking_on_newcomer():
            return newcomer.reason("newcomer-lacks-snapshots", names=lacking)
        elif not volume.hooks.may_join(newcomer):
            return newcomer.reason("newcomer-forgets-marks")
        is_changing = volume.is_changing_generation and not self._is_frozen
        is_changing = is_changing or self._holder.has_command
        is_held = (
            volume.unconfirmed_peers or volume.lease.reads_wait or self._wiring.awaits_permit()
        )
        sizes = self._sizes
        is_growing = not sizes.served_bytes == volume.record.size_bytes == sizes.size_of(newcomer)
        if is_changing or is_held or is_growing or volume.full or self._snapshots.is_working:
            return reason("changing")
        return None

    def _swap(self, newcomer: Peer) -> Steps:
        volume, writes = self._volume, self._writes
        # This takes the long part of the syncs out of the clients' pause.
        yield from self._make_durable(newcomer)
        self._generations.begin_swap()
        self._is_frozen, frozen_s = True, volume.now
        yield lambda: writes.drained
        yield from self._make_durable(newcomer, frozen_s)
        if newcomer.durable_seq < newcomer.sent_seq:
            self._was_slow = True
            self._call_off()
            return
        yield lambda: writes.has_replied_to_all
        leaving = self._peer
        if leaving.is_member and self._provisional.is_possible:
            self._is_frozen = self._is_overtaken = False
            self._provisional.begin(leaving, newcomer)
            self._exchange_for(newcomer, leaving, is_provisional=True)
            return
        if leaving.is_member:
            retired = self._retired = Awaited[None]()
            until_s = volume.now + volume.timeouts.peer_timeout_s
            leaving.send(Type.RETIRE)
            yield lambda: retired() or volume.now > until_s
            if not retired():
                self._call_off()
                return
        is_released = self._retired is not None and self._retired()
        assert is_released or not leaving.is_member, "release rule: it could take over"
        self._is_frozen, self._retired = False, None
        self._exchange_for(newcomer, leaving, is_provisional=False)

    def _make_durable(self, newcomer: Peer, frozen_s: float | None = None) -> Steps:
        """Sync all replicas. While clients are held, give up on a newcomer that takes longer."""
        volume, wanted = self._volume, newcomer.sent_seq
        newcomer.ask_sync()
        synced: Awaited[None] = Awaited()
        self._writes.barrier(Waiter.ROLE, synced.end)
        yield synced
        if frozen_s is None:
            yield lambda: newcomer.durable_seq >= wanted
            return
        until_s = volume.now + max(NEWCOMER_GRACE_S, volume.now - frozen_s)
        yield (
            lambda: (
                newcomer.durable_seq >= wanted
                or (volume.now > until_s and self._writes.pending > 0)
            )
        )

    def _on_retire_stored(self, peer: Peer) -> None:
        """Handle RETIRE_STORED. Raises `PeerError`."""
        if self._retired is None or peer is not self._peer:
            raise PeerError("RETIRE_STORED: nothing was asked")
        self._retired.end()

    def _exchange_for(self, newcomer: Peer, leaving: Peer, *, is_provisional: bool) -> None:
        volume = self._volume
        if leaving.is_member:
            # The connection stays open for the GOODBYE.
            volume.hooks.on_peer_dropped(leaving, f"{newcomer.name} takes its place", False)
        else:
            leaving.drop(f"{newcomer.name} takes its place")
        leaving.mark_intents_in(volume.maps.dirty[leaving.name], hot=False)
        self._change_places()
        self._generations.swap(newcomer, leaving, is_provisional=is_provisional)

    def _change_places(self) -> None:
        self._volume.swap_peer_and_extra()
        self._wiring.on_peer_changed(self._peer)

    def _call_off(self) -> None:
        """End a swap that has not created its generation."""
        volume = self._volume
        self._procedure.abort()
        if not self._is_frozen:
            return
        if self._retired is not None or self._peer.is_leaving:
            self._peer.drop("the swap is called off: a handshake takes its release back")
        self._is_frozen, self._retired = False, None
        self._retry_at_s = volume.now + self._retry_s
        self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)
        self._generations.abort_swap()

    # After the swap, until it is known whether the newcomer has stored its join.

    def _settle(self, left: Peer) -> None:
        volume, newcomer, record = self._volume, self._peer, self._volume.record
        theirs = newcomer.their_hello
        shown = [] if theirs is None else [entry.id for entry in theirs.lineage]
        has_joined = newcomer.is_established or record.move_generation in shown
        if self._is_overtaken and self._is_undecided and not record.source_generation:
            self._follow_leaving_node(left)
        elif has_joined and not volume.is_provisional:
            volume.emit("REPLICA_MOVED", former=left.name, peer=newcomer.name)
            self._dismiss(left)
        elif self._process_pause.may_be_replaced:
            self._roles.step_down(f"it was paused in a move, and {left.name} may be primary")
        elif not self._is_steady():
            return
        elif newcomer.node_id not in identity.possibly_newer(record) and not volume.is_provisional:
            if not self._writes.replies.marked_ahead:
                self._go_back(left, record)
        elif (before := self._before_unseen_swap(newcomer)) is not None:
            self._go_back(left, record.start_generation(before))

    def _follow_leaving_node(self, left: Peer) -> None:
        """Drop the provisional generations, and meet the leaving node as the peer."""
        volume = self._volume
        if volume.is_primary and not volume.is_changing_generation:
            self._roles.step_down(f"{left.name} has taken over during the swap of a move")
        elif not volume.is_primary and self._is_steady():
            self._is_overtaken = False
            entries = volume.record.lineage
            before = entries[len(lineage.provisional(entries)) :]
            self._go_back(left, volume.record.start_generation(before))

    def _is_steady(self) -> bool:
        volume = self._volume
        is_changing = volume.is_changing_generation or volume.is_changing_role or volume.failed
        is_stored = volume.record.lineage == volume.commits.stored.lineage
        is_held = volume.unconfirmed_peers or self._wiring.awaits_permit()
        return is_stored and not (is_changing or is_held)

    def _before_unseen_swap(self, newcomer: Peer) -> lineage.Lineage | None:
        """Return the lineage without the swap, if no client and no other node knows of that."""
        volume, record, theirs = self._volume, self._volume.record, newcomer.their_hello
        if volume.is_primary or theirs is None or newcomer.phase not in _UNANNOUNCED:
            return None
        before = record.lineage[len(lineage.since(record.lineage, record.move_generation)) + 1 :]
        if not before or lineage.answered_since(record.lineage, before[0].id):
            return None
        is_older = theirs.fresh or any(entry.id == theirs.lineage[0].id for entry in before)
        return before if is_older and theirs.node_id == newcomer.node_id else None

    def _go_back(self, left: Peer, record: VolumeRecord) -> None:
        volume, newcomer = self._volume, self._peer
        assert newcomer.node_id not in identity.possibly_newer(record), "return rule: it may serve"
        newcomer.drop(f"{left.name} is the peer again")
        left.drop("the handshake begins anew")
        volume.outbox.drop.append((left.name, "the handshake begins anew", Ending.CHOSEN))
        volume.change_record(record.forget_move())
        volume.set_base(newcomer.name, 0)
        volume.commits.request(with_maps=True)
        self._change_places()
        self._retry_at_s = volume.now + RETRY_S
        volume.emit("MOVE_SET_BACK", newcomer=newcomer.name, peer=left.name)

    # Status.

    def status(self, link_why: str = "") -> dict[str, Any] | None:
        """Return the `move` object. `link_why` says why the newcomer is not connected."""
        volume, move, extra = self._volume, self._volume.placement.move, self._volume.extra
        if move is None:
            return None
        stored, progress = volume.commits.stored, None
        state, why = "waiting", quoted()
        if move.is_swapped_in(stored) and not stored.move_generation:
            state = "done"
        elif extra is None or move.is_swapped_in(stored) or move.is_swapped_in(volume.record):
            why = volume.reason("join-unconfirmed", peer=move.newcomer)
        elif move.is_cancelled:
            state = "cancelled"
        elif (cause := self._why_no_copy()) is not None:
            why = cause
        elif extra.phase is not Phase.SOURCE or extra.source is None:
            why = self._objection or _why_away(extra, link_why)
        else:
            remaining_bytes = extra.source.remaining_bytes
            progress = extra.progress.forecast(remaining_bytes, volume.now) | {
                # Earlier connections have copied a part, which this one's progress does not count.
                "done_bytes": max(0, volume.size_bytes - remaining_bytes),
                "rate_limit_bytes_per_s": volume.throttle.limit(extra.status.throttle),
            }
            cause = self._why_no_swap(extra) if _is_copied(extra) else None
            if cause is None and _is_copied(extra) and not self._zeroes.are_known_to(extra):
                cause = extra.reason("newcomer-records-loss")
            if cause is None or cause.name == "newcomer-lacks-snapshots":
                state = "copying"
            why = cause or (extra.reason("newcomer-slow") if self._was_slow else why)
        names = {"from": move.leaving, "to": move.newcomer}
        return names | {"state": state, "why": why.why, "progress": progress}


def _is_copied(newcomer: Peer) -> bool:
    return newcomer.source is not None and newcomer.source.is_complete


def _why_away(newcomer: Peer, link_why: str) -> Reason:
    if newcomer.absence.refusal:
        return newcomer.reason("peer-refuses", refusal=newcomer.absence.refusal)
    return quoted(link_why) if link_why else newcomer.reason("away")
