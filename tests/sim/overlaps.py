"""Which features and faults were really under way at the same moment."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING

from repl.core.model.states import Phase
from tests.sim.arbiter import Path

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

Pair = tuple[str, str]
_INTERVAL_S = 0.1


def _phase(node: Node) -> Phase:
    return node.core.state.peers[node.peer].phase


#: What a running node may be in the middle of.
CONDITIONS: dict[str, Callable[[Node], object]] = {
    "peer down": lambda node: not node.world.other(node).running,
    "link down": lambda node: node.world.network.cut or node.world.network.stalled,
    "paused": lambda node: node.backlog.frozen,
    "disk hung": lambda node: node.held,
    "disk full": lambda node: node.full,
    "disk failed": lambda node: node.core.failed,
    "arbiter away": lambda node: node.world.register.paths[node.name] is not Path.UP,
    "unfit": lambda node: node.core.state.health.report.ailments,
    "tampered": lambda node: node.is_tampered,
    "split-brain": lambda node: _phase(node) is Phase.SPLIT_BRAIN,
    "resync": lambda node: _phase(node) is Phase.SOURCE,
    "forwarding": lambda node: node.gateway_port and node.clients and not node.core.is_primary,
    "grow": lambda node: node.core.parts.growth.status(),
    "verify": lambda node: node.core.verification.results.running,
    "damage": lambda node: node.core.state.listed,
    "snapshot": lambda node: node.core.snapshots.keeper.index.snapshots,
    "doubt": lambda node: node.core.snapshots.keeper.index.doubted,
    "rollback": lambda node: node.core.snapshots.state.is_rolling_back,
    "move": lambda node: node.core.state.extra,
    "holder": lambda node: node.core.record.hold.node,
    "rest": lambda node: node.core.is_resting,
}
PAIRS = frozenset(itertools.combinations(CONDITIONS, 2))


class Overlaps:
    """Looks at one world at short intervals, and at each change of a role or a phase."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._seen: set[tuple[str, ...]] = set()
        world.on_change.append(self._look)
        self._look_again()

    def _look_again(self) -> None:
        self._world.clock.after(_INTERVAL_S, self._look_again)
        self._look()

    def _look(self) -> None:
        nodes = [node for node in self._world.nodes.values() if node.volume is not None]
        self._seen.add(tuple(name for name, holds in CONDITIONS.items() if any(map(holds, nodes))))

    @property
    def pairs(self) -> set[Pair]:
        return {pair for names in self._seen for pair in itertools.combinations(names, 2)}


def table(counts: dict[Pair, int]) -> str:
    """Return a triangle with the number of seeds in which each pair overlapped."""
    names = list(CONDITIONS)
    lines = [f"{len(counts)} of {len(PAIRS)} pairs overlapped, in so many seeds:"]
    for index, name in enumerate(names):
        cells = (f"{counts.get((other, name)) or '.':>4}" for other in names[:index])
        lines.append(f"{''.join(cells)}   {name}")
    return "\n".join(lines)
