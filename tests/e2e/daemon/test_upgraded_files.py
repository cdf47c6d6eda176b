"""A daemon of 0.3 whose files have been upgraded, before its restart."""

import shutil
from pathlib import Path

import pytest

from tests.e2e.snapshots.test_scheduled_backups import RARELY, ids, is_done, new_store, shown
from tests.support.attached import attaching_pair, mount_point, traces_of
from tests.support.daemon import ROOT
from tests.support.released import RELEASE_0_3, released_tree
from tests.support.services import configure, wait_services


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
        for package in ("repl", "nbdserver"):
            (alpha.root / package).rename(tmp_path / package)
            (alpha.root / package).symlink_to(ROOT / package)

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
