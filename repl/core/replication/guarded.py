"""Admitted writes that are about to remove the digest of a guarded block.

That digest may be the only proof of which replica has the good copy. So the write takes these steps
before any replica gets it:

1. The snapshots save the block.
2. If the block is damaged on this replica, the write waits until the disk has room for it.
3. This replica condemns its damage.
4. The write uncovers its blocks, and is launched.

Step 2 exists because a write can wait for space for hours, and then be abandoned. It must have
changed neither a digest nor the peer's copy by then.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from repl.core.model.differences import overlapping
from repl.core.model.outbox import DiskJob, Op, WriteKind
from repl.core.model.write import Write
from repl.core.state.volume_state import VolumeState


class GuardedWrites:
    """The writes in those steps.

    `request_save` announces a write to the gate, and returns its save number or 0. `launch` gets
    the write at the end. `release` gets an abandoned request that the disk has finished.
    """

    def __init__(
        self,
        volume: VolumeState,
        request_save: Callable[[Write], int],
        launch: Callable[[Write], None],
        release: Callable[[Op], None],
    ) -> None:
        self._volume = volume
        self._request_save = request_save
        self._launch = launch
        self._release = release
        #: The writes in step 2. The disk has their requests.
        self._probed: dict[Op, Write] = {}
        #: Incremented by `abandon`, so that late callbacks do nothing.
        self._epoch = 0

    def takes(self, write: Write) -> bool:
        """Begin the steps and return True, unless a write needs none of the first three."""
        volume = self._volume
        span = (write.intent_offset, write.intent_bytes)
        if not volume.coverage.guards.has_digest_in(*span):
            return False
        save_number = self._request_save(write) if volume.gate.saves else 0
        damaged = volume.coverage.uncondemned_damage(write.offset, write.length)
        if not (save_number or damaged or self._needs_room(write)):
            return False
        if not volume.intents.make_hot(*span, write.number):
            volume.commits.request()
        if save_number:
            volume.gate.after(save_number, self._later(self._probe, write))
        else:
            self._probe(write)
        return True

    def on_room(self, op: Op) -> None:
        """Continue a write for which the disk has found space."""
        write = self._probed.pop(op, None)
        if write is None:
            self._release(op)
        else:
            self._condemn(write)

    def abandon(self) -> list[Op]:
        """Drop all writes. Return the requests that the disk still has."""
        self._epoch += 1
        at_disk = list(self._probed)
        self._probed.clear()
        return at_disk

    def _needs_room(self, write: Write) -> bool:
        if write.kind is WriteKind.TRIM:
            return False
        coverage = self._volume.coverage
        is_listed = overlapping(coverage.damaged, write.offset, write.offset + write.length)
        return bool(is_listed or coverage.condemned.within(write.offset, write.length))

    def _probe(self, write: Write) -> None:
        if not self._needs_room(write):
            self._condemn(write)
            return
        self._probed[write.op] = write
        probe = DiskJob(write.op, WriteKind.PROBE, write.offset, write.length)
        self._volume.outbox.disk.append(probe)

    def _condemn(self, write: Write) -> None:
        if self._volume.coverage.condemn_before_change(write.offset, write.length):
            self._volume.commits.request(self._later(self._uncover, write))
        else:
            self._uncover(write)

    def _uncover(self, write: Write) -> None:
        volume = self._volume
        if write.kind is WriteKind.TRIM:
            volume.coverage.on_hole_zeroed(write.offset, write.length)
        volume.intents.record_change(write.intent_offset, write.intent_bytes)
        self._launch(write)

    def _later(self, step: Callable[[Write], None], write: Write) -> Callable[[], None]:
        """Return a callback that takes this step, unless the write has been abandoned."""
        return partial(self._resume, self._epoch, step, write)

    def _resume(self, epoch: int, step: Callable[[Write], None], write: Write) -> None:
        if epoch == self._epoch:
            step(write)
