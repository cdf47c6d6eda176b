"""Whether a kind of request needs no decision of the core right now.

Each function returns the reason for which such requests must take the Python path, or None. None of
them changes anything. docs/internals/lane.md explains each condition.
"""

from __future__ import annotations

from repl.core.model.lane import Decline
from repl.core.model.states import Phase
from repl.core.parts import Parts
from repl.core.state.volume_state import Peer, VolumeState


def against_reads(parts: Parts) -> Decline | None:
    """Judge clients' reads. Their writes and flushes need the same, and more."""
    volume = parts.state
    if not volume.is_primary or volume.failed or volume.is_withheld:
        return Decline.ROLE
    if parts.introduction.forwards:
        return Decline.FORWARDING
    if volume.unconfirmed_peers or not parts.writes.takes_requests:
        return Decline.RESYNC_PACE if parts.is_held_by_backlog else Decline.FROZEN
    if volume.lease.is_resting:
        return Decline.RESTING
    if volume.lease.reads_wait:
        return Decline.LEASE
    if parts.verification.state.damaged:
        return Decline.DAMAGE
    return None


def against_writes(parts: Parts) -> Decline | None:
    """Judge clients' writes and flushes, if reads are permitted."""
    volume, writes = parts.state, parts.writes
    if volume.is_changing_generation or not writes.replies.are_immediate:
        return Decline.GENERATION
    if writes.replies.recovering_members:
        return Decline.MEMBER
    for peer in volume.peers_and_extra():
        if peer.phase is Phase.JOINING or (peer.is_named and not peer.is_in_sync):
            return Decline.MEMBER
    awaited = volume.named()
    if len(awaited) + 1 < len(volume.record.generation.members):
        return Decline.MEMBER
    if volume.extra is not None and volume.extra.is_named and volume.extra not in awaited:
        return Decline.MEMBER
    if writes.slots.waiting:
        return Decline.INTENT_SLOTS
    if writes.heals.suspected:
        return Decline.DAMAGE
    return _against_changes(volume)


def against_frames(volume: VolumeState) -> Decline | None:
    """Judge the WRITE and SYNC frames of a connection that is receiving."""
    if volume.failed or volume.abandoned_writes:
        return Decline.ROLE
    if volume.lease.is_resting:
        return Decline.RESTING
    if volume.record.inconsistent and volume.gate.saves:
        # The primary does not wait for this node, so thousands of writes can arrive during one
        # save. Python saves them all at once, and the lane only as many as it has slots.
        return Decline.RESYNC
    return _against_changes(volume)


def _against_changes(volume: VolumeState) -> Decline | None:
    if volume.is_changing_role:
        return Decline.ROLE
    if volume.full:
        return Decline.DISK_FULL
    if volume.record.size_bytes != volume.size_bytes:
        return Decline.GROWTH
    if volume.listed or volume.coverage.guards.ranges or volume.coverage.condemned.maybe_stored:
        return Decline.DAMAGE
    if volume.gate.is_closed:
        return Decline.SNAPSHOT
    return None


def is_sent_writes(peer: Peer) -> bool:
    """Return whether a client's write goes to this node now. Otherwise it is marked dirty."""
    if not peer.mirroring:
        return False
    if peer.is_named or not peer.is_extra:
        return True
    return peer.source is not None and peer.source.is_keeping_up
