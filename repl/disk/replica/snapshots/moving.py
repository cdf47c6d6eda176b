"""Bringing a replica's area to a changed `snapshot_dir`, before the replica is served.

docs/internals/snapshot-format.md has the steps, and what a crash leaves at each.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

from nbdserver.linux.shortage import final_failure, is_shortage
from repl.disk.delta.files import DiskFolder
from repl.disk.delta.format import Damaged
from repl.disk.replica.metadata.file import sync_dir
from repl.disk.replica.snapshots import directories, records
from repl.disk.replica.snapshots.directories import Directories, Leftover
from repl.disk.replica.snapshots.place import snapshot_dir_of
from repl.messages.units import format_size
from repl.system.files import opened

#: What the name of an unfinished copy ends with.
PARTIAL: Final = ".moving"
COPY_BYTES: Final = 1 << 20


class AreaMove:
    """The way of the area `area_id` to the directory that `setting` names. Every call blocks.

    serial: the least that the volume record accepts of the snapshot index.
    free_bytes: returns how much more snapshots may take in that directory.

    It raises OSError only if it cannot tell, or cannot store, where the area is. The replica must
    not be served then.
    """

    def __init__(
        self,
        state_dir: str,
        name: str,
        setting: str,
        area_id: int,
        serial: int,
        free_bytes: Callable[[], int],
    ) -> None:
        self._state_dir = state_dir
        self._name = name
        self._setting = setting
        self._area_id = area_id
        self._serial = serial
        self._free_bytes = free_bytes
        self._stored = directories.load(state_dir, name)
        self._state = self._stored or Directories(setting)
        if self._stored is None and setting and area_id and self._holds(""):
            # Earlier releases have written no file, and the change may date from one of them.
            self._state = Directories(setting, target="")
        #: After `run`: why the area has stayed where it was, and from where it has come.
        self.error: OSError | None = None
        self.origin: str | None = None
        self.done_bytes = 0
        self.total_bytes = 0

    @property
    def directory(self) -> str:
        """The setting's value for the directory to use, once `run` or `skip` has returned."""
        return self._state.current

    @property
    def is_needed(self) -> bool:
        """Whether `run` must be called, which uses the snapshots' disks. If not, `skip` must."""
        is_settled = self._state.current == self._setting and self._state.target is None
        return bool(self._area_id) and not is_settled

    @property
    def candidates(self) -> list[str]:
        """The paths of the directories that may hold the area, the best first."""
        return list(map(self._path_of, self._state.candidates(self._area_id, self._setting)))

    @property
    def has_leftovers(self) -> bool:
        return bool(self._state.leftovers)

    def skip(self) -> None:
        """Record that the replica runs in the configured directory."""
        self._state = Directories(self._setting, None, self._state.leftovers)
        if self.has_leftovers:
            self._store(self._state)  # a killed process may have left it only in the cache
        elif self._state != self._stored:
            # Without the file, the next start still looks in the configured directory.
            with contextlib.suppress(OSError):
                self._store(self._state)

    def abandon(self) -> None:
        """Like `skip`, for an area that is about to be given up. Its files become a leftover."""
        if not self._state.is_stale(self._setting, self._area_id):  # that copy must not be loaded
            self._store(self._state.running_in(self._setting, self._area_id))

    def run(self) -> None:
        """Move the area. If that fails, leave it whole in its directory, and set `error`."""
        try:
            origin = self._find()
        except OSError as error:
            if is_shortage(error) or self._state.target is not None:
                raise
            self.error = error  # the core judges that disk, as at any start
            return
        if origin is None:
            self._go_on_without()
            return
        if origin != self._state.current or self._state.target is not None:
            self._run_in(origin)
        try:
            if not self._are_same(origin, self._setting):
                self._bring(origin)
                self.origin = origin
        except OSError as error:
            if not self._holds(origin):
                raise
            self.error = error
        self._run_in(self._setting if self.error is None else origin)

    def remove_leftovers(self) -> None:
        """Delete the other copies. The replica may be served meanwhile.

        One that cannot be deleted stays on record, for the next start.
        """
        for leftover in self._state.leftovers:
            with contextlib.suppress(OSError):
                if leftover.is_partial or self._is_superseded(leftover):
                    self._remove(leftover)
                elif not self._are_same(leftover.directory, self.directory):
                    continue
                self._store(self._state.without(leftover))

    # Finding the area.

    def _path_of(self, directory: str) -> str:
        return snapshot_dir_of(directory, self._state_dir)

    def _copies_in(self, directory: str, area_id: int, *, is_partial: bool = False) -> list[str]:
        """Return the paths of an area. The volume or the node may have had another name."""
        ending = f"@{area_id:016x}{PARTIAL if is_partial else ''}"
        path = self._path_of(directory)
        try:
            return [os.path.join(path, name) for name in os.listdir(path) if name.endswith(ending)]
        except (FileNotFoundError, NotADirectoryError):
            return []

    def _holds(self, directory: str) -> bool:
        """Return whether the directory has the area, by the id and the serial inside its index."""
        try:
            paths = self._copies_in(directory, self._area_id)
            return bool(paths) and self._is_area(paths[0])
        except (Damaged, FileNotFoundError):
            return False

    def _is_area(self, path: str) -> bool:
        return records.read_index(DiskFolder(path), self._area_id).serial >= self._serial

    def _find(self) -> str | None:
        candidates = self._state.candidates(self._area_id, self._setting)
        return next(filter(self._holds, candidates), None)

    def _are_same(self, one: str, other: str) -> bool:
        """Return whether two settings name one directory, as through a link or a bind mount."""
        try:
            return one == other or os.path.samefile(self._path_of(one), self._path_of(other))
        except (FileNotFoundError, NotADirectoryError):
            return False

    # Recording where it is.

    def _store(self, state: Directories) -> None:
        directories.store(self._state_dir, self._name, state)
        self._state = state

    def _run_in(self, directory: str) -> None:
        if directory != self._state.current:
            sync_dir(self._path_of(directory))
        self._store(self._state.running_in(directory, self._area_id))

    def _go_on_without(self) -> None:
        """Delete nothing. The core finds the area missing, as on a disk that is not mounted."""
        if self._state.is_stale(self._setting, self._area_id):
            path = self._path_of(self._state.current)
            self.error = OSError(errno.ENOENT, "the snapshots cannot be read there", path)
        else:
            self._store(Directories(self._setting, None, self._state.leftovers))

    # Moving.

    def _bring(self, origin: str) -> None:
        source = self._copies_in(origin, self._area_id)[0]
        folder = self._path_of(self._setting)
        # A missing directory that an operator has named may be a disk that is not mounted.
        if not self._setting:
            os.makedirs(folder, mode=0o700, exist_ok=True)
            sync_dir(self._state_dir)
        is_near = os.stat(folder).st_dev == os.stat(source).st_dev
        partial = Leftover(self._setting, self._area_id, is_partial=True)
        whole = Leftover(self._setting, self._area_id, is_partial=False)
        for leftover in (partial, whole):
            self._remove(leftover)
        self._store(self._state.without(whole).with_leftover(partial))
        path = os.path.join(folder, os.path.basename(source))
        if is_near:
            try:
                self._rename(source, path)
                return
            except OSError as error:
                if error.errno != errno.EXDEV:  # another mount of the same filesystem
                    raise
        self._copy(source, path + PARTIAL)
        self._rename(path + PARTIAL, path)

    def _rename(self, source: str, path: str) -> None:
        self._store(replace(self._state, target=self._setting))
        os.rename(source, path)

    def _copy(self, source: str, path: str) -> None:
        names = os.listdir(source)
        found = [os.stat(os.path.join(source, name)) for name in names]
        self.total_bytes = sum(min(each.st_blocks * 512, each.st_size) for each in found)
        self._require_space(self.total_bytes)
        os.mkdir(path, 0o700)
        for name in names:
            self._copy_file(os.path.join(source, name), os.path.join(path, name))
        sync_dir(path)
        if not self._is_area(path):
            raise OSError(errno.EIO, "the copy differs from the snapshots", path)

    def _require_space(self, needed_bytes: int) -> None:
        free_bytes = max(0, self._free_bytes())
        if free_bytes < needed_bytes:
            sizes = f"{format_size(needed_bytes)} more are needed, and {format_size(free_bytes)}"
            why = f"{sizes} are free beyond the filesystem's reserve"
            raise OSError(errno.ENOSPC, why, self._path_of(self._setting))

    def _copy_file(self, source: str, path: str) -> None:
        """Copy a file with its holes: a delta's block index is mostly one."""
        with (
            opened(source, os.O_RDONLY) as source_fd,
            open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as copy,
        ):
            for offset, data in _pieces_of(source_fd):
                # Backings may grow on that filesystem meanwhile, and must not find it full.
                self._require_space(max(len(data), self.total_bytes - self.done_bytes))
                copy.seek(offset)
                copy.write(data)
                self.done_bytes += len(data)
            copy.truncate(os.fstat(source_fd).st_size)
            with final_failure():
                os.fsync(copy.fileno())

    # Deleting.

    def _is_superseded(self, leftover: Leftover) -> bool:
        """Return whether a whole copy is not the area in use, and the replica needs it no more."""
        if leftover.area_id != self._area_id:
            return True
        is_in_use = self._are_same(leftover.directory, self.directory)
        return not is_in_use and self._holds(self.directory)

    def _remove(self, leftover: Leftover) -> None:
        directory = leftover.directory
        for path in self._copies_in(directory, leftover.area_id, is_partial=leftover.is_partial):
            shutil.rmtree(path)
            # Or a crash could bring it back after its record is gone.
            sync_dir(os.path.dirname(path))


def _pieces_of(fd: int) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and the bytes of each piece of a file that is no hole."""
    offset = 0
    while True:
        try:
            offset = os.lseek(fd, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(fd, offset, os.SEEK_HOLE)
        while offset < end:
            data = os.pread(fd, min(COPY_BYTES, end - offset), offset)
            if not data:
                raise OSError(errno.EIO, "a file of the snapshots has shrunk")
            yield offset, data
            offset += len(data)
