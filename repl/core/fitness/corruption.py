"""A disk that keeps corrupting data. `docs/internals/fitness.md` has the rule.

That is no ailment. Such a node still serves correct data where it has digests, so it stays a full
member, never withdraws, and can take over. Its supervisor only tries an ordinary switch.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from repl.core.failover.readiness import Readiness
from repl.core.fitness.giving_way import GivingWay
from repl.core.fitness.state import FitnessState
from repl.core.model.failover import PACEMAKER
from repl.core.model.read_check import ReadCounts
from repl.core.state.volume_state import VolumeState

#: A disk corrupts data once reads have healed so many of its blocks within `WINDOW_S`.
HEALED_BLOCKS_MAX: Final = 256
WINDOW_S: Final = 3600.0


class Corruption:
    """The finding about this node's disk, which lasts as long as the process, and the switch."""

    def __init__(
        self,
        volume: VolumeState,
        state: FitnessState,
        reads: ReadCounts,
        giving_way: GivingWay,
        readiness: Readiness | None,
    ) -> None:
        self._volume = volume
        self._state = state
        self._reads = reads
        self._giving_way = giving_way
        self._readiness = readiness
        self._counted_blocks = 0
        self._heal_times_s: deque[float] = deque(maxlen=HEALED_BLOCKS_MAX)
        #: Whether this node has been secondary since the finding.
        self._has_left = False

    def tick(self) -> None:
        """Count the blocks that were healed since the last call."""
        volume, state = self._volume, self._state
        new_blocks = self._reads.healed_blocks - self._counted_blocks
        if new_blocks and not state.corrupts_data:
            self._counted_blocks += new_blocks
            self._on_healed(new_blocks)
        if state.corrupts_data and not volume.is_primary:
            self._has_left = True

    def _on_healed(self, blocks: int) -> None:
        volume, times_s = self._volume, self._heal_times_s
        times_s.extend([volume.now] * min(blocks, HEALED_BLOCKS_MAX))
        if len(times_s) == HEALED_BLOCKS_MAX and volume.now - times_s[0] < WINDOW_S:
            self._state.corrupts_data = True
            volume.emit("DISK_CORRUPTS", blocks=HEALED_BLOCKS_MAX)
            volume.outbox.changed = True

    @property
    def is_switch_due(self) -> bool:
        """Whether this primary is to hand its role over by an ordinary switch."""
        volume, state = self._volume, self._state
        if not state.corrupts_data or self._has_left:
            return False
        if state.disk_trouble or volume.full:
            return False  # the demotion would be a withdrawal
        if self._readiness is None or volume.arbiter_id == PACEMAKER:
            return False  # an operator or Pacemaker decides where the primary is
        heir = self._giving_way.heir_on_order()
        if heir is None or not self._readiness.would_serve(heir):
            return False
        theirs = state.report_of(heir)
        # Release 0.5 does not tell, and would not check the reads.
        return theirs is not None and theirs.corrupts_data is False and not theirs.ailments

    def nodes(self) -> list[str]:
        """Return this node and the connected ones, as far as their disks corrupt data."""
        volume, state = self._volume, self._state
        found = [volume.node] if state.corrupts_data else []
        for peer in volume.others():
            theirs = state.report_of(peer)
            if theirs is not None and theirs.corrupts_data:
                found.append(peer.name)
        return found
