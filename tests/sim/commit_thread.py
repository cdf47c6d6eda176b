"""The end of a simulated commit, which a turn or a running lane tells the core of."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from repl.core.model.pins import PinTable

if TYPE_CHECKING:
    from tests.sim.node import Node


class Committer:
    """Stands for the data path's `Committer`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        #: The number and the pins of a commit whose end the lane may take.
        self._offered: tuple[int, PinTable] | None = None

    def serve_lane(self, spans: list[tuple[int, int]]) -> bool:
        node, access = self._node, self._node.core.lane
        has_ended = self._offered is not None and access.end_between_turns(*self._offered)
        if has_ended:
            self._offered = None
        if spans and not access.mark_between_turns(spans):
            return False
        if (commit := access.commit_between_turns()) is not None:
            node.effect()
            node.work.commit(commit)
        return has_ended or bool(spans)

    def report(self, number: int, pins: PinTable) -> None:
        """Tell the core that a commit is durable."""
        node, lane = self._node, self._node.lane
        if lane is not None and lane.stepped.is_waiting:
            self._offered = number, pins
            lane.stepped.offer_result()
            if self._offered is None:
                return
            self._offered = None
        done = partial(node.core.metadata_done, number, pins)
        if lane is not None and lane.stepped.is_running:
            node.turn(done)
        else:
            done()  # in the turn that `Node.beside_lane` has begun
