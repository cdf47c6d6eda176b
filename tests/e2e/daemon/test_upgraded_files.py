"""A daemon of 0.3 whose files have been upgraded, before its restart."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.snapshots.test_scheduled_backups import RARELY, ids, is_done, new_store, shown
from tests.support.attached import BY_NBDFUSE, attaching_pair, mount_point, traces_of
from tests.support.daemon import ROOT, VolumeSpec
from tests.support.listing import ctl, wait_healthy
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_3, released_tree
from tests.support.services import configure, wait_services


def upgrade_files(installed):
    for package in ("repl", "nbdserver"):
        shutil.rmtree(installed / package)
        (installed / package).symlink_to(ROOT / package)


@pytest.mark.slow
def test_it_mounts_and_backs_up_with_the_new_programs(tmp_path):
    with attaching_pair() as pair:
        alpha, here, store = pair.alpha, mount_point(pair.alpha), new_store(pair)
        alpha.root = shutil.copytree(released_tree(RELEASE_0_3), tmp_path / "installed")
        configure(alpha, f"mount:{here}")
        pair.start_in_sync(primary=alpha)
        alpha.ctl_ok("mount", "r0", str(here), "--mkfs", "ext4")
        wait_services(alpha, "running")
        (here / "file").write_text("kept")
        old = traces_of(alpha)
        upgrade_files(alpha.root)

        alpha.ctl_ok("services", "stop", "r0")
        assert old.left() == []
        alpha.ctl_ok("services", "start", "r0")
        monitor = Path(f"/proc/{traces_of(alpha).record.guardian.pid}/cmdline").read_text()
        assert "repl.attach.monitor_main" in monitor and (here / "file").read_text() == "kept"

        alpha.write_config(
            f'{alpha.config_path.read_text()}[stores.far]\nurl = "../store"\nkey_file = "../key"\n'
            f'[volumes.r0.backup]\nstore = "far"\nkeep = {{ last = 1 }}\n{RARELY}'
        )
        alpha.ctl_ok("config", "reload")
        assert [shown(alpha, is_done)["last_id"]] == ids(store)
        alpha.ctl_ok("services", "stop", "r0")


@pytest.mark.slow
def test_it_imports_and_copies_a_volume_with_the_new_programs(tmp_path):
    with Nodes.make(2) as nodes:
        alpha, beta = nodes
        alpha.root = shutil.copytree(released_tree(RELEASE_0_3), tmp_path / "installed")
        beta.root = alpha.root
        nodes.share(alpha, beta, VolumeSpec())
        start(nodes)
        transfer(nodes[wait_healthy(alpha, "r0")["primary"]], "r0", DATA)
        upgrade_files(alpha.root)

        assert ctl(alpha, "import", "r0")["entry"]["id"]
        assert not any("[volumes.r0]" in each.config_path.read_text() for each in nodes)
        ctl(alpha, "snapshot", "create", "r0", "then")
        primary = ctl(alpha, "create", "new", "--from=r0@then")["entry"]["primary"]
        assert transfer(nodes[primary], "new") == DATA


@pytest.mark.slow
def test_a_mount_command_that_began_before_the_upgrade_starts_the_new_monitor():
    program = (
        "from repl.cli import main; from repl.cli.commands import attach;"
        f"attach.own_environment = lambda: {{'PYTHONPATH': {str(ROOT)!r}}}; main.entry()"
    )
    with attaching_pair() as pair:
        alpha, here = pair.alpha, mount_point(pair.alpha)
        alpha.root = released_tree(RELEASE_0_3)
        pair.start_in_sync(primary=alpha)
        words = [f"--socket={alpha.control}", "mount", "r0", here, "--mkfs=ext4", *BY_NBDFUSE]
        subprocess.run([sys.executable, "-c", program, *words], cwd=alpha.root, check=True)
        traces = traces_of(alpha)
        monitor = Path(f"/proc/{traces.record.guardian.pid}/cmdline").read_text()
        assert "repl.cli.guardian" in monitor and traces.record.way == "fuse"
        alpha.ctl_ok("umount", str(here))
        assert traces.left() == []
