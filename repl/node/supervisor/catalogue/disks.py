"""This node's disks: which of them may get replicas, and how much room their filesystems have."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import stat
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

from repl.cluster.catalogue.entries import PlacedReplica, Trouble
from repl.cluster.catalogue.reports import UNLISTED, DiskReport
from repl.config import disk_marks
from repl.config.settings import Config
from repl.disk.replica.metadata.file import metadata_path
from repl.disk.replica.snapshots.place import MARGIN_BYTES, reserve_bytes_of
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor import file_work
from repl.node.tasks import Tasks

#: The capacity is rounded down to this, so that the report does not change with every write.
CAPACITY_STEP_BYTES: Final = 16 << 20
#: The metadata and the digests of the volumes take less than this share of their sizes.
STATE_SHARE: Final = 1 / 256
ANSWER_TIMEOUT_S: Final = 5.0
_HANGS: Final = "it does not answer"


class Disks:
    """Measures each disk in a thread of its own, so that one which hangs holds up no other."""

    def __init__(self) -> None:
        self._tasks = Tasks()
        self._running: dict[str, asyncio.Task[None]] = {}
        #: By directory: its report without its replicas' files, and the bytes that those hold.
        self._found: dict[str, tuple[DiskReport, int]] = {}

    async def close(self) -> None:
        await self._tasks.close()

    async def measure(
        self,
        config: Config,
        files: Collection[str],
        verified: Collection[str],
        spare_bytes: Mapping[int, int],
    ) -> tuple[DiskReport, ...]:
        """Report the configured disks, and each other directory that has a replica.

        files: the backing files of the catalogue's replicas. verified: backings that are open, and
        have data. spare_bytes: what the wastebasket would yield, by filesystem.
        """
        assert config.cluster is not None
        folders = dict.fromkeys([*config.cluster.disks, *sorted(map(os.path.dirname, files))])

        async def survey(folder: str) -> None:
            with contextlib.suppress(OSError):  # no thread can be started
                self._found[folder] = await file_work.run(_survey, config, folder, files, verified)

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
            self._found.get(f) or (_unusable(node, f, disk_marks.FAILED, _HANGS), 0)
            for f in folders
        ]
        unwritten_bytes: Mapping[int, int] = {}
        with contextlib.suppress(OSError):  # no thread can be started
            unwritten_bytes = await file_work.run(_unwritten_by_file_volumes, config)
        reports = []
        for disk, _held_bytes in found:
            total_bytes = disk.capacity_bytes + spare_bytes.get(disk.filesystem, 0)
            total_bytes += sum(held for each, held in found if each.filesystem == disk.filesystem)
            total_bytes -= unwritten_bytes.get(disk.filesystem, 0)
            total_bytes = max(0, total_bytes - total_bytes % CAPACITY_STEP_BYTES)
            reports.append(replace(disk, capacity_bytes=total_bytes))
        return tuple(reports)


def _unwritten_by_file_volumes(config: Config) -> dict[int, int]:
    """Return by filesystem what the sparse backings outside the catalogue may still take."""
    unwritten_bytes: dict[int, int] = {}
    for path in (each.backing for each in config.volumes.values() if not each.entry_id):
        with contextlib.suppress(OSError):
            found = os.stat(path)
            if stat.S_ISREG(found.st_mode):
                holes_bytes = max(0, found.st_size - found.st_blocks * 512)
                unwritten_bytes[found.st_dev] = unwritten_bytes.get(found.st_dev, 0) + holes_bytes
    return unwritten_bytes


def _survey(
    config: Config, folder: str, files: Collection[str], verified: Collection[str]
) -> tuple[DiskReport, int]:
    assert config.cluster is not None
    node, state_dir, state = config.node.name, config.node.state_dir, UNLISTED
    try:
        if folder in config.cluster.disks:
            state, why = disk_marks.check(state_dir, node, folder)
            is_proven = any(os.path.dirname(f) == folder and os.path.isfile(f) for f in verified)
            if is_proven and state in (disk_marks.UNMARKED, disk_marks.FOREIGN):
                disk_marks.mark(state_dir, node, folder)
                state, why = disk_marks.check(state_dir, node, folder)
            if state != disk_marks.OK:
                return _unusable(node, folder, state, why), 0
        filesystem, free_bytes = usable_space(folder, state_dir)
    except OSError as error:
        return _unusable(node, folder, disk_marks.FAILED, str(error.strerror)), 0
    held_bytes = 0
    for path in (each for each in files if os.path.dirname(each) == folder):
        with contextlib.suppress(OSError):
            held_bytes += os.stat(path).st_blocks * 512
    return DiskReport(folder, state, filesystem, free_bytes), held_bytes


def usable_space(folder: str, state_dir: str) -> tuple[int, int]:
    """Return a filesystem's number, and its free bytes beyond what snapshots and backups need.

    The second may be negative. Blocks. Raises OSError.
    """
    found, filesystem = os.statvfs(folder), os.stat(folder).st_dev
    total_bytes, has_state = (
        found.f_blocks * found.f_frsize,
        filesystem == os.stat(state_dir).st_dev,
    )
    kept_bytes = reserve_bytes_of(total_bytes, has_state=has_state)
    kept_bytes += min(MARGIN_BYTES, total_bytes // 8) + int(total_bytes * STATE_SHARE) * has_state
    return filesystem, found.f_bavail * found.f_frsize - kept_bytes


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
