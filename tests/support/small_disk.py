"""Small disks that can be filled up: a tmpfs for a backing file, and a file that takes its room.
And a device on one that is full.

Needs root, for mount(2).
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.daemon import MIB, Node

#: Two copies of a volume of 16 MiB fit when nothing else is there.
DISK_BYTES = 32 * MIB
#: What the filler leaves free.
FREE_BYTES = 2 * MIB
#: A tmpfs counts its room in these.
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")

needs_loop = pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists("/dev/loop-control"), reason="needs root and loop"
)


@contextlib.contextmanager
def small_disk(folder: Path) -> Iterator[Path]:
    """A tmpfs of `DISK_BYTES` on `folder`, unmounted at the end."""
    folder.mkdir(parents=True)
    size = f"size={DISK_BYTES}"
    subprocess.run(["mount", "-t", "tmpfs", "-o", size, "none", str(folder)], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", str(folder)], check=True)


@contextlib.contextmanager
def full_ext4_with(folder: Path, name: str, first: bytes) -> Iterator[Path]:
    """An ext4 without any room, and a sparse file on it whose blocks 1, 3, 5 and 7 to 9 are `first`
    on the disk: as many extents as ext4 records without a block for that."""
    image, point = folder / "ext4.img", folder / "ext4"
    image.touch()
    os.truncate(image, 16 * MIB)
    subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", str(image)], check=True)
    point.mkdir()
    subprocess.run(["mount", "-o", "loop", str(image), str(point)], check=True)
    try:
        with (point / name).open("wb") as file:
            for block in (1, 3, 5, 7, 8, 9):
                file.seek(block * PAGE_BYTES)
                file.write(first)
            file.flush()
            os.fsync(file.fileno())
        with (point / "filler").open("wb", buffering=0) as file:
            for piece_bytes in (MIB, PAGE_BYTES):
                with contextlib.suppress(OSError):
                    while True:
                        os.posix_fallocate(
                            file.fileno(), os.fstat(file.fileno()).st_size, piece_bytes
                        )
        yield point / name
    finally:
        subprocess.run(["umount", "-l", str(point)], check=True)


def filler(node: Node) -> Path:
    assert node.disk_folder is not None
    return node.disk_folder / "filler"


def fill(node: Node, taken_bytes: int = DISK_BYTES - FREE_BYTES) -> None:
    """Leave so little room on the node's disk that the volume does not fit any more."""
    used = node.backing().stat().st_blocks * 512
    filler(node).write_bytes(b"f" * (taken_bytes - used))


def fill_up(node: Node, room_bytes: int) -> None:
    """Take all room on the node's disk but `room_bytes`, whatever is being written meanwhile."""
    assert node.disk_folder is not None
    with contextlib.suppress(OSError), filler(node).open("ab", buffering=0) as file:
        while (free := os.statvfs(node.disk_folder).f_bavail * PAGE_BYTES) > room_bytes:
            file.write(bytes(min(MIB, free - room_bytes)))


def make_room(node: Node) -> None:
    filler(node).unlink(missing_ok=True)


@contextlib.contextmanager
def loop_device_on(path: Path) -> Iterator[str]:
    """A block device whose disk is this file."""
    made = subprocess.run(
        ["losetup", "--find", "--show", str(path)], check=True, capture_output=True, text=True
    )
    device = made.stdout.strip()
    try:
        yield device
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)


@contextlib.contextmanager
def device_that_writes_nothing(folder: Path, size_bytes: int) -> Iterator[str]:
    """A block device that reads as zeroes. Writes reach the page cache and fail on their way from
    there, because its file has no room. `folder` is made."""
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "none", str(folder)], check=True)
    try:
        path = folder / "disk.img"
        path.touch()
        os.truncate(path, size_bytes)
        room = os.statvfs(folder)
        (folder / "rest").write_bytes(bytes(room.f_bavail * room.f_bsize))
        with loop_device_on(path) as device:
            yield device
    finally:
        subprocess.run(["umount", "--lazy", str(folder)], check=True)


def drop_cached(path: str) -> None:
    """Take a file or device out of the page cache, as when memory is short."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        # The first time the system begins to write; what it is done with goes the next time.
        for _ in range(20):
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            time.sleep(0.01)
    finally:
        os.close(fd)
