"""The NBD metadata contexts of a volume. The supervisor offers them; the worker serves them."""

from __future__ import annotations

from collections.abc import Iterable

from nbdserver.wire.contexts import BASE_ALLOCATION

OUT_OF_SYNC_PREFIX = "x-repl:out-of-sync:"
#: Of a snapshot: the blocks for which the replica has no valid digest at present.
NO_DIGEST = "x-repl:no-digest"
#: QEMU's name, which backup tools know.
DIRTY_BITMAP_PREFIX = "qemu:dirty-bitmap:"


def contexts_of(peers: Iterable[str]) -> tuple[str, ...]:
    """Return the metadata contexts that a volume with these peers offers."""
    return (BASE_ALLOCATION, *(OUT_OF_SYNC_PREFIX + peer for peer in peers))


def contexts_of_snapshot(older: Iterable[str]) -> tuple[str, ...]:
    """Return the contexts of a snapshot that knows its changes since these older ones."""
    return (BASE_ALLOCATION, *(DIRTY_BITMAP_PREFIX + name for name in older), NO_DIGEST)
