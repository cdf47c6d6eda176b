"""A filesystem of one test's own, which it may therefore freeze or fill up. Needs root."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from tests.support.daemon import MIB, STOP_DEADLINE_S

BLOCK_BYTES = 4096
#: FS_IOC_SHUTDOWN, and FS_SHUTDOWN_FLAGS_LOGFLUSH.
_SHUTDOWN = 0x8004587D
_AFTER_LOG_FLUSH = 1
#: By kind: the command that makes it. XFS needs 300 MiB, and btrfs 110 MiB.
MAKERS = {
    "ext4": ("mkfs.ext4", "-q", "-m0", f"-b{BLOCK_BYTES}"),
    "xfs": ("mkfs.xfs", "-q", "-m", "reflink=1"),
    "btrfs": ("mkfs.btrfs", "-q"),
}
#: Keeps the filesystem of descriptor `$1` frozen until its standard input ends. So the filesystem
#: also thaws if the test is killed. No signal ends a process that waits for a frozen filesystem.
FREEZER = """
trap '' INT TERM HUP PIPE
fsfreeze --freeze "/proc/self/fd/$1" || exit
echo frozen
read -r _
fsfreeze --unfreeze "/proc/self/fd/$1"
"""


class OwnFilesystem:
    """A mounted ext4, XFS or btrfs. Made by `make`."""

    def __init__(self, mount: Path) -> None:
        self.mount = mount
        self._filler = mount / "filler"
        self._freezer: subprocess.Popen[bytes] | None = None

    @classmethod
    @contextlib.contextmanager
    def make(
        cls, mount: Path, size_bytes: int, image: Path | None = None, kind: str = "ext4"
    ) -> Iterator[Self]:
        """Mount an empty filesystem on `mount`, and unmount it at the end.

        Its loop device uses the new file `image`, or one beside `mount`.
        """
        mount.mkdir(parents=True, exist_ok=True)
        image = image or mount.with_suffix(f".{kind}")
        image.touch()
        os.truncate(image, size_bytes)
        subprocess.run([*MAKERS[kind], image], check=True, stdout=subprocess.DEVNULL)
        subprocess.run(["mount", "-o", "loop", image, mount], check=True)
        filesystem = cls(mount)
        try:
            if kind == "ext4":
                (mount / "lost+found").rmdir()
            yield filesystem
        finally:
            filesystem.thaw()
            subprocess.run(["umount", "--lazy", mount], check=True)

    @property
    def is_frozen(self) -> bool:
        return self._freezer is not None

    def freeze(self) -> None:
        """Let every change wait in the kernel until `thaw`. Reads go on."""
        assert not self.is_frozen
        fd = os.open(self.mount, os.O_RDONLY | os.O_DIRECTORY)
        try:
            # Given a plain folder, `fsfreeze` would freeze the filesystem around it.
            assert os.fstat(fd).st_dev != self.mount.parent.stat().st_dev, "it is not mounted"
            self._freezer = subprocess.Popen(
                ["sh", "-c", FREEZER, "freezer", str(fd)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                pass_fds=[fd],
                start_new_session=True,
            )
        finally:
            os.close(fd)
        assert self._freezer.stdout is not None
        assert self._freezer.stdout.readline() == b"frozen\n", f"{self.mount} did not freeze"

    def thaw(self) -> None:
        """End `freeze`. Idempotent."""
        freezer, self._freezer = self._freezer, None
        if freezer is not None:
            freezer.communicate(timeout=STOP_DEADLINE_S)

    def fail(self) -> None:
        """Let every later call fail with EIO, as if the disk had died. Not for btrfs."""
        assert os.path.ismount(self.mount)
        fd = os.open(self.mount, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(fd, _SHUTDOWN, struct.pack("I", _AFTER_LOG_FLUSH))
        finally:
            os.close(fd)

    def fill(self) -> None:
        """Take all free blocks, until `make_room`. The filesystem must not be frozen."""
        assert not self.is_frozen and os.path.ismount(self.mount)
        with self._filler.open("ab", buffering=0) as file:
            for piece_bytes in (MIB, BLOCK_BYTES):
                try:
                    while True:
                        end = os.fstat(file.fileno()).st_size
                        os.posix_fallocate(file.fileno(), end, piece_bytes)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise

    def make_room(self) -> None:
        """End `fill`. The filesystem must not be frozen."""
        assert not self.is_frozen
        self._filler.unlink(missing_ok=True)
