"""Over-committed disks in the cluster's torture, which are full beside some rounds' faults."""

from __future__ import annotations

import contextlib
import random
from collections import Counter
from collections.abc import Iterator

from tests.support.daemon import MIB, wait_for
from tests.support.nodes import Nodes
from tests.support.own_filesystem import OwnFilesystem

#: The share of the rounds that have full disks.
SHARE = 0.3
DISK_BYTES = 2048 * MIB
#: So every run has replicas that can share blocks, and some that cannot.
KINDS = ("xfs", "xfs", "btrfs", "ext4")

Disks = dict[str, OwnFilesystem]


@contextlib.contextmanager
def overcommitted(nodes: Nodes) -> Iterator[Disks]:
    """Give each node's backings a filesystem of their own. Needs root, and no running daemon."""
    with contextlib.ExitStack() as stack:
        disks = {}
        for node, kind in zip(nodes, KINDS, strict=True):
            image = nodes.folder / f"{node.name}.{kind}"
            disk = OwnFilesystem.make(node.backings, DISK_BYTES, image, kind)
            disks[node.name] = stack.enter_context(disk)
            node.cluster = (*node.cluster, "overcommit = 4")
            node.write_config()
        yield disks


@contextlib.contextmanager
def filled(nodes: Nodes, disks: Disks, dice: random.Random, done: Counter[str]) -> Iterator[None]:
    """Perhaps keep some disks full during the block, and release a reserve at its end."""
    count = dice.choice((1, 2, len(disks))) if disks and dice.random() < SHARE else 0
    names = dice.sample(sorted(disks), count)
    for name in names:
        print(f"  full disk: {name}", flush=True)
        disks[name].fill()
        done["full disk"] += 1
    try:
        yield
        for name in names[:1]:
            words = ("disk", "release", name, str(nodes[name].backings))
            wait_for(lambda words=words: dice.choice(nodes.all).ctl_ok(*words) or True)
    finally:
        for name in names:
            disks[name].make_room()
