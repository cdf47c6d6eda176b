"""The kernel driver's attach, detach and connection check, against a fake kernel."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from repl.attach.drivers import kernel, nbd_control
from repl.attach.drivers.kernel import KernelDriver
from repl.attach.drivers.nbd_control import DeviceSettings
from repl.messages.errors import ReplError
from tests.attach.errors import raises_code
from tests.attach.fake_kernel import OwnedKernel
from tests.nbdserver.serving import ServerProcess
from tests.support.daemon import MIB, wait_for

DEVICE = Path("/dev/nbd4")


class Scene:
    def __init__(self, folder: Path, server: ServerProcess) -> None:
        self.kernel = OwnedKernel(folder)
        self.address = str(server.socket)
        self.driver = KernelDriver("", self.kernel.control, folder)

    def is_supplied(self) -> bool:
        return not self.kernel.dead


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[Scene]:
    (tmp_path / "disk").write_bytes(bytes(MIB))
    with ServerProcess(tmp_path / "disk", tmp_path) as server:
        before = set(threading.enumerate())
        scene = Scene(tmp_path, server)
        yield scene
        scene.driver.force_detach(DEVICE)
        # Wait for the reconnector to exit, so that it does not use what is closed next.
        wait_for(lambda: not set(threading.enumerate()) - before, what="the reconnector has ended")
        scene.kernel.close()


def test_device_is_the_kernels_and_known_by_its_owner(scene: Scene) -> None:
    assert scene.driver.attach(scene.address, "") == DEVICE
    assert scene.kernel.size_bytes == MIB and len(scene.kernel.slots) == 1
    assert scene.driver.owns(DEVICE) and not scene.driver.owns(Path("/dev/nbd5"))
    assert KernelDriver(scene.driver.mark, sysfs=scene.driver._sysfs).owns(DEVICE)
    scene.kernel._pid.write_text("7\n")
    assert not scene.driver.owns(DEVICE)
    scene.kernel._pid.write_text(f"{scene.kernel.owner}\n")


def test_dead_connection_is_replaced_only_as_permitted(scene: Scene) -> None:
    scene.driver.attach(scene.address, "")
    asked = threading.Event()

    def forbid() -> str:
        asked.set()
        return "another node has been primary of the volume meanwhile"

    scene.driver.permit = forbid
    scene.kernel.lose(0)
    assert asked.wait(20)
    asked.clear()
    assert asked.wait(20)
    assert scene.kernel.offered == 0 and not scene.is_supplied()
    scene.driver.permit = lambda: ""
    wait_for(scene.is_supplied, what="the connection is replaced")


def test_device_that_is_force_detached_gets_no_connection_any_more(scene: Scene) -> None:
    scene.driver.attach(scene.address, "")
    scene.driver.force_detach(None)
    assert scene.kernel.connected
    scene.driver.force_detach(DEVICE)
    assert not scene.kernel.connected and not scene.driver.owns(DEVICE)
    scene.driver.force_detach(DEVICE)


@pytest.fixture
def flushed(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Record flushes instead of doing them: the fake device cannot be opened."""
    devices: list[Path] = []

    def written_out(device: Path) -> contextlib.AbstractContextManager[None]:
        assert scene.kernel.connected
        devices.append(device)
        return scene.kernel.opened()

    monkeypatch.setattr(kernel, "_flushed", written_out)
    return devices


def test_detached_device_was_flushed_and_is_gone(scene: Scene, flushed: list[Path]) -> None:
    scene.driver.attach(scene.address, "")
    scene.driver.detach(DEVICE)
    assert flushed == [DEVICE]
    assert not scene.driver.owns(DEVICE)


@pytest.mark.parametrize("is_closed_first", [False, True])
def test_detach_is_cancelled_only_while_the_device_is_still_open(
    scene: Scene, flushed: list[Path], monkeypatch: pytest.MonkeyPatch, is_closed_first: bool
) -> None:
    monkeypatch.setattr("repl.attach.drivers.driver.DETACH_TIMEOUT_S", 0.05)
    monkeypatch.setattr(kernel, "GOING_S", 0.05)
    scene.driver.attach(scene.address, "")
    with contextlib.ExitStack() as user:
        user.enter_context(scene.kernel.opened())
        with raises_code("ATTACH_FAILED"):
            scene.driver.detach(DEVICE)
        if is_closed_first:
            user.close()
        is_kept = scene.driver.cancel_detach(DEVICE)
    assert is_kept == scene.driver.owns(DEVICE) == (not is_closed_first)


def test_device_that_is_open_is_detached_when_it_is_closed(
    scene: Scene, flushed: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("repl.attach.drivers.driver.DETACH_TIMEOUT_S", 0.1)
    monkeypatch.setattr(kernel, "GOING_S", 0.1)
    scene.driver.attach(scene.address, "")
    with scene.kernel.opened():
        for _ in range(2):
            with raises_code("ATTACH_FAILED") as held:
                scene.driver.detach(DEVICE)
            assert str(DEVICE) in held.value.why
        # Until then its connections are still replaced.
        scene.kernel.lose(0)
        wait_for(scene.is_supplied, what="the connection is replaced")
        assert scene.kernel.connected
    assert not scene.driver.owns(DEVICE)
    # Another device that reuses the index is not touched.
    scene.driver.detach(DEVICE)
    assert flushed == [DEVICE, DEVICE]


@pytest.mark.parametrize("refused", [True, False])
def test_failed_attaching_is_reported_with_its_message(scene: Scene, refused: bool) -> None:
    if refused:

        def refuse(settings: DeviceSettings, descriptors: Sequence[int]) -> int:
            raise OSError(22, "Invalid argument")

        scene.kernel.connect = refuse  # type: ignore[method-assign]
    where = scene.address if refused else f"{scene.address}.not"
    with pytest.raises(ReplError) as failed:
        scene.driver.attach(where, "")
    assert failed.value.code == "ATTACH_FAILED"
    assert ("Invalid argument" if refused else "No such file") in failed.value.why


def test_availability_is_the_drivers(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nbd_control, "available", lambda: (False, "the kernel has no module nbd"))
    assert scene.driver.why_unavailable() == "the kernel has no module nbd"
    monkeypatch.setattr(nbd_control, "available", lambda: (True, ""))
    assert not scene.driver.why_unavailable()
