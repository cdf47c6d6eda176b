"""The holder: the one node whose device may use the volume. See docs/internals/holder.md.

The holder rule: the primary closes its clients and drains their requests, stores a generation with
the new holder on every member, and only then grants. The mark is part of the lineage, so every
replica that can be promoted has it.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

from repl.core.holder.state import HolderState
from repl.core.membership.generations import Generations
from repl.core.model.holder import Hold, Ticket
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.state.feature import Feature, PollTime
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.fences import FENCED
from repl.messages.wording.reasons import reason

#: A change gives up after this long, as on a primary that may not continue without its peer.
CHANGE_S_MAX: Final = 20.0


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

    def judge_client(self, ticket: Ticket | None) -> Verdict:
        """Return whether a new connection may be served. Only a holder's device has a ticket.

        HOLD_LOST is final. Only a primary that is sure of its role says it.
        """
        volume, record = self._volume, self._volume.record
        hold = record.hold
        if ticket is None:
            return self._held() if hold.node else granted()
        if not volume.is_primary or volume.failed:
            return refused("NOT_PRIMARY", volume.reason("holder-on-primary"))
        if self.state.is_changing or volume.is_changing_role:
            return refused("VOLUME_BUSY", reason("changing"))
        is_older = record.generation.counter < ticket.counter or hold.number < ticket.hold.number
        # The lease lapses at rest. The holder may connect then, and its first read waits for one.
        is_current = hold == ticket.hold and record.volume_id == ticket.volume_id and not is_older
        is_rested = not (volume.lease.is_lacking or volume.unconfirmed_peers)
        if not (self._is_sure() or (is_current and is_rested)):
            return refused("VOLUME_BUSY", reason("changing"))
        if is_older or record.volume_id != ticket.volume_id:
            return refused("HOLD_LOST", volume.reason("hold-older"))
        if hold == ticket.hold and hold.node:
            return refused("VOLUME_BUSY", reason("changing")) if volume.is_withheld else granted()
        if hold.node:
            return refused("HOLD_LOST", volume.reason("hold-taken", holder=hold.node))
        return refused("HOLD_LOST", volume.reason("hold-ended"))

    def acquire(
        self, number: int, node: str, force: bool, stale: int, clients: tuple[str, ...]
    ) -> None:
        """Make a node the holder. It keeps a number that it has, unless that is `stale`."""
        volume, verdict = self._volume, self._judge()
        hold = volume.record.hold
        if verdict.ok and self._rollback.is_standby:
            verdict = refused("IS_STANDBY", volume.reason("is-standby"))
        if verdict.ok and hold.node not in ("", node) and not force:
            verdict = self._held()
        if verdict.ok and stale and not (hold.node or force):
            # A request that was delayed past a release must not undo that.
            verdict = refused("HOLD_LOST", volume.reason("hold-ended"))
        if verdict.ok and clients and not (hold.node or force):
            verdict = refused("VOLUME_HELD", volume.reason("used-by-clients", names=list(clients)))
        if not verdict.ok:
            volume.answer(number, verdict)
        elif hold.node == node and hold.number != stale:
            self._start(number, hold)
        else:
            self._start(number, Hold(node, max(hold.number, volume.record.voided_holder) + 1))

    def release(self, number: int, node: str, only: int) -> None:
        """End the hold of a node, if it has one. With `only`, it must have that number."""
        if not (verdict := self._judge()).ok:
            self._volume.answer(number, verdict)
            return
        hold = self._volume.record.hold
        is_meant = hold.node == node and only in (0, hold.number)
        self._start(number, Hold("", hold.number) if is_meant else hold)

    def fence(self, number: int, volume_id: int, meant: Hold) -> None:
        """Put a fence in the place of a hold. A grant confirms that its node holds nothing."""
        volume, verdict = self._volume, self._judge()
        wanted = volume.record.hold.after_fence(meant)
        if not verdict.ok:
            volume.answer(number, verdict)
        elif wanted is None or volume_id != volume.record.volume_id:
            why = volume.reason("fence-outdated", holder=meant.node)
            volume.answer(number, refused("FENCE_OUTDATED", why))
        else:
            above = max(wanted.number, volume.record.voided_holder + 1)
            is_new = wanted != volume.record.hold
            self._start(number, Hold(wanted.node, above) if is_new else wanted)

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
        volume, holder = self._volume, self._volume.record.hold.node
        if holder.startswith(FENCED):
            return refused(
                "VOLUME_HELD", volume.reason("held-fenced", holder=holder[len(FENCED) :])
            )
        return refused("VOLUME_HELD", volume.reason("held", holder=holder))

    def _is_sure(self) -> bool:
        """Return whether no other node can have become primary unnoticed."""
        return not (self._volume.unconfirmed_peers or self._volume.lease.reads_wait)

    def _start(self, number: int, wanted: Hold) -> None:
        volume = self._volume
        self._number, self._until_s = number, volume.now + CHANGE_S_MAX
        self.state.has_command = True
        volume.hooks.ask_for_polls()
        self._procedure.start(self._change(wanted))
        if wanted != volume.record.hold:
            self._keep_clients_out(True)
            volume.outbox.abandon_clients = True

    def _keep_clients_out(self, is_changing: bool) -> None:
        self.state.is_changing, self._volume.outbox.changed = is_changing, True
        self._rollback.update()

    def _change(self, wanted: Hold) -> Steps:
        """Store the hold everywhere. A repeated command also confirms an interrupted one."""
        volume, writes, generations = self._volume, self._writes, self._generations
        former = volume.record.hold
        if wanted != former:
            yield lambda: writes.drained and not writes.pending
        while volume.record.hold != wanted:
            yield self._rollback.flush()
            since_s = volume.now
            if not generations.may_renew:
                yield lambda: volume.now > since_s  # noqa: B023
            elif old := [peer for peer in volume.members() if not _knows_holders(peer)]:
                self._stop(refused("PEER_TOO_OLD", old[0].reason("keeps-no-holders")))
                return
            else:
                assert writes.drained, "holder rule: a request of the former holder is left"
                renewed: Awaited[None] = Awaited()
                current = volume.record.generation
                generations.renew(current.rollback_to, current.standby, renewed.end, wanted)
                yield renewed
        # A flush ends when each member has stored the generation, or has been removed.
        yield self._rollback.flush()
        yield self._try_to_make_final
        assert volume.commits.stored.hold == wanted, "holder rule: granted before it is stored"
        if wanted.node and wanted != former:
            volume.emit("HOLDER_CHANGED", holder=wanted.node, number=wanted.number)
        elif wanted != former:
            volume.emit("HOLDER_RELEASED", holder=former.node, number=former.number)
        self._stop(granted())

    def _try_to_make_final(self) -> bool:
        """Take the next step that bars a rewind of the generation. Return whether it is barred."""
        volume, writes = self._volume, self._writes
        if volume.is_changing_generation or not self._is_sure() or writes.mark_removals_pending:
            return False
        if not volume.record.alone:
            return True
        if not volume.record.generation.answered:
            writes.mark_answered()
        if volume.commits.stored.generation != volume.record.generation:
            return False
        writes.make_mark_final()
        return True

    def _stop(self, verdict: Verdict) -> None:
        number, self._number = self._number, 0
        self._volume.answer(number, verdict)

    # `Feature`, where these methods are described.

    def status_fields(self) -> dict[str, Any]:
        hold = self._volume.record.hold
        return {"holder": {"node": hold.node, "number": hold.number} if hold.node else None}

    def prevents_join(self, peer: Peer) -> bool:
        return bool(self._volume.record.hold.node) and not _knows_holders(peer)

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
            self._keep_clients_out(False)


def _knows_holders(peer: Peer) -> bool:
    """Return whether the peer's release keeps the holder of a generation. An older one drops it."""
    return peer.their_hello is not None and peer.their_hello.voided_holder is not None
