"""Fuzz target: checked reads of a primary whose disk flips bits, with and without the lane.

Claims: those of `requests.py`. Once a verify has covered the volume, each whole block of a read
counts as checked. No read returns a flipped bit of a covered block, and each such block is healed.
Nothing else is healed, whatever happens to the digest file.
"""

from __future__ import annotations

import os
import random
from itertools import islice
from typing import Final

from repl.core import actions
from repl.core.model.read_check import ReadCheck
from repl.core.model.verdict import Verdict
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.model.verify_results import RunState
from repl.disk.replica.digests import TABLE_BYTES, TABLES_OFFSET
from tests.fuzz.inputs import Choices, claim, parted
from tests.fuzz.lane import comparison, requests
from tests.fuzz.lane.client import Request, read
from tests.fuzz.lane.comparison import BLOCK_BYTES, MIB, SECTOR_BYTES, Share
from tests.fuzz.lane.pair import SIZE_BYTES, Node, Pair

grammar = comparison.grammar

READS: Final = 12
#: Each costs a verify.
STEPS_MAX: Final = 14


async def start_verify(pair: Pair) -> None:
    """Begin a verify, or join one. The first order only makes the primary ask for results."""
    verdicts: list[Verdict] = []

    def is_accepted() -> bool:
        if not any(each.ok for each in verdicts):
            pair.alpha.engine.command(actions.StartVerify(VerifyOrder()), verdicts.append)
        return any(each.ok for each in verdicts)

    await pair.until(is_accepted, "the start of a verify")


async def cover(pair: Pair) -> None:
    """Verify the pair until all blocks of the primary are covered."""
    verification, coverage = pair.alpha.volume.verification, pair.alpha.volume.coverage
    while True:
        await start_verify(pair)
        await pair.until(lambda: verification.results.run.state is RunState.FINISHED, "a verify")
        if not coverage.uncovered.count:
            return


def flip(node: Node, offset: int) -> None:
    """Flip a bit in a backing, behind its node's back."""
    with node.path.open("r+b", buffering=0) as backing:
        byte = os.pread(backing.fileno(), 1, offset)[0]
        os.pwrite(backing.fileno(), bytes([byte ^ 1]), offset)
        os.fdatasync(backing.fileno())


def _whole_blocks(request: Request) -> range:
    end = request.offset + request.length
    first = request.offset + -request.offset % BLOCK_BYTES
    return range(first, end - end % BLOCK_BYTES, BLOCK_BYTES)


class Script(requests.Script):
    """One run of an input's steps on a pair that stays in sync."""

    def __init__(self, pair: Pair, choices: Choices) -> None:
        super().__init__(pair, choices)
        self.is_linked = True
        self._state = pair.alpha.volume.verification.state
        self._state.read_check = ReadCheck.STRICT
        self._flipped = 0

    def kinds(self) -> list[requests.Step]:
        return [
            *[self.send_ordinary] * 6,
            self._send_with_trims,
            self.send_unusual,
            self.end_connection,
            self._switch_lane_off_and_on,
            self._send_unchecked,
            self._send_beside_a_verify,
            self._spoil_a_table,
            self._begin_a_new_file,
            *[self._read_covered] * 2,
            *[self._read_flipped] * 3,
        ]

    async def _cover(self) -> None:
        await self.settle()
        await cover(self.pair)

    async def _send_unchecked(self, chance: random.Random) -> None:
        self._state.read_check = ReadCheck.OFF
        await self.send_ordinary(chance)
        await self._await_a_reply()
        self._state.read_check = chance.choice((ReadCheck.HEAL, ReadCheck.STRICT))

    async def _send_beside_a_verify(self, chance: random.Random) -> None:
        await start_verify(self.pair)
        for _ in range(3):
            await self.send_ordinary(chance)
            await self.settle()
        await self._cover()

    async def _spoil_a_table(self, chance: random.Random) -> None:
        await self._cover()
        if (file := self.pair.alpha.engine.verify_host.digest_file()) is None:
            return
        extent = chance.choice((0, 3, 4, 9))
        file.write([b"rot"], TABLES_OFFSET + extent * TABLE_BYTES + chance.randrange(800))
        await self.send(0, self._reads(chance))
        # As any batch does, this one makes the lane forget the table that it may have cached.
        await self._cover()

    async def _begin_a_new_file(self, chance: random.Random) -> None:
        await self.send_ordinary(chance)
        alpha = self.pair.alpha
        alpha.engine.run_turn(alpha.volume.verification.digests.restart)

    def _reads(self, chance: random.Random) -> list[Request]:
        """Return reads, of which some begin or end within a block."""
        reads = []
        for offset, length in islice(comparison.spans(chance, MIB), READS):
            shift = chance.choice((0, 0, 0, SECTOR_BYTES))
            reads.append(read(min(offset + shift, SIZE_BYTES - length), length))
        return reads

    async def _read_all_checked(self, reads: list[Request], chance: random.Random) -> None:
        file = self.pair.alpha.engine.verify_host.digest_file()
        if chance.random() < 0.5 and file is not None:
            file.forget_cached(0)
        counts = self._state.reads
        read_bytes = counts.read_bytes + sum(each.length for each in reads)
        blocks = sum(len(_whole_blocks(each)) for each in reads)
        checked_bytes = counts.checked_bytes + blocks * BLOCK_BYTES
        await self.send(0, reads)
        await self.settle()
        await self.pair.until(lambda: counts.read_bytes >= read_bytes, "the reads are counted")
        wanted = (read_bytes, checked_bytes)
        claim((counts.read_bytes, counts.checked_bytes) == wanted, f"{counts}, and not {wanted}")

    async def _read_covered(self, chance: random.Random) -> None:
        await self._cover()
        await self._read_all_checked(self._reads(chance), chance)

    async def _read_flipped(self, chance: random.Random) -> None:
        await self._cover()
        reads = self._reads(chance)
        # A read that has only a part of a block would return the flipped bit.
        edges = {at for each in reads for at in (each.offset, each.offset + each.length)}
        partial = {at - at % BLOCK_BYTES for at in edges if at % BLOCK_BYTES}
        blocks = sorted({block for each in reads for block in _whole_blocks(each)} - partial)
        for block in chance.sample(blocks, min(len(blocks), chance.randint(1, 3))):
            flip(self.pair.alpha, block + chance.randrange(BLOCK_BYTES))
            self._flipped += 1
        await self._read_all_checked(reads, chance)

    async def _observe_end(self) -> None:
        counts = self._state.reads
        found = (counts.healed_blocks, counts.unhealed_blocks, counts.agreed_blocks)
        claim(found == (self._flipped, 0, 0), f"{counts} after {self._flipped} flipped bits")
        await super()._observe_end()


def run(data: bytes) -> Share:
    """One input."""
    choices, stream = parted(data)
    steps = comparison.steps_of(stream)[:STEPS_MAX]
    setup = comparison.setup_of(choices)
    return comparison.compare(setup, lambda pair: Script(pair, choices).run(steps))


def seeds() -> list[bytes]:
    return comparison.random_inputs(200, steps=STEPS_MAX)
