"""The unlinked rule: a member goes on marking changes for a replica to which it has no link.

A move gives the leaving replica's link to the newcomer, and takes it back if a member is lost or
the move is cancelled. The node that is left out meanwhile keeps its dirty bitmap and its base, so
that its next resync covers only the changes. `Intents` marks each change of this replica in that
bitmap. See `docs/internals/moves.md`.
"""

from __future__ import annotations

from repl.core.state.volume_state import Peer, VolumeState


def on_opened(volume: VolumeState) -> None:
    """Mark what the last process may not have stored. The first commit must store the maps."""
    for name in volume.unlinked_names:
        dirty = volume.maps.dirty[name]
        volume.intents.mark_suspects_in(dirty)
        dirty.merge(volume.maps.remaining)


def release(third: Peer) -> None:
    """Remove the disconnected third node, and keep its bitmap if it may return by that."""
    volume = third.volume
    name = third.name
    if name == volume.placement.unlinked and volume.record.peer(name).has_valid_bitmap:
        volume.unlink_third()
    else:
        volume.set_base(name, 0)
        volume.remove_extra()


def forget_unwanted(volume: VolumeState) -> None:
    """Stop marking changes for the nodes that the placement no longer names."""
    wanted = (*volume.placement.others, volume.placement.unlinked)
    for name in volume.unlinked_names:
        if name not in wanted:
            volume.forget_unlinked(name)


def forget_all(volume: VolumeState) -> None:
    """Give up the bitmaps, because nothing tells what this replica has held until now."""
    for name in volume.unlinked_names:
        volume.forget_unlinked(name)
