"""Two or three replicas in the torture of a cluster, drawn apart from its requests and faults."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tests.support.daemon import Json, wait_for
from tests.support.ledger import Ledger
from tests.support.listing import DEADLINE_S, judge_cluster, listed
from tests.support.nodes import ClusterNode, Nodes
from tests.support.three_replicas import assert_backings_equal, wait_three

#: The share of the rounds in which a volume is told to change its number of replicas.
CHANGED_SHARE = 0.6


@dataclass(frozen=True)
class Change:
    """A `replctl set VOLUME replicas=COUNT`, and where and when in the round it is given."""

    volume: str
    count: int
    node: ClusterNode
    delay_s: float

    @property
    def words(self) -> tuple[str, ...]:
        # It outlasts most faults, so that the judge often has a reported success to check.
        return ("set", self.volume, f"replicas={self.count}", "--timeout=25")


class ReplicaCounts:
    """The draws of one round. They have a random stream of their own."""

    def __init__(self, seed: int, round_number: int) -> None:
        self._dice = random.Random(f"{seed}/{round_number}/replicas")

    def count(self) -> int:
        """Draw the number of replicas of a new volume."""
        return self._dice.choice((2, 3))

    def setting(self) -> str:
        """Draw that number as an argument of `replctl create`."""
        return f"replicas={self.count()}"

    def change(self, nodes: Nodes, volumes: Mapping[str, Json]) -> Change | None:
        """Draw whether one of the listed volumes gains or loses its third replica, and which."""
        dice = self._dice
        if dice.random() >= CHANGED_SHARE:
            return None
        name = dice.choice(sorted(volumes))
        count = 2 if len(volumes[name]["nodes"]) == 3 else 3
        return Change(name, count, dice.choice(nodes.all), dice.uniform(0, 3))

    def third_node(self, others: Sequence[ClusterNode]) -> ClusterNode | None:
        """Draw whether a new volume gets a third replica, and on which of these nodes."""
        return self._dice.choice(others) if self.count() == 3 else None


def judge(nodes: Nodes, ledgers: Mapping[str, Ledger]) -> dict[str, Json]:
    """Judge as `judge_cluster` does, and compare each volume's backings byte for byte.

    Each volume must first reach the number of replicas that its setting asks for.
    """

    def has_wanted_counts() -> bool:
        for volume in listed(nodes.all[0]).values():
            assert volume["primary"], volume
            replicas = nodes[volume["primary"]].volume(volume["name"])["replicas"]
            if len(volume["nodes"]) == 2:
                assert replicas is None, (volume, replicas)
            else:
                assert replicas and replicas["wanted"] == 3, (volume, replicas)
                assert sorted(replicas["in_sync"]) == sorted(volume["nodes"]), (volume, replicas)
        return True

    wait_for(has_wanted_counts, DEADLINE_S, "each volume has the replicas that it should have")
    volumes = judge_cluster(nodes.all, ledgers)
    for name, volume in volumes.items():
        if len(volume["nodes"]) == 3:
            wait_three(nodes, name)
        assert_backings_equal(nodes, name, len(volume["nodes"]))
    return volumes
