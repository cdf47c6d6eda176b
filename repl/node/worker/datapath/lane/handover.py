"""Moving requests from the lane to the Python path. It uses no socket, so the simulator runs it.

A write or a frame that has begun is **recalled**: the core and the disk's queue take it over where
it stands, and the lane only passes the disk's result on. Anything else is **withdrawn**, and begins
anew in Python as if it had just arrived.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from nbdserver.disk.queue import DiskQueue, Io
from nbdserver.protocol import NBD_CMD_FLAG_FUA
from repl.core.lane.access import Permit, Progress
from repl.core.model.lane import Conditions, Decline, Journal
from repl.core.model.outbox import ApplyJob, DiskJob, Op, WriteKind
from repl.core.volume import Volume
from repl.core.wire import Type
from repl.lane.types import Handed, Kind, Outcome, Timed
from repl.node.worker.datapath.client_writes import ClientWriter
from repl.node.worker.datapath.peer_writes import Applier

if TYPE_CHECKING:
    from repl.lane._native import Rules

#: After this time, Python takes a request that waits for it, for credit, for a slot or for its own
#: payload. One that waits for a disk or a peer stays, and the timeouts see it in the lane.
AGE_S_MAX = 0.1
#: The durations that end with an operation of the disk. The journal has the writes.
_ON_DISK = (Timed.READ, Timed.SYNC)
_WRITE_KINDS: dict[int, WriteKind] = {Kind.WRITE: WriteKind.WRITE, Kind.TRIM: WriteKind.TRIM}


class Handover:
    """The requests in one volume's lane, as the core and the disk's queue reach them.

    `op_of` returns the request object, with its `payload`, for a client's write that is recalled.
    """

    def __init__(
        self,
        rules: Rules,
        volume: Volume,
        disk: DiskQueue,
        writer: ClientWriter,
        applier: Applier,
        op_of: Callable[[Handed], Op],
    ) -> None:
        self._rules = rules
        self._volume = volume
        self._disk = disk
        self._writer = writer
        self._applier = applier
        self._op_of = op_of
        self._epoch: tuple[object, ...] = ()
        self._link_names = ("", "")
        #: The node whose frames the lane carries, or "".
        self._sender = ""
        #: False only if the lane is known to hold no request.
        self.may_hold_requests = False
        #: The disk operations of the recalled writes, by slot.
        self._recalled: dict[int, Io] = {}
        #: A write may have ended before its recall. Nothing will wake the lane for that result.
        self.has_results = False
        self._withdrawn: list[Handed] = []
        #: The number of writes and frames that have been recalled.
        self.recalls = 0
        volume.set_lane(self)
        disk.make_way = self._make_way
        disk.running_elsewhere = rules.running
        applier.lane = self

    # Around a run.

    def conditions(self, given: Conditions) -> Conditions:
        """Complete the data path's conditions with what the disk's queue is doing."""
        obstacle = given.obstacle
        if self._writer.starved or self._applier.starved:
            obstacle = Decline.DISK_FULL
        elif self._applier.has_unreadable_blocks:
            obstacle = Decline.DISK_ERROR
        on_disk = tuple(
            [(each.start, each.end, each.changes) for each in self._disk.order.claims()]
        )
        return given._replace(
            obstacle=obstacle,
            has_waiting_frames=self._applier.has_waiting,
            on_disk=on_disk,
            wake_applied_seq=self._applier.awaited_lane_seq,
            wait_s_max=AGE_S_MAX,
        )

    def enter(self, permit: Permit) -> bool:
        """Prepare a run under `permit`.

        If that hands requests to Python, return False. The caller must then run a turn, take the
        withdrawn requests, and ask the core again.
        """
        if permit.epoch != self._epoch:
            if self.empty_lane():
                return False
            self._epoch = permit.epoch
            self._link_names = permit.link_names
            frames = permit.grant.frames
            self._sender = "" if frames is None else permit.link_names[frames.link]
            self._volume.lane.begin_epoch(permit)
        return True

    def catch_up(self) -> tuple[Journal, Outcome, Decline | None]:
        """Let the core catch up after a run. If all requests had to leave, also say why."""
        journal = Journal._make(self._rules.journal())
        outcome = Outcome._make(self._rules.outcome())
        self.may_hold_requests = outcome.holds_requests
        # Not `journal.reads` or `outcome.carried`: on a disk that hangs, reads still begin, and a
        # flush with nothing to sync is still answered.
        reads_and_syncs = [count for timed, count, _ in outcome.durations if timed in _ON_DISK]
        self._disk.ended += sum(reads_and_syncs) + len(journal.written)
        why = self._volume.catch_up(journal)
        if why is not None:
            self.empty_lane()
        elif outcome.wants_recall:
            self.recall()
        for stream, _reason in outcome.declines:
            self.withdraw(stream)
        if outcome.leaving:
            self._take(self._rules.take_leaving())
        return journal, outcome, why

    def pass_results_on(self) -> None:
        """End the recalled writes that the disk has ended, and the frames behind the lane's.

        Each batch is a turn.
        """
        self.has_results = False
        if self._recalled and (results := self._rules.take_results()):
            self._disk.end_adopted([(self._recalled.pop(slot), result) for slot, result in results])
        if self._applier.has_report:
            self._disk.in_turn(self._applier.report_ended)

    def take_withdrawn(self) -> list[Handed]:
        """Return the requests that must begin anew, each stream's in their order."""
        withdrawn, self._withdrawn = self._withdrawn, []
        return withdrawn

    @property
    def has_withdrawn(self) -> bool:
        """Whether `take_withdrawn` has anything."""
        return bool(self._withdrawn)

    # What the core and the data path see of the requests that stay.

    def spans(self) -> list[tuple[int, int]]:
        """Return the ranges of the clients' writes that have begun in the lane."""
        return self._rules.spans()

    def written_seq(self, sent_seq: int) -> int:
        """Return the peer's frame, at most this one, up to which the lane has written locally."""
        return self._rules.written_seq(sent_seq)

    def written_number(self, number: int) -> int:
        """Return the write, at most this one, up to which the lane has written locally."""
        return self._rules.written_number(number)

    def local_waits(self) -> int:
        """Return the number of clients' writes that wait for this node's own disks."""
        return self._rules.local_waits()

    def frames(self) -> tuple[str, int, int]:
        """Return the sender, the first and the last of the frames that have begun in the lane."""
        first_seq, last_seq = self._rules.frames() if self.may_hold_requests else (0, 0)
        return self._sender, first_seq, last_seq

    # Handing over. None of this starts anything, or runs a turn.

    def withdraw(self, stream: int) -> None:
        """Take a stream's requests that have not begun, so that Python can take its later ones."""
        if self.may_hold_requests:
            self._take(self._rules.withdraw(stream))

    def empty_stream(self, stream: int) -> None:
        """Take all requests of one client."""
        if self.may_hold_requests:
            self._take(self._rules.take_stream(stream))

    def empty_lane(self) -> bool:
        """Hand everything to Python. Return whether there was anything."""
        before = self.recalls + len(self._withdrawn)
        if self.may_hold_requests:
            self.recall()
            self._take(self._rules.withdraw_all())
            self.may_hold_requests = False
        self._rules.end_epoch()
        owes_sync = self._volume.lane.hand_back_sync()
        return owes_sync or self.recalls + len(self._withdrawn) != before

    def recall(self) -> None:
        """Take over all writes and frames that have begun."""
        if self.may_hold_requests:
            self._take(self._rules.recall())

    def recall_range(self, start: int, end: int) -> None:
        """Take over the clients' writes that have begun in a range."""
        if self.may_hold_requests:
            self._take(self._rules.recall_range(start, end))

    def _make_way(self, start: int, end: int, changes: bool) -> None:
        """Put the lane's disk operations before one that Python is about to queue."""
        if self.may_hold_requests:
            self._take(self._rules.make_way(start, end, changes))

    def _take(self, requests: list[tuple[Any, ...]]) -> None:
        """Adopt the requests that are recalled, and keep the others for `take_withdrawn`."""
        if not requests:
            return
        taken = [Handed._make(fields) for fields in requests]
        self._withdrawn += [handed for handed in taken if not handed.is_recalled]
        recalled = [handed for handed in taken if handed.is_recalled]
        self.recalls += len(recalled)
        self.has_results = self.has_results or bool(recalled)
        # Frames have no number, and are in their order already.
        for handed in sorted(recalled, key=attrgetter("number")):
            if handed.kind in _WRITE_KINDS:
                self._adopt_write(handed)
            else:
                self._adopt_frame(handed)

    def _adopt_write(self, handed: Handed) -> None:
        op = self._op_of(handed)
        progress = Progress(
            handed.number, handed.is_issued, handed.seqs, handed.needs_receipts, handed.syncs_early
        )
        is_fua = bool(handed.flags & NBD_CMD_FLAG_FUA)
        job = DiskJob(op, _WRITE_KINDS[handed.kind], handed.offset, handed.length)
        self._volume.lane.adopt(job, is_fua, progress)
        if handed.is_issued:
            self._recalled[handed.slot] = self._writer.adopt(job)

    def _adopt_frame(self, handed: Handed) -> None:
        peer = self._link_names[handed.stream]
        kind = Type(handed.frame_type)
        job = ApplyJob(
            peer, kind, handed.id, handed.offset, handed.length, handed.flags, handed.payload
        )
        self._recalled[handed.slot] = self._applier.adopt(job)
