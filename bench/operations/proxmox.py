"""How long the Proxmox plugin takes to list 200 disks, relative to 10.

Two clusters run side by side, each with one real node and three voters. The disks are entries of
the catalogue whose replicas lie on other nodes. A listing reads only the catalogue, and the 400
workers of so many replicas would saturate a small machine. Only the call of `list_images` is timed,
without the start of Perl.
"""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from bench import rounds
from bench.operations.figure import Figure
from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.entries import PlacedReplica, VolumeEntry
from tests.support.daemon import MIB, wait_for
from tests.support.deletions import ENTRIES, publish
from tests.support.listing import wait_all_up
from tests.support.nodes import Nodes
from tests.support.proxmox import Storage

FEW = 10
MANY = 200
ROUNDS = 7
CALLS = 50


def measure(_directory: Path) -> list[Figure]:
    """Return the times of both listings, and their ratio within each round."""
    with _storage_with(FEW) as few, _storage_with(MANY) as many:
        storages = {"few": few, "many": many}
        times_ms: dict[str, list[float]] = {key: [] for key in storages}
        for key in rounds.order(storages, ROUNDS):
            times_ms[key].append(_listing_ms(storages[key]))
    pairs = zip(times_ms["many"], times_ms["few"], strict=True)
    return [
        Figure(f"The Proxmox plugin lists {FEW} disks", times_ms["few"], "ms"),
        Figure(f"It lists {MANY} disks", times_ms["many"], "ms"),
        Figure(f"{MANY} disks ÷ {FEW}", [longer / shorter for longer, shorter in pairs], at_most=2),
    ]


@contextlib.contextmanager
def _storage_with(disks: int) -> Iterator[Storage]:
    """Yield the storage of a new cluster, once it lists that many disks."""
    with Nodes.make(1, tls=True, lease_s=3) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        entries = [_entry(number) for number in range(1, disks + 1)]
        publish(nodes.voters, {ENTRIES + entry.key: encoding.encode(entry) for entry in entries})
        storage = Storage("alpha", nodes["alpha"].control)

        def lists_all() -> bool:
            answer = storage.answer("list_images", storage.name, storage.config)
            return len(answer["results"][0]) == disks

        wait_for(lists_all, what=f"the plugin lists {disks} disks")
        yield storage


def _entry(number: int) -> VolumeEntry:
    name = f"vm-{100 + number}-disk-0"
    replicas = (
        PlacedReplica("beta", 2 * number, "/srv/repl"),
        PlacedReplica("gamma", 2 * number + 1, "/srv/repl"),
    )
    owner = f"proxmox/repl/{name}"
    return VolumeEntry(
        number, name, 4 * MIB, replicas, owner=owner, counter=1, born_s=int(time.time())
    )


def _listing_ms(storage: Storage) -> float:
    """Return the median time of a call."""
    answer = storage.answer("list_images", storage.name, storage.config, repetitions=CALLS)
    seconds: list[float] = answer["seconds"]
    return 1000 * statistics.median(seconds)
