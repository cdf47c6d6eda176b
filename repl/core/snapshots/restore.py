"""Restoring a backup onto a volume, as one change that is either whole or undone.

The restore-mark rule: a restore writes only while a stored generation names a snapshot to roll back
to. Only its end removes that mark. So whatever interrupts it, the rollback rule brings the old data
back before a client is served.

The bookmark rule: a volume gets the snapshot of its restored data only once no member has that
mark. Its bookmark counts as proof of the restore, and would outlast the rollback.

The standby rule: while the current generation has `standby`, no client is served from the backing,
and only a restore that knows this very text may change it.
"""

from __future__ import annotations

from typing import Final

from repl.core.membership.generations import Generations
from repl.core.model.outbox import Op, WriteKind
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.snapshot_index import RESTORED, ROLLBACK
from repl.core.model.states import ChangeKind
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.snapshots.cuts import CutOrder, Cuts
from repl.core.snapshots.exchange import Exchange
from repl.core.snapshots.rollback import Rollback
from repl.core.snapshots.state import SnapshotState
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason, reason

#: How long a restore that has begun waits for its writer to connect.
CONNECT_S: Final = 30.0


class Restore:
    """The restore of one volume. Its writer calls `begin`, `allow_writes`, `write` and `finish`."""

    def __init__(
        self,
        volume: VolumeState,
        state: SnapshotState,
        writes: ClientWrites,
        generations: Generations,
        exchange: Exchange,
        cuts: Cuts,
        rollback: Rollback,
    ) -> None:
        self._volume = volume
        self._state = state
        self._writes = writes
        self._generations = generations
        self._exchange = exchange
        self._cuts = cuts
        self._rollback = rollback
        self._procedure = Procedure()
        #: A random number that names the restore which is under way, or 0.
        self.id = 0
        #: The command that waits for the present step, or 0.
        self._number = 0
        self._undo_name = ""
        #: Until then the writer may connect; None once it has.
        self._connects_by_s: float | None = None
        self._may_write = self._is_ending = False
        #: Why the restore is interrupted, until it has let go of the volume.
        self._cause: Reason | None = None

    @property
    def is_running(self) -> bool:
        """Whether a step has not ended."""
        return self._procedure.is_running or self._cause is not None

    # The writer's steps.

    def begin(self, number: int, undo_name: str, standby: str) -> None:
        """Keep clients out, and take the snapshot of the present data.

        The caller must first check that the volume has no client. `standby` is what it has read
        from the generation.
        """
        volume = self._volume
        undo_name = self._rollback.unused(undo_name)
        if not (verdict := self.judge(undo_name, standby)).ok:
            volume.answer(number, verdict)
            return
        self.id, self._undo_name = volume.random_id(), undo_name
        self._rollback.hold()
        volume.outbox.abandon_clients = True  # any that has connected since the caller's check
        self._run(number, self._begin())

    def judge(self, undo_name: str, standby: str) -> Verdict:
        """Return whether `begin` would accept these arguments now."""
        if not (verdict := self._rollback.judge()).ok:
            return verdict
        if standby != self._rollback.standby:
            return standby_refusal(self._volume, self._state)
        return self._cuts.judge(self._rollback.unused(undo_name), ROLLBACK)

    def _begin(self) -> Steps:
        taken: Awaited[Verdict] = Awaited()
        self._cuts.take(CutOrder(self._undo_name, ROLLBACK, taken.set))
        yield taken
        if not taken.value.ok:
            self._end(taken.value)
            return
        self._connects_by_s = self._volume.now + CONNECT_S
        self._answer(granted(reason("restore-begun", undo=self._undo_name, restore_id=self.id)))

    @property
    def expects_writer(self) -> bool:
        """Whether the writer may connect. It may do so once."""
        return self._connects_by_s is not None

    def on_connected(self) -> None:
        self._connects_by_s = None

    def allow_writes(self, number: int, restore_id: int, replaced_bytes: int) -> None:
        """Store the mark, if every member can keep that much of the present data."""
        if self._is_next(number, restore_id, not self._may_write):
            self._run(number, self._allow_writes(replaced_bytes))

    def _allow_writes(self, replaced_bytes: int) -> Steps:
        volume, undo = self._volume, self._exchange.find(self._undo_name)
        if undo is None:
            cause = volume.reason("no-such-snapshot", name=self._undo_name)
            self._end(refused("SNAPSHOT_FAILED", cause))
            return
        if (refusal := self._rollback.refusal_of_members(undo, replaced_bytes)) is not None:
            self._end(refusal)
            return
        # A rollback that is stuck keeps its mark, because the present data is not whole.
        target_id = volume.record.generation.rollback_to or undo.id
        self._rollback.hold(target_id)
        yield from self._rollback.renew(target_id)
        self._may_write = True
        volume.emit("RESTORE_STARTED", undo=self._undo_name)
        self._answer(granted())

    def write(self, restore_id: int, op: Op, kind: WriteKind, offset: int, length: int) -> None:
        """Accept a write or a zeroing of the writer. It must be in bounds."""
        volume = self._volume
        if restore_id != self.id or not self._may_write or not self._is_leading():
            volume.outbox.forget.append(op)
            return
        assert volume.commits.stored.generation.rollback_to, "restore-mark rule: none is stored"
        self._writes.write(op, kind, offset, length, False)

    def finish(self, number: int, restore_id: int, name: str, standby: str) -> None:
        """Remove the mark, and take the snapshot `name` of the restored data.

        The writer must have had a reply to each of its writes. With a text in `standby`, the volume
        is a standby from then on.
        """
        if not self._is_next(number, restore_id, self._may_write):
            return
        peers = self._volume.established_members()
        if old := [peer for peer in peers if standby and not knows_standbys(peer)]:
            self._number = number
            self._end(refused("PEER_TOO_OLD", old[0].reason("keeps-no-standbys")))
            return
        self._may_write, self._is_ending = False, True
        self._run(number, self._finish(name, standby))

    def _finish(self, name: str, standby: str) -> Steps:
        volume = self._volume
        yield lambda: not self._writes.pending
        yield from self._rollback.renew(0, standby)
        volume.emit("RESTORE_FINISHED", name=name)
        yield self._rollback.flush()
        yield from self._take_restored(name)
        self._end(granted())

    def _take_restored(self, name: str) -> Steps:
        yield lambda: self._cuts.judge(name, RESTORED).code != "VOLUME_BUSY"
        # Without this snapshot the data is whole too. One that exists already has the same bytes.
        taken: Awaited[Verdict] = Awaited()
        self._cuts.take(CutOrder(name, RESTORED, taken.set))
        yield taken

    def on_disconnected(self, restore_id: int) -> None:
        """The writer has left. Once it has asked for the end, it is no longer needed."""
        if restore_id == self.id and not self._is_ending:
            self._interrupt(reason("restore-writer-left"))

    # A standby.

    def activate(self, number: int, followed_line: int) -> None:
        """Make a standby an ordinary volume. A restore that is under way is undone first.

        It begins a new line, whose parent is `followed_line`.
        """
        volume = self._volume
        if self.id and self._state.is_standby and not self._is_ending:
            self._interrupt(reason("restore-activated"))
        verdict = self._rollback.judge()
        if verdict.ok and not self._state.is_standby:
            verdict = standby_refusal(volume, self._state)
        if verdict.ok and self._state.is_rolling_back:
            verdict = self._rollback.refusal_of_mixture()
        if not verdict.ok:
            volume.answer(number, verdict)
            return
        self._is_ending, self._generations.followed_line = True, followed_line
        self._rollback.hold()
        self._run(number, self._activate())

    def _activate(self) -> Steps:
        yield from self._rollback.renew(0, "")
        self._volume.emit("STANDBY_ACTIVATED")
        yield self._rollback.flush()
        self._end(granted())

    def confirm_activation(self, number: int, followed: str) -> None:
        """Forget what the volume has followed, if that is still this text."""
        volume = self._volume
        if volume.is_changing_generation or volume.is_changing_role:
            volume.answer(number, refused("VOLUME_BUSY", reason("changing")))
            return
        if followed and volume.record.generation.followed == followed:
            volume.change_record(volume.record.confirm_activation())
        volume.outbox.changed = True
        volume.commits.request(lambda: volume.answer(number, granted()))

    # Shared steps.

    def _is_next(self, number: int, restore_id: int, is_in_order: bool) -> bool:
        if restore_id and restore_id == self.id and is_in_order and not self.is_running:
            return True
        cause = self._volume.reason("restore-interrupted", cause=reason("restore-unknown"))
        self._volume.answer(number, refused("RESTORE_INTERRUPTED", cause))
        return False

    def _run(self, number: int, steps: Steps) -> None:
        self._number = number
        self._procedure.start(steps)

    def _answer(self, verdict: Verdict) -> None:
        number, self._number = self._number, 0
        self._volume.answer(number, verdict)

    def _end(self, verdict: Verdict) -> None:
        self.id, self._may_write, self._is_ending = 0, False, False
        self._connects_by_s = self._cause = None
        self._rollback.release()
        self._answer(verdict)

    def _interrupt(self, cause: Reason) -> None:
        self._procedure.abort()
        if self._may_write:
            self._volume.emit("RESTORE_INTERRUPTED", why=cause.why, undo=self._undo_name)
        self._may_write, self._connects_by_s = False, None
        self._cause = self._cause or cause

    def _is_leading(self) -> bool:
        volume = self._volume
        return volume.is_primary and not (volume.is_changing_role or volume.failed)

    def poll(self) -> None:
        volume = self._volume
        if (self.id or self.is_running) and not self._is_leading():
            self._interrupt(volume.reason("role-has-changed"))
        elif self._connects_by_s is not None and volume.now > self._connects_by_s:
            self._interrupt(reason("restore-writer-left"))
        self._procedure.advance()
        # A client's write would be undone by a mark that is still on its way into the record.
        if self._cause is not None and volume.generation_change is not ChangeKind.RENEW:
            cause = volume.reason("restore-interrupted", cause=self._cause)
            self._end(refused("RESTORE_INTERRUPTED", cause))


def standby_refusal(volume: VolumeState, state: SnapshotState) -> Verdict:
    """Refuse a command that takes a standby for an ordinary volume, or the reverse."""
    if state.is_standby:
        return refused("IS_STANDBY", volume.reason("is-standby"))
    return refused("NOT_STANDBY", volume.reason("not-standby"))


def knows_standbys(peer: Peer) -> bool:
    """Return whether the peer's release keeps clients away from a standby."""
    return peer.their_hello is not None and peer.their_hello.standbys
