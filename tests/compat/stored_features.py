"""A cluster that uses the features whose stored formats are new in release 0.5, as one archive.

| Volume | State |
|---|---|
| `three` | Three replicas, with the snapshot `monday`, today's data and an owner's label |
| `renamed` | Created as `former`, which got the snapshot `monday` and a backup. It has a schedule |
| `migrating` | Beta and gamma both hold it |
| `gone` | Three replicas with today's data, deleted |

The store's key protects nothing.
"""

from repl.api.commands import Acquire
from tests.compat import archives
from tests.compat.stored_cluster import nodes_with_store, write_day
from tests.compat.stored_files import STORED
from tests.e2e.snapshots import steps
from tests.support.listing import ctl, listed, wait_all_up, wait_healthy
from tests.support.released import released_tree
from tests.support.three_replicas import create_three, wait_three

OWNER = "fixture/disk-1"


def archive_of(release):
    return STORED / release / "features.tar.xz"


def _make_three_replicas(nodes, name):
    primary = create_three(nodes, name).primary
    write_day(primary, name, "monday")
    ctl(primary, "snapshot", "create", name, "monday")
    write_day(primary, name, "tuesday")
    write_day(primary, name, "today")
    wait_three(nodes, name)


def _create_pair(alpha, name):
    ctl(alpha, "create", name, "4MiB", "--nodes", "alpha,beta")
    ctl(alpha, "switch", name, "--to", "alpha")
    write_day(alpha, name, "monday")


def _make_renamed(alpha):
    """Return the id of the backup that the volume got under its former name."""
    _create_pair(alpha, "former")
    ctl(alpha, "snapshot", "create", "former", "monday")
    backup_id = ctl(alpha, "backup", "create", "former", "nas")["id"]
    ctl(alpha, "rename", "former", "renamed")
    schedule = ("backup.store=nas", "backup.every=366d", "backup.keep={ last = 14 }")
    ctl(alpha, "set", "renamed", *schedule)
    alpha.wait_volume(lambda v: v["backup"] and v["backup"]["last_id"], "has a backup", "renamed")
    return backup_id


def _make_migrating(alpha):
    _create_pair(alpha, "migrating")
    steps.run(alpha, Acquire(node="beta"), "migrating")
    steps.run(alpha, Acquire(node="gamma", beside="beta"), "migrating")


def make(release):
    with nodes_with_store() as nodes:
        alpha = nodes["alpha"]
        for node in nodes:
            node.root = released_tree(release)
        ctl(alpha, "backup", "init", f"{nodes.folder}/store", "--key-file", f"{nodes.folder}/key")
        nodes.start()
        wait_all_up(nodes.all)
        for name in ("three", "gone"):
            _make_three_replicas(nodes, name)
        ctl(alpha, "set", "three", "--owner", OWNER)
        ctl(alpha, "delete", "gone", "--confirm", "gone")
        backup_id = _make_renamed(alpha)
        _make_migrating(alpha)
        for name in listed(alpha):
            wait_healthy(alpha, name)
        archives.pack(nodes, archive_of(release), {"backup": backup_id}, ["key", "store"])
