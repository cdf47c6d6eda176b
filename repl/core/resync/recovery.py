"""What a resync after a crash must compare, and the form in which it runs.

A node that has not crashed since the replicas were in sync knows every block in which they can
differ. The write intents of both nodes then do not count. Otherwise they do, and they may cover the
whole volume. This module has no side effects. See "Exact recovery" and "Long recoveries" in
`docs/internals/resync.md`.
"""

from __future__ import annotations

import enum
from typing import Any

from repl.core.model.bitmap import Bitmap
from repl.core.state.volume_state import Peer
from repl.core.wire import Fields

#: Comparing this much takes about a second. A recovery with more to compare is a long one.
LONG_RECOVERY_BYTES = 256 << 20


class Form(enum.Enum):
    """The form of a crash-recovery resync."""

    #: The target stays a valid replica. No node can become primary until the resync ends.
    ORDINARY = "ordinary"
    #: Run as a bitmap resync. The target is inconsistent meanwhile, so the source may serve.
    AS_RESYNC = "as-resync"


def is_exact(peer: Peer) -> bool:
    """Whether the dirty and resync bitmaps of the two nodes cover all blocks that may differ."""
    mine, theirs = peer.my_hello, peer.their_hello
    assert mine is not None and theirs is not None
    return theirs.is_exact is not None and bool(mine.is_exact or theirs.is_exact)


def terms_to_json(peer: Peer) -> dict[str, Any]:
    """Return the fields of DECISION with which this node allows wide intents and long recoveries.

    Release 0.2 would widen its intents on them, but cannot recover exactly, so it gets none.
    """
    volume, theirs = peer.volume, peer.their_hello
    if not volume.intents.allows_wide or theirs is None or theirs.is_exact is None:
        return {}
    marked = [volume.maps.remaining, *owed_by_target(peer)]
    return {"suspect_bytes": max(each.set_bytes for each in marked)}


def terms_from(peer: Peer, fields: Fields) -> int | None:
    """Return how much the peer would add to a resync as its target; None if it has no terms."""
    theirs = peer.their_hello
    if theirs is None or theirs.is_exact is None or not fields.has("suspect_bytes"):
        return None
    return fields.number("suspect_bytes")


def owed_by_target(source: Peer) -> list[Bitmap]:
    """Return the bitmaps that this node, as a target, must add to its resync bitmap.

    If the source is the primary of this node's generation, it has sent every write that this node
    has. Its own bitmaps and intents then cover each one that may differ. Few suspects are compared
    all the same after two crashes, because that costs little.
    """
    volume, record, theirs = source.volume, source.volume.record, source.their_hello
    assert theirs is not None
    dirty, suspect = volume.maps.dirty[source.name], volume.intents.suspect
    if record.fresh:
        return []  # the source marks what a blank replica lacks, and a crash here has added more
    if volume.third is not None:
        # This node may have followed another source since, so its own marks always count.
        return [dirty, suspect] if record.crashed and not is_exact(source) else [dirty]
    follows_source = not record.fresh and record.generation.primary == source.node_id
    if is_exact(source):
        return [] if follows_source and theirs.is_exact else [dirty]
    is_long = suspect.set_bytes > LONG_RECOVERY_BYTES
    return [dirty] if follows_source and is_long else [dirty, suspect]


def owed_by_source(target: Peer) -> list[Bitmap]:
    """Return the bitmaps that this node, as a source, must add to its dirty bitmap."""
    volume = target.volume
    remaining, suspect = volume.maps.remaining, volume.intents.suspect
    if volume.third is not None and (target.is_extra or not volume.record.crashed):
        # Only a crash loses the logs, and the next start has marked the intents for the extra node.
        return [remaining]
    return [remaining] if is_exact(target) else [remaining, suspect]


def may_run_as_resync(target: Peer) -> bool:
    """Whether this node allows `Form.AS_RESYNC`."""
    volume = target.volume
    return volume.intents.allows_wide and not (volume.is_primary or volume.record.outdated)


def choose(target: Peer, their_bytes: int | None) -> Form:
    """Choose the form of the crash-recovery resync of which this node is the source."""
    volume, theirs = target.volume, target.their_hello
    assert theirs is not None
    if their_bytes is None or not may_run_as_resync(target):
        return Form.ORDINARY
    if target.has_unrecorded_loss:
        return Form.AS_RESYNC
    if is_exact(target):
        # The writes that were not durable are few. Only the target's own doubts add more.
        total_bytes = their_bytes if theirs.crashed else 0
    else:
        own = [volume.maps.dirty[target.name], *owed_by_source(target)]
        total_bytes = max(their_bytes, *(each.set_bytes for each in own))
    return Form.AS_RESYNC if total_bytes > LONG_RECOVERY_BYTES else Form.ORDINARY


def is_long_resync(target: Peer) -> bool:
    """Whether this node resyncs an inconsistent peer, and has much left to do."""
    is_inconsistent = target.source is not None and target.source.target_is_inconsistent
    return is_inconsistent and target.volume.maps.dirty[target.name].set_bytes > LONG_RECOVERY_BYTES
