"""`detach` is refused while QEMU has the device open, and the attachment works as before.

QEMU does not open a device exclusively, so the kernel does not count it as claimed.
"""

import contextlib
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.attach import attachments, operations
from repl.attach.host import stack
from repl.attach.registry import Folder
from repl.messages.errors import Refused, ReplError
from tests.e2e.growth.test_grow import grow
from tests.e2e.mounts.test_umount_hangs import attached_primary, ending
from tests.support.attached import BY_FUSE, attaching_pair, refusal
from tests.support.daemon import MIB, ROOT, wait_for
from tests.support.released import RELEASE_0_4, released_tree

GROWN_BYTES = 128 * MIB
PATTERN = 0xA5


class Qemu:
    """A `qemu-io` that keeps a device open."""

    def __init__(self, stack, device):
        command = ["qemu-io", "--format=raw", "--cache=none", str(device)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self.process = stack.enter_context(subprocess.Popen(command, text=True, **pipes))
        self.write(0)

    def write(self, offset):
        print(f"write -f -P {PATTERN} {offset} 4096", file=self.process.stdin, flush=True)
        assert "wrote 4096/4096" in self.process.stdout.readline()
        self.process.stdout.readline()  # the line with the throughput

    def quit(self):
        self.process.communicate("quit\n")


@pytest.fixture
def attached():
    """A primary, its volume's device, and a function that lets QEMU open a path."""
    with attached_primary() as (alpha, device), contextlib.ExitStack() as users:
        yield alpha, device, lambda path=device: Qemu(users, path)


@pytest.fixture
def unseen(monkeypatch):
    """Hide all processes from a command in this process, as another pid namespace does."""
    monkeypatch.setattr(attachments.Host, "holders", lambda _host, _paths: [])


def assert_works_until_it_is_closed(alpha, device, qemu):
    assert str(Folder(alpha.folder, "r0").link.readlink()) == device
    assert alpha.ctl_ok("attach", "r0").strip() == device
    grow(alpha, GROWN_BYTES)
    assert stack.size_bytes(device) == GROWN_BYTES
    qemu.write(MIB)
    qemu.quit()
    with open(device, "rb") as opened:  # the last user's close has not removed it
        assert os.pread(opened.fileno(), 4096, MIB) == bytes([PATTERN]) * 4096
    alpha.ctl_ok("detach", "r0")


def assert_refused_with_the_name(alpha, qemu):
    refused = refusal(alpha, "detach", "r0")
    assert refused["code"] == "DEVICE_IN_USE"
    assert f"{qemu.process.pid} (qemu-io)" in refused["why"]


@pytest.mark.slow
def test_a_device_that_qemu_has_open_is_not_detached(attached):
    alpha, device, open_in_qemu = attached
    qemu = open_in_qemu()
    assert_refused_with_the_name(alpha, qemu)
    assert_works_until_it_is_closed(alpha, device, qemu)


def test_a_device_that_qemu_opens_after_the_check_is_not_detached(attached, monkeypatch):
    alpha, device, open_in_qemu = attached
    check = attachments.Attachments._await_closed
    opened = []

    def check_and_open(here, record):
        check(here, record)
        opened.append(open_in_qemu())

    monkeypatch.setattr(attachments.Attachments, "_await_closed", check_and_open)
    with pytest.raises(Refused) as refused:
        operations.detach(Client(str(alpha.control)), "r0")
    (qemu,) = opened
    assert refused.value.code == "DEVICE_IN_USE"
    assert f"{qemu.process.pid} (qemu-io)" in refused.value.why
    assert_works_until_it_is_closed(alpha, device, qemu)


@pytest.mark.slow
def test_a_user_is_found_by_another_node_of_the_device(attached):
    """A container has a `/dev` of its own, in which the device has any name."""
    alpha, device, open_in_qemu = attached
    # This test has its own mount namespace.
    subprocess.run(["mount", "-t", "tmpfs", "dev", "/dev/shm"], check=True)
    os.mknod("/dev/shm/vda", stat.S_IFBLK | 0o600, os.stat(device).st_rdev)
    qemu = open_in_qemu("/dev/shm/vda")
    assert_refused_with_the_name(alpha, qemu)
    qemu.quit()
    alpha.ctl_ok("detach", "r0")


@pytest.mark.slow
def test_a_grow_during_a_detach_that_is_refused_reaches_the_device(attached):
    alpha, device, open_in_qemu = attached
    qemu = open_in_qemu()
    # In a pid namespace of its own, the command would see no process either.
    blind = (
        "import sys; from repl.attach.host.host import Host; from repl.cli.main import main;"
        "Host.holders = lambda *_: []; sys.exit(main(sys.argv[1:]))"
    )
    command = [sys.executable, "-c", blind, "--socket", str(alpha.control), "detach", "r0"]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True) as detaching:
        wait_for(lambda: ending(alpha), what="the monitor has closed the device")
        grow(alpha, GROWN_BYTES)
        assert stack.size_bytes(device) == GROWN_BYTES
        assert "[DEVICE_IN_USE]" in detaching.communicate()[1]
    qemu.quit()
    alpha.ctl_ok("detach", "r0")


@pytest.mark.slow
def test_a_release_takes_the_device_from_a_user_that_it_cannot_see(attached, unseen):
    alpha, _device, open_in_qemu = attached
    qemu = open_in_qemu()
    with pytest.raises(ReplError) as forced:
        operations.detach(Client(str(alpha.control)), "r0", release=True)
    assert forced.value.code == "WRITES_LOST"
    assert Path(alpha.backing()).read_bytes().startswith(bytes([PATTERN]) * 4096)
    qemu.quit()


@pytest.mark.slow
def test_a_device_that_release_0_4_has_attached_is_not_detached_either():
    with attaching_pair() as pair, contextlib.ExitStack() as users:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        alpha.root = released_tree(RELEASE_0_4)
        device = alpha.ctl_ok("attach", "r0", *BY_FUSE).strip()
        alpha.root = ROOT
        qemu = Qemu(users, device)
        assert_refused_with_the_name(alpha, qemu)
        assert_works_until_it_is_closed(alpha, device, qemu)
