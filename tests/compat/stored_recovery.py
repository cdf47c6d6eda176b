"""What a release's cluster keeps for a recovery: its wastebaskets and its backup stores.

Each volume was created on alpha and beta, with alpha as its primary.

| Volume | State |
|---|---|
| `gone` | Deleted, with the snapshot `monday` and a setting. Both replicas have today's data |
| `behind` | Deleted while beta was down. Beta's replica has Monday's data, and alpha's today's |
| `moved` | Alive. Beta's replica has moved to gamma, and beta keeps one with Monday's data |
| `unasked` | Like `moved`, but then stopped on both nodes and deleted, so no primary answered |
| `db` | Alive. Each of `STORES` has a backup of Monday and Tuesday. A schedule uses `SCHEDULED` |
| `far` | A standby that has followed `db` in the store `ACTIVATED`, and was then activated |
| `again` | Backed up to `SCHEDULED`, purged, and brought back by `restore --all` |

The key of the stores protects nothing.
"""

import contextlib
from dataclasses import dataclass

from tests.compat import archives
from tests.compat.stored_cluster import write_day
from tests.compat.stored_files import STORED
from tests.support.daemon import wait_for
from tests.support.listing import ctl, kept_by, listed, wait_all_up, wait_healthy
from tests.support.nodes import Nodes
from tests.support.released import released_tree


@dataclass(frozen=True)
class StoreKind:
    """One of the stores. Its name is also its directory in the cluster's folder."""

    format: int
    has_key: bool

    def __str__(self):
        return f"format-{self.format}-{'keyed' if self.has_key else 'plain'}"

    def arguments(self, folder):
        """Return what names this store on a command line that asks no daemon."""
        key = ["--key-file", f"{folder}/key"] if self.has_key else []
        return [f"{folder}/{self}", *key]

    def table(self, folder):
        key = f'key_file = "{folder}/key"\n' if self.has_key else ""
        return f'[stores.{self}]\nurl = "{folder}/{self}"\n{key}'


STORES = [StoreKind(format, has_key) for format in (1, 2) for has_key in (True, False)]
SCHEDULED = StoreKind(2, has_key=True)
ACTIVATED = StoreKind(2, has_key=False)
#: The setting of `gone`.
SNAPSHOT_SIZE = "snapshot_size=64MiB"


def archive_of(release):
    return STORED / release / "recovery.tar.xz"


@contextlib.contextmanager
def _nodes():
    with Nodes.make(3, lease_s=2) as nodes:
        tables = "".join(store.table(nodes.folder) for store in STORES)
        for node in nodes:
            node.write_config(node.config_text() + tables)
        yield nodes


def _create(alpha, name, *settings):
    ctl(alpha, "create", name, "4MiB", "--nodes", "alpha,beta", *settings)
    ctl(alpha, "switch", name, "--to", "alpha")
    write_day(alpha, name, "monday")


def _write_the_later_days(alpha, name):
    write_day(alpha, name, "tuesday")
    write_day(alpha, name, "today")


def _fill_wastebaskets(nodes):
    alpha, beta, gamma = nodes
    _create(alpha, "gone", SNAPSHOT_SIZE)
    ctl(alpha, "snapshot", "create", "gone", "monday")
    _write_the_later_days(alpha, "gone")
    ctl(alpha, "delete", "gone", "--confirm", "gone")

    _create(alpha, "behind")
    assert beta.stop() == 0
    _write_the_later_days(alpha, "behind")
    ctl(alpha, "delete", "behind", "--confirm", "behind", "--background")
    wait_for(lambda: kept_by(alpha, "behind"), what="alpha keeps its replica")
    beta.start()
    wait_all_up(nodes.all)

    for name in ("moved", "unasked"):
        _create(alpha, name)
        ctl(alpha, "move", name, "--from", "beta", "--to", "gamma")
        _write_the_later_days(alpha, name)
    for node in (gamma, alpha):
        ctl(node, "volume", "stop", "unasked")
    ctl(alpha, "delete", "unasked", "--confirm", "unasked")


def _fill_stores(nodes):
    """Return the ids of the backups of `db`, by store and day."""
    alpha = nodes["alpha"]
    _create(alpha, "again")
    ctl(alpha, "backup", "create", "again", str(SCHEDULED))
    ctl(alpha, "delete", "again", "--purge", "--confirm", "again")
    ctl(alpha, "backup", "restore", "--all", str(SCHEDULED), "--enable")

    _create(alpha, "db")
    backups = {str(store): {} for store in STORES}
    for day in ("monday", "tuesday"):
        write_day(alpha, "db", day)
        for store, ids in backups.items():
            ids[day] = ctl(alpha, "backup", "create", "db", store)["id"]
    schedule = (f"backup.store={SCHEDULED}", "backup.every=1d", "backup.keep={ last = 14 }")
    ctl(alpha, "set", "db", *schedule)
    for node in (alpha, nodes["beta"]):
        _wait_remembered(node, backups[str(SCHEDULED)]["tuesday"])
    write_day(alpha, "db", "today")

    _create(alpha, "far")
    ctl(alpha, "backup", "follow", str(ACTIVATED), "db", "far", "--confirm", "far")
    ctl(alpha, "backup", "activate", "far")
    wait_for(lambda: list(nodes.folder.glob(f"{ACTIVATED}/activations/*/*")), what="it is marked")
    return backups


def _wait_remembered(node, backup):
    def is_remembered():
        path = node.state_dir / "backups" / "db.json"
        return path.exists() and backup in path.read_text() and '"damaged"' in path.read_text()

    wait_for(is_remembered, what=f"{node.name} has stored the backup and its check")


def make(release):
    with _nodes() as nodes:
        alpha = nodes["alpha"]
        for node in nodes:
            node.root = released_tree(release)
        for store in STORES:
            arguments = store.arguments(nodes.folder)
            ctl(alpha, "backup", "init", *arguments, *([] if store.has_key else ["--no-key"]))
            if store.format == 2:
                ctl(alpha, "backup", "upgrade", *arguments)
        nodes.start()
        wait_all_up(nodes.all)
        _fill_wastebaskets(nodes)
        backups = _fill_stores(nodes)
        for name in listed(alpha):
            wait_healthy(alpha, name)
        facts = {
            "backups": backups,
            "kept": kept_by(alpha),
            "volumes": listed(alpha),
            "listings": {str(s): ctl(alpha, "backup", "list", str(s))["backups"] for s in STORES},
        }
        archives.pack(nodes, archive_of(release), facts, ["key", *map(str, STORES)])


@contextlib.contextmanager
def restored(release, *, with_etcd=True):
    """Yield nodes with the stored files, which do not run yet, and the archive's facts.

    | Fact | Content |
    |---|---|
    | `backups` | The ids of the backups of `db`, by store and day |
    | `kept`, `volumes` | What the release has shown in `list --deleted` and in `list` |
    | `listings` | What it has shown in `backup list`, by store |
    """
    with _nodes() as nodes:
        yield nodes, archives.install(archive_of(release), nodes, with_etcd=with_etcd)
