"""Admitted writes that are about to remove the digest of a guarded block.

That digest may be the only proof of which replica has the good copy. So the write takes these steps
before any replica gets it:

1. If the block is damaged on this replica, the write waits until the disk has free space for it.
2. The node copies the block into its snapshot area. That may fill the disk, so step 1 is repeated.
3. This replica condemns its damage.
4. The write uncovers its blocks, and is launched.

Step 1 exists because a write can wait for space for hours, and then be abandoned. It must have
changed no digest, no snapshot and no other replica by then. A heal may also have become possible
meanwhile, so the write is then judged again. A trim needs no room.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from repl.core.model.differences import overlapping
from repl.core.model.outbox import DiskJob, Op, WriteKind
from repl.core.model.write import Write
from repl.core.state.volume_state import VolumeState

_Step = Callable[[Write], None]


class GuardedWrites:
    """The writes in those steps.

    `request_save` announces a write to the gate, and returns its save number or 0. `launch` gets
    the write at the end. `release` gets an abandoned request that the disk has finished.
    `restarts` takes a write back if it needs a heal first, and returns whether it has.
    """

    def __init__(
        self,
        volume: VolumeState,
        request_save: Callable[[Write], int],
        launch: Callable[[Write], None],
        release: Callable[[Op], None],
        restarts: Callable[[Write], bool],
    ) -> None:
        self._volume = volume
        self._request_save = request_save
        self._launch = launch
        self._release = release
        self._restarts = restarts
        #: The writes that wait for room, each with its next step. The disk has their requests.
        self._probed: dict[Op, tuple[Write, _Step]] = {}
        #: Incremented by `abandon`, so that late callbacks do nothing.
        self._epoch = 0

    def takes(self, write: Write) -> bool:
        """Begin the steps and return True, unless a write needs none of the first three."""
        volume = self._volume
        span = (write.intent_offset, write.intent_bytes)
        if not volume.coverage.guards.has_digest_in(*span):
            return False
        if self._needs_room(write):
            self._make_hot(write)
            self._probe(write, self._on_first_room)
            return True
        save_number = self._announce(write)
        if not (save_number or volume.coverage.uncondemned_damage(write.offset, write.length)):
            return False
        self._make_hot(write)
        self._await_save(write, save_number)
        return True

    def on_no_space(self) -> None:
        """Record that the disk is full. That may have made the heal of a waiting write fail."""
        for write, _step in self._probed.values():
            write.has_tried_heal = False

    def on_room(self, op: Op) -> None:
        """Continue a write for which the disk has found space."""
        if op not in self._probed:
            self._release(op)
            return
        write, step = self._probed.pop(op)
        step(write)

    def abandon(self) -> list[Op]:
        """Drop all writes. Return the requests that the disk still has."""
        self._epoch += 1
        at_disk = list(self._probed)
        self._probed.clear()
        return at_disk

    def _needs_room(self, write: Write) -> bool:
        """Return whether a write needs space, and changes damage of this replica."""
        if write.kind is WriteKind.TRIM:
            return False
        coverage = self._volume.coverage
        span = write.offset, write.length
        is_listed = overlapping(coverage.damaged, write.offset, sum(span))
        return bool(is_listed or coverage.condemned.within(*span))

    def _make_hot(self, write: Write) -> None:
        if not self._volume.intents.make_hot(write.intent_offset, write.intent_bytes, write.number):
            self._volume.commits.request()

    def _probe(self, write: Write, then: _Step) -> None:
        self._probed[write.op] = write, then
        probe = DiskJob(write.op, WriteKind.PROBE, write.offset, write.length)
        self._volume.outbox.disk.append(probe)

    def _on_first_room(self, write: Write) -> None:
        if not self._restarts(write):
            self._await_save(write, self._announce(write))

    def _announce(self, write: Write) -> int:
        return self._request_save(write) if self._volume.gate.saves else 0

    def _await_save(self, write: Write, save_number: int) -> None:
        if save_number:
            self._volume.gate.after(save_number, self._later(self._on_saved, write))
        else:
            self._condemn(write)

    def _on_saved(self, write: Write) -> None:
        if self._needs_room(write):
            self._probe(write, self._condemn)
        else:
            self._condemn(write)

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

    def _later(self, step: _Step, write: Write) -> Callable[[], None]:
        """Return a callback that takes this step, unless the write has been abandoned."""
        return partial(self._resume, self._epoch, step, write)

    def _resume(self, epoch: int, step: _Step, write: Write) -> None:
        if epoch == self._epoch:
            step(write)
