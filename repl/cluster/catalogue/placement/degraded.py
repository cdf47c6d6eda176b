"""The rules for a volume that is created on one replica, because its second node is away.

docs/internals/catalogue.md gives the reasons.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator, Sequence

from repl.cluster.catalogue.model.entries import NodeState, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.placement import placement
from repl.messages.errors import Refused


def pairs(
    view: ClusterView, volume: VolumeEntry, wanted: Sequence[str], devices: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Yield a node that can take a replica now, with one that could if it were not away."""
    by_room = sorted(view.catalogue.nodes, key=lambda node: (-view.room_bytes(node), node))
    # Only during the creation may a node judge that a device is blank.
    seconds = [
        node
        for node in by_room
        if node in view.reports and node not in devices and (len(wanted) < 2 or node in wanted)
        if view.state_of(node) in (NodeState.ACTIVE, NodeState.DRAINED)
    ]
    for first in wanted or by_room:
        if not placement.obstacle(view, volume, first, "", is_device=first in devices):
            for second in seconds:
                if second != first and not placement.misfit(view, volume, second, first):
                    yield first, second


def is_ready(view: ClusterView, node: str) -> bool:
    """Return whether a node can start a new replica now."""
    return view.is_up(node) and view.state_of(node) is NodeState.ACTIVE


def triples(
    view: ClusterView, volume: VolumeEntry, wanted: Sequence[str], devices: Collection[str]
) -> Iterator[tuple[str, str, str]]:
    """Yield nodes for three replicas, of which the last one or two are away."""

    def fits(node: str) -> bool:
        is_device = node in devices
        if node not in view.reports or (is_device and not is_ready(view, node)):
            return False
        is_usable = view.state_of(node) in (NodeState.ACTIVE, NodeState.DRAINED)
        return is_usable and not placement.misfit(view, volume, node, "", is_device=is_device)

    def rank(node: str) -> tuple[bool, bool, bool, int, str]:
        is_away = not is_ready(view, node)
        return is_away, node not in devices, node not in wanted, -view.room_bytes(node), node

    able = sorted(filter(fits, view.catalogue.nodes), key=rank)
    for first in (node for node in able if is_ready(view, node)):
        rest = [node for node in able if node != first]
        for second, third in itertools.permutations(rest, 2):
            is_complete = {*wanted} <= {first, second, third}
            is_apart = not placement.shares_zone(view, first, second)
            # Only the first replica may judge that its device is blank without a second.
            may_start = is_ready(view, second) or third not in devices
            if is_complete and is_apart and may_start:
                yield first, second, third
                break


def require_upgraded(view: ClusterView, name: str) -> None:
    """Raise Refused unless every node's last report shows that it knows these rules."""
    for node in sorted(view.catalogue.nodes):
        report = view.reports.get(node)
        if view.state_of(node) is not NodeState.REMOVED and not (report and report.state_id):
            raise Refused(
                f"Cannot create {name} on one replica.",
                f"all nodes need a release with --allow-degraded, and {node} has reported none",
                f"upgrade and start {node}; or if it is gone for good:  replctl node remove {node}",
                code="PEER_TOO_OLD",
            )


def is_maker(volume: VolumeEntry, node: str, state_id: int) -> bool:
    """Return whether this node may make the volume's first generation by itself.

    A node stores the end of a creation before it admits a client. So with the state that it had at
    the order, it cannot take a restored entry for a volume that has no data yet.
    """
    maker_id = volume.creation.maker_id if volume.creation else 0
    return node == volume.nodes[0] and maker_id == state_id != 0


def lost_creation(volume: VolumeEntry, node: str, state_id: int) -> Trouble | None:
    """Return why the blank replica on `node` stays blank, although it was to make the data."""
    is_meant = volume.creation and volume.creation.maker_id and node == volume.nodes[0]
    if not is_meant or is_maker(volume, node, state_id):
        return None
    name = volume.name
    why = f"{node} has lost its state since the request, so it cannot tell whether {name} has data"
    advice = f"bring back {volume.nodes[1]}; or create it again after:  replctl delete {name}"
    return Trouble("CREATION_LOST", why, advice, is_final=True)
