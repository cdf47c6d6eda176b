"""How long `create` and `list` take after many deletions, ÷ in a cluster without any.

Two clusters run side by side, and take turns. One begins with all the tombstones and failover
records that release 0.3 would have left, and is measured when it has forgotten them.
"""

from __future__ import annotations

import time
from pathlib import Path

from bench.operations.cluster import timed_s
from bench.operations.figure import Figure
from repl.cluster.catalogue.model.forgetting import TOMBSTONES_KEPT
from tests.support.deletions import add_deletions, count_deletions
from tests.support.listing import wait_all_up
from tests.support.nodes import Nodes

DELETIONS = 30_000
ROUNDS = 15
FORGETTING_S_MAX = 600


def measure(_directory: Path) -> list[Figure]:
    """Return the time to forget, and the two ratios."""
    with Nodes.make(2, lease_s=3) as new, Nodes.make(2, lease_s=3) as old:
        add_deletions(old.voters, DELETIONS)
        begun_s = time.perf_counter()
        old.start()
        while count_deletions(old.voters) > TOMBSTONES_KEPT:
            assert time.perf_counter() - begun_s < FORGETTING_S_MAX, "the tombstones stay"
            time.sleep(10)
        forgot_s = time.perf_counter() - begun_s
        new.start()
        for nodes in (new, old):
            wait_all_up(nodes.all)
        created = [_ratio(old, new, n, "create", f"v{n}", "8MiB") for n in range(ROUNDS)]
        listed = [_ratio(old, new, n, "list") for n in range(ROUNDS)]
    return [
        Figure(f"Forgetting {DELETIONS:,} deletions, to within 10 s", [forgot_s], "s"),
        Figure("`replctl create` after them ÷ with none", created, at_most=1.2),
        Figure("`replctl list` after them ÷ with none", listed, at_most=1.2),
    ]


def _ratio(old: Nodes, new: Nodes, number: int, *arguments: str) -> float:
    order = (old, new) if number % 2 else (new, old)
    took_s = {id(nodes): timed_s(nodes["alpha"], *arguments) for nodes in order}
    return took_s[id(old)] / took_s[id(new)]
