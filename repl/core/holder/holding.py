"""The holder: the node whose device may use the volume. See docs/internals/holder.md.

The holder rule: the primary closes its clients and drains their requests, stores a generation with
the new holder on every member, and only then grants. The mark is part of the lineage, so every
replica that can be promoted has it.

The migration rule: a second node may hold the volume beside the first. When one of the two comes or
goes, only its connections are closed. The other's requests wait while the generation is stored.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

from repl.core.holder.state import HolderState
from repl.core.membership.generations import Generations
from repl.core.model.holder import Dismissal, Hold, Holds, Ticket
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.state.feature import Feature, PollTime
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.fences import FENCED
from repl.messages.wording.reasons import reason

#: A change gives up after this long, as on a primary that may not continue without its peer.
CHANGE_S_MAX: Final = 20.0
#: The reason for which the requests of the holder that stays are held.
_FREEZE: Final = "a holder comes or goes"


class Rollbacks(Protocol):
    """What a change of holder needs of `Rollback`. The two exclude each other."""

    @property
    def is_unfinished(self) -> bool: ...
    @property
    def is_standby(self) -> bool: ...
    def update(self) -> None: ...
    def flush(self) -> Awaited[None]: ...


class Holding(Feature):
    """The change of holder that is in progress, if any, and the admission of clients."""

    poll_time = PollTime.AFTER_PEERS

    def __init__(
        self,
        volume: VolumeState,
        state: HolderState,
        writes: ClientWrites,
        generations: Generations,
        rollback: Rollbacks,
    ) -> None:
        self._volume = volume
        self.state = state
        self._writes = writes
        self._generations = generations
        self._rollback = rollback
        self._procedure = Procedure()
        self._number = 0
        self._until_s = 0.0
        #: The holder that is being shut out beside one that stays, and the data path's report.
        self._dismissal: Dismissal | None = None
        self._is_dismissed = False

    def judge_client(self, ticket: Ticket | None) -> Verdict:
        """Return whether a new connection may be served. Only a holder's device has a ticket.

        HOLD_LOST is final. Only a primary that is sure of its role says it.
        """
        volume = self._volume
        record = volume.record
        holds = record.holds
        if ticket is None:
            return self._held() if holds.current else granted()
        if not volume.is_primary or volume.failed:
            return refused("NOT_PRIMARY", volume.reason("holder-on-primary"))
        is_leaving = self._dismissal is not None and self._dismissal.node == ticket.hold.node
        if self.state.is_changing or is_leaving or volume.is_changing_role:
            return refused("VOLUME_BUSY", reason("changing"))
        is_older = (
            record.generation.counter < ticket.counter or holds.last_number < ticket.hold.number
        )
        is_held = ticket.hold in holds.current
        # The lease lapses at rest. The holder may connect then, and its first read waits for one.
        is_current = is_held and record.volume_id == ticket.volume_id and not is_older
        is_rested = not (volume.lease.is_lacking or volume.unconfirmed_peers)
        if not (self._is_sure() or (is_current and is_rested)):
            return refused("VOLUME_BUSY", reason("changing"))
        if is_older or record.volume_id != ticket.volume_id:
            return refused("HOLD_LOST", volume.reason("hold-older"))
        if is_held:
            is_ready = ticket.hold in volume.commits.stored.holds.current and not volume.is_withheld
            return granted() if is_ready else refused("VOLUME_BUSY", reason("changing"))
        if holds.current:
            return refused("HOLD_LOST", volume.reason("hold-taken", holder=holds.nodes[-1]))
        return refused("HOLD_LOST", volume.reason("hold-ended"))

    def acquire(
        self, number: int, node: str, force: bool, stale: int, clients: tuple[str, ...]
    ) -> None:
        """Make a node the only holder. It keeps a number that it has, unless that is `stale`."""
        volume = self._volume
        verdict = self._judge()
        holds = volume.record.holds
        if verdict.ok and self._rollback.is_standby:
            verdict = refused("IS_STANDBY", volume.reason("is-standby"))
        # That includes one of two holders: after a crash it would start a guest that has left it.
        if verdict.ok and holds.without(node).current and not force:
            verdict = self._held()
        if verdict.ok and stale and not (holds.current or force):
            # A request that was delayed past a release must not undo that.
            verdict = refused("HOLD_LOST", volume.reason("hold-ended"))
        if verdict.ok and clients and not (holds.current or force):
            verdict = refused("VOLUME_HELD", volume.reason("used-by-clients", names=list(clients)))
        if verdict.ok:
            self._start(number, self._with_hold_of(node, stale, holds.keeping(node)))
        else:
            volume.answer(number, verdict)

    def acquire_beside(self, number: int, node: str, beside: str, stale: int) -> None:
        """Let a node hold the volume together with `beside`, which must be the only other holder.

        The node keeps a number that it has, unless that is `stale`.
        """
        volume = self._volume
        verdict = self._judge()
        holds = volume.record.holds
        others = holds.without(node).nodes
        if verdict.ok and not others:
            verdict = refused("NOT_ATTACHED", volume.reason("no-holder-to-join", holder=beside))
        if verdict.ok and others != [beside]:
            verdict = self._held()
        if verdict.ok and stale and holds.of(node) is None:
            verdict = refused("HOLD_LOST", volume.reason("hold-ended"))
        if verdict.ok:
            self._start(number, self._with_hold_of(node, stale, holds))
        else:
            volume.answer(number, verdict)

    def _with_hold_of(self, node: str, stale: int, holds: Holds) -> Holds:
        """Return `holds` with a hold of that node, whose number is not `stale`."""
        own = holds.of(node)
        if own is not None and own.number != stale:
            return holds
        return holds.without(node).adding(Hold(node, self._new_number()))

    def _new_number(self) -> int:
        record = self._volume.record
        return max(record.holds.last_number, record.voided_holder) + 1

    def release(self, number: int, node: str, only: int) -> None:
        """End the hold of a node, if it has one. With `only`, it must have that number."""
        if not (verdict := self._judge()).ok:
            self._volume.answer(number, verdict)
            return
        holds = self._volume.record.holds
        own = holds.of(node)
        is_meant = own is not None and only in (0, own.number)
        self._start(number, holds.without(node) if is_meant else holds)

    def fence(self, number: int, volume_id: int, meant: Hold) -> None:
        """Put a fence in the place of a hold. A grant confirms that its node holds nothing."""
        volume = self._volume
        verdict = self._judge()
        wanted = volume.record.holds.after_fence(meant, self._new_number())
        if not verdict.ok:
            volume.answer(number, verdict)
        elif wanted is None or volume_id != volume.record.volume_id:
            why = volume.reason("fence-outdated", holder=meant.node)
            volume.answer(number, refused("FENCE_OUTDATED", why))
        else:
            self._start(number, wanted)

    def mark(self, number: int) -> None:
        """Store a generation with a new `overwrite_id` as safely as a hold. The holds stay."""
        if (verdict := self._judge()).ok:
            self._start(number, self._volume.record.holds, must_mark=True)
        else:
            self._volume.answer(number, verdict)

    def on_dismissed(self, dismissal: Dismissal) -> None:
        """Take the data path's report that no request of the dismissed connections is left."""
        if dismissal == self._dismissal:
            self._is_dismissed = True

    def _judge(self) -> Verdict:
        volume = self._volume
        if not volume.is_primary or volume.failed:
            return refused("NOT_PRIMARY", volume.reason("holder-on-primary"))
        if self._rollback.is_unfinished:
            return refused("ROLLBACK_UNFINISHED", volume.reason("rolling-back"))
        if self.state.has_command or volume.is_changing_role:
            return refused("VOLUME_BUSY", reason("changing"))
        return granted()

    def _held(self) -> Verdict:
        volume = self._volume
        holds = volume.record.holds
        holder = holds.first.node
        if holds.second is not None:
            why = volume.reason("held-by-two", holder=holder, second=holds.second.node)
            return refused("VOLUME_HELD", why)
        if holder.startswith(FENCED):
            return refused(
                "VOLUME_HELD", volume.reason("held-fenced", holder=holder[len(FENCED) :])
            )
        return refused("VOLUME_HELD", volume.reason("held", holder=holder))

    def _is_sure(self) -> bool:
        """Return whether no other node can have become primary unnoticed."""
        volume = self._volume
        return not (volume.unconfirmed_peers or volume.lease.reads_wait or volume.is_provisional)

    def _start(self, number: int, wanted: Holds, must_mark: bool = False) -> None:
        volume = self._volume
        self._number = number
        self._until_s = volume.now + CHANGE_S_MAX
        self.state.has_command = True
        volume.hooks.ask_for_polls()
        self._procedure.start(self._change(wanted, must_mark))
        former = volume.record.holds
        if wanted == former:
            return
        leaving = [hold for hold in former.current if hold not in wanted.current]
        if len(leaving) == len(former.current):
            self._keep_clients_out(True)
            volume.outbox.abandon_clients = True
        elif leaving:
            self._is_dismissed = False
            self._dismissal = Dismissal(leaving[0].node, number)
            volume.outbox.dismissal = self._dismissal

    def _keep_clients_out(self, is_changing: bool) -> None:
        self.state.is_changing, self._volume.outbox.changed = is_changing, True
        self._rollback.update()

    def _change(self, wanted: Holds, must_mark: bool) -> Steps:
        """Store the holds everywhere. A repeated command also confirms an interrupted one."""
        volume = self._volume
        writes = self._writes
        former = volume.record.holds
        outdated_id = volume.record.generation.overwrite_id if must_mark else None
        if self.state.is_changing:
            yield lambda: writes.drained and not writes.pending
        elif self._dismissal is not None:
            yield lambda: self._is_dismissed
        while volume.record.holds != wanted or volume.record.generation.overwrite_id == outdated_id:
            if not self.state.is_changing:
                yield from self._hold_requests()
            yield self._rollback.flush()
            since_s = volume.now
            if not (self._generations.may_renew and writes.drained):
                writes.freezes.thaw(_FREEZE)
                yield lambda: volume.now > since_s  # noqa: B023
            elif not (verdict := self._judge_releases(wanted)).ok:
                self._stop(verdict)
                return
            else:
                renewed: Awaited[None] = Awaited()
                current = volume.record.generation
                self._generations.renew(
                    current.rollback_to, current.standby, renewed.end, wanted, must_mark
                )
                yield renewed
                writes.freezes.thaw(_FREEZE)
        # A flush ends when each member has stored the generation, or has been removed.
        yield self._rollback.flush()
        yield self._try_to_make_final
        assert volume.commits.stored.holds == wanted, "holder rule: granted before it is stored"
        self._emit_change(former, wanted)
        self._stop(granted())

    def _hold_requests(self) -> Steps:
        """Drain the volume for a new generation, without closing the holder that stays."""
        # These two waits keep the long part of the sync, and a busy peer, out of the pause.
        yield self._rollback.flush()
        yield lambda: self._generations.may_renew and not self._volume.full
        self._writes.freezes.freeze(_FREEZE)
        yield lambda: self._writes.drained

    def _judge_releases(self, wanted: Holds) -> Verdict:
        """Refuse if another replica runs a release that would not store these holds."""
        volume = self._volume
        for peer in volume.members():
            if not _knows_holders(peer):
                return refused("PEER_TOO_OLD", peer.reason("keeps-no-holders"))
        if wanted.second is not None:
            for peer in volume.peers_and_extra():
                if peer.their_hello is not None and not _shares_holds(peer):
                    return refused("PEER_TOO_OLD", peer.reason("keeps-one-holder"))
        return granted()

    def _emit_change(self, former: Holds, wanted: Holds) -> None:
        new = [hold for hold in wanted.current if hold not in former.current]
        ended = [hold for hold in former.current if hold not in wanted.current]
        if new:
            self._volume.emit("HOLDER_CHANGED", holder=new[0].node, number=new[0].number)
        elif ended:
            self._volume.emit("HOLDER_RELEASED", holder=ended[0].node, number=ended[0].number)

    def _try_to_make_final(self) -> bool:
        """Take the next step that bars a rewind of the generation. Return whether it is barred."""
        volume = self._volume
        replies = self._writes.replies
        if volume.is_changing_generation or not self._is_sure() or replies.mark_removals_pending:
            return False
        if not volume.record.alone:
            return True
        if not volume.record.generation.answered:
            replies.mark_answered()
        if volume.commits.stored.generation != volume.record.generation:
            return False
        replies.make_mark_final()
        return True

    def _stop(self, verdict: Verdict) -> None:
        number, self._number = self._number, 0
        self._volume.answer(number, verdict)

    # `Feature`, where these methods are described.

    def status_fields(self) -> dict[str, Any]:
        record = self._volume.record
        holds = record.holds
        fields: dict[str, Any] = {
            "holder": _described(holds.first) if holds.current else None,
            "second_holder": None,
            "has_migrated": holds.was_shared and holds.second is None,
        }
        if holds.second is not None:
            since_s = min(
                entry.made_at_s
                for entry in record.lineage
                if entry.holder_number == holds.last_number
            )
            fields["second_holder"] = _described(holds.second) | {"since_s": since_s}
        return fields

    def prevents_join(self, peer: Peer) -> bool:
        holds = self._volume.record.holds
        if holds.needs_new_marks:
            return not _shares_holds(peer)
        return bool(holds.current) and not _knows_holders(peer)

    @property
    def prevents_rest(self) -> bool:
        return self.state.has_command

    @property
    def needs_poll(self) -> bool:
        return self.state.has_command

    def poll(self) -> None:
        volume = self._volume
        may_go_on = volume.is_primary and not (volume.is_changing_role or volume.failed)
        if self._procedure.is_running and (not may_go_on or volume.now > self._until_s):
            self._procedure.abort()
            self._stop(refused("VOLUME_BUSY", volume.reason("holder-interrupted")))
        self._procedure.advance()
        # An aborted change may still be storing its generation.
        if not (self._procedure.is_running or (volume.is_changing_generation and may_go_on)):
            self.state.has_command = False
            self._dismissal = None
            self._keep_clients_out(False)
            self._writes.freezes.thaw(_FREEZE)


def _knows_holders(peer: Peer) -> bool:
    """Return whether the peer's release keeps the holder of a generation. An older one drops it."""
    return peer.their_hello is not None and peer.their_hello.voided_holder is not None


def _shares_holds(peer: Peer) -> bool:
    """Return whether the peer's release keeps a second holder, and the number of the first."""
    return peer.their_hello is not None and peer.their_hello.shares_holds


def _described(hold: Hold) -> dict[str, Any]:
    return {"node": hold.node, "number": hold.number}
