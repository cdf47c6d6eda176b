"""What the lane's targets share: their inputs, the data that they write, and the comparison.

Behind its choices, an input has steps of four bytes. The first byte selects the kind of step, and
all four seed the generator that fills in its details. So a run follows from its input, except for
the timing of the kernel and the threads.
"""

from __future__ import annotations

import dataclasses
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple
from unittest import mock

from nbdserver.limits import Limits
from repl.core.model.bitmap import Bitmap
from repl.node.worker.datapath.lane import handover
from repl.node.worker.datapath.lane.share import LaneShare
from tests.fuzz.grammar import MESSAGES_MAX, Grammar
from tests.fuzz.inputs import CHOICE_BYTES, Choices, claim
from tests.fuzz.lane.pair import SIZE_BYTES, Pair, Setup, run_pair

KIB: Final = 1 << 10
MIB: Final = 1 << 20
BLOCK_BYTES: Final = 4096
SECTOR_BYTES: Final = 512
STEP_BYTES: Final = 4
REST_S: Final = 0.001
#: With the short ones, requests leave the lane after ordinary waits.
AGES_S_MAX: Final = (0.1, 0.1, 0.001, 0.0)
_NOISE: Final = random.Random(0).randbytes(4 * MIB)

#: What a run has shown, as (what, value). Both runs must give the same list.
Observations = list[tuple[str, object]]


class Change(NamedTuple):
    """Data that was sent to be written."""

    offset: int
    data: bytes

    @property
    def end(self) -> int:
        return self.offset + len(self.data)


@dataclass(frozen=True)
class Share:
    """How many requests and frames the two lanes have carried, and how many they have not."""

    requests: int
    frames: int
    declined_requests: Counter[str]
    declined_frames: Counter[str]


def steps_of(stream: bytes) -> list[bytes]:
    """Cut a stream into steps."""
    return [stream[at : at + STEP_BYTES] for at in range(0, len(stream), STEP_BYTES)][:MESSAGES_MAX]


def grammar() -> Grammar:
    samples = [random.Random(number).randbytes(STEP_BYTES) for number in range(256)]
    return Grammar(steps_of, samples, fields=((0, 1), (1, 3)))


def random_inputs(count: int, steps: int) -> list[bytes]:
    """Any bytes are a good input."""
    size_bytes = CHOICE_BYTES + steps * STEP_BYTES
    return [random.Random(f"input {number}").randbytes(size_bytes) for number in range(count)]


def setup_of(choices: Choices) -> Setup:
    """Return the setup that the first two choices select."""
    limits = Limits(in_flight_requests=3, unsent_bytes=8 * KIB) if choices.flag(0, 0) else Limits()
    return Setup(
        event_loop="asyncio" if choices.flag(0, 1) else "uvloop",
        has_tls=choices.flag(0, 2),
        is_link_tcp=choices.flag(0, 3),
        has_small_buffers=choices.flag(0, 4),
        spins=choices.flag(0, 5),
        limits=limits if choices.flag(0, 6) else Limits(),
        are_clients_tcp=choices.number(1, 8) == 1,
        writers="one" if choices.number(1, 8) == 2 else "many",
        seed=choices.random().getrandbits(32),
    )


def payload(chance: random.Random, length: int) -> bytes:
    """Return data that is noise, zeroes, or noise with a run of zeroes."""
    start = chance.randrange(len(_NOISE) - length)
    data = _NOISE[start : start + length]
    if chance.random() < 0.7:
        return data
    first = chance.choice((0, 1, chance.randint(0, length)))
    end = chance.choice((length, length - 1, chance.randint(0, length)))
    return data[:first] + bytes(end - first) + data[end:] if first < end else data


def spans(chance: random.Random, length_max: int) -> Iterator[tuple[int, int]]:
    """Yield (offset, length) of whole blocks: scattered, adjacent, or crowded so that they overlap.

    The lengths lie around the sizes of the lane's slots, a frame and a hole.
    """
    small = (4 * KIB, 4 * KIB, 4 * KIB, 8 * KIB, 16 * KIB, 20 * KIB)
    large = (60 * KIB, 64 * KIB, 132 * KIB, 256 * KIB, 260 * KIB, MIB)
    lengths = chance.choice((small, small, small, small[:1], small * 4 + large, small + large))
    pattern = chance.choice(("scattered", "adjacent", "crowded"))
    base = chance.choice((0, 4 * MIB - 32 * KIB, 9 * MIB))
    end = base
    while True:
        length = min(chance.choice(lengths), length_max)
        if pattern == "crowded":
            offset = base + chance.randrange(16) * BLOCK_BYTES
        elif pattern == "adjacent" and end + length < SIZE_BYTES:
            offset = end
        else:
            offset = chance.randrange(0, SIZE_BYTES - length, BLOCK_BYTES)
        end = offset + length
        yield offset, length


def claim_versions(found: Change, before: bytearray, changes: Sequence[Change], what: str) -> None:
    """Claim that each sector in `found` is as it was before, or as one of the changes wrote it."""
    versions = [Change(found.offset, bytes(before[found.offset : found.end]))]
    versions += [each for each in changes if each.offset < found.end and found.offset < each.end]

    def is_version(start: int, end: int) -> bool:
        part = found.data[start - found.offset : end - found.offset]
        covering = [each for each in versions if each.offset <= start and end <= each.end]
        return any(each.data.startswith(part, start - each.offset) for each in covering)

    edges = {at for each in versions for at in (each.offset, each.end)}
    inside = sorted(at for at in edges if found.offset <= at <= found.end)
    for start, end in itertools.pairwise(inside):
        if is_version(start, end):
            continue
        sectors = range(start - start % SECTOR_BYTES + SECTOR_BYTES, end, SECTOR_BYTES)
        for first, behind in itertools.pairwise([start, *sectors, end]):
            claim(is_version(first, behind), f"{what} has bytes at {first} that nobody wrote")


def different_blocks(one: bytes | bytearray, other: bytes | bytearray) -> list[int]:
    """Return the offsets of the blocks in which two images differ."""
    if one == other:
        return []
    offsets = range(0, SIZE_BYTES, BLOCK_BYTES)
    return [at for at in offsets if one[at : at + BLOCK_BYTES] != other[at : at + BLOCK_BYTES]]


def runs_of(bitmap: Bitmap) -> list[tuple[int, int]]:
    return list(bitmap.runs())


def _reasons(share: LaneShare) -> Counter[str]:
    return Counter({reason.value: count for reason, count in share.declined.items()})


def compare(setup: Setup, scenario: Callable[[Pair], Awaitable[Observations]]) -> Share:
    """Run a scenario without the lane and with it, and claim that both show the same."""

    async def observed(pair: Pair) -> tuple[Observations, Share]:
        observations = await scenario(pair)
        await pair.until_memory_is_free()
        alpha, beta = pair.alpha.share, pair.beta.share
        return observations, Share(alpha.carried, beta.carried, _reasons(alpha), _reasons(beta))

    expected, unused = run_pair(dataclasses.replace(setup, has_lane=False), observed)
    claim(not (unused.requests or unused.frames), "the reference has used the lane")
    # A rest would outlast most of a run, and leave it to Python.
    with (
        mock.patch("repl.node.worker.datapath.lane.share.REST_S", REST_S),
        mock.patch.object(handover, "AGE_S_MAX", AGES_S_MAX[setup.seed % len(AGES_S_MAX)]),
    ):
        found, share = run_pair(setup, observed)
    for one, other in itertools.zip_longest(expected, found):
        claim(one == other, f"without the lane: {one!s:.280}, with it: {other!s:.280}")
    claim(share.requests, "the lane has carried nothing")
    return share
