"""The resume rule: when the first copy to a blank replica continues where it was.

A blank replica has no generation, so no bitmap base applies to it. Instead, both nodes store
`PeerRecord.is_copy_resumable` when the copy begins. While both have that flag, every block in which
the replicas can differ is marked in one of these places:

- the source's dirty bitmap for the target, or the source's write intents;
- the target's resync bitmap, or its write intents after a crash.

A node that can no longer promise its part clears the flag, and the next connection compares the
whole volume. See "Resuming a copy" in `docs/internals/resync.md`.
"""

from __future__ import annotations

from dataclasses import replace

from repl.core.model.pins import Trust
from repl.core.state.volume_state import Peer, VolumeState


def begin(peer: Peer) -> None:
    """Record that a full resync of a blank replica starts, if the peer's release can resume one.

    The target calls this together with marking every block. The source calls it once the target has
    stored that.
    """
    volume, theirs = peer.volume, peer.their_hello
    assert theirs is not None
    has_blank_target = volume.record.fresh or theirs.fresh
    if has_blank_target and theirs.is_copy_resumable is not None:
        volume.update_peer(replace(volume.record.peer(peer.name), is_copy_resumable=True))
        # What this node knew about the peer's former disk says nothing about this one.
        peer.set_exact(False)


def is_tracked(peer: Peer) -> bool:
    """Return whether this node keeps its part of the resume rule for the peer."""
    return peer.volume.record.peer(peer.name).is_copy_resumable


def on_opened(volume: VolumeState, *, has_crashed: bool, trust: Trust) -> None:
    """Keep the rule across a restart. The first commit must store the maps."""
    if trust is not Trust.PROVEN:
        # The backing may be an older image, and nothing says where that differs.
        volume.change_record(volume.record.forget_copies())
    elif has_crashed and volume.record.fresh:
        # The source has forgotten the client writes that this node has acknowledged.
        volume.intents.mark_suspects_in(volume.maps.remaining)


def revisit_listed(target: Peer) -> None:
    """Make a resumed copy read the damaged blocks again. It may have sent zeroes in their place."""
    for start, end, _ in target.volume.listed:
        target.mark_dirty(start, end - start)


def before_extra_becomes_peer(extra: Peer) -> None:
    """Mark the writes that a resync's target has not applied.

    A checkpoint that has begun does not wait for it, and `before_intents_are_cleared` will no
    longer be about this node.
    """
    if extra.source is None or extra.is_named:
        return
    for seq, offset, length in extra.recent:
        if seq > extra.acked_seq:
            extra.mark_unsent(offset, length)


def before_intents_are_cleared(extra: Peer) -> None:
    """Make the commit that clears write intents store all that the extra node may lack.

    No checkpoint waits for an extra node. A write that it has applied is under its own intents. One
    that it has not applied needs a dirty bit, once this node's intent is gone.
    """
    volume = extra.volume
    for seq, offset, length in reversed(extra.recent):
        if seq <= extra.acked_seq:
            break
        if not volume.intents.bitmap.all_in(offset, length):
            extra.mark_unsent(offset, length)
    volume.commits.request(with_maps=True)
