"""Changing the size of this node's replica: check, prepare, store.

The zero-first rule: the new space reads as zeroes durably before the new size is stored. Two
replicas that were equal are then equal again once both have grown, whichever grows first. So a new
size needs neither a generation nor a resync.

The blank-space rule: the new space is zeroed only if the step carries an operator's confirmation.
Otherwise a CHECK must have found it blank. See docs/internals/growth.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from repl.core.model.growth import GrowStep, GrowthJob
from repl.core.model.record import block_shift_for
from repl.core.model.states import Task
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.state.volume_state import Peer, VolumeState

Then = Callable[[Verdict], None]


class Resizing:
    """The steps on the local replica. All but FINISH run one at a time, in their order.

    A PREPARE may zero everything beyond the stored size, so it must never overlap a change of it.
    """

    def __init__(self, volume: VolumeState, survives_resize: Callable[[Peer], bool]) -> None:
        self._volume = volume
        self._survives_resize = survives_resize
        self._waiting: deque[Callable[[], None]] = deque()
        self._is_busy = False
        self._number = 0
        self._jobs: dict[int, Then] = {}
        #: The size up to which the new space is known to be blank, and the step that showed it.
        self._blank: tuple[int, GrowStep] | None = None
        #: The CHECK or PREPARE that is running, and what it has left to do.
        self.running: GrowthJob | None = None
        self.remaining_bytes = 0
        self._is_stoppable = self._is_stopping = False

    def run(
        self, step: GrowStep, size_bytes: int, then: Then, *, is_confirmed: bool = False
    ) -> None:
        """Carry out a step of a command, and call `then` with the result.

        `is_confirmed` means that an operator has given up what this node's new space holds.
        """
        if step is GrowStep.FINISH:
            self._start(step, size_bytes, then)
        else:
            self._queue(lambda: self._grow_step(step, size_bytes, is_confirmed, self._ending(then)))

    def store(self, size_bytes: int, then: Then, *, may_shrink: bool = False) -> None:
        """Prepare the size unless that is done, store it, and call `then` with the result.

        It refuses new space that is not blank.
        A replica that is larger already stays so, unless `may_shrink` and its size is still open.
        """
        self._queue(lambda: self._store(size_bytes, may_shrink, self._ending(then)))

    def on_done(self, number: int, verdict: Verdict) -> None:
        """Take the result of a job."""
        self._jobs.pop(number)(verdict)

    def on_progress(self, remaining_bytes: int) -> bool:
        """Take the progress of the running job, and return whether it is to go on."""
        if self.running is not None:
            self.remaining_bytes = remaining_bytes
        return not self._is_stopping

    def stop_check(self) -> None:
        """End the CHECK of a command early, if one is running."""
        self._is_stopping = self._is_stoppable

    def forget(self) -> None:
        """Stop relying on earlier steps: another program may write to the space from now on."""
        self._blank = None

    def _queue(self, work: Callable[[], None]) -> None:
        self._waiting.append(work)
        self._advance()

    def _advance(self) -> None:
        if self._waiting and not self._is_busy:
            self._is_busy = True
            self._waiting.popleft()()

    def _ending(self, then: Then) -> Then:
        def end(verdict: Verdict) -> None:
            self._is_busy = False
            then(verdict)
            self._advance()

        return end

    def _start(
        self, step: GrowStep, size_bytes: int, then: Then, overwrites: bool = False
    ) -> GrowthJob:
        self._number += 1
        self._jobs[self._number] = then
        job = GrowthJob(self._number, step, size_bytes, overwrites)
        self._volume.outbox.add_growth(job)
        self._volume.outbox.changed = True
        return job

    def _grow_step(self, step: GrowStep, size_bytes: int, is_confirmed: bool, then: Then) -> None:
        if size_bytes <= self._volume.size_bytes:
            then(granted())
        elif (refusal := self._refusal()) is not None:
            then(refusal)
        elif step is GrowStep.CHECK:
            self._is_stoppable = True
            self._work(step, size_bytes, is_confirmed, then)
        else:
            self._prepare(size_bytes, is_confirmed, then)

    def _refusal(self) -> Verdict | None:
        volume = self._volume
        if volume.failed:
            return refused("DISK_FAILED", volume.reason("failed-there", error=volume.failed))
        if volume.record.clean or volume.role_task is Task.LEAVING:
            return refused("VOLUME_BUSY", volume.reason("stopping"))
        return None

    def _may_take(self, size_bytes: int) -> bool:
        """Return whether this size is known to cover no data behind the volume's end."""
        is_blank = self._blank is not None and self._blank[0] == size_bytes
        return is_blank or size_bytes < self._volume.size_bytes

    def _is_prepared(self, size_bytes: int) -> bool:
        return self._blank == (size_bytes, GrowStep.PREPARE)

    def _prepare(self, size_bytes: int, is_confirmed: bool, then: Then) -> None:
        def checked(verdict: Verdict) -> None:
            if verdict.ok:
                self._grow_step(GrowStep.PREPARE, size_bytes, False, then)
            else:
                then(verdict)

        if is_confirmed or self._may_take(size_bytes):
            self._work(GrowStep.PREPARE, size_bytes, is_confirmed, then)
        else:
            self._work(GrowStep.CHECK, size_bytes, False, checked)

    def _work(self, step: GrowStep, size_bytes: int, is_confirmed: bool, then: Then) -> None:
        is_check = step is GrowStep.CHECK
        assert is_check or is_confirmed or self._may_take(size_bytes), "blank-space rule"

        def done(verdict: Verdict) -> None:
            has_looked = not (is_check and is_confirmed)
            self._blank = (size_bytes, step) if verdict.ok and has_looked else None
            self.running, self.remaining_bytes = None, 0
            self._is_stoppable = self._is_stopping = False
            then(verdict)

        self._blank = None
        self.running = self._start(step, size_bytes, done, is_confirmed)

    def _store(self, size_bytes: int, may_shrink: bool, then: Then) -> None:
        volume = self._volume
        shrinks = may_shrink and volume.record.size_is_open and size_bytes < volume.size_bytes

        def prepared(verdict: Verdict) -> None:
            if verdict.ok:
                self._store(size_bytes, may_shrink, then)
            else:
                then(verdict)

        if size_bytes <= volume.size_bytes and not shrinks:
            then(granted())
        elif (refusal := self._refusal()) is not None:
            then(refusal)
        elif not self._is_prepared(size_bytes):
            self._prepare(size_bytes, False, prepared)
        else:
            self._commit(size_bytes, then)

    def _commit(self, size_bytes: int, then: Then) -> None:
        volume, before_bytes = self._volume, self._volume.size_bytes
        assert self._is_prepared(size_bytes), "zero-first rule: the new space is not prepared"
        self._blank = None
        for peer in volume.peers_and_extra():
            if not self._survives_resize(peer):
                peer.drop("this replica's size changes: the handshake begins anew")

        def stored() -> None:
            volume.emit("REPLICA_RESIZED", size_bytes=size_bytes, before_bytes=before_bytes)
            then(granted())

        volume.coverage.condemn_before_resize(block_shift_for(size_bytes))
        volume.change_record(volume.record.resize(size_bytes))
        volume.commits.request(stored)
