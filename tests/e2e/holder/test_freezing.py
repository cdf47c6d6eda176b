"""A snapshot has the unsynced writes of a holder, whose filesystem is thawed whatever dies."""

import contextlib
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from repl.api.client import Client
from repl.api.commands import Fence
from repl.attach.host.host import Host
from repl.attach.host.processes import ProcessId
from repl.system.files import read_attribute
from tests.e2e.holder.scene import DEADLINE_S, attaching_nodes, wait_ready
from tests.e2e.snapshots.test_mount import FREEZE, assert_thawed, is_frozen, processes
from tests.support.attached import BY_FUSE, mount_point, traces_of
from tests.support.daemon import ROOT, wait_for
from tests.support.listing import ctl, wait_all_up
from tests.support.released import RELEASE_0_3, released_tree

pytestmark = pytest.mark.timeout(600)


@contextlib.contextmanager
def mounted_on_gamma(*old):
    """Yield the primary, the secondary, and a holder without a replica."""
    with attaching_nodes(3) as nodes:
        alpha, beta, gamma = nodes
        for name in old:
            nodes[name].root = released_tree(RELEASE_0_3)
        nodes.start()
        wait_all_up(nodes.all)
        ctl(gamma, "create", "r0", "16MiB", "--nodes", "alpha,beta")
        pair = wait_ready(alpha, beta)
        gamma.ctl_ok("mount", "r0", str(mount_point(gamma)), "--mkfs", "ext4", *BY_FUSE)
        yield *pair, gamma


def image_of(node, export):
    image = node.folder / "image"
    subprocess.run(["nbdcopy", node.uri(export), image], check=True)
    return image


def has_file(image, name):
    """debugfs replays no journal, so it finds a new file only in a filesystem that was frozen."""
    return Host().run("debugfs", "-R", f"cat /{name}", str(image)).last_line == name


def put(holder, name):
    (mount_point(holder) / name).write_text(name)


def take(node, name):
    return ctl(node, "snapshot", "create", "r0", name)


def test_a_snapshot_has_the_unsynced_files_of_a_holder_without_a_replica():
    with mounted_on_gamma() as (primary, secondary, gamma):
        for node in (gamma, secondary):
            put(gamma, node.name)
            taken = take(node, node.name)
            assert has_file(image_of(primary, f"r0@{node.name}"), node.name)
            assert taken["frozen"] and not taken["reason"]


@pytest.mark.slow
def test_schedules_backups_raw_devices_and_a_holder_on_the_primary_are_covered():
    with mounted_on_gamma() as (primary, secondary, gamma):
        put(gamma, "scheduled")
        ctl(gamma, "set", "r0", "snapshots.daily=1")
        (daily,) = wait_for(lambda: ctl(primary, "snapshot", "list", "r0")["snapshots"])
        assert has_file(image_of(primary, f"r0@{daily['name']}"), "scheduled")

        store, image = str(gamma.folder / "store"), gamma.folder / "restored"
        ctl(secondary, "backup", "init", store, "--no-key")
        put(gamma, "saved")
        made = ctl(secondary, "backup", "create", "r0", store)
        ctl(secondary, "backup", "restore", store, made["id"], str(image))
        assert has_file(image, "saved")

        gamma.ctl_ok("umount", str(mount_point(gamma)))
        device = secondary.ctl_ok("attach", "r0", *BY_FUSE).strip()
        wait_for(lambda: secondary.volume()["serving"], DEADLINE_S, "the primary follows")
        wait_ready(primary, secondary)
        with open(device, "wb", buffering=0) as raw:
            raw.write(b"cached")
            taken = take(gamma, "raw")
        assert not taken["frozen"] and not taken["doubt"]
        assert image_of(primary, "r0@raw").read_bytes().startswith(b"cached")

        secondary.ctl_ok("mount", "r0", str(mount_point(secondary)))
        put(secondary, "local")
        assert take(gamma, "local")["frozen"]
        assert has_file(image_of(primary, "r0@local"), "local")


@contextlib.contextmanager
def amid_a_freeze(primary, holder, name):
    """Yield the freezer and the command's future, while the holder's daemon is stopped."""
    put(holder, name)
    relay = traces_of(holder).record.program
    with ThreadPoolExecutor() as pool:
        relay.signal(signal.SIGSTOP)  # so the freeze waits in its sync
        try:
            command = pool.submit(take, primary, name)
            (pid,) = wait_for(lambda: processes("repl.system.freezer", mount_point(holder)))
            wait_for(lambda: f" {FREEZE:#x} " in read_attribute(f"/proc/{pid}/syscall"))
            holder.process.send_signal(signal.SIGSTOP)
        finally:
            relay.signal(signal.SIGCONT)
        assert is_frozen(holder)
        yield ProcessId.of(pid), command


@pytest.mark.slow
def test_a_holder_is_thawed_whatever_dies_and_no_broken_freeze_is_claimed():
    with mounted_on_gamma() as (primary, secondary, gamma):
        for fault in ("thaw", "freezer", "daemon", "freezer-daemon", "primary", "monitor"):
            print(fault)
            primary, secondary = wait_ready(primary, secondary)
            with amid_a_freeze(primary, gamma, fault) as (freezer, command):
                if fault == "thaw":
                    Host().run("fsfreeze", "--unfreeze", str(mount_point(gamma)))
                if "freezer" in fault:
                    freezer.signal(signal.SIGKILL)
                if fault == "monitor":
                    traces_of(gamma).record.guardian.signal(signal.SIGKILL)
                if fault == "primary":
                    primary.kill()
                if "daemon" in fault:
                    gamma.kill()
                else:
                    os.kill(gamma.process.pid, signal.SIGCONT)
            wait_for(lambda freezer=freezer: not freezer.alive, what="the freezer ends")
            if fault != "monitor":
                assert_thawed(mount_point(gamma))
            if fault == "primary":
                primary.start()
                continue
            assert command.result()["doubt"] and not command.result()["frozen"]
            assert primary.events("SNAPSHOT_NOT_FROZEN")
            if "daemon" in fault:
                assert take(primary, f"without-{fault}")["doubt"]
                gamma.start()
        gamma.ctl_ok("mount", "r0", str(mount_point(gamma)), *BY_FUSE)
        assert take(primary, "last")["frozen"]


@pytest.mark.slow
def test_a_node_of_release_0_3_prevents_only_the_freeze():
    with mounted_on_gamma("alpha", "gamma") as (*pair, gamma):
        alpha, beta = sorted(pair, key=lambda node: node.name)
        for primary in (alpha, beta):
            beta.ctl_ok("switch", "r0", "--to", primary.name)
            wait_ready(*pair)
            taken = take(beta, primary.name)
            assert taken["doubt"] and not taken["frozen"]
        gamma.stop()
        gamma.root = ROOT
        gamma.start()  # its monitor and the secondary are still old
        wait_for(lambda: gamma.ctl_ok("snapshot", "list", "r0"), DEADLINE_S)
        put(gamma, "upgraded")
        assert take(beta, "upgraded")["frozen"]
        assert has_file(image_of(alpha, "r0@upgraded"), "upgraded")


@pytest.mark.slow
def test_a_fence_passes_for_no_node_and_the_advice_ends_it():
    with mounted_on_gamma() as (primary, _secondary, _gamma):
        status = primary.volume("r0")
        fence = Fence(volume_id=status["volume_id"], **status["holder"])
        Client(str(primary.control)).run(fence, "r0")
        wait_for(lambda: "fenced" in primary.ctl_ok("list"))
        taken, refusal = take(primary, "s"), primary.ctl("delete", "r0", "--confirm", "r0").stderr
        assert taken["doubt"] and not taken["frozen"] and "--take-over" in refusal
        assert "fenced:" not in taken["doubt"] + refusal + primary.ctl_ok("list")
        primary.ctl_ok("attach", "r0", "--take-over", "--confirm", "r0", *BY_FUSE)
        primary.ctl_ok("detach", "r0")
        primary.ctl_ok("delete", "r0", "--confirm", "r0")
