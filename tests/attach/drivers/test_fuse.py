"""A real relay and loop device, against a server that records its requests."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import signal
import struct
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from nbdserver import protocol as nbd
from repl.attach.client.connect import dial
from repl.attach.client.fuse_relay import RelayLink
from repl.attach.drivers import fuse_mount
from repl.attach.drivers.fuse import FuseDriver
from repl.attach.host.host import Host
from tests.attach.errors import raises_code
from tests.attach.fake_nbd import SIZE_BYTES, FakeNbd
from tests.support.daemon import wait_for
from tests.support.patience import PATIENCE

DEADLINE_S = 60.0 * PATIENCE
BLKDISCARD = 0x1277


@pytest.fixture(autouse=True, params=["fsopen", "mount"])
def system_call(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "mount":
        monkeypatch.setattr(fuse_mount, "_FSOPEN", -1)  # the kernel answers ENOSYS


def with_device(use: Callable[[FakeNbd, FuseDriver, Path, Path], None]) -> None:
    """Attach, call `use(server, driver, device, folder)` in a thread, and check the cleanup."""

    async def run() -> None:
        # Short, for the sake of the socket's path.
        with tempfile.TemporaryDirectory(prefix="repl-") as name:
            folder = Path(name)
            server, driver = FakeNbd(folder / "nbd"), FuseDriver(folder)
            await server.start()
            sock, _ = await asyncio.to_thread(dial, str(server.path), "r0", DEADLINE_S)
            driver.link, driver.size_bytes = RelayLink(), SIZE_BYTES
            await driver.link.take_server(sock)
            device = await asyncio.to_thread(driver.attach, str(server.path), "r0")
            try:
                assert not [each for each in Host().mounts() if each.point.startswith(name)]
                file = Path("/sys/block", device.name, "loop/backing_file").read_text()
                assert file == "/repl-volume-r0\n"
                await asyncio.to_thread(use, server, driver, device, folder)
            finally:
                if driver.owns(device):
                    await asyncio.to_thread(driver.force_detach, device)
                driver.link.drop_server()
                await server.stop()
            wait_for(lambda: not driver.owns(device), what="the device is cleared")
            assert not (folder / "fuse").exists()
            assert driver.program is not None and not driver.program.alive

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))


def test_what_is_written_and_synced_is_flushed_at_the_server() -> None:
    def use(server: FakeNbd, driver: FuseDriver, device: Path, folder: Path) -> None:
        descriptor = os.open(device, os.O_RDWR)
        try:
            assert os.lseek(descriptor, 0, os.SEEK_END) == SIZE_BYTES
            flushes = server.commands.count(nbd.NBD_CMD_FLUSH)
            os.pwrite(descriptor, b"data" * 1024, 8192)
            os.fsync(descriptor)
            assert server.commands.count(nbd.NBD_CMD_FLUSH) > flushes
            assert server.content[8192:12288] == b"data" * 1024
            assert server.commands[-1] == nbd.NBD_CMD_FLUSH
            fcntl.ioctl(descriptor, BLKDISCARD, struct.pack("=QQ", 4096, 4096))
            assert server.commands[-1] == nbd.NBD_CMD_WRITE_ZEROES
        finally:
            os.close(descriptor)
        driver.detach(device)

    with_device(use)


def test_the_last_close_writes_the_cache_back() -> None:
    def use(server: FakeNbd, driver: FuseDriver, device: Path, folder: Path) -> None:
        with device.open("r+b", buffering=0) as opened:
            opened.write(b"data" * 1024)
        assert server.content[:4096] == b"data" * 1024

    with_device(use)


def test_the_last_close_writes_the_cache_back_after_a_cancelled_detach(monkeypatch) -> None:
    monkeypatch.setattr("repl.attach.drivers.driver.DETACH_TIMEOUT_S", 0.0)

    def use(server: FakeNbd, driver: FuseDriver, device: Path, folder: Path) -> None:
        with device.open("r+b", buffering=0) as opened:
            with raises_code("ATTACH_FAILED"):
                driver.detach(device)
            assert driver.cancel_detach(device)
            opened.write(b"data" * 1024)
        assert server.content[:4096] == b"data" * 1024
        assert driver.owns(device)

    with_device(use)


def test_an_idle_device_keeps_its_direct_io_and_its_partition_scan() -> None:
    def use(server: FakeNbd, driver: FuseDriver, device: Path, folder: Path) -> None:
        loop = Path("/sys/block", device.name, "loop")
        assert [(loop / flag).read_text() for flag in ("dio", "partscan")] == ["1\n", "1\n"]

    with_device(use)


def test_force_detached_device_fails_its_users_at_once() -> None:
    def use(server: FakeNbd, driver: FuseDriver, device: Path, folder: Path) -> None:
        with device.open("rb", buffering=0) as opened:
            server.mute = True
            driver.force_detach(device)
            failed = False
            try:
                os.pread(opened.fileno(), 4096, 0)
            except OSError:
                failed = True
            assert failed
            # The kernel keeps the device until its last user is gone, and no longer.
            assert driver.owns(device)

    with_device(use)


def test_relay_that_ends_under_an_open_device_fails_its_detaching(monkeypatch) -> None:
    """What is written to the device after it was synced is written out when it is closed."""
    monkeypatch.setattr("repl.attach.drivers.driver.DETACH_TIMEOUT_S", 0.0)

    def use(server: FakeNbd, driver: FuseDriver, device: Path, folder: Path) -> None:
        with device.open("rb", buffering=0):
            with raises_code("ATTACH_FAILED"):
                driver.detach(device)
            assert driver.program is not None
            driver.program.signal(signal.SIGKILL)
        with pytest.raises(OSError, match=rf"Errno {errno.EIO}\] the relay"):
            driver.detach(device)
        driver.force_detach(device)

    with_device(use)


def test_refused_filesystem_is_reported_and_leaves_nothing(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("repl.attach.drivers.fuse.FUSE_DEVICE", os.devnull)
    with raises_code("ATTACH_FAILED") as failed:
        FuseDriver(tmp_path).attach("unused", "r0")
    assert os.strerror(errno.EINVAL) in failed.value.why
    assert not list(tmp_path.iterdir())


def test_filesystem_of_an_image_leaves_no_directory(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with open(fuse_mount.FUSE_DEVICE, "r+b", buffering=0) as fuse:
        os.close(fuse_mount.create_filesystem(fuse.fileno()))
        with pytest.raises(OSError, match=os.strerror(errno.ENODEV)):
            fuse.read(1 << 20)
    assert not list(tmp_path.iterdir())
