"""The checker of the resume rule: a copy that would resume misses no block that differs.

While a replica moves, it asks at random moments what would happen if the staying node and the
newcomer died now, with or without their power, and met again. `cover.py` asks the same about the
pair, which includes a blank peer.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from repl.core.handshake.decision import decide
from tests.sim.cover import Cover

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

#: The mean virtual time between two questions.
INTERVAL_S = 0.25


class Resuming:
    """Asks the question for one world."""

    def __init__(self, world: World, cover: Cover) -> None:
        self._world = world
        self._cover = cover
        # A stream of its own: how often it asks changes nothing of what happens.
        self._choice = random.Random(3)

    def start(self) -> None:
        """Ask from now on."""
        self._world.clock.after(2 * INTERVAL_S * self._choice.random(), self.start)
        mover = self._world.mover
        if mover.staying is not None and mover.spare.name == mover.move.newcomer:
            self._ask(mover.staying, mover.spare)

    def _ask(self, staying: Node, newcomer: Node) -> None:
        if staying.is_tampered or not newcomer.started:
            return
        cut = [node.name for node in (staying, newcomer) if self._choice.random() < 0.5]
        source = self._cover.restarted(staying, staying.name in cut, self._choice)
        if source.volume.extra_name != newcomer.name:
            return
        target = self._cover.restarted(newcomer, newcomer.name in cut, self._choice)
        if source.volume.size_bytes != target.volume.size_bytes:
            return  # the newcomer grows first
        if decide(source.hello_to(target), target.hello_to(source)).rule != "copy-resumes":
            return
        blocks = target.volume.maps.remaining.copy()
        blocks.merge(source.volume.maps.dirty[newcomer.name])
        when = f"if {' and '.join(cut) or 'no machine'} lost power now: copy-resumes"
        self._cover.check_blocks(blocks, source, target, when)
