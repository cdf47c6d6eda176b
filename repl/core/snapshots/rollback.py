"""Rolling a volume back to a snapshot, by replicated writes of the blocks that differ.

The rollback rule: while the current generation has `rollback_to`, no client is served, and the
primary goes on with the rollback. The mark is part of the lineage, so it reaches every replica that
gets one of those writes, and survives what the data survives.
"""

from __future__ import annotations

from typing import Any, Final

from repl.core.holder.state import HolderState
from repl.core.membership.generations import Generations
from repl.core.model import snapshot_jobs as jobs
from repl.core.model.outbox import WriteKind
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.record import VolumeRecord
from repl.core.model.snapshot_index import BACKUP, ROLLBACK, Snapshot
from repl.core.model.snapshot_jobs import SnapshotResult
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.snapshots.cuts import CutOrder, Cuts
from repl.core.snapshots.exchange import Exchange
from repl.core.snapshots.keeper import Keeper
from repl.core.snapshots.state import SnapshotState
from repl.core.state.durability import Waiter
from repl.core.state.volume_state import VolumeState
from repl.core.verify.verification import Verification
from repl.core.wire import PAYLOAD_BYTES_MAX
from repl.messages.wording.reasons import Reason, reason

#: The wait before a snapshot that could not be read is tried again.
RETRY_S: Final = 5.0
#: The old content of each block is saved, with this much on top for the log and the index.
_OVERHEAD: Final = 1.02


class Rollback:
    """The rollback of one volume, if one is being prepared or has not ended."""

    def __init__(
        self,
        volume: VolumeState,
        state: SnapshotState,
        holder: HolderState,
        writes: ClientWrites,
        generations: Generations,
        keeper: Keeper,
        exchange: Exchange,
        cuts: Cuts,
        verification: Verification,
    ) -> None:
        self._volume = volume
        self._state = state
        self._holder = holder
        self._writes = writes
        self._generations = generations
        self._keeper = keeper
        self._exchange = exchange
        self._cuts = cuts
        self._verification = verification
        self._procedure = Procedure()
        #: The command that waits for the end, or 0.
        self._number = 0
        #: The target, until the generation names it.
        self._preparing_id = 0
        #: Whether a restore has the volume. Its mark is acted on only once it has let go.
        self._is_held = False
        self._retry_at_s = 0.0
        self._problem: Reason | None = None
        self._done_bytes = self._total_bytes = 0
        self.update()

    @property
    def is_running(self) -> bool:
        return self._procedure.is_running

    @property
    def is_unfinished(self) -> bool:
        """Whether a rollback or a restore has begun, and has not taken its last step."""
        return self._state.is_rolling_back or self.is_running

    @property
    def is_standby(self) -> bool:
        """Whether the record in memory or the stored one marks the volume as a standby."""
        return self._state.is_standby

    @property
    def standby(self) -> str:
        """The text of a standby, or "" for an ordinary volume."""
        return _standby(self._volume.record)

    def update(self) -> None:
        """Derive from the records whether clients must stay out, and which snapshot must stay."""
        volume = self._volume
        ids = self._preparing_id, _mark(volume.record), _mark(volume.commits.stored)
        target_id = next(filter(None, ids), 0)
        self._keeper.pinned_id = target_id
        self._state.target_ids = frozenset(filter(None, ids))
        is_rolling_back = bool(target_id) or self._is_held
        is_standby = bool(_standby(volume.record) or _standby(volume.commits.stored))
        volume.is_withheld = is_rolling_back or is_standby or self._holder.is_changing
        if self._state.is_standby != is_standby:
            self._state.is_standby, volume.outbox.changed = is_standby, True
        if self._state.is_rolling_back != is_rolling_back:
            self._state.is_rolling_back, volume.outbox.changed = is_rolling_back, True
            self._problem, self._retry_at_s = None, 0.0
            self._done_bytes = self._total_bytes = 0

    def status(self) -> dict[str, Any] | None:
        if not self._state.is_rolling_back:
            return None
        problem = self._problem if self._volume.is_primary else None
        return {
            "name": self._name(self._keeper.pinned_id),
            "done_bytes": min(self._done_bytes, self._total_bytes),
            "total_bytes": self._total_bytes,
            "problem": problem_status(problem),
            "restoring": self._is_held,
        }

    def hold(self, target_id: int = 0) -> None:
        """Keep clients out and pin a snapshot for a restore, until `release`."""
        self._is_held, self._preparing_id, self._problem = True, target_id, None
        self._volume.outbox.changed = True
        self.update()

    def release(self) -> None:
        """End `hold`. If the generation still has `rollback_to`, roll back to that snapshot."""
        self._is_held, self._retry_at_s = False, 0.0
        self._stop(granted())

    def _name(self, snapshot_id: int) -> str:
        known = self._exchange.known(also_stale=True)
        return next((each.name for each in known if each.id == snapshot_id), "")

    # Commands.

    def start(self, number: int, name: str, undo_name: str) -> None:
        """Roll back to a snapshot. The caller must first check that the volume has no client.

        undo_name: for the snapshot of the present data. It gets a number if it is taken.
        """
        volume, snapshot = self._volume, self._exchange.find(name)
        verdict = self._judge_start(name, undo_name)
        if not verdict.ok or snapshot is None:
            volume.answer(number, verdict)
            return
        self._number, self._preparing_id = number, snapshot.id
        self.update()
        volume.outbox.abandon_clients = True  # any that has connected since the caller's check
        self._procedure.start(self._prepare(snapshot, undo_name))

    def _judge_start(self, name: str, undo_name: str, *, despite_writes: bool = False) -> Verdict:
        volume = self._volume
        if not (verdict := self.judge(despite_writes=despite_writes)).ok:
            return verdict
        if self._state.is_standby:
            return refused("IS_STANDBY", volume.reason("is-standby"))
        if not (verdict := self._cuts.judge(self.unused(undo_name), ROLLBACK)).ok:
            return verdict
        if (snapshot := self._exchange.find(name)) is None:
            return refused("NO_SUCH_SNAPSHOT", volume.reason("no-such-snapshot", name=name))
        if snapshot.kind == BACKUP:
            return refused("SNAPSHOT_FAILED", volume.reason("snapshot-of-backup", name=name))
        return verdict

    def rehearse(self, number: int, name: str, undo_name: str) -> None:
        """Give the verdict that `start` would give once the clients have left. Change nothing."""
        volume = self._volume
        snapshot = self._exchange.find(name)
        verdict = self._judge_start(name, undo_name, despite_writes=True)
        if not verdict.ok or snapshot is None:
            volume.answer(number, verdict)
            return
        if (refusal := self.refusal_of_members(snapshot, 0)) is not None:
            volume.answer(number, refusal)
            return
        target: Snapshot = snapshot

        def measured(result: SnapshotResult) -> None:
            if result.error:
                cause = volume.reason("target-unreadable", error=result.error)
                volume.answer(number, refused("SNAPSHOT_FAILED", cause))
                return
            lack = self.refusal_of_members(target, result.count_bytes)
            volume.answer(number, granted() if lack is None else lack)

        self._keeper.submit(jobs.Measure(target.id), measured)

    def abandon(self, number: int) -> None:
        """Serve the volume as a rollback that cannot go on has left it."""
        if (verdict := self.judge_abandoning()).ok:
            self._number = number
            self._procedure.start(self._finish(None))
        else:
            self._volume.answer(number, verdict)

    def judge_abandoning(self) -> Verdict:
        """Return whether `abandon` can begin now."""
        verdict = self.judge()
        if verdict.ok and not self._state.is_rolling_back:
            return refused("NO_SUCH_SNAPSHOT", self._volume.reason("not-rolling-back"))
        return verdict

    def judge(self, *, despite_writes: bool = False) -> Verdict:
        """Return whether a rollback or a restore can begin now."""
        volume = self._volume
        if not volume.is_primary:
            return refused("NOT_PRIMARY", volume.reason("rollback-on-primary"))
        if self.is_running or self._is_held:
            return refused("VOLUME_BUSY", volume.reason("other-rollback"))
        is_changing = volume.is_changing_role or volume.is_changing_generation
        awaits_writes = self._writes.pending and not despite_writes
        if is_changing or volume.is_provisional or self._holder.has_command or awaits_writes:
            return refused("VOLUME_BUSY", reason("changing"))
        return granted()

    def refusal_of_mixture(self) -> Verdict:
        """Return why the data cannot be taken as it is, while a rollback has not ended."""
        if self._problem is None:
            return refused("VOLUME_BUSY", self._volume.reason("other-rollback"))
        return refused("ROLLBACK_UNFINISHED", self._volume.reason("standby-is-mixture"))

    def unused(self, stem: str) -> str:
        """Return this name, with a number if a snapshot has it."""
        names = {each.name for each in self._exchange.known(also_stale=True)}
        numbered = (f"{stem}-{number}" for number in range(2, len(names) + 3))
        return next(name for name in (stem, *numbered) if name not in names)

    # The steps.

    def _prepare(self, snapshot: Snapshot, undo_name: str) -> Steps:
        volume = self._volume
        if (refusal := self.refusal_of_members(snapshot, 0)) is not None:
            self._stop(refusal)
            return
        measured: Awaited[SnapshotResult] = Awaited()
        self._keeper.submit(jobs.Measure(snapshot.id, checks=True), measured.set)
        yield measured
        if measured.value.error:
            self._stop(refused("SNAPSHOT_FAILED", self._unreadable(snapshot.id, measured.value)))
            return
        if (refusal := self.refusal_of_members(snapshot, measured.value.count_bytes)) is not None:
            self._stop(refusal)
            return
        undo_name, taken = self.unused(undo_name), Awaited[Verdict]()
        self._cuts.take(CutOrder(undo_name, ROLLBACK, taken.set))
        yield taken
        if not taken.value.ok:
            self._stop(taken.value)
            return
        yield from self.renew(snapshot.id)
        self._preparing_id = 0
        volume.emit("ROLLBACK_STARTED", name=snapshot.name, undo=undo_name)
        yield from self._restore(snapshot.id, undo_name)

    @property
    def replaceable_bytes(self) -> int:
        """How much of the present data each replica in sync has room to keep."""
        return int(max(0, min(self._rooms().values())) / _OVERHEAD)

    def _rooms(self) -> dict[str, int]:
        volume, keeper = self._volume, self._keeper
        rooms = {volume.node: keeper.limit_bytes - keeper.holdings.used_bytes}
        for peer in volume.named():
            if peer.is_established:
                rooms[peer.name] = self._exchange.room_bytes_of(peer)
        return rooms

    def refusal_of_members(self, snapshot: Snapshot, changed_bytes: int) -> Verdict | None:
        """Return a refusal if a replica in sync has no usable copy, or no room for what changes."""
        volume, exchange = self._volume, self._exchange
        needed_bytes = int(changed_bytes * _OVERHEAD)
        for node, room_bytes in self._rooms().items():
            if node not in exchange.holders(snapshot.id):
                cause = volume.reason("member-lacks-target", name=snapshot.name, lacking=node)
                if node == volume.node:
                    cause = volume.reason("snapshot-not-there", name=snapshot.name, lacking=node)
                return refused("SNAPSHOT_NOT_HELD", cause)
            if node in exchange.suspect_holders(snapshot.id):
                cause = volume.reason("snapshot-suspect", name=snapshot.name, holder=node)
                return refused("SNAPSHOT_FAILED", cause)
            if needed_bytes > max(0, room_bytes):
                cause = volume.reason(
                    "no-room-for-rollback",
                    lacking=node,
                    needed_bytes=needed_bytes,
                    room_bytes=max(0, room_bytes),
                )
                return refused("SNAPSHOT_FAILED", cause)
        return None

    def _restore(self, snapshot_id: int, undo_name: str = "") -> Steps:
        volume, writes, name = self._volume, self._writes, self._name(snapshot_id)
        assert _mark(volume.commits.stored) == snapshot_id, "rollback rule: no mark is stored"
        # The writes of an interrupted restore must have saved their blocks before those are listed.
        yield lambda: not (self._keeper.is_loading or writes.pending)
        if snapshot_id in self._keeper.suspect_ids:
            self._get_stuck(volume.reason("target-suspect"))
            return
        read: Awaited[SnapshotResult] = Awaited()
        self._keeper.submit(jobs.Measure(snapshot_id), read.set)
        yield read
        self._done_bytes, self._total_bytes = 0, read.value.count_bytes
        cursor: int | None = 0
        while cursor is not None and not read.value.error:
            read = Awaited()
            self._keeper.submit(jobs.Restore(snapshot_id, cursor, self._piece_bytes()), read.set)
            # The next blocks are read while the last ones are written.
            yield lambda: read() and not writes.pending  # noqa: B023
            for op, offset, length, is_zeroing in read.value.writes:
                if not is_zeroing:
                    yield from self._spend_credit(length)
                kind = WriteKind.TRIM if is_zeroing else WriteKind.WRITE
                writes.write(op, kind, offset, length, False)
                self._done_bytes += length
            if read.value.spoiled:
                marked_lost: Awaited[None] = Awaited()
                self._verification.condemn_unrestored(list(read.value.spoiled), marked_lost.end)
                yield marked_lost
            cursor = read.value.cursor
        if read.value.error:
            self._get_stuck(self._unreadable(snapshot_id, read.value))
            return
        self._problem = None
        yield from self._finish(name or reason("image-before-resync").why, undo_name)

    def _piece_bytes(self) -> int:
        """Return the size of a write that delays no ping to any peer."""
        volume = self._volume
        sizes = [volume.link_load.piece_bytes(each.name) for each in volume.others()]
        return min(sizes, default=PAYLOAD_BYTES_MAX)

    def _spend_credit(self, size_bytes: int) -> Steps:
        """Wait until the link takes another write, as a client would."""
        load = self._volume.link_load
        if not load.ask():
            yield load.ask
        load.credit_bytes -= size_bytes

    def _finish(self, name: str | None, undo_name: str = "") -> Steps:
        """Store a generation without `rollback_to`. `name` is None if the rollback is abandoned."""
        volume = self._volume
        yield lambda: not self._writes.pending
        yield from self.renew(0)
        if name is None:
            volume.emit("ROLLBACK_ABANDONED")
        else:
            volume.emit("ROLLBACK_FINISHED", name=name)
        yield self.flush()
        self._stop(granted(reason("rolled-back", undo=undo_name)))

    def renew(self, target_id: int, standby: str | None = None) -> Steps:
        """Store a generation with this `rollback_to` and `standby`, after a flush everywhere."""
        volume, generations = self._volume, self._generations
        marks = target_id, self.standby if standby is None else standby
        while (_mark(volume.commits.stored), _standby(volume.commits.stored)) != marks:
            yield self.flush()
            since_s = volume.now
            if generations.may_renew:
                renewed: Awaited[None] = Awaited()
                generations.renew(*marks, renewed.end)
                yield renewed
            else:
                yield lambda: volume.now > since_s  # noqa: B023

    def flush(self) -> Awaited[None]:
        """Begin to make all acknowledged writes durable on every member."""
        flushed: Awaited[None] = Awaited()
        self._writes.barrier(Waiter.FLUSH, flushed.end)
        return flushed

    def _unreadable(self, snapshot_id: int, result: SnapshotResult) -> Reason:
        if result.is_damaged:
            self._exchange.on_damage(snapshot_id, result.error)
        for damage in result.damaged:
            self._exchange.on_damage(*damage)
        return self._volume.reason("target-unreadable", error=result.error)

    def _get_stuck(self, cause: Reason) -> None:
        volume = self._volume
        if self._problem is None:
            volume.emit("ROLLBACK_UNFINISHED", why=cause.why)
        self._problem = volume.reason("ROLLBACK_UNFINISHED", why=cause)
        self._retry_at_s = volume.now + RETRY_S
        self._stop(refused("ROLLBACK_UNFINISHED", self._problem))

    def _stop(self, verdict: Verdict) -> None:
        number, self._number, self._preparing_id = self._number, 0, 0
        self._volume.answer(number, verdict)
        self._volume.outbox.changed = True
        self.update()

    def poll(self) -> None:
        volume = self._volume
        may_write = volume.is_primary and not (volume.is_changing_role or volume.failed)
        if self.is_running and not may_write:
            self._procedure.abort()
            is_marked = _mark(volume.record) or _mark(volume.commits.stored)
            if is_marked or volume.is_changing_generation:
                self._stop(refused("ROLLBACK_UNFINISHED", volume.reason("rollback-interrupted")))
            else:
                self._stop(refused("SNAPSHOT_FAILED", volume.reason("role-has-changed")))
        elif may_write and not (self.is_running or self._is_held):
            target_id = _mark(volume.commits.stored)
            if target_id and volume.now >= self._retry_at_s:
                self._procedure.start(self._restore(target_id))
        self._procedure.advance()


def problem_status(cause: Reason | None) -> dict[str, Any] | None:
    """Return the `ProblemStatus` for a reason that is named after its event."""
    if cause is None:
        return None
    return {"code": cause.name, "why": cause.why, **cause.advice.to_json()}


def _standby(record: VolumeRecord) -> str:
    return record.generation.standby if record.lineage else ""


def _mark(record: VolumeRecord) -> int:
    return record.generation.rollback_to if record.lineage else 0
