"""A mounted ext4 on a kernel nbd device grows. Both need a kernel that containers lack."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from tests.e2e import guest_image
from tests.e2e.emulated import HOST, EmulatedMachine
from tests.e2e.growth.test_grow import grow
from tests.e2e.mounts.test_kernel_nbd import GROWN_BYTES, KERNELS, MOUNT_POINT, Scenario

SCRIPT = Path(__file__).with_name("grow_guest.py")


@pytest.fixture(params=KERNELS)
def guest(request, tmp_path_factory, monkeypatch):
    modules = ("repl.attach.monitor.growth", "concurrent.futures.thread")
    monkeypatch.setattr(guest_image, "ENTRY_MODULES", (*guest_image.ENTRY_MODULES, *modules))
    additions = guest_image.Additions(("resize2fs", "sync", "df"), {"/grow.py": SCRIPT})
    folder = tmp_path_factory.mktemp("guest")
    with EmulatedMachine.boot(folder, additions=additions, linux=request.param) as machine:
        yield machine


def run_script(guest, argument):
    return guest.ask("run", os.path.realpath(sys.executable), "/grow.py", str(argument)).strip()


@pytest.mark.slow
def test_a_mounted_ext4_on_a_kernel_device_grows_while_it_is_written(guest, pair):
    pair.start_in_sync(primary=pair.alpha)
    scenario = Scenario(guest, pair)
    scenario.device = run_script(guest, f"{HOST}:{pair.alpha.nbd_port}")
    scenario.write_files()
    grow(pair.alpha, GROWN_BYTES)
    for _ in range(2):
        reply = json.loads(run_script(guest, GROWN_BYTES))
        assert MOUNT_POINT in reply.get("text", ""), reply
    assert int(guest.ask("run", "df", "-B1", "--output=size", MOUNT_POINT).split()[-1]) > 450 << 20
    pair.alpha.signal_worker(signal.SIGKILL)
    scenario.wait_written(5)
    scenario.stop_and_unmount()
    pair.wait_in_sync()
    scenario.assert_intact(*pair.nodes)
    pair.assert_copies_equal()
