"""Delay promotion after a start or a process pause.

The volume record may say that no other node can have been promoted, but the record may be stale.
The disks may have been restored from a backup, or a peer may have been promoted during the pause.
Reachable peers therefore get `meeting_s` to report a newer generation, and longer while a handshake
is in progress. This module only answers queries; its callers do the waiting.
"""

from __future__ import annotations

from repl.core.membership import former_member, identity, succession
from repl.core.model.states import Phase
from repl.core.state.volume_state import Peer, VolumeState

#: Phases in which the handshake is over and the peer need not be waited for: it is not resyncing
#: this node, and it is not an established member whose agreement is due.
_HEARD = frozenset(
    {Phase.REFUSED, Phase.IDLE, Phase.SPLIT_BRAIN, Phase.SOURCE_STARTING, Phase.SOURCE}
)


def may_resume_alone(volume: VolumeState) -> bool:
    """Whether this node is the sole survivor and may resume as primary without an operator."""
    return volume.is_sole_survivor and not (volume.contact.superseded or has_to_wait(volume))


def has_to_wait(volume: VolumeState) -> bool:
    """Whether a reachable peer may still report a newer generation.

    Two nodes that can reach each other connect within `meeting_s`.
    """
    if volume.record.generation.id != volume.contact.generation_at_start:
        return False
    in_time = expects_contact(volume)
    return any(_may_report(peer, in_time) for peer in volume.peers.values())


def awaits_follower(volume: VolumeState) -> bool:
    """Whether the follower may still report that an operator has promoted it.

    The two members would otherwise agree on a primary, and serve old data until they met it.
    """
    contact, generation = volume.contact, volume.record.generation
    if volume.third is None or contact.has_heard_third or volume.third.is_established:
        return False
    is_named = bool(generation.follower) and generation.id == contact.generation_at_start
    # A follower that was dropped can be promoted too, but not while this node's daemon runs.
    was_down = succession.is_returning(volume) and not contact.has_stayed_armed
    if not (is_named or was_down):
        return False
    return volume.now - contact.running_since_s < volume.timeouts.meeting_s


def awaits_record(volume: VolumeState) -> bool:
    """Whether the arbiter may still show that an operator has promoted a replaced node."""
    contact = volume.contact
    if not (succession.replaced_node(volume) and volume.arbiter_id):
        return False
    if contact.recorded is not None or not succession.is_returning(volume):
        return False
    return volume.now - contact.running_since_s < volume.timeouts.meeting_s


def awaits_outsider(volume: VolumeState) -> bool:
    """Whether this node may still learn of a promotion that its peer has missed too."""
    return awaits_follower(volume) or awaits_record(volume) or former_member.may_take_over(volume)


def expects_contact(volume: VolumeState) -> bool:
    """Whether a reachable peer may still connect for the first time since a start or pause."""
    in_time = volume.now - volume.contact.running_since_s < volume.timeouts.meeting_s
    return in_time and not volume.contact.was_made


def _may_report(peer: Peer, in_time: bool) -> bool:
    if peer.phase is Phase.DOWN:
        return in_time and not peer.absence.refusal
    if peer.phase is Phase.HANDSHAKE:
        # Once the peer's hello is here, the decision waits only for our own hello, which is sent
        # when the volume record is stored.
        undecided = in_time if peer.their_hello is None else peer.my_hello is None
        return undecided or identity.may_still_report(peer, peer.volume.contact.running_since_s)
    return peer.phase not in _HEARD or identity.is_about_to_yield(peer)
