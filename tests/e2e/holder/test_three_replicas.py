"""A device follows the primary of a volume with three replicas, over TLS."""

from pathlib import Path

import pytest

from tests.e2e.holder.scene import BLOCKS, DEADLINE_S, DeviceWriter, attaching_nodes
from tests.support.attached import BY_FUSE
from tests.support.listing import wait_all_up
from tests.support.three_replicas import create_three, judge_three, wait_three

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_a_device_rides_through_two_failovers():
    with attaching_nodes(4) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        three, delta = nodes.all[:3], nodes["delta"]
        first, second, third = create_three(three, "r0", "--nodes=alpha,beta,gamma")

        def could_take_over(volume):
            return third.name in volume["replicas"]["members"] and volume["failover"]["armed"]

        device = delta.ctl_ok("attach", "r0", *BY_FUSE).strip()
        wait_three(three, "r0")
        with DeviceWriter(device, 1) as writer:
            writer.wait_acknowledged(BLOCKS)
            first.kill()
            third.wait_volume(could_take_over, "is the secondary", deadline_s=DEADLINE_S)
            writer.wait_acknowledged()
            second.kill()
            writer.wait_acknowledged()
            assert third.volume()["serving"]
            nodes.start()
            wait_three(three, "r0")
            writer.wait_acknowledged()
        writer.ledger.judge_file(Path(device))
        delta.ctl_ok("detach", "r0")
        judge_three(three, "r0", writer.ledger)


def test_the_primary_moves_to_a_follower_that_holds_and_returns_after_a_failover():
    with attaching_nodes(3) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        holder = create_three(nodes, "r0").follower
        device = holder.ctl_ok("attach", "r0", *BY_FUSE).strip()
        with DeviceWriter(device, 1) as writer:
            writer.wait_acknowledged(BLOCKS)
            holder.wait_volume(lambda v: v["serving"], "is primary", deadline_s=DEADLINE_S)
            wait_three(nodes, "r0")
            holder.kill()
            writer.wait_acknowledged()
            holder.start()
            holder.wait_volume(lambda v: v["serving"], "is primary", deadline_s=2 * DEADLINE_S)
            writer.wait_acknowledged()
        holder.ctl_ok("detach", "r0")
        judge_three(nodes, "r0", writer.ledger)
