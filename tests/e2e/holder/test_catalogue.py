"""Nodes without a replica attach a volume of the catalogue, over TLS."""

import os
import signal
from pathlib import Path

import pytest

from repl.attach.host import stack
from tests.e2e.holder.scene import BLOCKS, DEADLINE_S, DeviceWriter, attaching_nodes, wait_ready
from tests.support.attached import (
    BY_FUSE,
    FileWriter,
    broken_promises,
    monitor_log,
    mount_point,
    refusal,
    traces_of,
)
from tests.support.daemon import MIB, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
TAKE_OVER = ("--take-over", "--confirm", "r0")


def create(nodes):
    """Start the nodes, and put r0 on the first two. Return its primary and its secondary."""
    nodes.start()
    alpha, beta, *_others = nodes
    wait_for(lambda: alpha.ctl_ok("create", "r0", "64MiB", "--nodes", "alpha,beta") or 1, 90)
    for node in nodes:
        wait_for(lambda node=node: node.ctl_ok("snapshot", "list", "r0") or 1, DEADLINE_S)
    return wait_ready(alpha, beta)


def test_a_device_rides_through_every_change_of_primary_and_grows():
    with attaching_nodes(4) as nodes:
        primary, secondary = create(nodes)
        gamma, delta = nodes["gamma"], nodes["delta"]
        device = gamma.ctl_ok("attach", "r0", *BY_FUSE).strip()
        with DeviceWriter(device, 1) as writer:
            writer.wait_acknowledged(BLOCKS)
            primary.ctl_ok("switch", "r0")
            writer.wait_acknowledged()
            for fail, recover in (("freeze", "thaw"), ("kill", "start")):
                primary, secondary = wait_ready(primary, secondary)
                getattr(primary, fail)()
                secondary.wait_volume(lambda v: v["serving"], "a takeover", deadline_s=DEADLINE_S)
                writer.wait_acknowledged()
                getattr(primary, recover)()
            gamma.kill()
            primary, secondary = wait_ready(primary, secondary)
            primary.ctl_ok("switch", "r0")
            writer.wait_acknowledged()
            gamma.start()

            primary, secondary = wait_ready(primary, secondary)
            primary.ctl_ok("move", "r0", "--from", secondary.name, "--to", "delta")
            wait_ready(primary, delta)
            primary.ctl_ok("switch", "r0")
            writer.wait_acknowledged()
            delta.ctl_ok("volume", "grow", "r0", "80MiB")
            wait_for(lambda: stack.size_bytes(Path(device)) == 80 * MIB, DEADLINE_S, "the new size")
            writer.wait_acknowledged()
        assert delta.volume()["holder"] == {"node": "gamma", "number": 1}
        writer.ledger.judge_file(Path(device))
        gamma.ctl_ok("detach", "r0")
        assert delta.volume()["holder"] is None


def test_a_device_follows_a_failover_to_a_moved_replica_while_its_own_daemon_is_dead():
    with attaching_nodes(3) as nodes:
        primary, secondary = create(nodes)
        gamma = nodes["gamma"]
        device = primary.ctl_ok("attach", "r0", "--hold", *BY_FUSE).strip()
        with DeviceWriter(device, 1) as writer:
            primary.ctl_ok("move", "r0", "--from", secondary.name, "--to", "gamma")
            wait_ready(primary, gamma)
            wait_for(lambda: "gamma" in monitor_log(primary), DEADLINE_S, "the monitor knows gamma")
            primary.kill()
            gamma.wait_volume(lambda v: v["serving"], "a takeover", deadline_s=DEADLINE_S)
            writer.wait_acknowledged()
            gamma.ctl_ok("attach", "r0", "--hold", *BY_FUSE, *TAKE_OVER)
            wait_for(lambda: writer.error, DEADLINE_S, "the former holder's device fails")


def test_one_node_attaches_at_a_time_and_no_write_outlives_a_takeover():
    with attaching_nodes(4) as nodes:
        primary, _secondary = create(nodes)
        gamma, delta = nodes["gamma"], nodes["delta"]
        directory = mount_point(gamma)
        gamma.ctl_ok("mount", "r0", str(directory), "--mkfs", "ext4", *BY_FUSE)
        with FileWriter(directory, 1, 5) as files:
            assert files.end() == 0
        for other in (delta, primary):
            error = refusal(other, "attach", "r0", *BY_FUSE)
            assert error["code"] == "VOLUME_HELD" and "gamma" in error["why"]
        assert delta.ctl("attach", "r0", "--take-over").returncode
        gamma.ctl_ok("umount", str(directory))
        primary.ctl_ok("mount", "r0", str(mount_point(primary)), *BY_FUSE)
        assert not broken_promises(mount_point(primary), files.promises)
        assert refusal(gamma, "attach", "r0", *BY_FUSE)["code"] == "VOLUME_HELD"

        local = traces_of(primary)
        device = gamma.ctl_ok("attach", "r0", *BY_FUSE, *TAKE_OVER).strip()
        wait_for(lambda: not local.left(), DEADLINE_S, "the primary's own device goes")
        traces = traces_of(gamma)
        with DeviceWriter(device, 1) as first:
            first.wait_acknowledged(BLOCKS)
            os.kill(traces.record.guardian.pid, signal.SIGSTOP)
            try:
                device = delta.ctl_ok("attach", "r0", *BY_FUSE, *TAKE_OVER).strip()
                with DeviceWriter(device, 2) as second:
                    second.wait_acknowledged(BLOCKS)
            finally:
                os.kill(traces.record.guardian.pid, signal.SIGCONT)
            wait_for(lambda: first.error, DEADLINE_S, "the first device fails")
        wait_for(lambda: not traces.left(), DEADLINE_S, "the first device goes")
        second.ledger.judge_file(Path(device))

        # A hold outlives a crash, until its node detaches.
        crashed = traces_of(delta).record.guardian
        crashed.signal(signal.SIGKILL)
        wait_for(lambda: not crashed.alive, DEADLINE_S, "the monitor ends")
        assert primary.volume()["holder"] == {"node": "delta", "number": 3}
        delta.ctl_ok("detach", "r0")
        assert primary.volume()["holder"] is None
