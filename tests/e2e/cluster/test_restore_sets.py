"""`restore --all` of a service whose newest set is damaged."""

import pytest

from repl.backup.store.directory import Directory
from tests.backup.scene import back_up_together, content, file_of, name_of, new_store
from tests.e2e.cluster.test_backups_of_three import cluster
from tests.e2e.snapshots import steps
from tests.support.listing import ctl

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
