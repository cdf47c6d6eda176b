"""All that a release's cluster of three nodes has stored, as one archive: making and restoring it.

| Volume | State |
|---|---|
| `db` | On alpha and beta, with digests, and a snapshot and an encrypted backup of two days |
| `far` | A standby of `db` that holds the second backup |
| `moving` | It has the same snapshots, and its move from beta to gamma is under way and paused |
| `gone` | Deleted |

`facts.json` has etcd's keys, and the folder and ports of that time.
The store's key protects nothing.
"""

import base64
import contextlib
import json
import re
import subprocess

from tests.compat.stored_files import STORED
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.etcd import ETCD
from tests.support.listing import ctl, wait_all_up
from tests.support.nodes import Nodes
from tests.support.released import released_tree

SIZE_BYTES = 4 * MIB
#: What is written on each day, as (offset, length).
DAYS = {"monday": (0, 2 * MIB), "tuesday": (MIB, 64 << 10), "today": (2 * MIB - 4096, 8192)}
TAR = ("tar", "--sparse", "--xattrs", "--xattrs-include=user.*", "--xz")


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


def _write(node, volume, day):
    offset, length = DAYS[day]
    with steps.connected(node, volume) as handle:
        handle.pwrite(content_of(day)[offset : offset + length], offset)
        handle.flush()


@contextlib.contextmanager
def _nodes():
    with Nodes.make(3, lease_s=2) as nodes:
        store = f'[stores.nas]\nurl = "{nodes.folder}/store"\nkey_file = "{nodes.folder}/key"\n'
        for node in nodes:
            node.write_config(node.config_text() + store)
        yield nodes


def _places(nodes):
    return [str(nodes.folder), *(f"127.0.0.1:{node.peer_port}" for node in nodes)]


def make(release):
    with _nodes() as nodes:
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
                _write(alpha, name, day)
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
        assert [node.stop() for node in nodes.all[::-1]] == [0, 0, 0]
        get = (f"--endpoints={nodes.voters.endpoints[0]}", "get", "--prefix", "/", "-w", "json")
        pairs = json.loads(subprocess.check_output([ETCD.with_name("etcdctl"), *get]))["kvs"]
        etcd = dict([base64.b64decode(it[k]).decode() for k in ("key", "value")] for it in pairs)
        facts = {"places": _places(nodes), "backups": backups, "etcd": etcd}
        (nodes.folder / "facts.json").write_text(json.dumps(facts, indent=1))
        kept = [f"{node.name}/{folder}" for node in nodes for folder in ("state", "backings")]
        command = [*TAR, "-cf", archive_of(release), "facts.json", "key", "store", *kept]
        subprocess.run(command, cwd=nodes.folder, check=True)


@contextlib.contextmanager
def restored(release, *, with_etcd=True):
    """Yield nodes with the stored files, which do not run yet, and the backups' ids by day."""
    with _nodes() as nodes:
        command = [*TAR, "--no-same-owner", "-xpf", archive_of(release)]
        subprocess.run(command, cwd=nodes.folder, check=True)
        facts = json.loads((nodes.folder / "facts.json").read_text())
        places = dict(zip(facts["places"], _places(nodes), strict=True))

        def moved(text):
            return re.sub("|".join(map(re.escape, places)), lambda old: places[old[0]], text)

        for path in nodes.folder.glob("*/state/catalogue.json"):
            path.write_text(moved(path.read_text()))
        wait_for(lambda: nodes.voters.etcdctl("get", "/", check=False), what="etcd answers")
        for key, value in facts["etcd"].items() if with_etcd else ():
            nodes.voters.etcdctl("put", key, moved(value))
        yield nodes, facts["backups"]
