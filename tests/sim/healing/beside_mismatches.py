"""Random requests and delays around blocks in which reads meet damage.

The primary keeps its role, so damage that a read has met must end up healed, overwritten or listed.
`python -m tests.sim.healing.beside_mismatches FIRST LAST` plays a range of seeds.
"""

from __future__ import annotations

import random
import sys
from dataclasses import replace
from functools import partial
from itertools import product
from unittest import mock

from repl.core.model.read_check import Answer, ReadCheck
from repl.core.replication import zeroings
from tests.sim.actions import ACTIONS
from tests.sim.client import Client
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.healing.disk import Flaw, block_of
from tests.sim.healing.read_cases import check_reads, expect
from tests.sim.ledger import Op, OpKind
from tests.sim.violation import Rule, Violation

BLOCKS = range(AT, AT + 48 * BLOCK_BYTES, BLOCK_BYTES)
MODES = (ReadCheck.HEAL, ReadCheck.STRICT)
_DISK_WORK = ("transfers", "zeroings", "commits", "syncs", "reads")
_PAUSES_S = (0.0, 0.0, 0.0005, 0.005, 0.05, 0.5)
_DELAYS_S = (0.01, 0.3, 2.0, 7.0)


class Play:
    """One seed on a pair whose primary checks its reads."""

    def __init__(self, pair: Pair, choice: random.Random) -> None:
        self._pair = pair
        self._choice = choice
        self._disk = disk_of(pair.primary)
        self._client = Client(pair.world, replace(pair.scenario.plan.load, rides=0.0, resend=False))
        self._ops: list[Op] = []
        #: By place: the flaws for which a read has had to wait.
        self.met: dict[int, Flaw] = {}

    def run(self) -> None:
        """Damage some blocks, take the steps, and judge. Raises `Violation`."""
        pair, choice = self._pair, self._choice
        seeds.ask(pair.scenario, [(OpKind.WRITE, AT, BLOCKS.stop - AT)], 30.0)
        pair.until(lambda: all(pair.checker.stored(pair.primary, at) for at in BLOCKS))
        self._watch_reads()
        self._client.attach_to(pair.primary)
        # A background pass would list the damage before any read has met it.
        with seeds.without_background_passes():
            pair.scenario.run(10.0)
            for block in choice.sample(BLOCKS[::4], 10):
                pair.checker.plant(pair.primary, block + choice.randrange(8) * SECTOR_BYTES, 1)
                self._surround(block)
        pair.scenario.run(max(_DELAYS_S))
        pair.scenario.heal()
        pair.until(lambda: all(op.ended is not None for op in self._ops), 120.0)
        self._check_none_is_hidden()

    def _watch_reads(self) -> None:
        reads = work_of(self._pair.primary).reads
        judge = reads.judge

        def note(op, fetched):
            answer = judge(op, fetched)
            if answer is Answer.WAIT:
                self.met |= reads.guarded_flaws(op)
            return answer

        reads.judge = note

    def _surround(self, block: int) -> None:
        """Read a block, change parts of it and delay something, all at about the same time."""
        choice = self._choice
        side = choice.choice((-1, 1))
        steps = [
            self._delay,
            partial(self._submit, OpKind.WRITE, block + side * BLOCK_BYTES, BLOCK_BYTES),
            partial(self._change_a_part, block, side),
        ]
        others = (
            partial(self._submit, OpKind.READ, block, BLOCK_BYTES),
            self._delay,
            partial(self._change_a_part, block, choice.choice((-1, 1))),
        )
        for step in others[: choice.randint(1, len(others))]:
            steps.insert(choice.randint(0, len(steps)), step)
        for step in steps:
            step()
            self._pair.scenario.run(choice.choice(_PAUSES_S))
        self._pair.scenario.run(choice.choice(_DELAYS_S))

    def _delay(self) -> None:
        pair, choice = self._pair, self._choice
        node = choice.choice((pair.primary, pair.primary, pair.secondary))
        delay_s = choice.choice(_DELAYS_S)
        name, values = choice.choice(
            [
                *(("hang", (work, delay_s)) for work in _DISK_WORK),
                ("stall", (delay_s, choice.randrange(3))),
                ("cut", (False,)),
            ]
        )
        ACTIONS[name].do(pair.scenario, node, values)

    def _change_a_part(self, block: int, side: int) -> None:
        """Send a request that reaches from inside the block upwards (1) or downwards (-1)."""
        choice = self._choice
        edge = block + choice.randrange(1, 8) * SECTOR_BYTES
        length = choice.choice((1, 8, 8, 24)) * SECTOR_BYTES
        kind = choice.choice((OpKind.WRITE, OpKind.ZERO, OpKind.TRIM))
        self._submit(kind, edge if side > 0 else edge - length, length)

    def _submit(self, kind: OpKind, offset: int, length: int) -> None:
        op = Op(self._pair.world.next_version(), kind, offset, length, False)
        self._ops.append(op)
        self._client.submit(op)

    def _check_none_is_hidden(self) -> None:
        primary = self._pair.primary
        for place, flaw in self.met.items():
            block = block_of(place)
            is_known = self._pair.checker.stored(primary, block) and not flaw.is_exposed
            is_safe = is_known or primary.core.has_damage(block, BLOCK_BYTES)
            is_there = self._disk.flaws.get(place) is flaw
            expect(is_safe or not is_there, Rule.READ_DAMAGE, f"a write hides the byte {place}")


def play(seed: int, mode: ReadCheck) -> int:
    """Return how many flaws the seed's reads have met. Raises `Violation`."""
    choice = random.Random(seed)
    with (
        paired(block_shift=choice.choice((12, 12, 13))) as pair,
        mock.patch.object(zeroings, "PIECE_BYTES", 2 * BLOCK_BYTES),
    ):
        check_reads(pair.primary, mode)
        if choice.random() < 0.5:
            pair.primary.core.parts.writes.trims.peer_saves = lambda: True
        played = Play(pair, choice)
        played.run()
    return len(played.met)


def main(first: int, last: int) -> int:
    """Print the seeds that fail, and return the exit status."""
    failed, met = 0, 0
    for seed, mode in product(range(first, last + 1), MODES):
        try:
            met += play(seed, mode)
        except Violation as error:
            print(f"seed {seed} with {mode.value}: {error}", flush=True)
            failed += 1
    print(f"{failed} runs have failed. In the others, reads have met {met} flaws.")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2])))
