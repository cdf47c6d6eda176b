"""A mounted volume without an init system: stray signals, `detach-all`, an older monitor."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.attached import (
    BY_FUSE,
    BY_NBDFUSE,
    GONE_DEADLINE_S,
    attaching_pair,
    mount_point,
    traces_of,
)
from tests.support.daemon import ROOT, wait_for
from tests.support.pair import Pair
from tests.support.rebooting import AS_BOOTED
from tests.support.released import RELEASE_0_3, released_tree
from tests.support.services import configure, wait_services

CONTENT = os.urandom(5 << 20)


def mount_new(pair, way=BY_FUSE):
    pair.start_in_sync()
    here = mount_point(pair.alpha)
    pair.alpha.ctl_ok("mount", "r0", str(here), "--promote", "--mkfs", "ext4", *way)
    return here


def test_habitual_signals_change_nothing_and_detach_all_keeps_unsynced_writes():
    with attaching_pair() as pair:
        here = mount_new(pair)
        traces = traces_of(pair.alpha)
        # The device of the FUSE driver is named after its volume.
        device = os.path.basename(traces.record.device)
        assert Path(f"/sys/block/{device}/loop/backing_file").read_text() == "/repl-volume-r0\n"
        (here / "below").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "none", here / "below"], check=True)
        (here / "file").write_bytes(CONTENT)
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            traces.record.guardian.signal(number)
            traces.record.program.signal(number)
        assert json.loads(pair.alpha.ctl_ok("--json", "detach-all"))["detached"] == ["r0"]
        assert traces.left() == []
        pair.alpha.ctl_ok("mount", "r0", str(here), *BY_FUSE)
        assert (here / "file").read_bytes() == CONTENT


@pytest.mark.slow
def test_daemon_with_another_boot_id_than_replctl_adopts_its_mount(make_lab):
    """So it is in a container whose boot id the unit's own /proc does not show."""
    lab = make_lab()
    (other := lab.folder / "other_boot_id").write_text("of the host")
    for node in lab.nodes:
        node.machine.call("sh", "-c", "mount --make-rshared / && mkdir /srv/d").check_returncode()
        unshare = ("unshare", "--mount", "--propagation", "slave")
        node.wrapper = (*unshare, "sh", "-c", AS_BOOTED, "sh", str(other))
        configure(node, "mount:/srv/d")
    lab.start_voters()
    Pair.start(lab)
    wait_services(lab.alpha, "unformatted")
    lab.alpha.ctl_ok("mount", "r0", "/srv/d", "--mkfs", "ext4", *BY_FUSE)
    wait_services(lab.alpha, "running", blockers=[])
    assert lab.alpha.volume()["attachment"]["mount_points"] == ["/srv/d"]


@pytest.mark.slow
def test_detach_all_syncs_a_busy_filesystem_and_reports_the_force():
    with attaching_pair() as pair:
        here = mount_new(pair)
        with (here / "file").open("wb", buffering=0) as held:
            held.write(CONTENT)
            done = pair.alpha.ctl("--json", "detach-all")
        assert json.loads(done.stdout)["error"]["code"] == "WRITES_LOST"
        pair.alpha.ctl_ok("mount", "r0", str(here), *BY_FUSE)
        assert (here / "file").read_bytes() == CONTENT


@pytest.mark.slow
def test_monitor_of_the_last_release_can_be_force_detached():
    with attaching_pair() as pair:
        pair.alpha.root = released_tree()
        here = mount_new(pair, BY_NBDFUSE)
        pair.alpha.root = ROOT
        traces = traces_of(pair.alpha)
        pair.alpha.ctl_ok("umount", str(here), "--force")
        wait_for(lambda: not traces.left(), GONE_DEADLINE_S)


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
def test_mount_that_0_3_made_with_nbdfuse_is_listed_and_detached(is_killed):
    with attaching_pair() as pair:
        alpha, here = pair.alpha, mount_point(pair.alpha)
        pair.start_in_sync(primary=alpha)
        alpha.root = released_tree(RELEASE_0_3)
        alpha.ctl_ok("mount", "r0", str(here), "--mkfs", "ext4", *BY_NBDFUSE)
        alpha.root = ROOT
        traces = traces_of(alpha)
        assert alpha.volume()["attachment"]["mount_points"] == [str(here)]
        assert json.loads(alpha.ctl_ok("--json", "attach", "r0"))["driver"] == "nbdfuse"
        (here / "file").write_bytes(CONTENT)
        if is_killed:
            subprocess.run(["sync", "-f", here], check=True)
            traces.record.guardian.signal(signal.SIGKILL)
            wait_for(lambda: not traces.record.guardian.alive)
        alpha.ctl_ok(*(("umount", str(here)) if is_killed else ("detach-all",)))
        wait_for(lambda: not traces.left(), GONE_DEADLINE_S)
        alpha.ctl_ok("mount", "r0", str(here), *BY_NBDFUSE)
        assert traces_of(alpha).record.way == "fuse" and (here / "file").read_bytes() == CONTENT
