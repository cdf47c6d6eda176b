"""`umount --demote` with other clients of the volume: all of it is done, or nothing."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.attach.attachments import Attachments
from repl.attach.client.connect import dial
from repl.attach.daemon_volumes import DaemonVolumes
from repl.attach.drivers.kernel import KernelDriver
from repl.attach.host.host import Host
from repl.attach.monitor.process import Monitor, MonitorSettings
from repl.attach.registry import FORCE_SIGNAL, Folder
from tests.attach.fake_kernel import OwnedKernel
from tests.attach.fakes import never_start
from tests.support.attached import BY_FUSE, attaching_pair, mount_point, refusal
from tests.support.daemon import START_DEADLINE_S, Node
from tests.support.pair import Pair


@pytest.mark.slow
def test_other_client_keeps_the_volume_mounted() -> None:
    with attaching_pair() as pair:
        alpha, here = pair.alpha, mount_point(pair.alpha)
        pair.start_in_sync()
        arguments = ("--promote", "--mkfs", "ext4", *BY_FUSE)
        alpha.ctl_ok("mount", "r0", str(here), *arguments)
        client, _ = dial(str(alpha.nbd_socket), "r0", 10)
        with contextlib.closing(client):
            refused = refusal(alpha, "umount", str(here), "--demote")
            assert refused["code"] == "DEMOTE_CLIENTS" and str(os.getpid()) in refused["why"]
            assert str(here) in Path("/proc/mounts").read_text()
            assert alpha.volume()["role"] == "primary"
        alpha.ctl_ok("umount", str(here), "--demote")
        assert alpha.volume()["role"] == "secondary"
        # What is unmounted and detached already is only to be demoted.
        alpha.promote()
        refused = refusal(alpha, "umount", str(here), "--demote")
        assert refused["code"] == "NOT_MOUNTED" and refused["next"].endswith("replctl demote r0")


def test_device_of_the_kernels_driver_is_no_other_client(pair: Pair, tmp_path: Path) -> None:
    pair.start_in_sync(primary=pair.alpha)
    attached, others = asyncio.run(clients_of_kernel_device(pair.alpha, tmp_path))
    # The monitor's and the kernel's: both were connected by the one process.
    assert attached == [f"unix pid {os.getpid()}"] * 2
    assert others == []


async def clients_of_kernel_device(node: Node, folder: Path) -> tuple[list[str], list[str]]:
    """Attach by a fake of the kernel; return all clients, and those that count as others."""
    kernel, volumes = OwnedKernel(folder), DaemonVolumes(Client(str(node.control)))
    driver, files = KernelDriver("", kernel.control, folder), Folder(folder, "r0")
    files.make()
    order = MonitorSettings("r0", str(node.nbd_socket), "mount", 5.0)
    announced = asyncio.Event()
    monitor = Monitor(order, files, driver, Host(), volumes, lambda device: announced.set())
    guarding = asyncio.create_task(monitor.run())
    async with asyncio.timeout(START_DEADLINE_S):
        await announced.wait()
    found = Attachments(folder, Host(), never_start).find("r0")
    assert found is not None
    attached = node.volume()["client_names"]
    asked = ("r0", found.monitor_pid, found.clients)
    others = await asyncio.to_thread(volumes.other_clients, *asked)
    os.kill(os.getpid(), FORCE_SIGNAL)
    await guarding
    return attached, others
