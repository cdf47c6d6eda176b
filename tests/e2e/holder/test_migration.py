"""Two nodes hold a volume of the catalogue for a migration, with real devices and over TLS."""

import json
import mmap
import os
import signal
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire
from repl.attach.host import stack
from repl.messages.errors import ReplError
from tests.e2e.holder.scene import BLOCKS, DEADLINE_S, DeviceWriter, attaching_nodes, wait_ready
from tests.e2e.holder.test_catalogue import TAKE_OVER, create
from tests.support.attached import BY_FUSE, mount_point, refusal, traces_of
from tests.support.daemon import MIB, wait_for
from tests.support.listing import listed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
#: A place that no `DeviceWriter` touches.
FAR_OFFSET = 8 * MIB


@pytest.fixture
def nodes():
    with attaching_nodes(3) as made:
        yield made


def attach(node, *options):
    return node.ctl_ok("attach", "r0", *BY_FUSE, *options).strip()


def holders(node):
    volume = node.volume()
    return [each["node"] for each in (volume["holder"], volume["second_holder"]) if each]


def write_far(device, content):
    descriptor = os.open(device, os.O_WRONLY | os.O_DIRECT)
    with mmap.mmap(-1, 4096) as aligned:
        aligned[:] = content.ljust(4096, b"\0")
        try:
            os.pwrite(descriptor, aligned, FAR_OFFSET)
        finally:
            os.close(descriptor)


def read_far(device):
    descriptor = os.open(device, os.O_RDONLY | os.O_DIRECT)
    with mmap.mmap(-1, 4096) as aligned:
        os.preadv(descriptor, [aligned], FAR_OFFSET)
        os.close(descriptor)
        return aligned[:].rstrip(b"\0")


def connections_so_far(primary):
    return primary.volume()["nbd"]["connections"]


def crash(node):
    """End the node's device as a crash does, which leaves its hold."""
    monitor = traces_of(node).record.guardian
    monitor.signal(signal.SIGKILL)
    wait_for(lambda: not monitor.alive, DEADLINE_S, "the monitor ends")


def test_a_target_comes_writes_and_goes_without_a_reconnection_of_the_source(nodes):
    primary, _secondary = create(nodes)
    gamma = nodes["gamma"]
    source = attach(primary, "--hold")
    with DeviceWriter(source, 1) as writer:
        writer.wait_acknowledged(BLOCKS)
        before = connections_so_far(primary)
        target = attach(gamma, "--beside", primary.name)
        assert holders(primary) == [primary.name, "gamma"]
        for content in (b"one", b"two"):
            write_far(target, content)
            writer.wait_acknowledged()
            assert read_far(source) == content
        with_target = connections_so_far(primary)
        assert with_target - before <= 2, "more than the target's own two connections"
        gamma.ctl_ok("detach", "r0")
        writer.wait_acknowledged()
    assert connections_so_far(primary) == with_target
    assert holders(primary) == [primary.name]
    writer.ledger.judge_file(Path(source))


def test_the_primary_follows_a_migration_to_its_healthy_secondary(nodes):
    primary, secondary = create(nodes)
    attach(primary, "--hold")
    with DeviceWriter(attach(secondary, "--beside", primary.name), 1) as writer:
        primary.ctl_ok("detach", "r0")
        wait_for(lambda: secondary.volume()["serving"], 2 * DEADLINE_S, "the primary follows")
        writer.wait_acknowledged(BLOCKS)
    assert holders(secondary) == [secondary.name]


def test_both_devices_outlast_a_failover_a_snapshot_and_a_grow(nodes):
    primary, secondary = create(nodes)
    source = attach(nodes["gamma"])
    target = attach(secondary, "--beside", "gamma")
    with DeviceWriter(source, 1) as writer:
        primary.kill()
        write_far(target, b"after the failover")
        writer.wait_acknowledged(BLOCKS)
        primary.start()
        wait_ready(primary, secondary)
        taken = secondary.ctl("snapshot", "create", "r0", "both")
        assert not taken.returncode and "after a crash" not in taken.stdout + taken.stderr
        secondary.ctl_ok("volume", "grow", "r0", "80MiB")
        devices = [Path(source), Path(target)]
        wait_for(lambda: set(map(stack.size_bytes, devices)) == {80 * MIB}, DEADLINE_S, "the size")
        writer.wait_acknowledged()
    # This reads through the page cache, which must have kept nothing from the attach.
    writer.ledger.judge_file(Path(target))
    assert read_far(source) == b"after the failover"


@pytest.mark.parametrize("hung", ["source", "target"])
def test_a_takeover_by_one_holder_fences_the_other_and_keeps_its_own_device(nodes, hung):
    _primary, secondary = create(nodes)
    gamma = nodes["gamma"]
    source, target = (gamma, secondary) if hung == "source" else (secondary, gamma)
    devices = {source.name: attach(source), target.name: attach(target, "--beside", source.name)}
    monitor_pid = traces_of(gamma).record.guardian.pid
    with DeviceWriter(devices["gamma"], 1) as fenced:
        fenced.wait_acknowledged(BLOCKS)
        os.kill(monitor_pid, signal.SIGSTOP)
        try:
            assert attach(secondary, *TAKE_OVER) == devices[secondary.name]
            with DeviceWriter(devices[secondary.name], 2) as staying:
                staying.wait_acknowledged(BLOCKS)
        finally:
            os.kill(monitor_pid, signal.SIGCONT)
        wait_for(lambda: fenced.error, DEADLINE_S, "the fenced device fails")
    staying.ledger.judge_file(Path(devices[secondary.name]))
    assert holders(secondary) == [secondary.name]


def test_a_crashed_holder_of_two_needs_an_option_to_attach_again(nodes):
    primary, secondary = create(nodes)
    gamma = nodes["gamma"]
    attach(gamma)
    with DeviceWriter(attach(secondary, "--beside", "gamma"), 1) as writer:
        crash(gamma)
        assert refusal(gamma, "attach", "r0", *BY_FUSE)["code"] == "VOLUME_HELD"
        write_far(attach(gamma, "--beside", secondary.name), b"again")
        assert holders(primary) == [secondary.name, "gamma"]
        crash(gamma)
        gamma.ctl_ok("detach", "r0")
        writer.wait_acknowledged()
        assert holders(primary) == [secondary.name]
        attach(gamma, "--beside", secondary.name)
        crash(gamma)
        write_far(attach(gamma, *TAKE_OVER), b"alone")
        wait_for(lambda: writer.error, DEADLINE_S, "the other device fails")
    assert holders(primary) == ["gamma"]


def test_two_holders_are_shown_and_keep_everything_else_out(nodes):
    primary, secondary = create(nodes)
    gamma = nodes["gamma"]
    primary.ctl_ok("snapshot", "create", "r0", "before")
    attach(secondary)
    attach(gamma, "--beside", secondary.name)
    wait_for(lambda: listed(gamma, "r0")["second_holder"] == "gamma", DEADLINE_S, "the listing")
    assert f"attached on {secondary.name} and gamma" in gamma.ctl_ok("list")
    assert "for a migration also on gamma" in primary.ctl_ok("status", "r0")
    for node, words, code in (
        (primary, ("attach", "r0"), "VOLUME_HELD"),
        (primary, ("attach", "r0", "--beside", "gamma"), "VOLUME_HELD"),
        (gamma, ("attach", "r0", "--hold"), "VOLUME_HELD"),
        (gamma, ("mount", "r0", str(mount_point(gamma)), "--mkfs", "ext4"), "VOLUME_HELD"),
        (primary, ("snapshot", "rollback", "r0", "before", "--confirm", "r0"), "ROLLBACK_CLIENTS"),
        (primary, ("delete", "r0", "--confirm", "r0"), "VOLUME_IN_USE"),
        (primary, ("node", "remove", "gamma"), "NODE_IN_USE"),
    ):
        assert refusal(node, *words)["code"] == code, words
    assert holders(primary) == [secondary.name, "gamma"]


def test_a_wrong_source_is_refused_and_changes_no_hold(nodes):
    primary, secondary = create(nodes)
    gamma = nodes["gamma"]

    def code_beside(source):
        done = gamma.ctl("--json", "attach", "r0", *BY_FUSE, "--beside", source)
        return json.loads(done.stdout)["error"]["code"]

    assert code_beside(primary.name) == "NOT_ATTACHED"
    assert code_beside("nowhere") == "NO_SUCH_PEER"
    assert code_beside("gamma") == "USAGE"
    attach(primary)
    assert code_beside(primary.name) == "VOLUME_HELD"
    assert refusal(primary, "attach", "r0", "--hold")["code"] == "VOLUME_HELD"
    primary.ctl_ok("detach", "r0")
    attach(secondary)
    assert code_beside(primary.name) == "VOLUME_HELD"
    command = Acquire(node="gamma", beside=secondary.name, force=True)
    with pytest.raises(ReplError, match="Cannot attach"):
        Client(str(gamma.control)).run(command, "r0")
    assert holders(primary) == [secondary.name]
