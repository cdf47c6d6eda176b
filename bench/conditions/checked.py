"""The group `checked`: one pair, whose `read_check` changes between the turns.

Where a file lies on the disk changes its speed by more than a check costs. So both sides of a ratio
use the same files.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator, Sequence
from typing import Any

from bench import fio, rounds
from bench.conditions.sampling import NO_WARM_UP_S, Row, Run, watch_lane
from bench.contenders.ours import VOLUME
from bench.operations.figure import Figure
from bench.operations.verify import verify_rate
from bench.processes import ContenderBroke
from bench.scale import pairs
from repl.api.client import Client
from repl.api.commands import Reload
from tests.support.daemon import Node

#: The values of `read_check`, which are also the keys of the two clients.
ON = "heal"
OFF = "off"
#: Longer than usual, because a turn may begin with a reload.
TURN_S = 0.1
#: A slow read that began before a reload may still end within a turn.
CHECKED_SHARE_MIN = 0.999
COVER_DEADLINE_S = 60.0


def _reads(load: fio.Workload) -> bool:
    return "read" in load.pattern


class _Switch:
    """Sets `read_check` for each turn, and adds up what the status says of the reads in it."""

    def __init__(self, node: Node, load: fio.Workload) -> None:
        self._node = node
        #: After a reload, so much is read before a turn counts. The earlier reads have ended then.
        self._skipped_bytes = 2 * load.depth * load.block_bytes if _reads(load) else 0
        self._read_bytes = dict.fromkeys((ON, OFF), 0)
        self._checked_bytes = dict.fromkeys((ON, OFF), 0)

    def _status(self, mode: str, read_bytes_min: int = 0) -> dict[str, int]:
        def is_reached(volume: dict[str, Any]) -> bool:
            shown = volume["read_check"]
            return bool(shown["mode"] == mode and shown["read_bytes"] >= read_bytes_min)

        counts: dict[str, int] = pairs.until(self._node, is_reached, VOLUME)["read_check"]
        return counts

    @contextlib.contextmanager
    def turn(self, mode: str) -> Iterator[None]:
        before = self._node.config_path.read_text()
        text = re.sub(r"(?m)^read_check = .*", f'read_check = "{mode}"', before)
        if text != before:
            self._node.write_config(text)
            Client(str(self._node.control)).run(Reload())
        first = self._status(mode, self._status(mode)["read_bytes"] + self._skipped_bytes)
        yield
        last = self._status(mode)
        self._read_bytes[mode] += last["read_bytes"] - first["read_bytes"]
        self._checked_bytes[mode] += last["checked_bytes"] - first["checked_bytes"]

    def require_checked(self) -> None:
        """Raise ContenderBroke unless the reads with `heal` were checked, and the others not."""
        for mode, wanted in ((ON, 1), (OFF, 0)):
            if not self._read_bytes[mode]:
                raise ContenderBroke(f"the status has counted no read with {mode}")
            share = self._checked_bytes[mode] / self._read_bytes[mode]
            if abs(share - wanted) > 1 - CHECKED_SHARE_MIN:
                raise ContenderBroke(f"with {mode}, {share:.2%} of the read bytes were checked")


def _cover(node: Node) -> None:
    """Give every block a digest. A verify leaves out the blocks that have just been written."""
    deadline_s = time.monotonic() + COVER_DEADLINE_S
    while node.volume(VOLUME)["digests"]["uncovered_bytes"]:
        if time.monotonic() > deadline_s:
            raise ContenderBroke("the verifies have left data without digests")
        verify_rate(node, VOLUME)


def measure(run: Run, rows: Sequence[Row]) -> list[Figure]:
    """Measure a volume whose blocks are all covered at the start of each row."""
    figures = []
    with run.filled({ON: run.pair(f'read_check = "{ON}"', 'writers = "many"')}) as up:
        primary = up[ON].nodes[0]
        for row in rows:
            _cover(primary)
            switch = _Switch(primary, row.load)
            lane = watch_lane(up[ON])
            taken = rounds.take(
                row.load,
                dict.fromkeys((ON, OFF), up[ON].uri),
                run.size_bytes,
                run.rounds,
                run.sample_s,
                warm_up_s=NO_WARM_UP_S,
                turn_s=TURN_S if row.load.block_bytes < fio.MIB else rounds.LARGE_TURN_S,
                around_turn=switch.turn,
            )
            if _reads(row.load):
                switch.require_checked()
            figures.append(row.figure("Checked ÷ `off`", taken, ON, OFF, lane.in_words()))
    return figures
