"""The rule for differences that a verify has listed: no automatic resync decides them.

Either replica may hold the only good copy of such a block. A resync leaves the block alone if it is
merely under a write intent, and the target has every acknowledged write. Otherwise the block must
be copied, because a client may have written it. The target then keeps an undo version first.
"""

from __future__ import annotations

from repl.core.model.bitmap import Bitmap
from repl.core.state.undo import keep_listed
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields


def _touches(volume: VolumeState, blocks: Bitmap) -> bool:
    return any(blocks.any_in(start, end - start) for start, end, _ in volume.listed)


def _written(target: Peer) -> Bitmap | None:
    """Return the only blocks in which the target can lack an acknowledged write, if known."""
    return target.missed.blocks if target.missed.is_all else None


def to_json(target: Peer, owed: list[Bitmap]) -> dict[str, bool]:
    """Return the fields of START that tell the target what happens to listed blocks."""
    volume, written = target.volume, _written(target)
    if not volume.listed:
        return {}
    copied = [volume.maps.dirty[target.name], *owed] if written is None else [written]
    return {
        "spares_listed": written is not None,
        "copies_listed": any(_touches(volume, blocks) for blocks in copied),
    }


def spare(target: Peer, work: list[Bitmap]) -> None:
    """Take the listed blocks out of the source's work, as far as that loses no write."""
    written = _written(target)
    if written is None:
        return
    shift = written.block_shift
    for start, end, _ in target.volume.listed:
        offset = start >> shift << shift
        length = min(-(-end >> shift) << shift, written.size_bytes) - offset
        for piece_bytes, is_written in written.extents(offset, length) if length > 0 else ():
            for blocks in () if is_written else work:
                blocks.clear(offset, piece_bytes)
            offset += piece_bytes


def keep_if_overwritten(volume: VolumeState, start: Fields) -> None:
    """Keep an undo version on the target if the resync that is starting may copy a listed block."""
    spares, copies = (start.has(k) and start.flag(k) for k in ("spares_listed", "copies_listed"))
    if copies or (not spares and _touches(volume, volume.maps.remaining)):
        keep_listed(volume)
