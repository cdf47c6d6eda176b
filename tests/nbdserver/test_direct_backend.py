"""A file behind a connection, past the page cache: contents, syncs, errors, and the fallback."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import random
from pathlib import Path

import pytest

from nbdserver import direct_backend
from nbdserver import protocol as nbd
from nbdserver.cli.main import open_backend
from nbdserver.direct_backend import DirectFileBackend
from nbdserver.file_backend import FileBackend
from nbdserver.linux import fallocate, zeroing
from tests.nbdserver.conftest import Run
from tests.nbdserver.raw_client import eventually, read, request, write
from tests.nbdserver.served_file import Gate, ServedFile

MIB = 1 << 20
FUA = nbd.NBD_CMD_FLAG_FUA


@pytest.fixture
def no_ring(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_backend, "open_ring", lambda *_: (None, "a test"))


@pytest.mark.parametrize("backend", [DirectFileBackend, FileBackend])
@pytest.mark.parametrize("has_fallocate", [True, False])
def test_requests_in_flight_together_take_effect_in_their_order(
    run: Run, disk: Path, monkeypatch: pytest.MonkeyPatch, has_fallocate: bool, backend: type
) -> None:
    def unsupported(*_: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "not here")

    if not has_fallocate:
        monkeypatch.setattr(fallocate, "fallocate", unsupported)
        monkeypatch.setattr(zeroing, "WRITE_STEP_BYTES", 64 << 10)
    choice, model = random.Random(1), bytearray(6 * MIB)
    batch, expected, end = [], {}, 0
    for cookie in range(120):
        unit = choice.choice((1, 512, 4096))
        length = choice.choice((unit, 9 * unit, 40 * unit, 300 * unit))
        offset = choice.choice((end % MIB, choice.randrange(64) * unit))
        end = offset + length
        if (kind := choice.randrange(5)) < 2:
            model[offset:end] = data = choice.randbytes(length)
            batch.append(write(offset, data, cookie=cookie, flags=kind * FUA))
        elif kind == 2:
            model[offset:end] = bytes(length)
            batch.append(request(nbd.NBD_CMD_WRITE_ZEROES, offset, length, cookie=cookie))
        else:
            expected[cookie] = bytes(model[offset:end])
            batch.append(read(offset, length, cookie))

    async def scenario() -> None:
        served = ServedFile(disk, backend=backend)
        sending = asyncio.create_task(served.client.send(b"".join(batch)))
        for _ in batch:
            error, cookie = await served.client.reply()
            assert not error
            if cookie in expected:
                assert await served.client.receive(len(expected[cookie])) == expected[cookie]
        await sending
        await served.close()

    run(scenario())
    with disk.open("rb") as file:
        assert file.read(len(model)) == model


@pytest.mark.usefixtures("no_ring")
def test_fua_and_flushes_wait_for_a_sync_that_began_after_them(
    run: Run, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = Gate(os.fdatasync)
    monkeypatch.setattr(os, "fdatasync", gate)

    async def scenario() -> None:
        served = ServedFile(disk, backend=DirectFileBackend)
        (connection,) = served.connections
        await served.client.send(write(0, bytes(4096), flags=FUA))
        await eventually(lambda: gate.begun == 1, "the sync has begun")
        await served.client.send(request(nbd.NBD_CMD_FLUSH) * 3)
        await eventually(lambda: connection.requests_in_flight == 4, "all wait")
        gate.open()
        assert [(await served.client.reply())[0] for _ in range(4)] == [0] * 4
        assert gate.begun == 2
        await served.close()

    run(scenario())


@pytest.mark.usefixtures("no_ring")
def test_after_a_failed_sync_nothing_is_written_or_flushed(
    run: Run, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(_descriptor: int) -> None:
        raise OSError(errno.EIO, "the disk")

    async def scenario() -> None:
        served = ServedFile(disk, backend=DirectFileBackend)
        with monkeypatch.context() as patch:
            patch.setattr(os, "fdatasync", failing)
            assert await served.ask(request(nbd.NBD_CMD_FLUSH)) == nbd.NBD_EIO
        assert await served.ask(request(nbd.NBD_CMD_FLUSH)) == nbd.NBD_EIO
        assert await served.ask(write(0, b"x" * 4096)) == nbd.NBD_EIO
        assert await served.read(0, 4096) == bytes(4096)
        await served.close()

    run(scenario())


@pytest.mark.parametrize(("size_bytes", "kind"), [(4096, DirectFileBackend), (4097, FileBackend)])
def test_the_program_warns_and_uses_the_cache_where_direct_io_is_impossible(
    run: Run, disk: Path, caplog: pytest.LogCaptureFixture, size_bytes: int, kind: type
) -> None:
    os.truncate(disk, size_bytes)

    async def scenario() -> None:
        backend = open_backend(asyncio.get_running_loop(), disk, read_only=False, direct=True)
        backend.close()
        assert type(backend) is kind

    with caplog.at_level(logging.WARNING):
        run(scenario())
    assert (str(disk) in caplog.text) == (kind is FileBackend)
