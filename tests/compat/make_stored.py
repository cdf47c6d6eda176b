"""Make the fixtures in `stored/`: `python -m tests.compat.make_stored`.

Runs a pair of the last release into each state, then keeps both nodes' metadata files, their
backings, and what that release's own `metadata dump` reads from them. Run it only to add a state:
existing fixtures are left alone, because they stand for data on users' disks.
"""

import gzip
import json
import subprocess
import sys
from pathlib import Path

from tests.support.daemon import MIB, VolumeSpec
from tests.support.libnbd import load
from tests.support.pair import Pair
from tests.support.released import RELEASE, released_tree

STORED = Path(__file__).parent / "stored" / RELEASE
SIZE_BYTES = 8 * MIB
DUMP = (
    "import json, sys; from repl.store.metadata.dump import dump_json;"
    " print(json.dumps(dump_json(sys.argv[1], 'r0')))"
)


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


def keep(node, folder):
    files = {"meta": node.state_dir / "volumes" / "r0.meta", "img": node.backing()}
    for suffix, path in files.items():
        packed = gzip.compress(path.read_bytes(), mtime=0)
        (folder / f"{node.name}.{suffix}.gz").write_bytes(packed)
    command = [sys.executable, "-c", DUMP, str(node.state_dir)]
    dump = json.loads(subprocess.check_output(command, cwd=node.root))
    del dump["path"]
    (folder / f"{node.name}.json").write_text(json.dumps(dump, indent=1) + "\n")


def main():
    for reach in (clean, crashed, peer_behind, split_brain):
        folder = STORED / reach.__name__
        if folder.exists():
            continue
        with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
            for node in pair.nodes:
                node.root = released_tree()
            pair.start_in_sync(primary=pair.alpha)
            write(pair.alpha, "in sync", 0, 3 * MIB)
            reach(pair)
            folder.mkdir(parents=True)
            for node in pair.nodes:
                keep(node, folder)


if __name__ == "__main__":
    main()
