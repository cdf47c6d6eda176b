"""How much the nodes' free space can hold.

Each replica of a volume needs a node of its own, and they must not all be in one zone.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from repl.csi.cluster import Listed


def zone_of(node: Listed) -> str:
    """Return a node's zone. A node without one is a zone of its own."""
    return str(node["zone"] or f"@{node['name']}")


def _real_bytes(node: Listed) -> int:
    """Return the space for new replicas that a node really has, however much it may promise."""
    is_thin = node.get("overcommit", 1) > 1
    return int(min(node["room_bytes"], node["free_bytes"]) if is_thin else node["room_bytes"])


def total_bytes(nodes: Sequence[Listed], replicas: int) -> int:
    """Return the total size of the volumes that would fit even if they were full."""
    free = sorted(map(_real_bytes, nodes), reverse=True)
    # However large the first nodes are, the others must hold the remaining replicas.
    by_nodes = min(sum(free[large:]) // (replicas - large) for large in range(replicas))
    zones: Counter[str] = Counter()
    for each in nodes:
        zones[zone_of(each)] += _real_bytes(each)
    outside_largest_zone = zones.total() - max(zones.values(), default=0)
    return min(by_nodes, outside_largest_zone)


def largest_volume_bytes(nodes: Sequence[Listed], replicas: int) -> int:
    """Return the size of the largest volume with this many replicas that may be promised.

    Kubernetes schedules by this figure, so it may exceed `total_bytes` on over-committed disks.
    """
    chosen: list[Listed] = []
    for node in sorted(nodes, key=lambda each: each["room_bytes"], reverse=True):
        chosen.append(node)
        if len(chosen) >= replicas and len(set(map(zone_of, chosen))) > 1:
            return int(node["room_bytes"])
    return 0
