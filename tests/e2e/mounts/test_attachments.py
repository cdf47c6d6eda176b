"""Attachments of real daemons: freezing and resuming, force-detach, and crash leftovers.

Scenarios share a test where they can, because starting a pair of daemons takes seconds.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from repl.attach.drivers.loop_device import binding_of
from repl.attach.monitor.history import TAKEN_OVER
from repl.attach.registry import Folder
from tests.support.attached import (
    BY_FUSE,
    BY_NBDFUSE,
    GONE_DEADLINE_S,
    FileWriter,
    attaching_pair,
    broken_promises,
    frozen,
    monitor_log,
    mount_point,
    refusal,
    traces_of,
)
from tests.support.daemon import Node, wait_for
from tests.support.pair import Pair


def mounted_on_alpha(pair: Pair, *options: str) -> Path:
    """Start both nodes and mount a new ext4 on alpha."""
    pair.start_in_sync()
    here = mount_point(pair.alpha)
    options = (*BY_FUSE, *options)
    pair.alpha.ctl_ok("mount", "r0", str(here), "--promote", "--mkfs", "ext4", *options)
    return here


def test_restarts_of_worker_and_daemon_are_only_a_pause() -> None:
    with attaching_pair() as pair:
        alpha = pair.alpha
        here = mounted_on_alpha(pair, *BY_NBDFUSE)
        with FileWriter(here, 1, 100_000) as writer:
            writer.read(10)
            alpha.signal_worker(signal.SIGKILL)
            writer.read(len(writer.promises) + 10)
            alpha.kill()
            alpha.start()
            writer.read(len(writer.promises) + 10)
        wait_for(lambda: not frozen(alpha), what="the device goes on")
        assert broken_promises(here, writer.promises) == []
        device = traces_of(alpha).record.device
        assert alpha.ctl_ok("attach", "r0", *BY_FUSE) == f"{device}\n"
        shown = json.loads(alpha.ctl_ok("--json", "attach", "r0"))
        assert (shown["way"], shown["driver"]) == ("nbdfuse", "fuse")
        assert refusal(alpha, "detach", "r0")["code"] == "DEVICE_IN_USE"
        assert refusal(alpha, "mount", "r0", str(here))["code"] == "ALREADY_MOUNTED"
        with (here / "held").open("w"):
            busy = refusal(alpha, "umount", str(here))
            assert busy["code"] == "MOUNT_BUSY" and f"{os.getpid()} (" in busy["why"]
        alpha.ctl_ok("umount", str(here), "--demote")
        assert refusal(alpha, "umount", str(here))["code"] == "NOT_MOUNTED"
        pair.wait_in_sync()
        pair.assert_copies_equal()


@pytest.mark.slow
def test_device_of_a_volume_taken_over_elsewhere_is_force_detached() -> None:
    with attaching_pair() as pair:
        alpha, beta = pair.nodes
        here, there = mount_point(alpha), mount_point(beta)
        mounted_on_alpha(pair)
        (here / "kept").write_text("kept")
        subprocess.run(["sync", "-f", str(here)], check=True)
        traces = traces_of(alpha)
        # No other node is primary yet, so the device stays frozen and later resumes.
        alpha.ctl_ok("demote", "r0", "--drop-clients")
        wait_for(lambda: frozen(alpha), what="the device is frozen")
        assert refusal(alpha, "umount", str(here))["code"] == "ATTACH_FROZEN"
        alpha.ctl_ok("promote", "r0")
        wait_for(lambda: not frozen(alpha), what="the device goes on")
        (here / "also").write_text("also kept")
        subprocess.run(["sync", "-f", str(here)], check=True)
        # Now the other node is primary, so this device's cache is stale and must not be written.
        alpha.ctl_ok("demote", "r0", "--drop-clients")
        beta.ctl_ok("mount", "r0", *BY_FUSE, str(there), "--promote")
        wait_for(lambda: not traces.left(), GONE_DEADLINE_S, "the old device is cut off")
        # The supervisor and the monitor both notice it, and either may be first.
        wait_for(lambda: "LETTING_GO" in alpha.log_text() or TAKEN_OVER in monitor_log(alpha))
        assert (there / "kept").read_text() == "kept"
        assert (there / "also").read_text() == "also kept"
        beta.ctl_ok("umount", str(there))


@pytest.mark.slow
def test_what_a_killed_monitor_or_program_leaves_is_cleared() -> None:
    with attaching_pair() as pair:
        alpha = pair.alpha
        here = mounted_on_alpha(pair)
        (here / "kept").write_text("kept")
        subprocess.run(["sync", "-f", str(here)], check=True)
        first = traces_of(alpha)
        first.record.guardian.signal(signal.SIGKILL)
        # The program goes with its monitor; the mount stays, and every use of it fails.
        program = first.record.program
        assert program is not None
        wait_for(lambda: not program.alive, what="the program ended with its guardian")
        device = alpha.ctl_ok("attach", "r0", *BY_FUSE).strip()
        assert str(here) not in Path("/proc/mounts").read_text()
        assert binding_of(device) != first.record.mark
        alpha.ctl_ok("mount", "r0", *BY_FUSE, str(here))
        assert (here / "kept").read_text() == "kept"

        second = traces_of(alpha)
        second.record.guardian.signal(signal.SIGKILL)
        wait_for(lambda: not second.record.guardian.alive, what="the monitor is dead")
        assert json.loads(alpha.ctl_ok("--json", "umount", str(here)))["lost"]
        assert second.left() == []

        device = alpha.ctl_ok("attach", "r0", *BY_FUSE).strip()
        third = traces_of(alpha)
        third.record.guardian.signal(signal.SIGKILL)
        # Nothing uses the device: the kernel clears it without any command.
        wait_for(lambda: binding_of(device) != third.record.mark, what="the device is cleared")
        alpha.ctl_ok("detach", "r0")
        assert third.left() == []

        # The end of the program takes everything down without a command.
        alpha.ctl_ok("mount", "r0", *BY_FUSE, str(here))
        traces = traces_of(pair.alpha)
        assert traces.record.program is not None
        traces.record.program.signal(signal.SIGKILL)
        wait_for(lambda: not traces.left(), GONE_DEADLINE_S, "nothing is left")
        assert "fuse" in Folder(pair.alpha.folder, "r0").why_lost(traces.record.guardian)


@pytest.mark.slow
def test_other_users_of_a_mount_are_named_and_its_device_goes_with_the_last() -> None:
    with attaching_pair() as pair:
        alpha, here = pair.alpha, mounted_on_alpha(pair)
        container = subprocess.Popen(["unshare", "--mount", "sleep", "600"])
        try:
            namespace = Path("/proc/self/ns/mnt").readlink()
            inside = Path(f"/proc/{container.pid}/ns/mnt")
            wait_for(lambda: inside.readlink() != namespace, what="the other namespace exists")
            # It has copied the mount, so that the device is still used when that is gone here.
            kept = refusal(alpha, "umount", str(here), "--demote")
            assert kept["code"] == "DEVICE_IN_USE" and f"{container.pid} (" in kept["why"]
            assert str(here) not in Path("/proc/mounts").read_text()
        finally:
            container.kill()
            container.wait()
        wait_for(lambda: alpha.ctl("detach", "r0").returncode == 0, what="it can be detached")
        alpha.ctl_ok("demote", "r0")

        alpha.ctl_ok("mount", "r0", str(here), "--promote", *BY_FUSE)
        traces = traces_of(pair.alpha)
        script = "import os, sys; os.chdir(sys.argv[1]); print(flush=True); sys.stdin.read()"
        holder = subprocess.Popen(
            [sys.executable, "-c", script, str(here)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            assert holder.stdout is not None and holder.stdout.readline()
            pair.alpha.ctl_ok("umount", str(here), "--force")
            assert str(here) not in Path("/proc/mounts").read_text()
            assert traces.left() == [traces.record.device]
            assert f"{holder.pid} (" in monitor_log(pair.alpha)
        finally:
            holder.communicate(b"")
        wait_for(lambda: not traces.left(), GONE_DEADLINE_S, "the device went with its last user")


@pytest.mark.slow
def test_stopped_daemon_freezes_its_device_without_an_error() -> None:
    with attaching_pair() as pair:
        alpha = pair.alpha
        here = mounted_on_alpha(pair, "--dead-after", "1s")
        assert alpha.process is not None
        with FileWriter(here, 5, 100_000) as writer:
            writer.read(5)
            os.killpg(alpha.process.pid, signal.SIGSTOP)
            try:
                # Wait longer than `dead_after_s`: a running daemon does not count as gone.
                seen = len(writer.promises)
                with pytest.raises(subprocess.TimeoutExpired):
                    writer.process.wait(4)
            finally:
                os.killpg(alpha.process.pid, signal.SIGCONT)
            writer.read(seen + 30)
        assert broken_promises(here, writer.promises) == []
        alpha.ctl_ok("umount", str(here))


@pytest.mark.slow
def test_clean_restart_of_the_daemon_and_a_promotion_are_a_pause() -> None:
    with attaching_pair() as pair:
        alpha = pair.alpha
        here = mounted_on_alpha(pair, "--dead-after", "30s")
        with FileWriter(here, 7, 100_000) as writer:
            writer.read(5)
            alpha.stop()
            alpha.start()
            alpha.wait_primary()
            # Scripts for the last release promote after a restart.
            alpha.ctl_ok("wait", "r0", "--for", "promotable", "--timeout", "30")
            alpha.promote()
            writer.read(len(writer.promises) + 10)
        assert broken_promises(here, writer.promises) == []
        alpha.ctl_ok("umount", str(here), "--demote")


@pytest.mark.slow
def test_device_keeps_its_content_through_many_restarts() -> None:
    with attaching_pair() as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        device = alpha.ctl_ok("attach", "r0", *BY_FUSE).strip()
        # Deep queues of random sizes, so that many requests are in flight whenever it is killed.
        fio = ["fio", "--name=restarts", f"--filename={device}", "--rw=randrw", "--direct=1"]
        fio += ["--ioengine=libaio", "--iodepth=32", "--bsrange=512-256k", "--verify=crc32c"]
        fio += ["--verify_backlog=512", "--verify_fatal=1", "--fsync=200", "--time_based"]
        fio += ["--verify_state_save=0"]
        load = subprocess.Popen([*fio, "--runtime=12"], stdout=subprocess.PIPE, text=True)
        survived = 0
        while load.poll() is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                load.wait(1.5)
            alpha.signal_worker(signal.SIGKILL)
            alpha.wait_primary()
            survived += load.poll() is None
        assert load.stdout is not None
        assert load.returncode == 0, load.stdout.read()
        load.stdout.close()
        assert survived >= 2
        # The daemon serves before the device has connected again.
        wait_for(lambda: not frozen(alpha), what="the device goes on")
        alpha.ctl_ok("detach", "r0")
        pair.wait_in_sync()
        pair.assert_copies_equal()


def assert_interrupted_mount_is_undone(alpha: Node, program: str, folder: Path) -> None:
    # A program of that name that does not end, so that the interruption comes while it runs.
    folder.mkdir()
    begun, stand_in = folder / "begun", folder / program
    stand_in.write_text(f'#!/bin/sh\necho >"{begun}"\nexec sleep 600\n')
    stand_in.chmod(0o755)
    # Python starts a module without a search of the PATH.
    divert = f"if sys.orig_argv[3:4] == [{program!r}]: os.execl({str(stand_in)!r}, 'sh')"
    (folder / "sitecustomize.py").write_text(f"import os, sys\n{divert}\n")
    command = [sys.executable, "-m", "repl.cli.main", "--socket", str(alpha.control), "mount"]
    command += ["r0", str(mount_point(alpha)), "--promote", "--mkfs", "ext4", *BY_FUSE]
    mounting = subprocess.Popen(
        command,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", "PYTHONPATH": str(folder)},
    )
    wait_for(begun.exists, what=f"{program} runs")
    assert alpha.volume()["role"] == "primary"
    mounting.send_signal(signal.SIGINT)
    _, words = mounting.communicate(timeout=90)
    assert mounting.returncode == 130, words
    assert alpha.volume()["role"] == "secondary"
    assert not (alpha.folder / "attached/r0").exists()
    assert str(mount_point(alpha)) not in Path("/proc/mounts").read_text()


@pytest.mark.slow
def test_interrupted_mount_undoes_what_it_did(tmp_path: Path) -> None:
    with attaching_pair() as pair:
        pair.start()
        # Only the last one lets a filesystem come about.
        for program in ("repl.attach.client.fuse_relay", "mkfs.ext4", "mount"):
            print("interrupted in", program)
            pair.wait_in_sync()
            assert_interrupted_mount_is_undone(pair.alpha, program, tmp_path / program)
