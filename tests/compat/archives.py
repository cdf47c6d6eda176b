"""Keep all that a cluster on loopback has stored as one archive, and give it to other nodes.

`facts.json` in the archive has etcd's keys, the folder and the ports of that time, and whatever
the maker of the archive has added.
"""

import base64
import json
import re
import subprocess

from tests.support.daemon import wait_for
from tests.support.etcd import ETCD

TAR = ("tar", "--sparse", "--xattrs", "--xattrs-include=user.*", "--xz")
#: The files that name a folder or a port, which differ in each test.
_FILES_WITH_PLACES = (
    "*/state/catalogue.json",
    "*/state/disks.json",
    "*/state/machine.json",
    "*/state/peers.json",
    "*/state/backups/*.json",
    "*/state/wastebasket/*/kept.json",
)


def _places(nodes):
    return [str(nodes.folder), *(f"127.0.0.1:{node.peer_port}" for node in nodes)]


def _etcd_keys(nodes):
    get = (f"--endpoints={nodes.voters.endpoints[0]}", "get", "--prefix", "/", "-w", "json")
    pairs = json.loads(subprocess.check_output([ETCD.with_name("etcdctl"), *get]))["kvs"]
    return {_decoded(pair["key"]): _decoded(pair["value"]) for pair in pairs}


def _decoded(text):
    return base64.b64decode(text).decode()


def pack(nodes, archive, facts, more_paths):
    """Stop the running nodes, and archive all files and `more_paths` of the cluster's folder."""
    for node in reversed(nodes.all):
        if node.process is not None:
            assert node.stop() == 0
    facts = {"places": _places(nodes), **facts, "etcd": _etcd_keys(nodes)}
    (nodes.folder / "facts.json").write_text(json.dumps(facts, indent=1))
    folders = [f"{node.name}/{folder}" for node in nodes for folder in ("state", "backings")]
    archive.parent.mkdir(exist_ok=True)
    command = [*TAR, "-cf", archive, "facts.json", *more_paths, *folders]
    subprocess.run(command, cwd=nodes.folder, check=True)


def extract(archive, folder):
    """Unpack the archive unchanged, and return its facts."""
    subprocess.run([*TAR, "--no-same-owner", "-xpf", archive], cwd=folder, check=True)
    return json.loads((folder / "facts.json").read_text())


def install(archive, nodes, *, with_etcd=True):
    """Give the archive's files to nodes that do not run yet, and return its facts."""
    facts = extract(archive, nodes.folder)
    places = dict(zip(facts["places"], _places(nodes), strict=True))

    def moved(text):
        return re.sub("|".join(map(re.escape, places)), lambda old: places[old[0]], text)

    for pattern in _FILES_WITH_PLACES:
        for path in nodes.folder.glob(pattern):
            path.write_text(moved(path.read_text()))
    wait_for(lambda: nodes.voters.etcdctl("get", "/", check=False), what="etcd answers")
    if with_etcd:
        for key, value in facts["etcd"].items():
            nodes.voters.etcdctl("put", key, moved(value))
    return facts
