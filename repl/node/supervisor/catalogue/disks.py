"""This node's disks: which of them may get replicas, and how much space their filesystems have."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import stat
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from repl.cluster.catalogue.model.entries import PlacedReplica, Trouble
from repl.cluster.catalogue.model.reports import FREE_SHARE_MIN, UNLISTED, DiskReport
from repl.cluster.setup import separation
from repl.config import disk_marks
from repl.config.settings import Config
from repl.disk.replica import reserve, sharing
from repl.disk.replica.metadata.file import metadata_path
from repl.disk.replica.sharing import Share
from repl.disk.replica.snapshots import directories
from repl.disk.replica.snapshots.place import MARGIN_BYTES, reserve_bytes_of
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor import file_work
from repl.node.tasks import Tasks

#: The capacity is rounded down to this, so that the report does not change with every write.
CAPACITY_STEP_BYTES: Final = 16 << 20
#: For the same reason, the free space is rounded down to this share of its filesystem.
FREE_STEP_SHARE: Final = 1 / 500
#: The metadata and the digests of the volumes take less than this share of their sizes.
STATE_SHARE: Final = 1 / 256
ANSWER_TIMEOUT_S: Final = 5.0
_HANGS: Final = "it does not answer"


@dataclass(frozen=True, slots=True)
class Contents:
    """What the node knows of its disks without reading them."""

    #: The backing files of the catalogue's replicas.
    files: Collection[str] = ()
    #: The backings that are open, and have data.
    verified: Collection[str] = ()
    #: What the wastebasket would yield, by filesystem.
    spare_bytes: Mapping[int, int] = field(default_factory=dict)
    #: By path: the files that were searched for shared blocks.
    shares: Mapping[str, Share] = field(default_factory=dict)
    #: The disks whose replicas are known to fit even when they are full.
    sufficient: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class Filesystem:
    """The measurement of one filesystem."""

    number: int
    #: Its free bytes beyond what snapshots and backups need. This may be negative.
    usable_bytes: int
    free_bytes: int = 0
    total_bytes: int = 0
    can_share: bool = False


@dataclass(frozen=True, slots=True)
class _Survey:
    """One directory. Its report has the figures of its filesystem as they were measured."""

    report: DiskReport
    #: What the catalogue's files in it hold.
    held_bytes: int = 0


class Disks:
    """Measures each disk in a thread of its own, so that one which hangs holds up no other."""

    def __init__(self) -> None:
        self._tasks = Tasks()
        self._running: dict[str, asyncio.Task[None]] = {}
        self._found: dict[str, _Survey] = {}

    async def close(self) -> None:
        await self._tasks.close()

    async def measure(self, config: Config, contents: Contents) -> tuple[DiskReport, ...]:
        """Report the configured disks, and each other directory that has a replica."""
        assert config.cluster is not None
        others = sorted(map(os.path.dirname, contents.files))
        folders = dict.fromkeys([*config.cluster.disks, *others])

        async def survey(folder: str) -> None:
            with contextlib.suppress(OSError):  # no thread can be started
                self._found[folder] = await file_work.run(_survey, config, folder, contents)

        self._found = {}
        self._running = {key: task for key, task in self._running.items() if not task.done()}
        new = {
            f: self._tasks.start(survey(f), f"measure {f}")
            for f in folders
            if f not in self._running
        }
        self._running |= new
        if new:
            await asyncio.wait(new.values(), timeout=ANSWER_TIMEOUT_S)
        node = config.node.name
        found = [
            self._found.get(f) or _Survey(_unusable(node, f, disk_marks.FAILED, _HANGS))
            for f in folders
        ]
        unwritten_bytes: Mapping[int, int] = {}
        with contextlib.suppress(OSError):  # no thread can be started
            unwritten_bytes = await file_work.run(_unwritten_by_file_volumes, config, contents)
        return tuple(
            _completed(each.report, found, contents.spare_bytes, unwritten_bytes) for each in found
        )


def _completed(
    disk: DiskReport,
    surveys: Sequence[_Survey],
    spare_bytes: Mapping[int, int],
    unwritten_bytes: Mapping[int, int],
) -> DiskReport:
    """Return a directory's report with the figures of its whole filesystem."""
    same = [each for each in surveys if each.report.filesystem == disk.filesystem]
    spare = spare_bytes.get(disk.filesystem, 0)
    capacity_bytes = disk.capacity_bytes + spare + sum(each.held_bytes for each in same)
    capacity_bytes -= unwritten_bytes.get(disk.filesystem, 0)
    free_step_bytes = max(1, int(disk.total_bytes * FREE_STEP_SHARE))
    return replace(
        disk,
        capacity_bytes=_rounded_down(capacity_bytes, CAPACITY_STEP_BYTES),
        free_bytes=_rounded_down(disk.free_bytes + spare, free_step_bytes),
        reserve_bytes=sum(each.report.reserve_bytes for each in same),
        is_thin=any(each.report.is_thin for each in same),
    )


def _rounded_down(count: int, step: int) -> int:
    return max(0, count - count % step)


def _unwritten_by_file_volumes(config: Config, contents: Contents) -> dict[int, int]:
    """Return by filesystem what the sparse backings outside the catalogue may still take."""
    unwritten_bytes: dict[int, int] = {}
    for path in (each.backing for each in config.volumes.values() if not each.entry_id):
        with contextlib.suppress(OSError):
            found = os.stat(path)
            if stat.S_ISREG(found.st_mode):
                own_bytes = (
                    found.st_blocks * 512 - contents.shares.get(path, Share()).duplicate_bytes
                )
                holes_bytes = max(0, found.st_size - own_bytes)
                unwritten_bytes[found.st_dev] = unwritten_bytes.get(found.st_dev, 0) + holes_bytes
    return unwritten_bytes


def _survey(config: Config, folder: str, contents: Contents) -> _Survey:
    assert config.cluster is not None
    node = config.node.name
    state_dir = config.node.state_dir
    disk = DiskReport(folder, UNLISTED)
    try:
        if folder in config.cluster.disks:
            state, why = disk_marks.check(state_dir, node, folder)
            verified = (f for f in contents.verified if os.path.dirname(f) == folder)
            is_proven = any(map(os.path.isfile, verified))
            if is_proven and state in (disk_marks.UNMARKED, disk_marks.FOREIGN):
                disk_marks.mark(state_dir, node, folder)
                state, why = disk_marks.check(state_dir, node, folder)
            if state != disk_marks.OK:
                return _Survey(_unusable(node, folder, state, why))
            disk = _with_overcommit(config, DiskReport(folder), contents)
        filesystem = measure_filesystem(folder, state_dir)
    except OSError as error:
        return _Survey(_unusable(node, folder, disk_marks.FAILED, str(error.strerror)))
    files = [each for each in contents.files if os.path.dirname(each) == folder]
    disk = replace(
        disk,
        filesystem=filesystem.number,
        capacity_bytes=filesystem.usable_bytes,
        free_bytes=filesystem.free_bytes,
        total_bytes=filesystem.total_bytes,
        can_share=filesystem.can_share,
    )
    return _Survey(disk, sum(_held_bytes(each, filesystem, contents) for each in files))


def _held_bytes(path: str, filesystem: Filesystem, contents: Contents) -> int:
    """Return the blocks that count for a file. Until it is scanned, all may be another's."""
    share = contents.shares.get(path) if filesystem.can_share else Share()
    if share is None:
        return 0
    try:
        return max(0, os.stat(path).st_blocks * 512 - share.duplicate_bytes)
    except OSError:
        return 0


def _with_overcommit(config: Config, disk: DiskReport, contents: Contents) -> DiskReport:
    """Keep a usable disk's reserve, and add the ratio that is in effect. Raises OSError."""
    assert config.cluster is not None
    folder = disk.path
    ratio = config.cluster.overcommit
    if ratio == 1 and not disk_marks.is_thin(folder):
        return disk
    if conflicts := separation.conflicts_on(folder, config, directories.current_path):
        why = f"{config.node.name} does not over-commit {folder}: {conflicts[0].why}"
        disk = replace(disk, warning=Trouble(separation.CODE, why, conflicts[0].advice))
        ratio = 1.0
    if ratio > 1 or (disk_marks.is_thin(folder) and folder not in contents.sufficient):
        with contextlib.suppress(OSError):  # the disk is full, and the next survey tries again
            _keep_reserve(config, folder)
    else:
        reserve.remove(folder)
    is_thin = ratio > 1 or disk_marks.is_thin(folder)
    return replace(
        disk, overcommit=ratio, is_thin=is_thin, reserve_bytes=reserve.held_bytes(folder)
    )


def _keep_reserve(config: Config, folder: str) -> None:
    """Keep the reserve. Several directories on one filesystem each hold their own."""
    total_bytes = measure_filesystem(folder, config.node.state_dir).total_bytes
    size_bytes = reserve.size_for(total_bytes)
    # A reserve that was released comes back only when the shortage is over.
    leaving_bytes = int(total_bytes * FREE_SHARE_MIN) if disk_marks.is_thin(folder) else size_bytes
    reserve.keep(folder, size_bytes, leaving_bytes)


def measure_filesystem(folder: str, state_dir: str) -> Filesystem:
    """Measure the filesystem of a directory. Blocks. Raises OSError."""
    found = os.statvfs(folder)
    number = os.stat(folder).st_dev
    total_bytes = found.f_blocks * found.f_frsize
    free_bytes = found.f_bavail * found.f_frsize
    has_state = number == os.stat(state_dir).st_dev
    kept_bytes = reserve_bytes_of(total_bytes, has_state=has_state)
    kept_bytes += min(MARGIN_BYTES, total_bytes // 8) + int(total_bytes * STATE_SHARE) * has_state
    can_share = bool(sharing.device_of(folder))
    return Filesystem(number, free_bytes - kept_bytes, free_bytes, total_bytes, can_share)


def _unusable(node: str, folder: str, state: str, why: str) -> DiskReport:
    words = f"{node} {shlex.quote(folder)}"
    advice: Steps = (
        f"repair and mount it; or empty it for its replacement:  replctl disk drain {words}"
    )
    if state in (disk_marks.UNMARKED, disk_marks.FOREIGN):
        advice = Advice(
            Step("mount the right disk there", node=node),
            Step("or, if this is the one to use", f"replctl disk mark {words}"),
        )
    why = f"the disk {folder} on {node} gets no replica: {why}"
    return DiskReport(folder, state, trouble=Trouble("DISK_UNUSABLE", why, advice))


async def require_place(config: Config, name: str, replica: PlacedReplica) -> None:
    """Raise Refused if starting this replica would make a new file on a disk that is unusable."""
    assert config.cluster is not None
    node, state_dir, folder = config.node.name, config.node.state_dir, replica.folder

    def check() -> tuple[str, str]:
        # A mark never decides whether a replica that exists is opened.
        if any(map(os.path.lexists, (metadata_path(state_dir, name), replica.backing))):
            return disk_marks.OK, ""
        return disk_marks.check(state_dir, node, folder)

    if folder not in config.cluster.disks:
        return
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            state, why = await file_work.run(check)
    except TimeoutError:  # its worker then reports the disk, and makes no step wait for it
        return
    if state != disk_marks.OK:
        trouble = _unusable(node, folder, state, why).trouble
        assert trouble is not None
        raise Refused(f"{name} is not made.", trouble.why, trouble.advice, code=trouble.code)
