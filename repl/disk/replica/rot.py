"""The rule that tells damage in the sampled blocks from a backing with other content.

**The rot rule.** An older image differs from the samples too, and it lacks writes that no sample
shows. So a block that differs counts as damage only if an older image does not explain it:

- It is *outlived*: the backing has a change that this node made after it last wrote the block.
- Or it is *flipped*: it differs in a single bit.

One block may be only one of the two. All others must be both. This module does no I/O. See "Damage
at a start" in docs/internals/backing-identity.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from crc32c import crc32c

from repl.core.model.coverage import STORED_BYTES
from repl.core.model.differences import BLOCK_BYTES
from repl.disk.replica.digests import stored_digests_of
from repl.disk.replica.metadata.format import Sample

#: With more differing samples, the backing is refused without a search for flipped bits.
DIFFERING_MAX = 8
#: What each last byte adds to a CRC-32C. The top byte of that value tells the byte.
_ADDED = [crc32c(bytes([byte])) ^ crc32c(b"\0") for byte in range(256)]
_STEPS_BACK = {added >> 24: (byte, added) for byte, added in enumerate(_ADDED)}


@dataclass(frozen=True, slots=True)
class Reading:
    """A binding sample or a pin, and what the backing holds there. None if it is unreadable."""

    sample: Sample
    data: bytes | None


@dataclass(frozen=True, slots=True)
class Rot:
    """The damage that explains every difference from the samples."""

    #: By a block's offset: the stored form of the digest of its right content.
    blocks: dict[int, bytes]
    #: Whether a sample with data differs in one bit only. That identifies the disk too.
    is_recognised: bool = False


def explain(readings: Sequence[Reading]) -> Rot | None:
    """Return the damage, which may be none. Return None if the backing may be another image."""
    differing: list[tuple[Sample, bytes]] = []
    unreadable: list[Sample] = []
    reached = 0  # the backing has a change that was made after this round
    for each in readings:
        if each.data is None:
            unreadable.append(each.sample)
        elif crc32c(each.data) != each.sample.crc32c:
            differing.append((each.sample, each.data))
        elif any(each.data):
            reached = max(reached, each.sample.after)
    if not differing:
        return Rot({})
    if len(differing) > DIFFERING_MAX:
        return None

    def is_outlived(sample: Sample) -> bool:
        return reached >= max(sample.since, 1)

    blocks: dict[int, bytes] = {}
    flipped, outlived, is_recognised = set[int](), set[int](), False
    # Pins first: two flipped bits in one piece show only there.
    for sample, data in sorted(differing, key=lambda each: len(each[1])):
        right = _unflipped(sample, data)
        digests = bytes.fromhex(sample.digests) if right is None else stored_digests_of(right)
        if not (wrong := _wrong_blocks(sample.offset, data, digests)):
            return None
        blocks |= wrong
        if right is not None and any(data):  # a blank disk is one bit from a single set bit
            flipped.update(wrong)
            is_recognised = is_recognised or any(right)
        if is_outlived(sample):
            outlived.update(wrong)
        if len(blocks.keys() - flipped) > 1:
            return None  # spares the search in the other samples
    if blocks.keys() - flipped - outlived or len(blocks.keys() - (flipped & outlived)) > 1:
        return None
    if blocks.keys() - outlived and not all(map(is_outlived, unreadable)):
        return None  # the unreadable sample might have shown an older image
    return Rot(blocks, is_recognised)


def _wrong_blocks(offset: int, data: bytes, digests: bytes) -> dict[int, bytes]:
    """Return the right digests of the blocks that differ. Without all digests, return none."""
    found = stored_digests_of(data)
    return {
        offset + at // STORED_BYTES * BLOCK_BYTES: digests[at : at + STORED_BYTES]
        for at in range(0, len(found) if len(found) == len(digests) else 0, STORED_BYTES)
        if found[at : at + STORED_BYTES] != digests[at : at + STORED_BYTES]
    }


def _unflipped(sample: Sample, data: bytes) -> bytes | None:
    """Return the sampled content, if the data differs from it in a single bit.

    A CRC is linear, so its change can be run backwards, byte by byte, until one bit is left.
    Other content ends like that in one of 8,192 pieces, so the digests must confirm the result.
    """
    change = crc32c(data) ^ sample.crc32c
    for index in reversed(range(len(data))):
        byte, added = _STEPS_BACK[change >> 24]
        change = (change ^ added) << 8 | byte
        if change < 256 and change.bit_count() == 1:
            right = bytearray(data)
            right[index] ^= change
            is_confirmed = sample.digests in ("", stored_digests_of(right).hex())
            return bytes(right) if is_confirmed else None
    return None
