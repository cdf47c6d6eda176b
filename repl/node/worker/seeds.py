"""Building the seeds of clones from this replica's snapshots, while the volume stays in use.

docs/internals/clones.md has the rules, and `repl/disk/replica/snapshots/seeding.py` the steps.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from nbdserver.linux.shortage import is_shortage
from repl.api.commands import SnapshotSeed
from repl.core.model.coverage import EXTENT_SHIFT
from repl.disk.replica import seed
from repl.disk.replica.backing import is_no_space
from repl.disk.replica.snapshots import seeding
from repl.disk.replica.snapshots.checking import Checker, Contradicted
from repl.disk.replica.snapshots.seeding import Source, WriteFailed
from repl.disk.replica.stamp import BackingKind
from repl.messages.errors import Refused, ReplError
from repl.node.clock import volume_now_s
from repl.node.worker.seed_digests import inherit_digests, shows_all_damage
from repl.node.worker.snapshot_exports import SnapshotExports
from repl.system import extents
from repl.system.background import in_thread

#: Before each step, the wastebasket deletes what it may until this much space is free.
FREE_BYTES_WANTED: Final = 8 * seeding.STEP_BYTES
#: If a step has not ended after this long, another node's copy must do.
HANG_S: Final = 60.0

T = TypeVar("T")


class Seeds:
    """The seeds that one data path is building, by the backings that they are to become."""

    def __init__(self, exports: SnapshotExports, state_dir: str) -> None:
        self._exports = exports
        self._state_dir = state_dir
        self._builds: dict[str, Build] = {}
        #: The seeds take turns, so ten of them hold up the volume's writes no longer than one.
        self._turn = asyncio.Lock()

    async def follow(self, command: SnapshotSeed, wait_s: float) -> Build:
        """Begin a seed unless it is under way, and wait a while for its end. Raises ReplError."""
        build = self._builds.get(command.backing)
        if build is None:
            build = Build(self._exports, self._state_dir, self._turn, command)
            self._builds[command.backing] = build
        await asyncio.wait([build.task], timeout=wait_s)
        if build.task.done():
            self._builds.pop(command.backing, None)
            build.task.result()
        elif build.is_hanging:
            self._builds.pop(command.backing, None)
            build.give_up()
            raise build.hang_refusal()
        return build

    async def cancel(self, backing: str) -> None:
        """End the work on a seed, and return once it has stopped."""
        if (build := self._builds.pop(backing, None)) is not None:
            build.give_up()
            await asyncio.wait([build.task])

    def close(self) -> None:
        """End all work. The volume's files may be closed at once, because no seed is finished."""
        for build in self._builds.values():
            build.give_up()


class Build:
    """The work on one seed. Its task raises ReplError, and then leaves no file."""

    def __init__(
        self, exports: SnapshotExports, state_dir: str, turn: asyncio.Lock, command: SnapshotSeed
    ) -> None:
        self._exports = exports
        self._engine = exports.engine
        self._state_dir = state_dir
        self._turn = turn
        self._command = command
        self._snapshot_id = int(command.snapshot_id, 16)
        self._own_delta = self._engine.volume.snapshots.index.chain(self._snapshot_id)[:1]
        self.percent = 0
        self._is_given_up = False
        #: When the present step began to wait for its turn.
        self._step_began_s: float | None = None
        #: Whether that step touches only the seed's own files.
        self._is_writing = False
        self.task = asyncio.get_running_loop().create_task(self._run())

    @property
    def is_hanging(self) -> bool:
        return self._step_began_s is not None and volume_now_s() - self._step_began_s > HANG_S

    def hang_refusal(self) -> Refused:
        """Return the error for a step that hangs. One that reads may hang on the source's disk."""
        why = f"its disk has not answered for {HANG_S:g} s"
        if self._is_writing:
            return self._unwritable(OSError(errno.ETIMEDOUT, why))
        return self.refusal(why)

    def give_up(self) -> None:
        """End the work after the present step, whose thread may still use the seed's file."""
        self._is_given_up = True
        self.task.add_done_callback(_drop_refusal)

    async def _run(self) -> None:
        try:
            with self._exports.reading(self._snapshot_id):
                await self._build(self._source())
        except WriteFailed as error:
            raise self._unwritable(error) from error
        except Contradicted as error:
            # This lists the damage, so that the status shows it and a heal can follow.
            supply = self._engine.volume.snapshots.supply
            if not self._is_given_up:
                self._engine.run_turn(partial(supply, self._snapshot_id, error.spans, _ignore))
            raise self.refusal(str(error.strerror)) from error
        except OSError as error:
            code = "VOLUME_BUSY" if is_shortage(error) else "SNAPSHOT_FAILED"
            raise self.refusal(str(error.strerror or error), code) from error

    def _source(self) -> Source:
        self._require_sound()
        area = self._engine.snapshot_jobs.area
        snapshot = self._engine.volume.snapshots.index.find(self._snapshot_id)
        assert area is not None and snapshot is not None
        if snapshot.size_bytes > self._command.size_bytes:
            raise self.refusal("the snapshot is larger than the new volume")
        return Source(area, snapshot.id, snapshot.size_bytes, self._engine.files.backing.fileno())

    def _require_sound(self) -> None:
        """Raise Refused unless this node's copy of the snapshot may become a replica."""
        if self._is_given_up:
            raise self.refusal("the work was interrupted", "VOLUME_BUSY")
        snapshots = self._engine.volume.snapshots
        if (cause := snapshots.seed_refusal(self._snapshot_id)) is not None:
            raise self.refusal(cause.why)
        if snapshots.index.chain(self._snapshot_id)[:1] != self._own_delta:
            raise self.refusal("its copy of the snapshot was replaced meanwhile")

    async def _build(self, source: Source) -> None:
        command = self._command
        begin = partial(seed.begin, self._state_dir, command.backing, command.size_bytes)
        new = await self._write(begin)
        try:
            self._require_sound()
            # Without them, a reflink would pass damage on as good data.
            digests = await inherit_digests(self._engine, source.snapshot_id, new)
            shared_bytes = 0
            if shows_all_damage(self._engine, digests):
                shared_bytes = await self._share(source, new.fileno())
            await self._restore(source, new.fileno(), shared_bytes)
            await self._copy(source, new.fileno(), shared_bytes)
            self._require_sound()
            await self._write(partial(new.finish, source.snapshot_id, digests))
        except Exception:
            await self._write(new.abandon)
            raise
        self.percent = 100

    async def _share(self, source: Source, seed_fd: int) -> int:
        """Share the backing's blocks if that is possible. Return the length that has them."""
        backing = self._engine.files.backing
        # An overwrite of a shared block needs new space, which `preallocate` rules out.
        is_wanted = self._command.may_share and not backing.keeps_space
        if not is_wanted or backing.kind is not BackingKind.FILE:
            return 0
        if not await self._step(partial(extents.is_trusted_to_share, source.backing_fd)):
            return 0
        share = partial(seeding.share, source, seed_fd, is_cached=backing.direct is None)
        offset = 0
        while offset < source.shareable_bytes:
            try:
                offset = await self._step(partial(share, offset), rests=True)
            except seeding.CannotShare:
                break
            self._advance(source, offset)
        return offset

    async def _restore(self, source: Source, seed_fd: int, end: int) -> None:
        offset = 0
        while offset < end:
            offset = await self._step(partial(seeding.restore, source, seed_fd, offset, end))

    async def _copy(self, source: Source, seed_fd: int, offset: int) -> None:
        coverage = self._engine.volume.coverage
        while offset < source.size_bytes:
            # A hole may be damage. So an extent that has digests is read even if it has no data.
            tabled = coverage.tabled.next_run(offset >> EXTENT_SHIFT, 1)
            limit = source.size_bytes if tabled is None else tabled[0] << EXTENT_SHIFT
            if limit > offset:
                offset = await self._step(partial(seeding.skip_holes, source, offset, limit))
            covers = coverage.covers_of_unsaved(offset, seeding.STEP_BYTES)
            checker = Checker(self._engine.verify_host.expected, covers)
            copy = partial(seeding.copy, source, seed_fd, offset, checker)
            offset = await self._step(copy, rests=True)
            self._advance(source, offset)

    def _advance(self, source: Source, offset: int) -> None:
        self.percent = min(99, 100 * offset // source.size_bytes)

    async def _step(self, call: Callable[[], T], *, rests: bool = False) -> T:
        """Run a step in a thread. With `rests`, then leave the backing to its clients as long."""
        spare = self._engine.files.backing.spare

        def work() -> T:
            spare.claim(os.path.dirname(self._command.backing), FREE_BYTES_WANTED)
            return call()

        self._step_began_s = volume_now_s()
        async with self._turn:
            self._require_sound()
            began_s = volume_now_s()
            result = await in_thread(work, "seed")
            if rests and self._engine.volume.budget.has_clients(volume_now_s()):
                await asyncio.sleep(volume_now_s() - began_s)
        self._step_began_s = None
        return result

    async def _write(self, call: Callable[[], T]) -> T:
        """Run a call on the seed's own files in a thread."""

        def work() -> T:
            with seeding.writing():
                return call()

        self._step_began_s = volume_now_s()
        self._is_writing = True
        result = await in_thread(work, "seed")
        self._is_writing = False
        self._step_began_s = None
        return result

    def refusal(self, why: str, code: str = "SNAPSHOT_FAILED") -> Refused:
        name = self._engine.volume.name
        return Refused(f"{name} gives no seed.", why, f"replctl status {name}", code=code)

    def _unwritable(self, error: OSError) -> Refused:
        backing = self._command.backing
        advice = "free some space on that disk" if is_no_space(error) else "check that disk"
        why = f"{backing} cannot be written: {error.strerror}"
        return Refused(f"{backing} is not made.", why, advice, code="DISK_UNUSABLE")


def _drop_refusal(task: asyncio.Task[None]) -> None:
    """Take the outcome for which no caller waits any more. A bug is still reported."""
    with contextlib.suppress(ReplError, asyncio.CancelledError):
        task.result()


def _ignore(_patches: object) -> None:
    """Take the good blocks of a damaged snapshot. The copy over the network asks for them anew."""
