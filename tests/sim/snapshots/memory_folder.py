"""An `AreaDirectory` and its folders in memory, which can fail, fill up and lose power.

A power loss keeps any of the unsynced sectors, sizes and names, each by itself. `step` is called
before each change, so that a test can end a process there.
"""

import errno
import itertools
import os
import random
from collections.abc import Callable

SECTOR_BYTES = 512


class Stopped(BaseException):
    """The process ends here."""


class MemoryPlace:
    def __init__(self):
        self.folders: dict[int, MemoryFolder] = {}
        self.step: Callable[[], None] = lambda: None
        #: The operations that fail: "read", "write", "sync".
        self.failing: set[str] = set()
        #: Beyond this much, a write finds no space. `free_bytes` tells of it unless `hides_end`.
        self.size_bytes = 1 << 40
        self.hides_end = False
        #: Whether a write that finds no space first takes the sectors that are left.
        self.writes_partly = False
        #: If it is a list, it gets the removed files. They keep their space, as open files do.
        self.removed: list[MemoryFile] | None = None
        #: So many further calls of the jobs meet this shortage. A sync and a checker meet none.
        self.short_calls = 0
        self.shortage = errno.EMFILE
        self.is_in_job = False

    def meet_shortage(self):
        if self.short_calls and self.is_in_job:
            self.short_calls -= 1
            raise OSError(self.shortage, os.strerror(self.shortage))

    def do(self, operation):
        if operation != "sync":
            self.meet_shortage()
        if operation != "read":
            self.step()
        if operation in self.failing:
            raise OSError(errno.EIO, f"the snapshots' disk does not {operation}")

    def is_stopped_in(self, work: Callable[[], object], after_steps: int) -> bool:
        """Run `work`, but end it after this many changes. Return False if it needs no more."""
        steps = itertools.count()

        def step():
            if next(steps) >= after_steps:
                raise Stopped

        before, self.step = self.step, step
        try:
            work()
        except Stopped:
            return True
        finally:
            self.step = before
        return False

    def create(self, area_id):
        self.do("write")
        folder = self.folders[area_id] = MemoryFolder(self)
        return folder

    def find(self, area_id):
        return self.folders.get(area_id) or MemoryFolder(self)

    def purge(self):
        if self.folders:
            self.do("write")
            self.folders.clear()

    def files(self):
        return [file for folder in self.folders.values() for file in folder.files.values()]

    def room_bytes(self):
        files = [*self.files(), *(self.removed or ())]
        return self.size_bytes - sum(len(file.data) for file in files)

    def free_bytes(self):
        self.meet_shortage()
        return 1 << 40 if self.hides_end else self.room_bytes() - (64 << 10)

    def shares_backing(self):
        return False

    def lose_power(self, choice: random.Random):
        for folder in self.folders.values():
            folder.lose_power(choice)


class MemoryFolder:
    def __init__(self, place):
        self._place = place
        self.files: dict[str, MemoryFile] = {}
        #: For each name that has changed since the last sync: all that it has stood for.
        self._versions: dict[str, list[MemoryFile | None]] = {}

    def _set(self, name, file):
        self._versions.setdefault(name, [self.files.get(name)]).append(file)
        if file is None:
            self.files.pop(name, None)
        else:
            self.files[name] = file

    def names(self):
        self._place.meet_shortage()
        return list(self.files)

    def open(self, name):
        self._place.meet_shortage()
        if name not in self.files:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", name)
        return self.files[name]

    def create(self, name):
        self._place.do("write")
        self._set(name, MemoryFile(self._place))
        return self.files[name]

    def rename(self, name, new_name):
        self._place.do("write")
        self._set(new_name, self.files[name])
        self._set(name, None)

    def remove(self, name):
        self._place.do("write")
        if self._place.removed is not None and name in self.files:
            self._place.removed.append(self.files[name])
        self._set(name, None)

    def sync(self):
        self._place.do("sync")
        self._versions.clear()

    def lose_power(self, choice):
        for name, versions in list(self._versions.items()):
            self._set(name, choice.choice(versions))
        self._versions.clear()
        for file in self.files.values():
            file.lose_power(choice)


class MemoryFile:
    def __init__(self, place):
        self._place = place
        self.data = bytearray()
        #: (offset, the bytes before) for each write since the last sync, and each size since then.
        self._undo: list[tuple[int, bytes]] = []
        self._sizes = [0]

    def read(self, offset, length):
        self._place.do("read")
        return bytes(self.data[offset : offset + length])

    def write(self, buffers, offset):
        self._place.do("write")
        data = b"".join(buffers)
        more_bytes = offset + len(data) - len(self.data)
        if (lacking_bytes := more_bytes - max(0, self._place.room_bytes())) > 0:
            fitting_bytes = (len(data) - lacking_bytes) // SECTOR_BYTES * SECTOR_BYTES
            if self._place.writes_partly and fitting_bytes > 0:
                self._put(data[:fitting_bytes], offset)
            raise OSError(errno.ENOSPC, "No space left on device")
        self._put(data, offset)

    def _put(self, data, offset):
        self.data += bytes(max(0, offset + len(data) - len(self.data)))
        self._undo.append((offset, bytes(self.data[offset : offset + len(data)])))
        self.data[offset : offset + len(data)] = data
        self._sizes.append(len(self.data))

    def size_bytes(self):
        return len(self.data)

    def truncate(self, size_bytes):
        self._place.do("write")
        if size_bytes < len(self.data):
            self._undo.append((size_bytes, bytes(self.data[size_bytes:])))
        self.data = self.data[:size_bytes].ljust(size_bytes, b"\0")
        self._sizes.append(size_bytes)

    def sync(self):
        self._place.do("sync")
        self._undo, self._sizes = [], [len(self.data)]

    def fileno(self):
        """Native code cannot write to it."""

    def forget_cached(self, offset, length=0):
        pass

    def lose_power(self, choice):
        share = choice.choice((0.0, 0.02, 0.5, 1.0))
        self.data = self.data.ljust(max(self._sizes), b"\0")
        kept: set[int] = set()
        for offset, before in reversed(self._undo):
            for at in range(0, len(before), SECTOR_BYTES):
                if offset + at in kept or choice.random() >= share:
                    kept.add(offset + at)
                else:
                    sector = before[at : at + SECTOR_BYTES]
                    self.data[offset + at : offset + at + len(sector)] = sector
        del self.data[choice.choice([*self._sizes, self._sizes[-1]]) :]
        self._undo, self._sizes = [], [len(self.data)]
