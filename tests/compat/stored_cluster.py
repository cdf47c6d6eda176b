"""All that a release's cluster of three nodes has stored, as one archive: making and restoring it.

| Volume | State |
|---|---|
| `db` | On alpha and beta, with digests, and a snapshot and an encrypted backup of two days |
| `far` | A standby of `db` that holds the second backup |
| `moving` | It has the same snapshots, and its move from beta to gamma is under way and paused |
| `gone` | Deleted |

The store's key protects nothing.
"""

import contextlib

from tests.compat import archives
from tests.compat.stored_files import STORED
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB
from tests.support.listing import ctl, wait_all_up
from tests.support.nodes import Nodes
from tests.support.released import released_tree

SIZE_BYTES = 4 * MIB
#: What is written on each day, as (offset, length).
DAYS = {"monday": (0, 2 * MIB), "tuesday": (MIB, 64 << 10), "today": (2 * MIB - 4096, 8192)}


def archive_of(release):
    return STORED / release / "three-nodes.tar.xz"


def content_of(last_day):
    """Return the volume's bytes after that day's write. No two blocks are equal."""
    content = bytearray(SIZE_BYTES)
    for day, (offset, length) in DAYS.items():
        for at in range(offset, offset + length, 4096):
            content[at : at + 4096] = f"{day} at {at}".encode().ljust(32) * 128
        if day == last_day:
            return bytes(content)
    raise KeyError(last_day)


def write_day(node, volume, day):
    offset, length = DAYS[day]
    with steps.connected(node, volume) as handle:
        handle.pwrite(content_of(day)[offset : offset + length], offset)
        handle.flush()


@contextlib.contextmanager
def nodes_with_store():
    """Yield three nodes that do not run yet, and have the store `nas` in their configuration."""
    with Nodes.make(3, lease_s=2) as nodes:
        store = f'[stores.nas]\nurl = "{nodes.folder}/store"\nkey_file = "{nodes.folder}/key"\n'
        for node in nodes:
            node.write_config(node.config_text() + store)
        yield nodes


def make(release):
    with nodes_with_store() as nodes:
        alpha, _beta, gamma = nodes
        for node in nodes:
            node.root = released_tree(release)
        ctl(alpha, "backup", "init", f"{nodes.folder}/store", "--key-file", f"{nodes.folder}/key")
        nodes.start()
        wait_all_up(nodes.all)
        for name in ("db", "far", "moving", "gone"):
            ctl(alpha, "create", name, "4MiB", "--nodes", "alpha,beta")
        ctl(alpha, "delete", "gone", "--confirm", "gone")
        backups = {}
        for day in DAYS:
            for name in ("db", "moving"):
                write_day(alpha, name, day)
                if day != "today":
                    ctl(alpha, "snapshot", "create", name, day)
            if day != "today":
                backups[day] = ctl(alpha, "backup", "create", "db", "nas")["id"]
        ctl(alpha, "backup", "follow", "nas", "db", "far", "--every", "2s")
        ctl(alpha, "verify", "db")
        for node in nodes.all[:2]:
            node.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "has digests", "db", 600)
        ctl(alpha, "resync", "moving", "pause")
        ctl(alpha, "move", "moving", "--from", "beta", "--to", "gamma", "--background")
        gamma.wait_volume(lambda v: v["disk_state"] == "inconsistent", "is a target", "moving")
        archives.pack(nodes, archive_of(release), {"backups": backups}, ["key", "store"])


@contextlib.contextmanager
def restored(release, *, with_etcd=True):
    """Yield nodes with the stored files, which do not run yet, and the backups' ids by day."""
    with nodes_with_store() as nodes:
        facts = archives.install(archive_of(release), nodes, with_etcd=with_etcd)
        yield nodes, facts["backups"]
