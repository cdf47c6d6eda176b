"""A lack of open files costs real daemons no snapshot, at their start or while they serve."""

import contextlib
import os
import resource
import shlex
import subprocess
from dataclasses import replace

import pytest

from repl.api.commands import SnapshotCreate
from repl.api.status import is_in_sync
from tests.e2e.snapshots.steps import (
    assert_on_both,
    code_of,
    connected,
    create,
    holders,
    read,
    write,
)
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl, wait_healthy
from tests.support.three_replicas import running_nodes, wait_serving

SNAPSHOTS = 40
FILES_MAX = 56


def take_many(node):
    """Take `SNAPSHOTS` snapshots, and return the contents of the first and the last."""
    contents = {}
    for number in range(SNAPSHOTS):
        if number in (0, SNAPSHOTS - 1):
            contents[f"s{number}"] = write(node, (0, MIB))
        create(node, f"s{number}")
    write(node, (0, MIB))
    return contents


def start_short_of_files(node):
    def popen(command, **options):
        return subprocess.Popen(["prlimit", f"--nofile={FILES_MAX}", *command], **options)

    node.popen = popen
    node.start()
    del node.popen


def wait_short(node):
    def has_decided(volume):
        problem = volume["problem"]
        return problem["code"] != "WORKER_SILENT" if problem else node.events("SNAPSHOTS_LOST")

    problem = node.wait_volume(has_decided, "has met the shortage")["problem"]
    assert not node.events("SNAPSHOTS_LOST")
    assert problem["code"] == "RESOURCE_SHORTAGE"
    return problem


@contextlib.contextmanager
def without_free_descriptors(node):
    pid = node.worker_pid()
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    used = set(map(int, os.listdir(f"/proc/{pid}/fd")))
    lowest_free = min(set(range(len(used) + 1)) - used)
    # One less, in case a probe has just held one. poll(2) needs a limit above its own count.
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (min(lowest_free - 1, 8), limits[1]))
    try:
        yield
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


def test_a_start_with_too_few_open_files_keeps_the_snapshots(served):
    contents = take_many(served.alpha)
    for node in served.nodes:
        node.stop()
    for node in served.nodes:
        start_short_of_files(node)
    for node in served.nodes:
        problem = wait_short(node)
        assert str(FILES_MAX) in problem["why"]
        assert "snapshot_size" in problem["next"]
        node.stop()
    served.start()
    served.wait_in_sync()
    for node in served.nodes:
        assert len(holders(node)) == SNAPSHOTS
        for name, content in contents.items():
            assert read(node, f"r0@{name}") == content


@pytest.mark.slow
def test_the_peer_serves_while_a_replica_waits_and_the_advised_setting_ends_the_wait(served):
    alpha, beta = served.nodes
    take_many(alpha)
    beta.stop()
    start_short_of_files(beta)
    wait_short(beta)
    content = write(alpha, (0, MIB))
    beta.volumes = (replace(beta.volumes[0], options=("snapshot_size = 0",)),)
    beta.write_config()
    beta.ctl_ok("config", "reload")
    beta.wait_open()
    served.wait_in_sync()
    wait_for(lambda: beta.backing().read_bytes() == content, what="beta has the data")
    assert list(holders(alpha).values()) == [["alpha"]] * SNAPSHOTS


@pytest.mark.slow
def test_a_running_worker_without_descriptors_refuses_a_snapshot_and_keeps_the_others(served):
    alpha = served.alpha
    contents = {"one": write(alpha, (0, MIB))}
    create(alpha, "one")
    with connected(alpha) as handle, contextlib.ExitStack() as stack:
        for node in served.nodes:
            stack.enter_context(without_free_descriptors(node))
        assert code_of(alpha, SnapshotCreate(name="two")) == "SNAPSHOT_FAILED"
        handle.pwrite(b"new!" * 1024, 0)
        handle.flush()
    contents["two"] = read(alpha, "r0")
    create(alpha, "two")
    assert_on_both(served, contents)
    for node in served.nodes:
        assert not node.events("SNAPSHOTS_LOST") + node.events("DISK_FAILED")


@pytest.mark.slow
def test_the_peer_takes_over_from_a_waiting_primary_and_the_advice_ends_the_wait(tmp_path):
    store = ("[stores.far]", f'url = "{tmp_path / "store"}"')
    with running_nodes(2, lease_s=2.0, cluster=store) as nodes:
        ctl(nodes["alpha"], "backup", "init", "far", "--no-key")
        ctl(nodes["alpha"], "create", "r0", "4MiB", "backup.store=far", "backup.every=366d")
        primary = wait_serving(nodes, "r0")
        (peer,) = (each for each in nodes if each is not primary)
        take_many(primary)
        content = read(primary, "r0")
        wait_healthy(primary, "r0")
        primary.kill()
        start_short_of_files(primary)
        problem = wait_short(primary)
        assert wait_serving(nodes, "r0") is peer
        assert read(peer, "r0") == content

        commands = [shlex.split(each["command"]) for each in problem["next_steps"]]
        (advised,) = (each for each in commands if "backup=" in each)
        ctl(primary, *advised[1:], "--confirm", "r0")
        primary.wait_volume(is_in_sync, "is in sync")
