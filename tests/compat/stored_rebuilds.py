"""A cluster of four nodes that was stopped amid two rebuilds, as one archive.

| Volume | State |
|---|---|
| `two` | It was on alpha and beta |
| `three` | It was on alpha, beta and gamma |

Beta has died. Each volume has the snapshot `monday` and later writes, and its new replica has a
part of the data. `resync_rate_limit` keeps the copies slow.
"""

import contextlib

from tests.compat import archives
from tests.compat.stored_files import STORED
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl, wait_all_up, wait_healthy, wait_listed
from tests.support.nodes import Nodes
from tests.support.released import released_tree

SIZE_BYTES = 16 * MIB
#: The nodes of each volume before beta died.
VOLUMES = {"two": ("alpha", "beta"), "three": ("alpha", "beta", "gamma")}
#: What is overwritten after the snapshot.
CHANGED_BYTES = 64 << 10


def archive_of(release):
    return STORED / release / "rebuilds.tar.xz"


def _blocks(text, size_bytes):
    return b"".join(f"{text} at {at}".encode().ljust(4096) for at in range(0, size_bytes, 4096))


def snapshot_of(name):
    """Return the bytes of the volume's snapshot. No two blocks are equal."""
    return _blocks(f"{name} on monday", SIZE_BYTES)


def content_of(name):
    return _blocks(f"{name} today", CHANGED_BYTES) + snapshot_of(name)[CHANGED_BYTES:]


def _write(node, name, data):
    with steps.connected(node, name) as handle:
        handle.pwrite(data, 0)
        handle.flush()


def _create(alpha, name):
    placed = VOLUMES[name]
    replicas = (f"replicas={len(placed)}", "--nodes", ",".join(placed))
    ctl(alpha, "create", name, str(SIZE_BYTES), *replicas)
    if wait_healthy(alpha, name)["primary"] != "alpha":
        ctl(alpha, "switch", name, "--to", "alpha")
    _write(alpha, name, snapshot_of(name))
    ctl(alpha, "snapshot", "create", name, "monday")
    _write(alpha, name, content_of(name)[:CHANGED_BYTES])
    ctl(alpha, "set", name, "resync_rate_limit=256K")


def _wait_partly_copied(nodes, name):
    """Return the new replica's node. It syncs every 5 s, so it has stored some of these 16 s."""
    alpha = nodes["alpha"]
    target = nodes[wait_listed(alpha, name, lambda volume: volume["move"])["move"]["to"]]

    def has_a_part():
        backings = target.backings.glob(f"{name}.*")
        return any(path.stat().st_blocks * 512 >= 4 * MIB for path in backings)

    wait_for(has_a_part, what=f"a part of {name} is copied")
    return target.name


def make(release):
    with Nodes.make(4, cluster=("replace_after = 10",), lease_s=5) as nodes:
        alpha = nodes["alpha"]
        for node in nodes:
            node.root = released_tree(release)
        nodes.start()
        wait_all_up(nodes.all)
        for name in VOLUMES:
            _create(alpha, name)
        nodes["beta"].kill()
        targets = {name: _wait_partly_copied(nodes, name) for name in VOLUMES}
        archives.pack(nodes, archive_of(release), {"targets": targets}, [])


@contextlib.contextmanager
def restored(release):
    """Yield nodes with the stored files, which do not run yet, and each volume's new node."""
    with Nodes.make(4, lease_s=2) as nodes:
        facts = archives.install(archive_of(release), nodes)
        yield nodes, facts["targets"]
