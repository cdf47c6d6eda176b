"""The successor rule: a node does not become primary if an operator has promoted another.

An operator may promote the third replica while the other two are down. When those return, they
agree with each other, and would serve the fork that the operator has given up. So each takes
account of what the third node has shown in a handshake, and of the arbiter's record.

The same can happen with the node that a move has replaced, until the catalogue has retired it.
The new pair never connects to that node, so only the arbiter's record can show its promotion.

This module only answers queries. `Third` and `RegisterArbiter` record what they have seen.
"""

from __future__ import annotations

from itertools import takewhile

from repl.core.handshake.hello import Hello
from repl.core.membership import account, former_member
from repl.core.model import lineage
from repl.core.model.contact import RecordedGeneration
from repl.core.model.lineage import FORCED_ORIGINS, Lineage, Origin
from repl.core.model.verdict import Verdict, refused
from repl.core.state.volume_state import VolumeState


def refusal(volume: VolumeState) -> Verdict | None:
    """Return why only a forced promotion may make this node primary, or None."""
    third = volume.third
    if volume.is_primary:
        return None
    if former_member.is_overtaken(volume):
        return refused("PROMOTE_OUTDATED", volume.reason("swap-overtaken"))
    if (left := replaced_node(volume)) and is_recorded(volume):
        return refused("SPLIT_BRAIN", volume.reason("replaced-node-promoted", left=left))
    if third is None:
        return None
    if third.absence.is_successor:
        sides = account.sides(volume)
        way = account.choices(volume, sides) if sides else third.reason("see-promoted-node")
        return refused("SPLIT_BRAIN", third.reason("third-promoted", way=way))
    if is_recorded(volume):
        return refused("SPLIT_BRAIN", third.reason("promotion-recorded"))
    return None


def applies(volume: VolumeState) -> bool:
    """Return whether a replica exists that is neither this node nor its peer."""
    return volume.third is not None or bool(replaced_node(volume))


def replaced_node(volume: VolumeState) -> str:
    """Return the node that a move has swapped out while the settings still name it, or ""."""
    move = volume.placement.move
    if move is None or not move.is_swapped_in(volume.record):
        return ""
    return move.leaving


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
    if recorded is None or not applies(volume) or volume.record.fresh:
        return False
    if volume.contact.has_heard_third or not is_returning(volume):
        return False
    if any(entry.id == recorded.id for entry in volume.record.lineage):
        return _has_forced_claim(volume, recorded)
    is_discarded = recorded.id in volume.record.discarded
    if replaced_node(volume):
        # The counter proves nothing: this pair may have had many generations without the arbiter.
        is_chosen = has_forced(_since_swap(volume))
        return not (is_discarded or is_chosen or _may_be_peers(volume, recorded))
    is_newer = recorded.counter >= volume.record.generation.counter
    return is_newer and not (is_discarded or _is_chosen(volume.record.lineage))


def has_forced(entries: Lineage) -> bool:
    """Return whether an operator has forced one of these generations."""
    return any(entry.origin in FORCED_ORIGINS for entry in entries)


def _has_forced_claim(volume: VolumeState, recorded: RecordedGeneration) -> bool:
    """Return whether a node has the claim that only an operator's command can have given it."""
    mine = volume.record.lineage
    newer = lineage.since(mine, recorded.id)
    if not recorded.claimed_by or has_forced(newer):
        return False
    if recorded.claimed_by == mine[0].former:
        return False
    if replaced_node(volume):
        # That node may be a member of the recorded generation, but it was disarmed before the swap.
        return recorded.claimed_by not in _pair(volume)
    members = {member for entry in mine[: len(newer) + 1] for member in entry.members}
    return recorded.claimed_by not in _pair(volume) | members


def _may_be_peers(volume: VolumeState, recorded: RecordedGeneration) -> bool:
    """Return whether the peer may have made this generation, by taking over as usual."""
    for peer in volume.peers.values():
        if peer.their_hello is not None:
            return any(entry.id == recorded.id for entry in peer.their_hello.lineage)
    return not volume.record.alone


def _pair(volume: VolumeState) -> set[int]:
    """Return the ids of this node and its peer."""
    return {volume.record.node_id, *(peer.node_id for peer in volume.peers.values())}


def _since_swap(volume: VolumeState) -> Lineage:
    """Return the generations since the replaced node was last a member."""
    pair = _pair(volume)
    return tuple(takewhile(lambda entry: pair.issuperset(entry.members), volume.record.lineage))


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
