"""A holder whose requests do not pass its monitor."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import stat
import threading
from pathlib import Path

import pytest

from nbdserver import protocol as nbd
from repl.api.client import Client, holder_socket_path
from repl.api.commands import Acquire
from repl.attach.drivers.kernel import KernelDriver
from repl.attach.holding import Hold
from repl.attach.host import stack
from repl.attach.host.host import Host
from repl.attach.monitor.process import FORCE_DETACH_EXIT_STATUS, Monitor, MonitorSettings
from repl.attach.monitor.tunnel import Tunnel
from repl.attach.registry import Folder
from repl.link import preamble
from tests.attach.fake_kernel import OwnedKernel
from tests.e2e.holder.scene import BLOCKS, DEADLINE_S, DeviceWriter, attaching_nodes, wait_ready
from tests.support.attached import BY_FUSE, monitor_log, traces_of
from tests.support.daemon import ROOT, wait_for
from tests.support.released import RELEASE_0_3, is_running, released_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def nodes():
    with attaching_nodes(2) as nodes:
        nodes.share(*nodes)
        yield nodes


def acquire(node, force=False):
    return Client(str(node.control)).run(Acquire(node=node.name, force=force), "r0")["ticket"]


def attach_as_holder(node):
    acquire(node)
    return node.ctl_ok("attach", "r0", *BY_FUSE).strip()


@contextlib.contextmanager
def stopped_monitor(node):
    monitor = traces_of(node).record.guardian
    monitor.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        monitor.signal(signal.SIGCONT)


def assert_direct(node, writer):
    writer.wait_acknowledged()
    with stopped_monitor(node):
        writer.wait_acknowledged()


def test_a_device_leaves_its_own_node_and_returns_to_a_direct_connection(nodes):
    nodes.start()
    here, there = wait_ready(*nodes)
    device = attach_as_holder(here)
    with DeviceWriter(device, 1) as writer:
        writer.wait_acknowledged(BLOCKS)
        assert_direct(here, writer)
        here.ctl_ok("switch", "r0")
        writer.wait_acknowledged()
        # First the remote primary hangs, and then the local one.
        for hanging, other in ((there, here), (here, there)):
            assert wait_ready(*nodes) == (hanging, other)
            hanging.freeze()
            wait_for(lambda: stack.progress_while_busy(device), DEADLINE_S, "a waiting request")
            other.wait_volume(lambda v: v["serving"], "a takeover", deadline_s=DEADLINE_S)
            writer.wait_acknowledged(2 * BLOCKS)
            assert_direct(here, writer)
            hanging.thaw()
        wait_ready(*nodes)
        here.ctl_ok("switch", "r0")
        assert_direct(here, writer)
        wait_ready(*nodes)
        here.kill()
        writer.wait_acknowledged()
        here.start()
    assert stack.progress_while_busy(device) is None
    assert there.volume()["holder"] == {"node": here.name, "number": 2}
    writer.ledger.judge_file(Path(device))


def test_a_remote_device_needs_its_monitor_only_while_its_tls_files_are_unusable(nodes):
    nodes.start()
    _, here = wait_ready(*nodes)
    device = attach_as_holder(here)
    with DeviceWriter(device, 1) as writer:
        writer.wait_acknowledged(BLOCKS)
        assert_direct(here, writer)
        here.ctl_ok("switch", "r0")
        wait_ready(*nodes)
        (here.tls_folder / f"{here.name}.key").write_text("")
        here.ctl_ok("switch", "r0")
        writer.wait_acknowledged()
        assert "The monitor encrypts" in monitor_log(here)
    writer.ledger.judge_file(Path(device))


def test_no_write_on_a_direct_connection_outlives_a_takeover(nodes):
    nodes.start()
    here, there = wait_ready(*nodes)
    device = attach_as_holder(here)
    with DeviceWriter(device, 1) as first:
        first.wait_acknowledged(BLOCKS)
        with stopped_monitor(here):
            acquire(there, force=True)
            device = there.ctl_ok("attach", "r0", *BY_FUSE).strip()
            with DeviceWriter(device, 2) as second:
                second.wait_acknowledged(BLOCKS)
        wait_for(lambda: first.error, DEADLINE_S, "the first device fails")
    second.ledger.judge_file(Path(device))


def test_a_device_outlives_the_upgrade_of_its_daemon_from_release_0_3(nodes):
    for node in nodes:
        node.root = released_tree(RELEASE_0_3)
    nodes.start()
    here, there = wait_ready(*nodes)
    here.root = ROOT
    device = attach_as_holder(here)
    assert is_running(here, RELEASE_0_3)
    with DeviceWriter(device, 1) as writer:
        writer.wait_acknowledged(BLOCKS)
        here.ctl_ok("switch", "r0")
        here.stop()
        writer.wait_acknowledged()
        here.start()
        assert wait_ready(*nodes) == (there, here)
        here.ctl_ok("switch", "r0")
        assert_direct(here, writer)
    writer.ledger.judge_file(Path(device))

    here.ctl_ok("detach", "r0")
    here.root = released_tree(RELEASE_0_3)
    device = attach_as_holder(here)
    environment = Path(f"/proc/{traces_of(here).record.guardian.pid}/environ").read_text()
    assert f"PYTHONPATH={here.root}" in environment and not is_running(here, RELEASE_0_3)
    with DeviceWriter(device, 2) as writer:
        writer.wait_acknowledged(BLOCKS)
    writer.ledger.judge_file(Path(device))


def local_reply(node, asked, ticket):
    """Return what the node's Unix socket answers; None if it closes the connection."""
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as stream:
        sock.settimeout(DEADLINE_S)
        sock.connect(holder_socket_path(str(node.control)))
        sock.sendall(preamble.encode(asked))
        if not stream.readline():
            return None
        sock.sendall(ticket.encode() + b"\n")
        return json.loads(stream.readline())


def test_the_local_socket_admits_only_its_own_node_with_the_ticket(nodes):
    nodes.start()
    here, there = wait_ready(*nodes)
    me, other = here.name, there.name
    assert stat.S_IMODE(os.stat(holder_socket_path(str(here.control))).st_mode) == 0o600
    mine = preamble.Preamble("r0", me, me, True, device=True)
    former = acquire(here)
    assert local_reply(here, mine, former)["ticket"] == former
    ticket = acquire(there, force=True)
    for shown in (former, ticket, ""):
        assert local_reply(here, mine, shown)["error"]["code"] == "HOLD_LOST"
    for asked in (
        preamble.Preamble("r0", other, me, True, device=True),
        preamble.Preamble("r0", other, me, True),
        preamble.Preamble(preamble.NO_VOLUME, me, me, True, call=True),
    ):
        assert local_reply(here, asked, ticket) is None


def test_the_kernels_driver_gets_the_direct_connection_and_loses_it_to_a_takeover(nodes, tmp_path):
    nodes.start()
    here, there = wait_ready(*nodes)
    kernel, folder = OwnedKernel(tmp_path), Folder(tmp_path, "r0")
    folder.make()
    hold = Hold(Client(str(here.control)), "r0", here.name, False, 0)

    def served_by():
        """Flush as the kernel would. Return the process that made the other end of its socket."""
        sock = kernel.slots[0]
        sock.sendall(nbd.REQUEST.pack(nbd.NBD_REQUEST_MAGIC, 0, nbd.NBD_CMD_FLUSH, bytes(8), 0, 0))
        sock.settimeout(DEADLINE_S)
        assert nbd.SIMPLE_REPLY.unpack(sock.recv(nbd.SIMPLE_REPLY_BYTES))[1] == 0
        return sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)

    def await_new_connection():
        assert kernel.slots[0].recv(1) == b""
        kernel.lose(0)
        wait_for(lambda: not kernel.dead, DEADLINE_S, "a new connection")

    def use_device():
        assert served_by() == here.process.pid
        here.freeze()
        await_new_connection()
        assert served_by() == os.getpid()
        here.thaw()
        wait_ready(*nodes)
        here.ctl_ok("switch", "r0")
        await_new_connection()
        assert served_by() == here.process.pid
        acquire(there, force=True)

    async def scene():
        announced = asyncio.Event()
        monitor = Monitor(
            MonitorSettings("r0", str(folder.tunnel_socket), "attach", 5.0),
            folder,
            KernelDriver("", kernel.control, tmp_path),
            Host(),
            hold,
            lambda _device: announced.set(),
            tunnel=Tunnel("r0", folder.tunnel_socket, hold),
        )
        running = asyncio.create_task(monitor.run())
        await asyncio.wait_for(announced.wait(), DEADLINE_S)
        await asyncio.to_thread(use_device)
        return await asyncio.wait_for(running, DEADLINE_S)

    threads = set(threading.enumerate())
    with contextlib.closing(kernel):
        assert asyncio.run(scene()) == FORCE_DETACH_EXIT_STATUS
        assert not kernel.connected
        wait_for(lambda: set(threading.enumerate()) <= threads, what="the reconnector ends")
