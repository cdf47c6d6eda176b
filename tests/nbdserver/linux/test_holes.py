"""A file system that takes data for a hole is not believed."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from nbdserver.linux import holes
from nbdserver.linux.holes import next_data
from nbdserver.linux.writeback import write_range_out

SIZE = 1 << 20
WRITTEN = (65536, 4096)


def test_data_that_passes_for_a_hole_for_a_moment_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As ext4 before Linux 6.8 may tell, while it gives the data a place on the disk."""
    path = tmp_path / "sparse"
    start, length = WRITTEN
    with path.open("w+b") as file:
        file.truncate(SIZE)
        for offset in (start, SIZE // 2):
            os.pwrite(file.fileno(), b"d" * length, offset)
        os.fsync(file.fileno())
        real = os.lseek
        for passing in (SIZE // 2, SIZE):
            answers = [passing]

            def lseek(fd: int, offset: int, whence: int, answers: list[int] = answers) -> int:
                if whence == os.SEEK_DATA and answers:
                    return real(fd, answers.pop(), whence)
                return real(fd, offset, whence)

            monkeypatch.setattr(os, "lseek", lseek)
            assert next_data(file.fileno(), SIZE, 0) == (start, start + length)


@pytest.mark.parametrize("passing_for", [SIZE, SIZE // 2])
def test_data_that_passes_for_a_hole_until_it_is_written_out_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, passing_for: int
) -> None:
    """As ext4 before Linux 6.8 may tell, however often it is asked, of what was written while
    somebody read the hole there."""
    start, length = WRITTEN
    written: list[range] = []
    real_lseek, real_write = os.lseek, write_range_out

    def lseek(fd: int, offset: int, whence: int) -> int:
        deceived = whence == os.SEEK_DATA and not any(start in each for each in written)
        return real_lseek(fd, passing_for if deceived else offset, whence)

    def write_out(descriptor: int, offset: int, length: int) -> None:
        real_write(descriptor, offset, length)
        written.append(range(offset, offset + length))

    with (tmp_path / "sparse").open("w+b") as file:
        file.truncate(SIZE)
        for offset in (start, SIZE // 2):
            os.pwrite(file.fileno(), b"d" * length, offset)
        monkeypatch.setattr(os, "lseek", lseek)
        monkeypatch.setattr(holes, "write_range_out", write_out)
        monkeypatch.setattr(holes, "may_hide_data", lambda _: True)
        assert next_data(file.fileno(), SIZE, 0) == (start, start + length)


def test_a_file_system_known_to_err_is_not_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "sparse").open("w+b") as file:
        file.truncate(SIZE)
        assert next_data(file.fileno(), SIZE, 4096) is None
        magic = holes.file_system_magic(file.fileno())
        monkeypatch.setattr(holes, "ZFS_MAGIC", magic)
        assert next_data(file.fileno(), SIZE, 4096) == (4096, SIZE)


@pytest.mark.parametrize(
    ("release", "magic", "hides"),
    [
        ("6.1.0-40-amd64", holes.EXT4_MAGIC, True),
        ("6.8.0", holes.EXT4_MAGIC, False),
        ("10.0-rc1", holes.EXT4_MAGIC, False),
        ("5.15.0", 0x58465342, False),
    ],
)
def test_only_an_ext4_of_old_is_doubted(
    monkeypatch: pytest.MonkeyPatch, release: str, magic: int, hides: bool
) -> None:
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(release=release))
    monkeypatch.setattr(holes, "file_system_magic", lambda _: magic)
    assert holes.may_hide_data(0) is hides


def test_file_systems_are_told_apart() -> None:
    """By the numbers of statfs(2)."""
    for path, magic in (("/proc", 0x9FA0), ("/sys", 0x62656572)):
        descriptor = os.open(path, os.O_RDONLY)
        try:
            assert holes.file_system_magic(descriptor) == magic
        finally:
            os.close(descriptor)
