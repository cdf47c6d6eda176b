"""Changing the size of this node's replica: check, prepare, store.

The zero-first rule: the new space reads as zeroes durably before the new size is stored. Two
replicas that were equal are then equal again once both have grown, whichever grows first. So a new
size needs neither a generation nor a resync. See docs/internals/growth.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from repl.core.model.growth import GrowthJob, Step
from repl.core.model.states import Task
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.state.volume_state import Peer, VolumeState
from repl.units import format_size

Then = Callable[[Verdict], None]


class Resizing:
    """The steps on the local replica. All but FINISH run one at a time, in their order.

    A PREPARE zeroes everything beyond the stored size, so it must never overlap a change of it.
    """

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        self._waiting: deque[Callable[[], None]] = deque()
        self._is_busy = False
        self._number = 0
        self._jobs: dict[int, Then] = {}
        #: The size for which the last PREPARE succeeded, and whether it zeroed the new space.
        self._prepared: tuple[int, bool] | None = None
        #: The size that the running PREPARE works towards, or 0; and what it has left to do.
        self.preparing_bytes = self.remaining_bytes = 0

    def run(self, step: Step, size_bytes: int, then: Then) -> None:
        """Carry out a step of a grow, and call `then` with the result."""
        if step is Step.FINISH:
            self._start(step, size_bytes, then)
        else:
            self._queue(lambda: self._grow_step(step, size_bytes, self._ending(then)))

    def store(self, size_bytes: int, then: Then, *, may_shrink: bool = False) -> None:
        """Prepare the size unless that is done, store it, and call `then` with the result.

        A replica that is larger already stays so, unless `may_shrink` and its size is still open.
        """
        self._queue(lambda: self._store(size_bytes, may_shrink, self._ending(then)))

    def on_done(self, number: int, verdict: Verdict) -> None:
        """Take the result of a job."""
        self._jobs.pop(number)(verdict)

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

    def _start(self, step: Step, size_bytes: int, then: Then) -> None:
        self._number += 1
        self._jobs[self._number] = then
        self._volume.outbox.add_growth(
            GrowthJob(self._number, step, size_bytes, self._needs_zeroes)
        )

    @property
    def _needs_zeroes(self) -> bool:
        record = self._volume.record
        return not record.fresh or record.known_zeroes

    def _is_prepared(self, size_bytes: int) -> bool:
        return self._prepared in ((size_bytes, True), (size_bytes, self._needs_zeroes))

    def _grow_step(self, step: Step, size_bytes: int, then: Then) -> None:
        if size_bytes <= self._volume.size_bytes:
            then(granted(""))
        elif (refusal := self._refusal()) is not None:
            then(refusal)
        elif step is Step.CHECK:
            self._start(step, size_bytes, then)
        else:
            self._prepare(size_bytes, then)

    def _refusal(self) -> Verdict | None:
        volume = self._volume
        if volume.failed:
            why = f"the replica on {volume.node} has failed: {volume.failed}"
            return refused("DISK_FAILED", why, f"on {volume.node}: replctl status {volume.name}")
        if volume.record.clean or volume.role_task is Task.LEAVING:
            return refused("VOLUME_BUSY", f"{volume.node} is being stopped", "repeat the command")
        return None

    def _prepare(self, size_bytes: int, then: Then) -> None:
        volume, is_zeroed = self._volume, self._needs_zeroes

        def prepared(verdict: Verdict) -> None:
            self._prepared = (size_bytes, is_zeroed) if verdict.ok else None
            self.preparing_bytes = self.remaining_bytes = 0
            then(verdict)

        self._prepared, self.preparing_bytes = None, size_bytes
        self.remaining_bytes = max(0, size_bytes - volume.size_bytes)
        self._start(Step.PREPARE, size_bytes, prepared)

    def _store(self, size_bytes: int, may_shrink: bool, then: Then) -> None:
        volume = self._volume
        shrinks = may_shrink and volume.record.size_is_open and size_bytes < volume.size_bytes

        def prepared(verdict: Verdict) -> None:
            if verdict.ok:
                self._store(size_bytes, may_shrink, then)
            else:
                then(verdict)

        if size_bytes <= volume.size_bytes and not shrinks:
            then(granted(""))
        elif (refusal := self._refusal()) is not None:
            then(refusal)
        elif not self._is_prepared(size_bytes):
            self._prepare(size_bytes, prepared)
        else:
            self._commit(size_bytes, then)

    def _commit(self, size_bytes: int, then: Then) -> None:
        volume, before_bytes = self._volume, self._volume.size_bytes
        assert self._is_prepared(size_bytes), "zero-first rule: the new space is not prepared"
        self._prepared = None
        for peer in volume.peers.values():
            if not _survives_resize(peer):
                peer.drop("this replica's size changes: the handshake begins anew")

        def stored() -> None:
            now, before = format_size(size_bytes), format_size(before_bytes)
            text = f"the replica on {volume.node} has {now} now, not {before}"
            volume.emit("REPLICA_RESIZED", text, size_bytes=size_bytes, before_bytes=before_bytes)
            then(granted(""))

        volume.record = volume.record.resize(size_bytes)
        volume.commits.request(stored)


def _survives_resize(peer: Peer) -> bool:
    """Return whether the connection can go on while the bitmaps change their block size.

    A resync and a split-brain exchange bitmaps and digests, which need the same size on both nodes.
    """
    is_in_sync = peer.is_established and not peer.cannot_grow
    return peer.my_hello is None or bool(peer.common_bytes) or is_in_sync
