"""`restore --all` of a service whose newest set is damaged."""

import pytest

from repl.backup.store.directory import Directory
from tests.backup.scene import (
    back_up_together,
    content,
    file_of,
    name_of,
    new_store,
)
from tests.e2e.cluster.test_backups_of_three import cluster
from tests.e2e.snapshots import steps
from tests.support.listing import ctl, listed

pytestmark = pytest.mark.slow


def image(letter):
    return letter.ljust(1024, ".")


@pytest.mark.parametrize(("damaged", "letter", "other"), [(0, "c", "wal"), (1, "d", "data")])
def test_the_advice_leads_both_volumes_to_the_older_set(tmp_path, damaged, letter, other):
    store = new_store(Directory(tmp_path / "store"), None)
    older = back_up_together(store, mounts=["wal"], data=image("a"), wal=image("b"))
    back_up_together(store, mounts=["wal"], data=image("c"), wal=image("d"))
    file_of(store, name_of(store, letter)).unlink()
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        ctl(alpha, "backup", "restore", "--all", "far", exit_status=5)
        again = ctl(alpha, "backup", "restore", "--all", "far", older[damaged].id, exit_status=5)
        (problem,) = again["volumes"][0]["problems"]
        ctl(alpha, *problem["next_steps"][0]["command"].split()[1:], "--confirm", other)
        assert steps.read(alpha, "data") == content(image("a"))
        assert steps.read(alpha, "wal") == content(image("b"))


def test_the_schedule_stays_off_while_the_mount_of_another_volume_does(tmp_path):
    store = new_store(Directory(tmp_path / "store"), None)
    start = ["command:/not/allowed", {"service": "mount:/srv/wal", "volume": "wal"}]
    settings = {"start": start, "backup": {"store": "far", "every": "1h"}}
    back_up_together(store, settings=settings, data=image("a"), wal=image("b"))
    with cluster(tmp_path / "store", 2) as nodes:
        ctl(nodes["alpha"], "backup", "restore", "--all", "far", "--enable", exit_status=5)
        assert "backup" not in listed(nodes["alpha"], "data")["settings"]


def test_a_repeated_restore_does_not_offer_the_services_of_volumes_that_do_not_fit(tmp_path):
    store = new_store(Directory(tmp_path / "store"), None)
    older = back_up_together(store, mounts=["wal"], data=image("a"), wal=image("b"))
    back_up_together(store, mounts=["wal"], data=image("c"), wal=image("d"))
    file_of(store, name_of(store, "d")).unlink()
    with cluster(tmp_path / "store", 2) as nodes:
        alpha = nodes["alpha"]
        ctl(alpha, "backup", "restore", "--all", "far", exit_status=5)
        steps.write(alpha, (0, 4096), volume="data")
        again = alpha.ctl("backup", "restore", "--all", "far", older[1].id)
        assert "only if you know that their data fits" in again.stderr.lower(), again.stdout
