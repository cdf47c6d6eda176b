"""A verify reads the disk and not the page cache, and yet sees every completed write."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import pytest

from nbdserver.disk.direct import DirectRefused
from nbdserver.linux.holes import file_system_magic
from repl.disk.replica import uncached
from repl.disk.replica.backing import Backing, DataGone

MIB = 1 << 20
TMPFS_MAGIC = 0x01021994


def read_from_disk_bytes() -> int:
    fields = dict(
        line.split(": ") for line in Path("/proc/thread-self/io").read_text().splitlines()
    )
    return int(fields["read_bytes"])


def refuse(*_arguments: int) -> None:
    raise DirectRefused


@pytest.mark.parametrize("has_direct_io", [True, False])
def test_cached_data_is_read_from_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_direct_io: bool
) -> None:
    if not has_direct_io:
        monkeypatch.setattr(uncached, "DirectIo", refuse)
    data = os.urandom(MIB)
    with contextlib.closing(Backing.create(str(tmp_path / "r0.img"), "r0")) as backing:
        backing.set_size(4 * MIB)
        with contextlib.closing(uncached.UncachedReader(backing)) as reader:
            backing.pwrite(data, 2 * MIB)
            assert (reader.hole_end(0), reader.hole_end(2 * MIB)) == (2 * MIB, 2 * MIB)
            assert bytes(reader.read(2 * MIB, MIB)) == data
            backing.sync()
            backing.preadv([bytearray(MIB)], 2 * MIB)
            before = read_from_disk_bytes()
            assert bytes(reader.read(2 * MIB, MIB)) == data
            has_disk = file_system_magic(backing.fileno()) != TMPFS_MAGIC
            assert read_from_disk_bytes() - before >= MIB * has_disk
            os.truncate(backing.path, MIB)
            with pytest.raises(DataGone):
                reader.read(2 * MIB, MIB)
