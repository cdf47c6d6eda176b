"""The FUSE process behind `failing_disk.py`; its arguments are SHOWN MOUNT FAULTS.

Shows one folder at another place through FUSE. A call fails with EIO while FAULTS has a file named
for its kind (`read`, `write`, `sync`); the file may hold the first byte and the one behind the last
of the range for which that is so. Read anew at each call, so that a test needs no channel to it.

While FAULTS has a file `hold-read`, `hold-write` or `hold-sync`, such a call waits once it is
taken, and FAULTS gets a file `held-…`. Where it has a folder `durable`, each sync leaves an image
there. Each name in its folder `bad` is a range that cannot be read until it is overwritten.
A file `slow-read`, `slow-write` or `slow-sync` holds the seconds that each such call takes.
A file `once-read`, `once-write` or `once-sync` holds a range and an errno for one call, which
removes it. The errno 0 stands for a short read.
"""

from __future__ import annotations

import errno
import os
import shutil
import sys
import threading
import time
from pathlib import Path
from typing import Any

from mfusepy import FUSE, FuseOSError, Operations

_TIMES = ("atime", "mtime", "ctime")
_NUMBERS = ("mode", "nlink", "uid", "gid", "size", "ino", "blocks")
_SPACE = ("bsize", "frsize", "blocks", "bfree", "bavail", "files", "ffree", "favail", "namemax")
_END = 1 << 62
_HELD_PAUSE_S = 0.02


class Passthrough(Operations):  # type: ignore[misc]
    """Every call goes to the file of the same name below `shown`, unless it is to fail."""

    use_ns = True

    def __init__(self, shown: str, faults: str) -> None:
        self._shown = shown
        self._faults = faults
        self._parent = os.getppid()
        self._imaging = threading.Lock()
        self._delaying = threading.Lock()

    def _path(self, path: str) -> str:
        return self._shown + path

    def _check(self, kind: str, start: int = 0, stop: int = _END) -> None:
        hold = self._hold(kind)
        # A test that was killed releases nothing, and no signal ends a process that waits here.
        while hold is not None and hold == self._hold(kind) and os.getppid() == self._parent:
            Path(self._faults, f"held-{kind}").touch()
            time.sleep(_HELD_PAUSE_S)
        if self._delay_s(kind):
            with self._delaying:
                began_s = time.monotonic()
                while (left_s := began_s + self._delay_s(kind) - time.monotonic()) > 0:
                    time.sleep(min(left_s, _HELD_PAUSE_S))
        try:
            with open(f"{self._faults}/{kind}") as fault:
                text = fault.read()
        except FileNotFoundError:
            return
        first, last = map(int, text.split()) if text else (0, _END)
        if start < last and first < stop:
            raise FuseOSError(errno.EIO)

    def _length_this_once(self, kind: str, start: int = 0, length: int = _END) -> int:
        """Return how many of its bytes a call transfers, or raise its single error."""
        path = Path(self._faults, f"once-{kind}")
        try:
            first, last, error = map(int, path.read_text().split())
            if start >= last or first >= start + length:
                return length
            path.unlink()  # of two calls at once, only one gets past this
        except FileNotFoundError:
            return length
        if error:
            raise FuseOSError(error)
        return length // 2

    def _hold(self, kind: str) -> int | None:
        """Return the size of the file that holds such calls. A new size ends the earlier ones."""
        try:
            return os.path.getsize(f"{self._faults}/hold-{kind}")
        except FileNotFoundError:
            return None

    def _delay_s(self, kind: str) -> float:
        try:
            with open(f"{self._faults}/slow-{kind}") as delay:
                return float(delay.read())
        except FileNotFoundError:
            return 0.0

    def _bad_ranges(self) -> list[tuple[Path, int, int]]:
        marks = Path(self._faults).glob("bad/*")
        return [(mark, int(mark.name.split()[0]), int(mark.name.split()[1])) for mark in marks]

    def getattr(self, path: str, fh: int | None = None) -> dict[str, Any]:
        status = os.lstat(self._path(path))
        times = {f"st_{name}": getattr(status, f"st_{name}_ns") for name in _TIMES}
        return {f"st_{name}": getattr(status, f"st_{name}") for name in _NUMBERS} | times

    def statfs(self, path: str) -> dict[str, int]:
        space = os.statvfs(self._shown)
        return {f"f_{name}": getattr(space, f"f_{name}") for name in _SPACE}

    def readdir(self, path: str, fh: int) -> list[str]:
        return [".", "..", *os.listdir(self._path(path))]

    def mkdir(self, path: str, mode: int) -> int:
        os.mkdir(self._path(path), mode)
        return 0

    def unlink(self, path: str) -> int:
        os.unlink(self._path(path))
        return 0

    def rename(self, old: str, new: str) -> int:
        os.rename(self._path(old), self._path(new))
        return 0

    def create(self, path: str, mode: int, fi: Any = None) -> int:
        return os.open(self._path(path), os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)

    def open(self, path: str, flags: int) -> int:
        return os.open(self._path(path), os.O_RDWR)

    def release(self, path: str, fh: int) -> int:
        os.close(fh)
        return 0

    def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
        self._check("read", offset, offset + size)
        if any(offset < stop and start < offset + size for _, start, stop in self._bad_ranges()):
            raise FuseOSError(errno.EIO)
        return os.pread(fh, self._length_this_once("read", offset, size), offset)

    def write(self, path: str, data: bytes, offset: int, fh: int) -> int:
        self._check("write", offset, offset + len(data))
        self._length_this_once("write", offset, len(data))
        written = os.pwrite(fh, data, offset)
        for mark, start, stop in self._bad_ranges():
            if offset <= start and stop <= offset + written:
                mark.unlink(missing_ok=True)
        return written

    def truncate(self, path: str, length: int, fh: int | None = None) -> int:
        os.truncate(self._path(path), length)
        return 0

    def fsync(self, path: str, datasync: int, fh: int) -> int:
        self._check("sync")
        self._length_this_once("sync")
        os.fdatasync(fh)
        if os.path.isdir(f"{self._faults}/durable"):
            # One after the other, and each there at once: the older image must not come last.
            with self._imaging:
                shutil.copyfile(self._path(path), f"{self._faults}/image")
                os.replace(f"{self._faults}/image", f"{self._faults}/durable{path}")
        return 0

    def getxattr(self, path: str, name: str, position: int = 0) -> bytes:
        return os.getxattr(self._path(path), name)

    def setxattr(self, path: str, name: str, value: bytes, options: int, position: int = 0) -> int:
        os.setxattr(self._path(path), name, value)
        return 0


if __name__ == "__main__":
    folder, mount, faults = sys.argv[1:]
    # direct_io: no read is answered from a cache in front of this filesystem.
    FUSE(
        Passthrough(folder, faults),
        mount,
        foreground=True,
        direct_io=True,
        use_ino=True,
        # With direct I/O, many writes can be held at once. Other calls must still get a thread.
        max_threads=200,
    )
