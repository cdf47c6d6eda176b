"""The equal blocks that a resync copies all the same, because its target runs release 0.5.

A client may have written just what damage had left on the target. Such a target calls the block
equal, and keeps the digest of the former content. That digest then accuses the write on each
replica. Only a copy drops it.
"""

from __future__ import annotations

from repl.core.state.volume_state import Peer
from repl.core.wire import DIGEST_BYTES

#: What a DIGEST frame has for 4 KiB of zeroes.
ZEROES_DIGEST = bytes.fromhex("5f6df6002bc71ca2d81a7492de37025d")


def copied_anyway(target: Peer, offset: int, digests: bytes) -> int:
    """Return the mask of the compared blocks at `offset` that must be copied even if equal.

    A crash hides which blocks clients have written, and a copy of all could fill the disk of the
    target's snapshots. So zeroes always count, because only they would become unreadable.
    """
    hello = target.their_hello
    assert hello is not None
    if not hello.digests or hello.digests_level:
        return 0
    shift = target.volume.maps.remaining.block_shift
    written = target.missed.blocks
    mask = 0
    for block in range(len(digests) // DIGEST_BYTES):
        is_written = written is not None and written.is_set((offset >> shift) + block)
        if is_written or digests.startswith(ZEROES_DIGEST, block * DIGEST_BYTES):
            mask |= 1 << block
    return mask
