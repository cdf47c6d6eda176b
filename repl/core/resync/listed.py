"""The rule for differences that a verify has listed: no automatic resync decides them.

Either replica may hold the only good copy of such a block. A resync leaves the block alone if it is
merely under a write intent, and the target has every acknowledged write. Otherwise the block must
be copied, because a client may have written it. The target then keeps an undo version first.
`verify/disputed.py` says which listed blocks need no such care, and are copied like any other.
"""

from __future__ import annotations

from repl.core.model.bitmap import Bitmap
from repl.core.model.condemned import spans_within
from repl.core.model.coverage import spans_in
from repl.core.model.differences import RANGES_MAX, Span
from repl.core.state.undo import keep_listed
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, PeerError

#: Each range of damage can split a difference, and each range is sent as two numbers.
_UNPROVEN_NUMBERS_MAX = 4 * RANGES_MAX


def _touches(volume: VolumeState, blocks: Bitmap) -> bool:
    return any(blocks.any_in(start, end - start) for start, end, _ in volume.listed)


def _written(target: Peer) -> Bitmap | None:
    """Return the only blocks in which the target can lack an acknowledged write, if known."""
    return target.missed.blocks if target.missed.is_all else None


def to_json(target: Peer, owed: list[Bitmap]) -> dict[str, bool | list[int]]:
    """Return the fields of START that tell the target what happens to listed blocks."""
    volume, written = target.volume, _written(target)
    if not volume.listed:
        return {}
    disputed = volume.disputed()
    undisputed = [
        span
        for listed in spans_within(volume.listed, 0, disputed.size_bytes)
        for span in spans_in(disputed, *listed, False)
    ]
    suspect = [volume.maps.dirty[target.name], *owed]
    copied = suspect if written is None else [written]
    copies_undisputed = any(blocks.any_in(*span) for blocks in suspect for span in undisputed)
    unproven = [] if written is None else _unproven(volume, suspect)
    return {
        "unproven": [number for span in unproven for number in span],
        "spares_listed": written is not None and not undisputed,
        "copies_listed": copies_undisputed or any(_touches(volume, blocks) for blocks in copied),
    }


def _unproven(volume: VolumeState, suspect: list[Bitmap]) -> list[Span]:
    """Return the differences without a proof in which a crash may have left a write only here."""
    coverage = volume.coverage
    spans = [
        span
        for span in volume.unproven()
        if any(blocks.any_in(*span) for blocks in suspect)
        if not coverage.is_on or coverage.uncovered.any_in(*span)
    ]
    return spans[: _UNPROVEN_NUMBERS_MAX // 2]


def uncover_unproven(volume: VolumeState, start: Fields) -> None:
    """Drop the target's digests of spared differences, which could accuse the source's write.

    A joined range also has blocks in which the replicas were equal, and those have digests.
    """
    numbers = start.numbers("unproven", _UNPROVEN_NUMBERS_MAX) if start.has("unproven") else ()
    if len(numbers) % 2:
        raise PeerError("START: an unproven range has no length")
    for offset, length in zip(numbers[::2], numbers[1::2], strict=True):
        inside_bytes = min(length, volume.size_bytes - offset)
        if inside_bytes > 0 and volume.coverage.is_on:
            volume.coverage.uncover(offset, inside_bytes)


def spare(target: Peer, work: list[Bitmap]) -> None:
    """Take the disputed blocks out of the source's work, as far as that loses no write."""
    written = _written(target)
    if written is None or not target.volume.listed:
        return
    disputed = target.volume.disputed()
    for offset, length in spans_in(disputed, 0, min(disputed.size_bytes, written.size_bytes), True):
        for piece_bytes, is_written in written.extents(offset, length):
            for blocks in () if is_written else work:
                blocks.clear(offset, piece_bytes)
            offset += piece_bytes


def keep_if_overwritten(volume: VolumeState, start: Fields) -> None:
    """Keep an undo version on the target if the resync that is starting may copy a listed block."""
    spares, copies = (start.has(k) and start.flag(k) for k in ("spares_listed", "copies_listed"))
    if copies or (not spares and _touches(volume, volume.maps.remaining)):
        keep_listed(volume)
