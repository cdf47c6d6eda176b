"""Over-committed disks on real filesystems: what is refused, and what happens when they fill."""

import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from repl.config import disk_marks
from tests.e2e.cluster.test_commands import start
from tests.e2e.cluster.test_wastebasket import create, delete
from tests.support import libnbd
from tests.support.attached import BY_FUSE
from tests.support.daemon import MIB, wait_for
from tests.support.listing import cluster_of, code_of, ctl, kept_by, listed, wait_listed
from tests.support.nodes import Nodes
from tests.support.small_disk import needs_loop
from tests.support.thin import DEADLINE_S, Writer, read_all, thin_nodes, wait_disk

pytestmark = needs_loop
SIZE_BYTES = 16 * MIB
#: A full primary decides within half of this.
TIMEOUTS = {"disk_timeout_s": 4}


def backing_of(node, name="db"):
    return Path(listed(node, name)["backings"][node.name])


def write(node, name, length_bytes):
    writer = Writer(node.uri(name), length_bytes)
    writer.finish()
    return bytes(writer.written)


def share_blocks(node, name="db"):
    """Give another file the blocks of a backing, where the filesystem can."""
    other = node.backings / "other"
    subprocess.run(["cp", "--reflink=auto", backing_of(node, name), other], check=True)


def wait_full(node, name="db"):
    return node.wait_volume(lambda each: each.get("disk_full"), "is full", name, DEADLINE_S)


def wait_ok(node, name="db"):
    return wait_listed(node, name, lambda each: each["level"] == "ok", DEADLINE_S)


def snapshot_data(node, name):
    path = node.folder / "snapshot.raw"
    path.unlink(missing_ok=True)
    ctl(node, "export", name, str(path))
    return path.read_bytes()


def commands_in(advice):
    return [shlex.split(each["command"])[1:] for each in advice["next_steps"] if each["command"]]


# What stays off an over-committed filesystem.


def test_snapshots_are_kept_off_an_overcommitted_disk_by_every_way_there():
    with thin_nodes("ext4", lease_s=2) as (nodes, _disks):
        alpha, _beta = nodes
        create(alpha, size="1GiB")
        folder = alpha.backings / "snapshots"
        folder.mkdir()
        setting = f"snapshot_dir={folder}"
        assert code_of(alpha, "set", "db", setting) == "SETTING_REFUSED"
        assert code_of(alpha, "create", "new", "8MiB", setting) == "NO_PLACE"

        # Only the node itself can see where a link leads.
        link = alpha.folder / "link"
        link.symlink_to(folder)
        assert code_of(alpha, "set", "db", f"snapshot_dir={link}") == "SETTING_REFUSED"
        ctl(alpha, "snapshot", "create", "db", "first")
        assert not any(each.name.startswith("db@alpha") for each in folder.iterdir())
        ctl(alpha, "set", "db", "snapshot_dir=")

        # The disk stays over-committed for as long as its promises exceed it.
        alpha.cluster = ("overcommit = 1",)
        alpha.write_config()
        ctl(alpha, "config", "reload")
        wait_disk(alpha, alpha, lambda disk: disk["overcommit"] == 1)
        assert code_of(alpha, "set", "db", setting) == "SETTING_REFUSED"
        delete(alpha, "db", "--purge")
        wait_for(lambda: not disk_marks.is_thin(str(alpha.backings)), deadline_s=DEADLINE_S)


@pytest.mark.slow
def test_a_disk_that_has_the_state_is_not_overcommitted():
    with Nodes.make(2, lease_s=2) as nodes:
        alpha, beta = start(nodes)
        alpha.cluster = ("overcommit = 2",)
        alpha.write_config()
        assert code_of(alpha, "config", "reload") == "OVERCOMMIT_REFUSED"
        assert code_of(alpha, "config", "check", str(alpha.config_path)) == "CONFIG_INVALID"
        alpha.stop()
        alpha.start()
        disk = wait_disk(beta, alpha, lambda disk: disk["warning"])
        assert (disk["warning"]["code"], disk["overcommit"]) == ("OVERCOMMIT_REFUSED", 1)


@pytest.mark.slow
def test_a_node_does_not_start_with_its_state_moved_to_an_overcommitted_disk():
    with thin_nodes("btrfs", lease_s=2) as (nodes, _disks):
        alpha, _beta = nodes
        alpha.stop()
        # A subvolume has a device number of its own, and no space of its own.
        subvolume = alpha.backings / "subvolume"
        subprocess.run(["btrfs", "-q", "subvolume", "create", subvolume], check=True)
        alpha.state_dir.symlink_to(shutil.move(alpha.state_dir, subvolume))
        assert "OVERCOMMIT_REFUSED" in alpha.run_to_exit().stderr


# A full disk.


@pytest.mark.slow
@pytest.mark.parametrize("cache", ["direct", "writeback"])
@pytest.mark.parametrize("kind", ["xfs", "btrfs", "ext4"])
def test_writes_wait_on_full_disks_until_the_reserves_are_released(kind, cache):
    with thin_nodes(kind, lease_s=2, timeouts=TIMEOUTS) as (nodes, disks):
        alpha, beta = nodes
        create(alpha, "db", f"cache={cache}", size="16MiB")
        before = write(alpha, "db", MIB).ljust(SIZE_BYTES, b"\0")
        ctl(alpha, "snapshot", "create", "db", "first")
        for node in nodes:
            share_blocks(node)
            disks[node.name].fill()
        writer = Writer(alpha.uri("db"), SIZE_BYTES)
        wait_full(alpha)
        writer.must_stop.set()
        warning = wait_disk(beta, alpha, lambda d: d["warning"] and commands_in(d["warning"]))
        assert commands_in(warning["warning"])[0][:2] == ["disk", "release"]
        assert alpha.ctl("list", "--check").returncode == 11
        for node in nodes:
            assert ctl(beta, "disk", "release", node.name, str(node.backings))["released_bytes"]
        writer.finish()
        for disk in disks.values():
            disk.make_room()
        assert wait_ok(alpha)["primary"] == "alpha"
        assert not alpha.events("DISK_FAILED") and not beta.events("DISK_FAILED")
        assert read_all(alpha.uri("db")) == backing_of(beta).read_bytes() == writer.over(before)
        assert snapshot_data(alpha, "db@first") == before
        wait_disk(beta, alpha, lambda disk: disk["reserve_bytes"] and not disk["warning"])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["xfs", "btrfs"])
def test_a_secondary_whose_shared_blocks_find_no_space_waits_for_it(kind):
    with thin_nodes(kind, ratio=1, lease_s=2) as (nodes, disks):
        alpha, beta = nodes
        create(alpha, size="16MiB")
        write(alpha, "db", SIZE_BYTES)
        share_blocks(beta)
        disks["beta"].fill()
        data = write(alpha, "db", SIZE_BYTES)
        wait_full(beta)
        assert alpha.ctl("wait", "db", "--for", "in-sync", "--timeout", "5").returncode
        assert not beta.events("DISK_HAS_ROOM")
        disks["beta"].make_room()
        wait_ok(alpha)
        assert backing_of(beta).read_bytes() == data and not beta.events("DISK_FAILED")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["xfs", "btrfs"])
def test_zeroing_shared_blocks_on_a_full_disk_fails_no_replica(kind):
    with thin_nodes(kind, lease_s=2) as (nodes, disks):
        alpha, beta = nodes
        create(alpha, size="16MiB")
        expected = bytearray(write(alpha, "db", SIZE_BYTES))
        for node in nodes:
            share_blocks(node)
            disks[node.name].fill()
        nbd = libnbd.load()
        handle = nbd.NBD()
        handle.connect_uri(alpha.uri("db"))
        cookies = [handle.aio_trim(MIB, 0), handle.aio_zero(MIB, 2 * MIB + 512)]
        cookies.append(handle.aio_zero(8 * MIB, 4 * MIB, flags=nbd.CMD_FLAG_NO_HOLE))
        for offset, length in ((0, MIB), (2 * MIB + 512, MIB), (4 * MIB, 8 * MIB)):
            expected[offset : offset + length] = bytes(length)
        wait_full(alpha)
        for disk in disks.values():
            disk.make_room()
        while handle.aio_in_flight():
            assert handle.poll(DEADLINE_S * 1000)
        assert all(map(handle.aio_command_completed, cookies))
        wait_ok(alpha)
        assert backing_of(alpha).read_bytes() == backing_of(beta).read_bytes() == expected


@pytest.mark.slow
def test_a_full_primary_is_switched_only_to_a_peer_with_free_space():
    with thin_nodes("ext4", lease_s=2, timeouts=TIMEOUTS) as (nodes, disks):
        alpha, beta = nodes
        create(alpha, size="16MiB")
        device = alpha.ctl_ok("attach", "db", "--hold", *BY_FUSE).strip()
        try:
            (beta.backings / "large").write_bytes(b"")
            subprocess.run(["fallocate", "-l", "440M", beta.backings / "large"], check=True)
            disks["alpha"].fill()
            data = os.urandom(4 * MIB)
            (source := alpha.folder / "data").write_bytes(data)
            words = ["dd", f"if={source}", f"of={device}", "bs=1M", "oflag=direct", "conv=fsync"]
            with subprocess.Popen(words) as client:
                wait_full(alpha)
                assert beta.ctl("wait", "db", "--for", "primary", "--timeout", "6").returncode
                (beta.backings / "large").unlink()
                assert client.wait(DEADLINE_S) == 0
        finally:
            disks["alpha"].make_room()
            alpha.ctl("detach", "db", "--force")
        assert alpha.events("SWITCH_STARTED")
        wait_listed(beta, "db", lambda volume: volume["primary"] == "beta")
        assert read_all(beta.uri("db")).startswith(data)


@pytest.mark.slow
def test_a_full_primary_does_not_cut_its_device_off_for_a_switch():
    with thin_nodes("ext4", lease_s=2, timeouts=TIMEOUTS) as (nodes, disks):
        alpha, beta = nodes
        create(alpha, size="16MiB")
        device = alpha.ctl_ok("attach", "db", *BY_FUSE).strip()
        try:
            disks["alpha"].fill()
            words = ["dd", "if=/dev/urandom", f"of={device}", "bs=1M", "count=2", "oflag=direct"]
            with subprocess.Popen(words) as client:
                alpha.wait_volume(lambda v: v["fitness"]["gives_way"], "may leave", "db", 60)
                assert code_of(alpha, "switch", "db") == "DEVICE_IN_USE"
                ctl(alpha, "disk", "release", "alpha", str(alpha.backings))
                assert client.wait(DEADLINE_S) == 0
        finally:
            disks["alpha"].make_room()
            alpha.ctl("detach", "db", "--force")
        assert listed(beta, "db")["primary"] == "alpha" and not alpha.events("GAVE_WAY")


# Clones.


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["xfs", "btrfs"])
def test_a_clone_adds_nothing_to_the_capacity_and_the_usage(kind):
    with thin_nodes(kind, lease_s=2) as (nodes, _disks):
        alpha, _beta = nodes
        create(alpha, "base", size="64MiB")
        write(alpha, "base", 64 * MIB)
        before = wait_disk(alpha, alpha, lambda disk: disk["capacity_bytes"])
        ctl(alpha, "clone", "base", "copy")

        def usage(volume):
            return volume["usage"]["alpha"] or {}

        copy = wait_listed(alpha, "copy", lambda v: usage(v).get("shared_bytes") == 64 * MIB)
        assert usage(copy)["backing_bytes"] < MIB
        after = wait_disk(alpha, alpha, lambda disk: disk["promised_bytes"] == 128 * MIB)
        assert after["capacity_bytes"] <= before["capacity_bytes"] + 16 * MIB

        delete(alpha, "base")
        wait_for(lambda: [each["used_bytes"] < MIB for each in kept_by(alpha)] == [True, True])
        wait_listed(alpha, "copy", lambda v: usage(v).get("backing_bytes", 0) >= 64 * MIB)


def follow_advice(nodes, writer):
    """Run the first command that `list` advises for each disk. Return whether all is well."""
    gamma = nodes["gamma"]
    for disk in (each for node in cluster_of(gamma)["nodes"] for each in node["disks"]):
        for words in commands_in(disk["warning"])[:1] if disk["warning"] else ():
            if words[:2] == ["disk", "release"]:  # it also says to shut the clients down
                writer.must_stop.set()
            done = gamma.ctl(*words, deadline_s=DEADLINE_S)
            print(disk["warning"]["why"], words, done.stderr)
    return gamma.ctl("list", "--check").returncode == 0


def ends_or_waits(node, name, writer):
    """Wait until a writer has ended or waits for space. Return whether it has ended."""

    def is_decided():
        writer.join(0.5)
        return not writer.is_alive() or node.volume(name).get("disk_full")

    wait_for(is_decided, what=f"the writer of {name} ends or waits", deadline_s=DEADLINE_S)
    return not writer.is_alive()


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_twenty_clones_fill_their_disks_and_the_advice_loses_nothing():
    size_bytes = 32 * MIB
    with thin_nodes("xfs", (320 * MIB, 320 * MIB, 2048 * MIB), lease_s=5) as (nodes, _disks):
        alpha, _beta, gamma = nodes
        create(alpha, "template", size="32MiB")
        template = write(alpha, "template", 12 * MIB).ljust(size_bytes, b"\0")
        ctl(alpha, "snapshot", "create", "template", "base")
        names = [f"vm{number}" for number in range(20)]
        for name in names:
            ctl(alpha, "clone", "template@base", name, "--nodes=alpha,beta")
            ctl(alpha, "snapshot", "create", name, "fresh")
        primaries = {name: nodes[each["primary"]] for name, each in listed(alpha).items()}
        expected = {}
        for name in names:
            expected[name] = write(primaries[name], name, 4 * MIB) + template[4 * MIB :]

        for name in names:
            writer = Writer(primaries[name].uri(name), size_bytes)
            if not ends_or_waits(primaries[name], name, writer):
                break
            writer.finish()
            expected[name] = writer.over(expected[name])
        assert writer.is_alive(), "the disks have not filled up"
        wait_for(lambda: follow_advice(nodes, writer), what="all is well", deadline_s=300)
        writer.finish()
        expected[name] = writer.over(expected[name])

        for name in names:
            volume = wait_ok(gamma, name)
            primary = nodes[volume["primary"]]
            assert read_all(primary.uri(name)) == expected[name], name
            for node, path in volume["backings"].items():
                assert Path(path).read_bytes() == expected[name], (name, node)
            assert snapshot_data(primary, f"{name}@fresh") == template, name
        assert snapshot_data(alpha, "template@base") == template
        assert not any(node.events("SNAPSHOT_GIVEN_UP") for node in nodes)
