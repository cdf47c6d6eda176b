"""`replctl snapshot mount` and `umount`, and the freezing of a mounted volume for the cut."""

import contextlib
import errno
import json
import os
import random
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from repl.api.commands import SnapshotDelete
from repl.attach.client import export_image
from repl.attach.client.overlay import Overlay
from repl.attach.host.host import Host
from repl.attach.host.processes import ProcessId
from repl.attach.registry import Folder
from repl.cli.main import main
from repl.system.files import opened_folder, read_attribute
from repl.system.spawn import own_environment, own_program
from tests.e2e.snapshots import steps
from tests.support.attached import (
    BY_FUSE,
    attaching_pair,
    mount_point,
    own_mounts,
    partition_table,
    shell,
    traces_of,
)
from tests.support.daemon import MIB, wait_for

SIZES_BYTES = {"ext4": 32 * MIB, "xfs": 304 * MIB}
KINDS = ["ext4", pytest.param("xfs", marks=pytest.mark.slow)]
#: The ioctl FIFREEZE.
FREEZE = 0xC0045877


@contextlib.contextmanager
def running(kind="ext4", options=()):
    """Yield a pair whose primary is alpha. Fail if anything of a snapshot's mount stays."""
    with attaching_pair(SIZES_BYTES[kind], options) as pair:
        for node in pair.nodes:
            old(node).mkdir()
        pair.start_in_sync(primary=pair.alpha)
        try:
            yield pair
            wait_for(lambda: not leftovers(pair), what="nothing of the mounts is left")
        finally:
            for node in pair.nodes:
                shell(node, "umount --lazy old; ! mountpoint mnt || fsfreeze -u mnt", check=False)


def old(node):
    return node.folder / "old"


def processes(*words):
    """Return the processes whose command line has all these words."""
    lines = {
        int(each.name): read_attribute(each / "cmdline") for each in Path("/proc").glob("[0-9]*")
    }
    return [pid for pid, line in lines.items() if all(str(word) in line for word in words)]


def leftovers(pair):
    """Return the mounts and servers of snapshots. A server holds the overlay's file."""
    points = {str(old(node)) for node in pair.nodes}
    left = [each.point for each in Host().mounts() if each.point in points]
    return left + [pid for point in points for pid in processes("snapshot\0mount", point)]


def loops_of(name):
    files = Path("/sys/block").glob("loop*/loop/backing_file")
    return [file for file in files if read_attribute(file).endswith(f"@{name}")]


def ask(node, *arguments):
    return json.loads(node.ctl("--json", *map(str, arguments)).stdout)


def code_of(node, *arguments):
    return ask(node, *arguments).get("error", {}).get("code")


def errno_of(call):
    try:
        call()
    except OSError as error:
        return error.errno
    return None


def mount(node, name, *options):
    done = ask(node, "snapshot", "mount", "r0", name, old(node), *options)
    assert "error" not in done, done
    return done


def mount_live(node, kind="ext4"):
    options = ("--mkfs", kind, "--dead-after", "300", *BY_FUSE)
    node.ctl_ok("mount", "r0", str(mount_point(node)), *options)
    return mount_point(node)


def unique_name():
    """Return a snapshot's name by which `loops_of` finds no other test's device."""
    return f"s{os.urandom(6).hex()}"


def take(pair, name):
    reply = steps.create(pair.alpha, name)
    for node in pair.nodes:
        wait_for(lambda: steps.holders(node).get(name) == steps.BOTH)  # noqa: B023
    return reply


def put(folder, count, *, synced):
    files = {f"f{random.getrandbits(48)}": random.randbytes(70_000) for _ in range(count)}
    for name, content in files.items():
        with open(folder / name, "wb", buffering=0) as file:
            file.write(content)
            if synced:
                os.fsync(file.fileno())
    return files


def files_in(folder):
    return {each.name: each.read_bytes() for each in folder.iterdir() if each.is_file()}


def write_image(node, *parts):
    """Give the volume these (offset, files) as ext4 filesystems of 8 MiB, or (offset, bytes)."""
    with steps.connected(node) as handle:
        for offset, content in parts:
            if isinstance(content, dict):
                shell(node, "rm -rf tree part; mkdir tree")
                for name, data in content.items():
                    (node.folder / "tree" / name).write_bytes(data)
                shell(node, "mkfs.ext4 -q -d tree part 8M")
                content = (node.folder / "part").read_bytes()
            handle.pwrite(content, offset)
        handle.flush()


# Mounting.


@pytest.mark.parametrize("kind", KINDS)
def test_synced_files_are_there_on_both_nodes_beside_the_live_mount(kind):
    with running(kind) as pair:
        alpha, beta = pair.nodes
        name, live = unique_name(), mount_live(alpha, kind)
        files = put(live, 20, synced=True)
        traces = traces_of(alpha)
        traces.record.program.signal(signal.SIGKILL)  # the journal stays unreplayed
        wait_for(lambda: not traces.left(), what="the dead device is gone")
        take(pair, name)
        before = steps.read(beta, f"r0@{name}")
        (beta.folder / "copy").write_bytes(before)
        unreplayed = "mount -o ro,norecovery copy old; ls old || true; umount old"
        assert not set(files) <= set(shell(beta, unreplayed).stdout.split())
        alpha.ctl_ok("mount", "r0", str(live), *BY_FUSE)
        shell(alpha, "rm mnt/f*; sync -f mnt")

        for node in pair.nodes:
            assert mount(node, name)["filesystem"] == kind
            assert files_in(old(node)) == files
            assert errno_of((old(node) / "new").touch) == errno.EROFS
        assert steps.read(beta, f"r0@{name}") == before
        assert len(loops_of(name)) == 2
        assert code_of(alpha, "umount", old(alpha)) == "NOT_MOUNTED"
        assert code_of(alpha, "snapshot", "umount", live) == "NOT_MOUNTED"
        with opened_folder(old(alpha)):
            assert code_of(alpha, "snapshot", "umount", old(alpha)) == "MOUNT_BUSY"
        done = ask(alpha, "snapshot", "umount", old(alpha))
        assert (done["volume"], done["name"], done["warnings"]) == ("r0", name, [])
        assert steps.code_of(alpha, SnapshotDelete(name=name)) == "SNAPSHOT_IN_USE"
        shell(beta, "umount old")
        wait_for(lambda: not loops_of(name) and not leftovers(pair), what="nothing is left")
        steps.delete(alpha, name)
        assert files_in(live) == {}


def test_overlay_reads_what_was_written_over_the_image(tmp_path):
    dice = random.Random(1)
    original = dice.randbytes(40 * 4096 + 512)
    image = SimpleNamespace(size_bytes=len(original), read=lambda at, n: original[at : at + n])
    model = bytearray(original)
    with open(tmp_path / "blocks", "w+b") as file:
        overlay = Overlay(image, file.fileno())
        for _ in range(60):
            offset = dice.randrange(0, len(model), 512)
            data = dice.randbytes(min(512 * dice.randint(1, 20), len(model) - offset))
            overlay.write(offset, data)
            model[offset : offset + len(data)] = data
            offset, length = dice.randrange(len(model) + 9000), dice.randrange(30_000)
            assert overlay.read(offset, length) == model[offset : offset + length]
        assert overlay.read(0, 2 * len(model)) == model


@pytest.mark.slow
def test_partitions_and_bad_input():
    with running() as pair:
        alpha, beta = pair.nodes
        blank, one, two, damaged = names = [unique_name() for _ in range(4)]
        take(pair, blank)
        write_image(alpha, (0, partition_table(8 * MIB, 8 * MIB)), (9 * MIB, {"b": b"second"}))
        take(pair, one)
        write_image(alpha, (MIB, {"a": b"first"}))
        take(pair, two)
        write_image(alpha, (0, {}), (2048, b"\xff" * MIB))
        take(pair, damaged)
        shell(beta, "mkdir full; touch full/file")
        free, full = old(beta), beta.folder / "full"
        for arguments, code in (
            (("r9", one, free), "NO_SUCH_VOLUME"),
            (("r0", "absent", free), "NO_SUCH_SNAPSHOT"),
            (("r0", one, beta.folder / "absent"), "MOUNT_DIRECTORY"),
            (("r0", one, full), "MOUNT_DIRECTORY"),
            (("r0", one, full / "file"), "MOUNT_DIRECTORY"),
            (("r0", blank, free), "NO_FILESYSTEM"),
            (("r0", blank, free, "--partition", 1), "MOUNT_PARTITION"),
            (("r0", one, free, "--partition", 1), "NO_FILESYSTEM"),
            (("r0", two, free), "MOUNT_PARTITION"),
            (("r0", two, free, "--partition", 3), "MOUNT_PARTITION"),
            (("r0", damaged, free), "MOUNT_FAILED"),
        ):
            assert code_of(beta, "snapshot", "mount", *arguments) == code, arguments
        assert code_of(beta, "snapshot", "umount", free) == "NOT_MOUNTED"
        command = f"replctl --json snapshot mount r0 {one} old"
        assert "MOUNT_FAILED" in shell(beta, command, check=False, TMPDIR=full / "file").stdout

        mount(beta, one)
        assert files_in(free) == {"b": b"second"}
        again = ("snapshot", "mount", "r0", two, free, "--allow-nonempty")
        assert code_of(beta, *again) == "MOUNT_DIRECTORY"
        assert ask(beta, "snapshot", "umount", free)["warnings"] == []
        (free / "hidden").touch()
        mount(beta, two, "--partition", 1, "--allow-nonempty")
        assert files_in(free) == {"a": b"first"}
        shell(beta, "umount old")
        wait_for(lambda: not any(map(loops_of, names)), what="the loop devices are gone")
        for name in names:
            steps.delete(alpha, name)


@pytest.mark.parametrize(
    ("target", "value", "code"),
    [
        ("repl.attach.host.host.Host.is_root", lambda _host: False, "PERMISSION"),
        ("repl.attach.drivers.fuse_mount.FUSE_DEVICE", "/dev/absent", "ATTACH_IMPOSSIBLE"),
    ],
)
def test_machine_that_cannot_mount_says_so(target, value, code, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(target, value)
    options = ["--json", "--socket", str(tmp_path / "none")]
    assert main([*options, "snapshot", "mount", "r0", "one", str(tmp_path)])
    assert json.loads(capsys.readouterr().out)["error"]["code"] == code


@pytest.mark.slow
def test_interrupted_command_and_killed_server_leave_nothing():
    with running() as pair:
        alpha, name = pair.alpha, unique_name()
        write_image(alpha, (0, {"a": b"first"}))
        take(pair, name)
        # This blkid keeps the command where its device and its server exist.
        slow = alpha.folder / "slow"
        slow.mkdir()
        script = f"#!/bin/sh\ntouch {slow}/reached\nwhile kill -0 $PPID; do sleep 0.1; done\n"
        (slow / "blkid").write_text(script)
        (slow / "blkid").chmod(0o755)
        command = [sys.executable, "-m", "repl.cli.main", "--socket", str(alpha.control)]
        command += ["snapshot", "mount", "r0", name, str(old(alpha))]
        variables = own_environment() | {"PATH": f"{slow}:{os.environ['PATH']}"}
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGKILL):
            with subprocess.Popen(command, env=variables) as process:
                wait_for((slow / "reached").exists, what="the device is probed")
                assert loops_of(name)
                process.send_signal(number)
            wait_for(lambda: not loops_of(name) and not leftovers(pair), what="nothing is left")
            (slow / "reached").unlink()

        for number in (signal.SIGTERM, signal.SIGKILL):
            server = ProcessId.of(mount(alpha, name)["pid"])
            server.signal(number)
            wait_for(lambda: not server.alive)  # noqa: B023
            assert errno_of((old(alpha) / "a").read_bytes) == errno.EIO
            assert ask(alpha, "snapshot", "umount", old(alpha))["warnings"] == []
        steps.delete(alpha, name)


@pytest.mark.slow
def test_mount_outlives_restarts_and_never_shows_another_snapshot():
    with running() as pair:
        alpha, beta = pair.nodes
        files = {name: random.randbytes(MIB) for name in "abc"}
        write_image(alpha, (0, files))
        take(pair, "one")
        server = ProcessId.of(mount(beta, "one")["pid"])

        beta.signal_worker(signal.SIGKILL)
        assert (old(beta) / "a").read_bytes() == files["a"]
        beta.stop()
        beta.start()
        pair.wait_in_sync()
        assert (old(beta) / "b").read_bytes() == files["b"]
        assert steps.code_of(beta, SnapshotDelete(name="one")) == "SNAPSHOT_IN_USE"

        server.signal(signal.SIGSTOP)
        try:
            beta.kill()
            beta.start()
            pair.wait_in_sync()
            steps.delete(alpha, "one")
            write_image(alpha, (0, {name: random.randbytes(MIB) for name in "abc"}))
            take(pair, "one")
        finally:
            server.signal(signal.SIGCONT)
        assert errno_of((old(beta) / "c").read_bytes) == errno.EIO
        steps.delete(alpha, "one")
        beta.stop()
        beta.ctl_ok("snapshot", "umount", str(old(beta)))


@pytest.mark.slow
def test_reads_fail_while_the_daemon_stays_away_and_an_idle_mount_reconnects(served, monkeypatch):
    beta, content = served.beta, steps.write(served.alpha, (0, MIB))
    take(served, "one")
    found = ask(beta, "snapshot", "list", "r0")["snapshots"][0]
    image = export_image.ExportImage(str(beta.nbd_socket), "r0@one", f"snapshot {found['id']}")
    with contextlib.closing(image):
        beta.stop()
        with monkeypatch.context() as patch:
            patch.setattr(export_image, "AWAY_S", 0.1)
            assert errno_of(lambda: image.read(0, 4096)) == errno.EIO
        beta.start()
        served.wait_in_sync()
        image.on_tick()
        assert steps.code_of(beta, SnapshotDelete(name="one")) == "SNAPSHOT_IN_USE"
        assert image.read(512, 4096) == content[512:4608]


# Freezing.


def assert_thawed(folder):
    writer = subprocess.Popen(["touch", str(folder / "thawed")])
    assert writer.wait(60) == 0


def is_frozen(node):
    """Return whether the live mount is frozen. If a freeze is under way, wait for its end."""
    return shell(node, "fsfreeze -f mnt && fsfreeze -u mnt", check=False).returncode != 0


@pytest.mark.parametrize("kind", KINDS)
def test_mounted_filesystem_is_frozen_for_the_cut(kind):
    with running(kind) as pair:
        alpha, beta = pair.nodes
        live = mount_live(alpha, kind)
        files = put(live, 10, synced=False)
        assert not steps.create(beta, "one")["reason"]
        assert_thawed(live)
        mount(beta, "one")
        assert files_in(old(beta)) == files
        shell(beta, "umount old")

        shell(alpha, "fsfreeze -f mnt")
        take(pair, "two")
        assert is_frozen(alpha), "an operator's freeze stays"
        assert not alpha.events("MOUNT_THAWED")


@pytest.mark.slow
def test_filesystem_in_a_file_of_the_volume_is_frozen_too():
    with running() as pair:
        alpha = pair.alpha
        inner = mount_live(alpha) / "inner"
        shell(alpha, "cd mnt; mkdir inner; mkfs.ext4 -q image 8M; mount image inner")
        try:
            put(inner, 3, synced=False)
            assert not take(pair, "one")["reason"]
            assert_thawed(inner)
        finally:
            shell(alpha, "fsfreeze -u mnt; umount mnt/inner", check=False)


def test_freezer_leaves_the_filesystem_below_a_vanished_mount_alone(tmp_path):
    below = tmp_path / "below"
    with own_mounts():
        script = "mkdir below; mkfs.ext4 -q image 8M; mount image below; mkdir below/point"
        subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
        try:
            device = next(each.device for each in Host().mounts() if each.point == str(below))
            mounts = [f"0:0={below}/point", f"{device}={tmp_path}/absent", f"{device}={below}"]
            command = [*own_program("repl.system.freezer"), str(tmp_path / "marker"), *mounts]
            line = subprocess.check_output(command, input=b"", env=own_environment())
            assert line == b"001\n"
        finally:
            subprocess.run(["umount", str(below)], check=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victims", "is_complete"),
    [
        ({"freezer"}, True),
        ({"daemon"}, True),
        ({"freezer", "daemon"}, True),
        ({"freezer", "daemon"}, False),
    ],
    ids=["freezer", "daemon", "both", "both-in-the-sync"],
)
def test_filesystem_is_thawed_whatever_dies(victims, is_complete):
    with running() as pair:
        alpha = pair.alpha
        live = mount_live(alpha)
        files = put(live, 3, synced=False)
        relay = Folder(alpha.folder, "r0").load().program
        relay.signal(signal.SIGSTOP)  # so the freeze waits in its sync
        command = [sys.executable, "-m", "repl.cli.main", "--socket", str(alpha.control)]
        with contextlib.ExitStack() as ending:
            command += ["snapshot", "create", "r0", "one"]
            ending.enter_context(subprocess.Popen(command, cwd=alpha.root))
            ending.callback(relay.signal, signal.SIGCONT)
            (pid,) = wait_for(lambda: processes("repl.system.freezer", live), what="it freezes")
            freezer = ProcessId.of(pid)
            wait_for(lambda: f" {FREEZE:#x} " in read_attribute(f"/proc/{pid}/syscall"))
            alpha.process.send_signal(signal.SIGSTOP)
            if is_complete:
                relay.signal(signal.SIGCONT)
                assert is_frozen(alpha)
            if "freezer" in victims:
                freezer.signal(signal.SIGKILL)
            if "daemon" in victims:
                alpha.kill()
                alpha.start()
                alpha.wait_primary()
            else:
                alpha.process.send_signal(signal.SIGCONT)
        wait_for(lambda: not freezer.alive, what="the freezer ends")
        assert_thawed(live)
        if victims == {"freezer"}:
            wait_for(lambda: alpha.events("MOUNT_THAWED"), what="the thaw is reported")
        pair.wait_in_sync()
        take(pair, "two")
        assert_thawed(live)
        assert files_in(live) == files | {"thawed": b""}
        assert not list(alpha.folder.glob(".frozen-*"))
