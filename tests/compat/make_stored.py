"""Make the fixtures in `stored/`: `python -m tests.compat.make_stored`, as root.

Runs a pair of each release into each state, and keeps the files that `stored_files.py` lists. It
also keeps the directories that `replctl cluster init` writes, and four whole clusters
(`stored_cluster.py`, `stored_recovery.py`, `stored_features.py`, `stored_rebuilds.py`).

Run it only to add a state: existing fixtures are left alone, because they
stand for data on users' disks.
"""

import itertools
import json
import random
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.compat import stored_cluster, stored_features, stored_rebuilds, stored_recovery
from tests.compat.stored_files import STORED, Stored, metadata_of, undo_file_of
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.libnbd import load
from tests.support.pair import Pair
from tests.support.rebooting import give_own_boot_ids
from tests.support.released import (
    RELEASE_0_1,
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_4,
    RELEASE_0_5,
    released_tree,
)
from tests.support.scatter import client_of
from tests.support.sparse import BLOCK_BYTES, differing, read_blocks

SMALL_BYTES = 8 * MIB
#: Release 0.2 needs more than 256 MiB of intents for a long recovery.
LARGE_BYTES = 400 * MIB
#: Where writes are in flight at a crash. They reach only alpha's backing.
IN_FLIGHT = (100 * MIB, 200 * MIB, 399 * MIB)
DUMP = (
    "import json, sys; from {package}.metadata.dump import dump_json;"
    " print(json.dumps(dump_json(sys.argv[1], 'r0')))"
)
#: The arguments of `cluster init`. The addresses are reserved for documentation.
_NODES = ("alpha=192.0.2.1", "beta=192.0.2.2", "--volume=r0=1GiB", "--host=storage.example")
CLUSTERS = {
    "witness": (*_NODES, "witness=192.0.2.3", "--mount=r0=/srv/data", "--lease=3s"),
    "manual": _NODES,
}


def write(node, text, *offsets):
    """Write 8 KiB of `text` at each offset, and flush."""
    handle = load().NBD()
    handle.connect_uri(node.uri())
    for offset in offsets:
        handle.pwrite((f"{text} at {offset}\n".encode() * 8192)[:8192], offset)
    handle.flush()
    handle.shutdown()


def clean(pair):
    pair.alpha.ctl_ok("demote", "r0")
    assert [pair.alpha.stop(), pair.beta.stop()] == [0, 0]


def crashed(pair):
    write(pair.alpha, "before the crash", 2 * MIB, 6 * MIB)
    for node in pair.nodes:
        node.freeze()
    for node in pair.nodes:
        node.kill()


def peer_behind(pair):
    assert pair.beta.stop() == 0
    write(pair.alpha, "alpha alone", MIB, 7 * MIB)
    assert pair.alpha.stop() == 0


def split_brain(pair):
    pair.beta.kill()
    write(pair.alpha, "alpha alone", MIB, 4 * MIB)
    assert pair.alpha.stop() == 0
    pair.beta.start()
    pair.beta.wait_open()
    pair.beta.promote("r0", "--peer-dead", "alpha")
    write(pair.beta, "beta alone", 4 * MIB, 5 * MIB)
    pair.beta.ctl_ok("demote", "r0")
    pair.alpha.start()
    for node in pair.nodes:
        node.wait_volume(lambda v: v["peers"][0]["connection_state"] == "split-brain", "is split")
    assert [pair.alpha.stop(), pair.beta.stop()] == [0, 0]


def wide_intents(pair):
    """Both nodes crash while the whole volume is marked, and their replicas differ."""
    alpha, beta = pair.nodes
    handle, dice = load().NBD(), random.Random(1)
    handle.connect_uri(alpha.uri())

    def scatter():
        # Odd blocks, so that the writes in flight land on holes.
        for offset in dice.sample(range(BLOCK_BYTES, LARGE_BYTES, 2 * BLOCK_BYTES), 50):
            handle.pwrite(offset.to_bytes(8) * (BLOCK_BYTES // 8), offset)
        return all(node.volume()["intent_bytes"] == LARGE_BYTES for node in pair.nodes)

    wait_for(scatter, what="the whole volume is marked")
    handle.flush()
    beta.freeze()
    for offset in IN_FLIGHT:
        handle.aio_pwrite(b"unacknowledged.\n" * (BLOCK_BYTES // 16), offset)
    wait_for(lambda: len(differing(*(read_blocks(n.backing()) for n in pair.nodes))) == 3)
    alpha.kill()
    beta.kill()


def long_recovery(pair):
    """Both nodes crash again while alpha serves, and beta is inconsistent."""
    alpha, beta = pair.nodes
    wide_intents(pair)
    beta.start()
    beta.wait_open()
    beta.ctl_ok("resync", "r0", "pause")
    alpha.start()
    beta.wait_volume(lambda v: v["disk_state"] == "inconsistent", "has given way")
    alpha.wait_primary()
    with client_of(alpha) as client:
        assert all(client.pread(14, offset) == b"unacknowledged" for offset in IN_FLIGHT)
    crashed(pair)


def undo(pair):
    """A split-brain was resolved, and beta keeps what it gave up. Returns that content."""
    split_brain(pair)
    discarded = read_blocks(pair.beta.backing())
    pair.start()
    for node in pair.nodes:
        node.wait_volume(lambda v: v["peers"][0]["connection_state"] == "split-brain", "is split")
    pair.beta.ctl_ok("splitbrain", "resolve", "r0", "--keep", "alpha", "--confirm", "r0")
    pair.wait_in_sync()
    pair.alpha.promote()
    write(pair.alpha, "after the resolution", 0, 6 * MIB)
    clean(pair)
    return discarded


_OF_EVERY_RELEASE = dict.fromkeys((clean, crashed, peer_behind, split_brain), SMALL_BYTES)
#: Release → the function that reaches each state → the size of the volume.
STATES = {
    RELEASE_0_1: _OF_EVERY_RELEASE,
    RELEASE_0_2: _OF_EVERY_RELEASE
    | {wide_intents: LARGE_BYTES, long_recovery: LARGE_BYTES, undo: SMALL_BYTES},
    RELEASE_0_3: _OF_EVERY_RELEASE | {undo: SMALL_BYTES},
    RELEASE_0_4: _OF_EVERY_RELEASE | {undo: SMALL_BYTES},
    RELEASE_0_5: _OF_EVERY_RELEASE | {undo: SMALL_BYTES},
}


def keep(node, stored):
    stored.write(f"{node.name}.meta", metadata_of(node).read_bytes())
    stored.keep_blocks(node.name, read_blocks(node.backing()))
    if undo_file_of(node).exists():
        stored.write(f"{node.name}.undo", undo_file_of(node).read_bytes())
    package = "repl.store" if (node.root / "repl/store").exists() else "repl.disk.replica"
    command = [sys.executable, "-c", DUMP.format(package=package), str(node.state_dir)]
    dump = json.loads(subprocess.check_output(command, cwd=node.root))
    del dump["path"]
    (stored.folder / f"{node.name}.json").write_text(json.dumps(dump, indent=1) + "\n")


def make_state(stored, reach, size_bytes):
    with Pair.make((VolumeSpec("r0", size_bytes),)) as pair:
        # With this machine's boot id, a test would see a power loss only after its next reboot.
        give_own_boot_ids(pair)
        for node in pair.nodes:
            node.root = released_tree(stored.release)
        pair.start_in_sync(primary=pair.alpha)
        write(pair.alpha, "in sync", 0, 3 * MIB)
        discarded = reach(pair)
        stored.folder.mkdir(parents=True)
        for node in pair.nodes:
            keep(node, stored)
        if discarded:
            stored.keep_blocks("discarded", discarded)


def cluster_archive(release, name):
    """Return where a cluster directory is stored. Its keys protect nothing."""
    return STORED / release / f"cluster-{name}.tar.gz"


def make_cluster(release, name):
    """Keep a cluster directory as an archive, because git would lose the modes of its files."""
    with tempfile.TemporaryDirectory(prefix="repl-") as temporary:
        folder = Path(temporary) / "cluster"
        command = [sys.executable, "-m", "repl.cli.main", "cluster", "init", folder]
        subprocess.run([*command, *CLUSTERS[name]], cwd=released_tree(release), check=True)
        if release != RELEASE_0_2 and name == "witness":
            added = [*command[:-2], "add", "gamma=192.0.2.5", "--dir", folder]
            subprocess.run(added, cwd=released_tree(release), check=True)
        with tarfile.open(cluster_archive(release, name), "w:gz") as archive:
            archive.add(folder, folder.name)


def main():
    for release, states in STATES.items():
        for reach, size_bytes in states.items():
            if not (stored := Stored(release, reach.__name__)).folder.exists():
                make_state(stored, reach, size_bytes)
    with_clusters = (RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5)
    for release, name in itertools.product(with_clusters, CLUSTERS):
        if not cluster_archive(release, name).exists():
            make_cluster(release, name)
    for release in (RELEASE_0_3, RELEASE_0_4, RELEASE_0_5):
        if not stored_cluster.archive_of(release).exists():
            stored_cluster.make(release)
    if not stored_recovery.archive_of(RELEASE_0_4).exists():
        stored_recovery.make(RELEASE_0_4)
    for cluster in (stored_features, stored_rebuilds):
        if not cluster.archive_of(RELEASE_0_5).exists():
            cluster.make(RELEASE_0_5)


if __name__ == "__main__":
    main()
