"""Where a volume's snapshot area lies, and how much room its filesystem has."""

from __future__ import annotations

import contextlib
import os
import shutil
from typing import Final, Protocol

from repl.disk.delta.files import DiskFolder, Folder
from repl.disk.replica.backing import Backing
from repl.disk.replica.metadata.file import sync_dir
from repl.disk.replica.space import LOW_PART, space_of
from repl.disk.replica.spare_room import free_bytes

#: This much stays free on any filesystem, so that the snapshot index can still be changed.
RESERVE_BYTES: Final = 8 << 20
#: On the filesystem of `state_dir`, which is often the system's, a tenth stays free, within these.
STATE_RESERVE_BYTES: Final = (256 << 20, 16 << 30)
#: The wastebasket's room counts as free. It yields early enough for a job of this size.
MARGIN_BYTES: Final = 128 << 20


def reserve_bytes_of(total_bytes: int, *, has_state: bool) -> int:
    """Return how much of a filesystem no snapshot takes. Below that, none is made."""
    least, most = STATE_RESERVE_BYTES
    return max(min(total_bytes // 10, most), least) if has_state else RESERVE_BYTES


def snapshot_dir_of(setting: str, state_dir: str) -> str:
    """Return the directory for the areas, given the setting `snapshot_dir` or ""."""
    return setting or os.path.join(state_dir, "snapshots")


class AreaDirectory(Protocol):
    """The directory for the areas of one volume. Every call blocks, and raises OSError."""

    def create(self, area_id: int) -> Folder:
        """Make an empty area, durably."""

    def find(self, area_id: int) -> Folder: ...

    def purge(self) -> None:
        """Remove all areas."""

    def free_bytes(self) -> int:
        """Return how much more the snapshots may take of the filesystem. It may be negative."""

    def shares_backing(self) -> bool:
        """Return whether space that the snapshots free is free for the backing."""


class DiskPlace:
    """The directories `VOLUME@NODE@ID` in `snapshot_dir`."""

    def __init__(self, path: str, volume: str, node: str, state_dir: str, backing: Backing) -> None:
        self.path = snapshot_dir_of(path, state_dir)
        # A missing directory that an operator has named may be a disk that is not mounted.
        self._may_create = not path
        self._prefix = f"{volume}@{node}@"
        self._state_dir = state_dir
        self._backing = backing

    def _path_of(self, area_id: int) -> str:
        return os.path.join(self.path, f"{self._prefix}{area_id:016x}")

    def create(self, area_id: int) -> Folder:
        if self._may_create:
            os.makedirs(self.path, mode=0o700, exist_ok=True)
            sync_dir(self._state_dir)
        with contextlib.suppress(FileExistsError):  # a shortage has interrupted an earlier call
            os.mkdir(self._path_of(area_id), 0o700)
        sync_dir(self.path)
        return DiskFolder(self._path_of(area_id))

    def find(self, area_id: int) -> Folder:
        path = self._path_of(area_id)
        for name in () if os.path.isdir(path) else os.listdir(self.path):
            if name.endswith(f"@{area_id:016x}"):  # the volume or the node was renamed
                os.rename(os.path.join(self.path, name), path)
        return DiskFolder(path)

    def purge(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            for name in os.listdir(self.path):
                if name.startswith(self._prefix):
                    shutil.rmtree(os.path.join(self.path, name))

    def free_bytes(self) -> int:
        filesystem = os.statvfs(self.path)
        total_bytes = filesystem.f_blocks * filesystem.f_frsize
        tenth_bytes = min(total_bytes // 10, STATE_RESERVE_BYTES[1])
        has_state = os.stat(self.path).st_dev == os.stat(self._state_dir).st_dev
        reserve_bytes = reserve_bytes_of(total_bytes, has_state=has_state)
        if self.shares_backing() and (space := space_of(self._backing)) is not None:
            # A sparse backing grows into the same space. It may be far larger than the filesystem.
            reserve_bytes += min(space.needed_bytes, int(space.size_bytes * LOW_PART), tenth_bytes)
        spare, real_bytes = self._backing.spare, filesystem.f_bavail * filesystem.f_frsize
        margin_bytes = min(MARGIN_BYTES, total_bytes // 8)
        if real_bytes < reserve_bytes + margin_bytes and spare.bytes_at(self.path):
            spare.claim(self.path, reserve_bytes + margin_bytes)
            real_bytes = free_bytes(self.path)
        return real_bytes - reserve_bytes + spare.bytes_at(self.path)

    def shares_backing(self) -> bool:
        return os.stat(self.path).st_dev == os.fstat(self._backing.fileno()).st_dev
