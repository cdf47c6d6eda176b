"""`python -m nbdserver` on a block device, to the byte."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from nbdserver import protocol as nbd
from tests.nbdserver.raw_client import RawClient, read, request, write
from tests.nbdserver.serving import ServerProcess
from tests.support.small_disk import (
    device_that_writes_nothing,
    drop_cached,
    loop_device_on,
    needs_loop,
)

SIZE_BYTES = 8 << 20
MIB = 1 << 20


@pytest.fixture
def loop_device(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "disk.img"
    path.touch()
    os.truncate(path, SIZE_BYTES)
    with loop_device_on(path) as device:
        yield Path(device)


@pytest.mark.covers("nbd/write-zeroes")
@needs_loop
def test_block_device_is_written_zeroed_and_trimmed_exactly(
    loop_device: Path, tmp_path: Path
) -> None:
    chance = random.Random(2)
    with (
        ServerProcess(loop_device, tmp_path) as server,
        RawClient.to_unix(server.socket) as client,
    ):
        assert client.go() == SIZE_BYTES
        model = bytearray(chance.randbytes(SIZE_BYTES))
        for offset in range(0, SIZE_BYTES, MIB):
            assert client.ask(write(offset, bytes(model[offset : offset + MIB]))) == 0
        no_hole, fua = nbd.NBD_CMD_FLAG_NO_HOLE, nbd.NBD_CMD_FLAG_FUA
        for offset, length, flags in (
            (0, 4096, 0),
            (1, 3, 0),
            (5000, 100_000, no_hole),
            (MIB - 1, MIB + 2, fua),
            (SIZE_BYTES - 700, 700, no_hole | fua),
        ):
            assert client.ask(request(nbd.NBD_CMD_WRITE_ZEROES, offset, length, flags=flags)) == 0
            model[offset : offset + length] = bytes(length)
        fast = nbd.NBD_CMD_FLAG_FAST_ZERO
        done = client.ask(request(nbd.NBD_CMD_WRITE_ZEROES, 3 * MIB, MIB, flags=fast))
        assert done in (0, nbd.NBD_ENOTSUP)
        if not done:
            model[3 * MIB : 4 * MIB] = bytes(MIB)
        # A trim may leave what it was asked for; never touch a byte beside it.
        assert client.ask(request(nbd.NBD_CMD_TRIM, 5 * MIB + 100, 100_000)) == 0
        assert client.ask(request(nbd.NBD_CMD_FLUSH)) == 0
        found = b"".join(client.ask_read(offset, MIB) for offset in range(0, SIZE_BYTES, MIB))
        start, end = 5 * MIB + 100, 5 * MIB + 100_100
        assert found[:start] == model[:start]
        assert found[end:] == model[end:]
        trimmed, before = found[start:end], bytes(model[start:end])
        assert all(now in (0, was) for now, was in zip(trimmed, before, strict=True))


@pytest.mark.covers("nbd/writeback-error")
@needs_loop
def test_what_the_system_could_not_write_is_not_answered_with_old_data(tmp_path: Path) -> None:
    with (
        device_that_writes_nothing(tmp_path / "full", SIZE_BYTES) as device,
        ServerProcess(Path(device), tmp_path) as server,
        RawClient.to_unix(server.socket) as client,
    ):
        assert client.go() == SIZE_BYTES
        assert client.ask(write(0, b"new" * MIB)) == 0
        assert client.ask_read(0, 3) == b"new"
        drop_cached(device)
        for length in (3, MIB):
            assert client.ask(read(0, length)) == nbd.NBD_EIO


@needs_loop
@pytest.mark.parametrize(
    "part",
    [
        write(512, b"x" * 512),
        write(512, b"x" * 2 * MIB),
        request(nbd.NBD_CMD_WRITE_ZEROES, 512, 512),
    ],
    ids=["small write", "large write", "zeroing"],
)
def test_write_to_part_of_a_block_brings_no_old_data_back(tmp_path: Path, part: bytes) -> None:
    """The system reads the rest of the block, which is in the cache from then on."""
    with (
        device_that_writes_nothing(tmp_path / "full", SIZE_BYTES) as device,
        ServerProcess(Path(device), tmp_path) as server,
        RawClient.to_unix(server.socket) as client,
    ):
        assert client.go() == SIZE_BYTES
        assert client.ask(write(0, b"n" * 4096)) == 0
        drop_cached(device)
        client.ask(part)
        assert client.ask(read(0, 512)) == nbd.NBD_EIO


@needs_loop
def test_old_data_that_the_system_read_ahead_is_not_answered(tmp_path: Path) -> None:
    """It does so while it sends a large read's data out of the cache."""
    with (
        device_that_writes_nothing(tmp_path / "full", SIZE_BYTES) as device,
        open(device, "rb", buffering=0) as system,
        ServerProcess(Path(device), tmp_path) as server,
        RawClient.to_unix(server.socket) as client,
    ):
        assert client.go() == SIZE_BYTES
        assert client.ask(write(4 * MIB, b"n" * 4096)) == 0
        drop_cached(device)
        assert len(os.pread(system.fileno(), MIB, 0)) == MIB
        assert client.ask(read(0, MIB)) == nbd.NBD_EIO
        assert os.pread(system.fileno(), 4096, 4 * MIB) == bytes(4096)
        assert client.ask(read(4 * MIB, 4096)) == nbd.NBD_EIO


@needs_loop
def test_old_data_that_cached_reads_made_the_system_read_ahead_is_not_answered(
    tmp_path: Path,
) -> None:
    """Since Linux 6.12 a read that finds all it wants in the cache may begin to read ahead."""
    lost, piece_bytes = MIB + 64 * 1024, 64 * 1024
    with (
        device_that_writes_nothing(tmp_path / "full", SIZE_BYTES) as device,
        open(device, "rb", buffering=0) as system,
        ServerProcess(Path(device), tmp_path) as server,
        RawClient.to_unix(server.socket) as client,
    ):
        assert client.go() == SIZE_BYTES
        assert client.ask(write(lost, b"n" * 4096)) == 0
        drop_cached(device)
        assert len(os.pread(system.fileno(), MIB, 0)) == MIB
        with contextlib.suppress(ConnectionError):
            for offset in range(0, MIB, piece_bytes):
                client.ask_read(offset, piece_bytes)
            assert client.ask(read(lost, 4096)) == nbd.NBD_EIO


@needs_loop
def test_a_flush_fails_for_what_a_zeroing_was_told_of(tmp_path: Path) -> None:
    with (
        device_that_writes_nothing(tmp_path / "full", SIZE_BYTES) as device,
        ServerProcess(Path(device), tmp_path) as server,
        RawClient.to_unix(server.socket) as client,
    ):
        assert client.go() == SIZE_BYTES
        assert client.ask(write(4 * MIB, b"n" * 4096)) == 0
        drop_cached(device)
        client.ask(request(nbd.NBD_CMD_WRITE_ZEROES, 0, MIB))
        assert client.ask(request(nbd.NBD_CMD_FLUSH)) == nbd.NBD_EIO
