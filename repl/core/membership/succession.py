"""The successor rule: a node does not become primary in place of a promoted third replica.

An operator may promote the third replica while the other two are down. When those return, they
agree with each other, and would serve the fork that the operator has given up. So each takes
account of what the third node has shown in a handshake, and of the arbiter's record.

This module only answers queries. `Third` and `RegisterArbiter` record what they have seen.
"""

from __future__ import annotations

from repl.core.handshake.hello import Hello
from repl.core.model import lineage
from repl.core.model.contact import RecordedGeneration
from repl.core.model.lineage import FORCED_ORIGINS, Lineage, Origin
from repl.core.model.verdict import Verdict, refused
from repl.core.state.volume_state import VolumeState


def refusal(volume: VolumeState) -> Verdict | None:
    """Return why only a forced promotion may make this node primary, or None."""
    third = volume.third
    if third is None or volume.is_primary:
        return None
    if third.absence.is_successor:
        return refused("SPLIT_BRAIN", third.reason("third-promoted"))
    if is_recorded(volume):
        return refused("SPLIT_BRAIN", third.reason("promotion-recorded"))
    return None


def is_returning(volume: VolumeState) -> bool:
    """Return whether neither this node nor its peer has served since a start or a long pause."""
    contact = volume.contact
    had_data = bool(contact.generation_at_start)
    return had_data and not (volume.is_primary or contact.has_seen_primary)


def is_shown_by(volume: VolumeState, theirs: Hello, *, is_overruled: bool) -> bool:
    """Return whether the third node's HELLO shows that it was promoted in this node's place.

    is_overruled: the handshake would discard that node's generations, which acknowledged nothing.
    """
    mine = volume.record.lineage
    ancestor = lineage.common_ancestor(mine, theirs.lineage)
    if ancestor is None or not has_forced(lineage.since(theirs.lineage, ancestor.id)):
        return False
    if theirs.is_primary:
        return True
    # That node does not serve now. This side goes on if it serves, or was chosen too.
    is_chosen = has_forced(lineage.since(mine, ancestor.id))
    return is_returning(volume) and not (is_chosen or is_overruled)


def is_recorded(volume: VolumeState) -> bool:
    """Return whether the arbiter's record shows a promotion that this node has missed.

    The record may be stale, so the third node's own word counts for more. So does a primary on
    this side, which is about to rewrite the record.
    """
    recorded = volume.contact.recorded
    if recorded is None or volume.third is None or volume.record.fresh:
        return False
    if volume.contact.has_heard_third or not is_returning(volume):
        return False
    if any(entry.id == recorded.id for entry in volume.record.lineage):
        return _has_forced_claim(volume, recorded)
    is_newer = recorded.counter >= volume.record.generation.counter
    is_discarded = recorded.id in volume.record.discarded
    return is_newer and not (is_discarded or _is_chosen(volume.record.lineage))


def has_forced(entries: Lineage) -> bool:
    """Return whether an operator has forced one of these generations."""
    return any(entry.origin in FORCED_ORIGINS for entry in entries)


def _has_forced_claim(volume: VolumeState, recorded: RecordedGeneration) -> bool:
    """Return whether the third node has the claim although it is no member, so by a command."""
    mine = volume.record.lineage
    newer = lineage.since(mine, recorded.id)
    if not recorded.claimed_by or has_forced(newer):
        return False
    pair = {volume.record.node_id, *(peer.node_id for peer in volume.peers.values())}
    members = {member for entry in mine[: len(newer) + 1] for member in entry.members}
    return recorded.claimed_by not in pair | members


def _is_chosen(mine: Lineage) -> bool:
    """Return whether an operator has chosen this side since all three were last in sync.

    The record may then still name the side that was given up.
    """
    for entry in mine:
        if entry.follower:
            return False
        if entry.origin in FORCED_ORIGINS or entry.origin is Origin.ADOPTED:
            return True
    return False
