"""`iops_limit` and `bandwidth_limit` on real daemons.

One request at a limit of one byte a second keeps all later ones waiting for over an hour. So
whatever ends within a test's deadlines has not waited for the limit.
"""

from __future__ import annotations

import os
import subprocess

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.holder.scene import attaching_nodes
from tests.e2e.holder.test_catalogue import create
from tests.e2e.services.test_services import mounting, start_formatted
from tests.support import libnbd
from tests.support.attached import BY_FUSE, attaching_pair, mount_point
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.listing import code_of, ctl, files_on, listed, wait_healthy
from tests.support.nodes import Nodes
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = pytest.mark.slow
STANDSTILL = "bandwidth_limit=1B/s"
STANDSTILL_OPTION = 'bandwidth_limit = "1B/s"'
LATE = b"late" * 1024


def wait_limits(node, name, **fields):
    def has_fields(volume):
        return fields.items() <= (volume.get("io_limits") or {}).items()

    return node.wait_volume(has_fields, f"has limits with {fields}", name)["io_limits"]


def begin_waiting_write(node, name):
    """Write `DATA`, which uses the allowance up. Return the client, and its write of `LATE`."""
    nbd = libnbd.load()
    client = nbd.NBD()
    client.connect_uri(node.uri(name))
    client.pwrite(DATA, 0)
    return client, client.aio_pwrite(nbd.Buffer.from_bytearray(bytearray(LATE)), 0)


def finish(client, command):
    def is_complete():
        client.poll(100)
        return client.aio_command_completed(command)

    wait_for(is_complete, what="the write is answered")


def test_a_limit_follows_a_failover_and_lifting_it_releases_the_request():
    with Nodes.make(3) as nodes:
        _alpha, _beta, gamma = start(nodes)
        ctl(gamma, "create", "db", "8MiB", "--nodes", "alpha,beta")
        wait_healthy(gamma, "db")
        ctl(gamma, "set", "db", STANDSTILL)
        assert code_of(gamma, "set", "db", "iops_limit=0") == "USAGE"
        first = nodes[listed(gamma, "db")["primary"]]
        second = nodes["beta" if first.name == "alpha" else "alpha"]
        wait_limits(first, "db", bandwidth_limit_bytes_per_s=1)
        _lost_client = begin_waiting_write(first, "db")
        wait_limits(first, "db", waiting_requests=1)
        ctl(gamma, "snapshot", "create", "db", "beside")
        first.ctl_ok("verify", "db")

        first.kill()
        second.wait_volume(lambda volume: volume["serving"], "takes over", "db", deadline_s=60)
        client, late = begin_waiting_write(second, "db")
        wait_limits(second, "db", waiting_requests=1)
        assert "1 request waits now" in second.ctl("status", "db").stdout

        ctl(gamma, "set", "db", "bandwidth_limit=", "--background")
        finish(client, late)
        assert transfer(second, "db") == LATE
        assert wait_limits(second, "db", delayed_requests=1)["waited_s"] > 0


def test_a_forwarded_request_waits_on_the_primary_and_rides_through_a_switch():
    with Pair.make((VolumeSpec(options=('export = "any"', STANDSTILL_OPTION)),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        client, late = begin_waiting_write(pair.beta, "r0")
        wait_limits(pair.alpha, "r0", waiting_requests=1)
        assert pair.beta.volume()["io_limits"]["waiting_requests"] == 0
        pair.alpha.ctl_ok("switch", "r0")
        finish(client, late)
        wait_limits(pair.alpha, "r0", waiting_requests=0, delayed_requests=0)


def mount_by_hand(pair):
    pair.start_in_sync(primary=pair.alpha)
    pair.alpha.ctl_ok("mount", "r0", str(mount_point(pair.alpha)), "--mkfs", "ext4", *BY_FUSE)


def limit_with_unwritten_data(pair):
    """Leave a file in alpha's page cache, limit the volume on both nodes, and return the data."""
    data = os.urandom(48 * MIB)
    (mount_point(pair.alpha) / "file").write_bytes(data)
    for node in pair.nodes:
        text = node.config_path.read_text()
        node.write_config(text.replace("[volumes.r0]\n", f"[volumes.r0]\n{STANDSTILL_OPTION}\n"))
        node.ctl_ok("config", "reload")
    return data


def test_the_freeze_for_a_snapshot_passes_the_limit_which_then_applies_again():
    with attaching_pair() as pair:
        mount_by_hand(pair)
        limit_with_unwritten_data(pair)
        assert ctl(pair.alpha, "snapshot", "create", "r0", "frozen")["frozen"]
        wait_limits(pair.alpha, "r0", bandwidth_limit_bytes_per_s=1, is_suspended=False)
        pair.alpha.ctl_ok("volume", "stop", "r0", "--drop-clients")


def test_the_sync_before_a_stop_passes_the_limit():
    with attaching_pair() as pair:
        mount_by_hand(pair)
        limit_with_unwritten_data(pair)
        assert not ctl(pair.alpha, "volume", "stop", "r0", "--drop-clients")["warnings"]


def test_a_switch_unmounts_and_mounts_past_the_limit():
    with attaching_pair() as pair:
        mounting(pair)
        start_formatted(pair)
        data = limit_with_unwritten_data(pair)
        pair.alpha.ctl_ok("switch", "r0")
        wait_limits(pair.beta, "r0", bandwidth_limit_bytes_per_s=1, is_suspended=False)
        pair.beta.write_config()
        pair.beta.ctl_ok("config", "reload")
        assert (mount_point(pair.beta) / "file").read_bytes() == data


def test_a_waiting_write_of_a_holder_does_not_outlive_a_takeover():
    with attaching_nodes(3) as nodes:
        primary, secondary = create(nodes)
        (backing,) = files_on(primary)
        device = nodes["gamma"].ctl_ok("attach", "r0", *BY_FUSE).strip()
        primary.ctl_ok("set", "r0", STANDSTILL)
        wait_limits(primary, "r0", bandwidth_limit_bytes_per_s=1)
        command = ["dd", "if=/dev/urandom", f"of={device}", "bs=4k", "count=1000", "oflag=direct"]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as writer:
            try:
                wait_limits(primary, "r0", waiting_requests=1)
                Client(str(primary.control)).run(Acquire(node=secondary.name, force=True), "r0")
                wait_limits(primary, "r0", waiting_requests=0)
                taken_over = backing.read_bytes()
                primary.ctl_ok("set", "r0", "bandwidth_limit=")
                assert writer.wait(60) != 0
            finally:
                writer.kill()
        assert backing.read_bytes() == taken_over


def test_a_node_of_0_4_serves_a_limited_volume_without_the_limit_and_keeps_the_key():
    with Nodes.make(3) as nodes:
        nodes["beta"].root = released_tree(RELEASE_0_4)
        alpha, beta, _gamma = start(nodes)
        ctl(alpha, "create", "db", "8MiB", "--nodes", "alpha,beta")
        (note,) = ctl(alpha, "set", "db", STANDSTILL)["notes"]
        assert "beta" in note

        ctl(beta, "volume", "grow", "db", "16MiB")  # it writes the entry
        wait_healthy(alpha, "db")
        ctl(alpha, "switch", "db", "--to=beta")
        assert transfer(beta, "db", DATA) == DATA
        assert listed(alpha, "db")["settings"] == {"bandwidth_limit": "1B/s"}
