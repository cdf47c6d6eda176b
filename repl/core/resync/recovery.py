"""How a crash-recovery resync runs when it has much to compare.

No node can start to serve during an ordinary crash-recovery resync. Scattered writes can leave
intents over the whole volume, so a long one must take another form. This module chooses the form,
and has no side effects. See "Long recoveries" in `docs/internals/replication.md`.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Any

from repl.core.state.volume_state import Peer
from repl.core.wire import Fields

#: Comparing this much takes about a second. A recovery with more to compare is a long one.
LONG_RECOVERY_BYTES = 256 << 20


class Form(enum.Enum):
    """The form of a crash-recovery resync."""

    #: Compare everything that is suspect. The target stays a valid replica.
    ORDINARY = "ordinary"
    #: Run as a bitmap resync. The target is inconsistent meanwhile, so the source may serve.
    AS_RESYNC = "as-resync"
    #: Return to the former primary only the writes that it may have lost, then reconnect. It is the
    #: source of the next handshake.
    UNSYNCED_ONLY = "unsynced-only"


@dataclass(frozen=True, slots=True)
class Terms:
    """What a node adds to its DECISION, so that the source can choose the form."""

    #: How much the node would add to a resync as its target.
    suspect_bytes: int
    #: The node was primary, and waits to resume that role.
    resumes: bool


def terms_to_json(peer: Peer) -> dict[str, Any]:
    """Return this node's terms as fields of DECISION. Without `wide_intents`, it has none."""
    volume = peer.volume
    if not volume.wide_intents:
        return {}
    own_bytes = volume.intents.suspect.set_bytes if needs_own_suspects(peer) else 0
    marked = (own_bytes, volume.maps.remaining.set_bytes, volume.maps.dirty[peer.name].set_bytes)
    return {"suspect_bytes": max(marked), "resumes": volume.resume_pending}


def terms_from(fields: Fields) -> Terms | None:
    """Parse the terms in a DECISION. None if the peer is older, or refuses wide intents."""
    if not fields.has("suspect_bytes"):
        return None
    return Terms(fields.number("suspect_bytes"), fields.flag("resumes"))


def needs_own_suspects(source: Peer) -> bool:
    """Whether this node, as a target, must add its suspect intents to the resync.

    If the source is the primary of this node's generation, it has sent every write under those
    intents. Its own intents and dirty bits then cover each one that may differ, and far more
    exactly. Few suspects are compared all the same, because that costs little.
    """
    volume, record = source.volume, source.volume.record
    follows_source = not record.fresh and record.generation.primary == source.node_id
    return not follows_source or volume.intents.suspect.set_bytes <= LONG_RECOVERY_BYTES


def choose(target: Peer, terms: Terms | None) -> Form:
    """Choose the form of the crash-recovery resync of which this node is the source."""
    volume = target.volume
    if terms is None or not volume.wide_intents or volume.is_primary or volume.record.outdated:
        return Form.ORDINARY
    own = (volume.intents.suspect.set_bytes, volume.maps.dirty[target.name].set_bytes)
    total_bytes = max(terms.suspect_bytes, *own)
    if total_bytes <= LONG_RECOVERY_BYTES:
        return Form.ORDINARY
    if not terms.resumes:
        return Form.AS_RESYNC
    unsynced = target.unsynced_there
    if unsynced is None or unsynced.set_bytes > total_bytes // 2:
        return Form.ORDINARY
    return Form.UNSYNCED_ONLY


def is_long_resync(target: Peer) -> bool:
    """Whether this node resyncs an inconsistent peer, and has much left to do."""
    is_inconsistent = target.source is not None and target.source.target_is_inconsistent
    return is_inconsistent and target.volume.maps.dirty[target.name].set_bytes > LONG_RECOVERY_BYTES
