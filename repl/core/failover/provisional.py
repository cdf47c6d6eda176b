"""Replacing the secondary without a moment in which no node could take over.

The primary first stores a provisional generation with the successor. The former member and the
successor may then both claim, and the arbiter lets at most one of them win. No client is served
until the former member is ruled out. The provisional rule is in `docs/internals/failover.md`.
"""

from __future__ import annotations

from typing import Any, Final

from repl.core.failover.register import RegisterArbiter
from repl.core.handshake.decision import Action, Decision
from repl.core.handshake.hello import Hello
from repl.core.membership import former_member
from repl.core.membership.generations import Generations
from repl.core.membership.roles import Roles
from repl.core.model import lineage
from repl.core.model.lineage import Lineage
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Ending
from repl.core.replication.writes import ClientWrites
from repl.core.state.feature import Feature, PollTime
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields
from repl.messages.wording.reasons import Reason

#: If the arbiter has not recorded the swap after this time, the primary asks the former member.
ASK_AFTER_S: Final = 0.5
_FREEZE: Final = "the former member may take over"


class Provisional(Feature):
    """The provisional generation, if there is one. `arbiter` is None unless the engine is etcd."""

    poll_time = PollTime.BEFORE_PEERS

    def __init__(
        self,
        volume: VolumeState,
        writes: ClientWrites,
        generations: Generations,
        roles: Roles,
        arbiter: RegisterArbiter | None,
    ) -> None:
        self._volume = volume
        self._freezes = writes.freezes
        self._generations = generations
        self._roles = roles
        self._arbiter = arbiter
        self._since_s = volume.now
        #: The connection that the former member had at the swap is still open, but carries nothing.
        self._is_line_open = False
        self._has_asked_arbiter = False
        #: The connection on which the successor was last told that the former member is ruled out.
        self._told_on: tuple[str, int] | None = None

    @property
    def is_possible(self) -> bool:
        """Whether a swap can be provisional now. Otherwise the secondary must store a release."""
        arbiter = self._arbiter
        return arbiter is not None and arbiter.may_arm_others and self._volume.do_all_keep_new_rules

    def begin(self, former: Peer, successor: Peer) -> None:
        """Prepare a provisional generation, which the caller must create in this turn."""
        assert self._arbiter is not None and self.is_possible
        self._hold_clients()
        self._is_line_open = True
        self._has_asked_arbiter = False
        successor.send_status(self._arbiter.arming_for_successor().to_frame())
        self._volume.hooks.on_peer_dropped(former, f"{successor.name} takes its place", False)

    def _hold_clients(self) -> None:
        if not self.needs_poll:
            self._since_s = self._volume.now
        self._freezes.freeze(_FREEZE)
        self._volume.hooks.ask_for_polls()

    # `Feature`, where these methods are described.

    def on_opened(self) -> None:
        if self._volume.is_provisional:
            self._hold_clients()

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        if self._volume.is_provisional:
            self._hold_clients()

    @property
    def needs_poll(self) -> bool:
        return _FREEZE in self._freezes.reasons

    @property
    def prevents_dozing(self) -> bool:
        return self.needs_poll and self._volume.is_primary

    def poll(self) -> None:
        volume = self._volume
        if volume.is_changing_generation:
            return
        if not volume.is_provisional:
            self._end()
            return
        entries = lineage.provisional(volume.record.lineage)
        if self._is_recorded(entries):
            former_member.rule_out(volume)
        if volume.is_primary and former_member.is_overtaken(volume):
            self._roles.step_down("another node has taken over during a change of the secondary")
        elif former_member.is_asked_here(volume):
            self._seek_evidence()
        elif entries and self._generations.may_renew:
            current = volume.record.generation
            self._generations.renew(current.rollback_to, current.standby, lambda: None)
        elif entries and not volume.is_primary and not former_member.may_take_over(volume):
            self._tell_successor(entries[-1].id)

    def _tell_successor(self, swap_id: int) -> None:
        """Pass the outcome on. Only a primary ends the swap, and this node may stand back."""
        for member in self._volume.established_members():
            connection = (member.name, member.connection_number)
            if member.is_in_sync and connection != self._told_on:
                self._told_on = connection
                member.send_status({"decided_swap": swap_id})

    def on_status(self, peer: Peer, fields: Fields) -> None:
        entries = lineage.provisional(self._volume.record.lineage)
        swap_id = fields.number("decided_swap") if fields.has("decided_swap") else 0
        if entries and swap_id == entries[-1].id:
            former_member.rule_out(self._volume)

    def _end(self) -> None:
        # A move closes that connection itself, with the news that the replica is retired.
        if self._volume.third is not None:
            self._close_line()
        self._is_line_open = False
        self._told_on = None
        self._freezes.thaw(_FREEZE)

    def _close_line(self) -> None:
        """Close the former member's old connection, so that it dials again."""
        extra = self._volume.extra
        if self._is_line_open and extra is not None and not extra.connected:
            self._volume.outbox.drop.append((extra.name, self._news.why, Ending.CHOSEN))
        self._is_line_open = False

    # The evidence: the arbiter's record, or the former member's word.

    def _is_recorded(self, entries: Lineage) -> bool:
        recorded = self._volume.contact.recorded
        if recorded is None or self._arbiter is None or not self._arbiter.is_log_checked:
            return False
        return any(entry.id == recorded.id for entry in entries)

    @property
    def _has_successor_joined(self) -> bool:
        """Whether the new pair could serve, so that the former member is no longer needed."""
        volume = self._volume
        is_whole = not (volume.failed or volume.record.inconsistent)
        return is_whole and all(member.is_in_sync for member in volume.members())

    def _seek_evidence(self) -> None:
        volume = self._volume
        if not self._has_successor_joined:
            return
        if self._arbiter is not None and not self._has_asked_arbiter:
            self._has_asked_arbiter = True
            self._arbiter.refresh()
        if volume.now - self._since_s >= ASK_AFTER_S:
            self._close_line()

    @property
    def _news(self) -> Reason:
        return self._volume.reason("member-replaced")

    def hello_fields(self) -> dict[str, Any]:
        is_due = former_member.is_asked_here(self._volume) and self._has_successor_joined
        return {"dismisses_former": is_due}

    def on_hello(self, peer: Peer, theirs: Hello) -> None:
        """On the former member: store `outdated` if the primary asks for that."""
        record = self._volume.record
        is_meant = _is_former_member(theirs.lineage, record.node_id, record.lineage)
        if theirs.dismisses_former and is_meant and not record.outdated:
            make_way(self._volume)

    def refuse_decision(self, peer: Peer, decision: Decision) -> bool:
        """Take the former member's word from its HELLO. A resync would end its right too soon."""
        volume, theirs = self._volume, peer.their_hello
        assert theirs is not None
        if not (peer.is_extra and former_member.is_asked_here(volume)):
            return False
        is_as_left = _is_former_member(volume.record.lineage, theirs.node_id, theirs.lineage)
        if decision.action is Action.REFUSE or not is_as_left:
            return False
        if theirs.outdated or theirs.inconsistent:
            former_member.rule_out(volume)
            return False
        if peer is volume.third and not volume.is_primary:
            return False  # `Third` declines it too, and notes for the advice that this node runs
        peer.drop(self._news.why)
        return True

    # Status.

    @property
    def _is_last_obstacle(self) -> bool:
        """Whether this node has made the swap, and could be promoted but for the former member."""
        volume = self._volume
        is_asked = former_member.is_asked_here(volume) and not former_member.is_overtaken(volume)
        return is_asked and bool(volume.members()) and self._has_successor_joined

    def situation(self) -> list[Reason]:
        """Return why clients wait, once that takes longer than an ordinary swap."""
        volume = self._volume
        if not former_member.may_take_over(volume):
            return []
        if not (volume.is_primary or self._is_last_obstacle):
            return []
        if volume.now - self._since_s < 2 * ASK_AFTER_S:
            return []
        return [volume.reason("awaits-former-member", former=former_member.name(volume))]


def _is_former_member(swapped: Lineage, node_id: int, its_lineage: Lineage) -> bool:
    """Return whether `swapped` has replaced this node, which is still in the swap's parent."""
    entries = lineage.provisional(swapped)
    if not (entries and its_lineage) or entries[0].former != node_id:
        return False
    return any(parent.id == its_lineage[0].id for parent in swapped[len(entries) :][:1])


def make_way(volume: VolumeState) -> None:
    """Store that another replica has taken this secondary's place."""
    if not (volume.is_primary or volume.is_changing_role or volume.is_changing_generation):
        volume.change_record(volume.record.mark_outdated())
