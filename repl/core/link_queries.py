"""What the data path asks the core, through `Volume.query`, about the load on its links."""

from __future__ import annotations

from repl.core.model import delays
from repl.core.model.link_load import LinkLoad
from repl.core.model.states import AGREED, Phase
from repl.core.model.throttle import ResyncPriority
from repl.core.parts import Parts


def shortest_lease_s(parts: Parts) -> float:
    """Return the time within which a ping must be answered: a lease, or else the peer timeout."""
    state = parts.state
    leases_s = [state.lease.length_s, *(peer.terms.lease_s for peer in state.peers.values())]
    return min([state.timeouts.peer_timeout_s, *(each for each in leases_s if each)])


def link_load(parts: Parts) -> LinkLoad:
    """Return the object through which the data path reports what the links can take."""
    return parts.state.link_load


def receiver_of_writes(parts: Parts) -> str:
    """Return the peer that gets client writes now or is about to; "" if there is none."""
    if parts.state.is_primary:
        for peer in parts.state.peers.values():
            if peer.is_member or peer.phase in AGREED:
                return peer.name
    return ""


def follower_of_writes(parts: Parts) -> str:
    """Return the third node if client writes wait for it or are about to; otherwise ""."""
    third = parts.state.third
    if third is None or not parts.state.is_primary:
        return ""
    return third.name if third.is_named or third.phase is Phase.JOINING else ""


def newcomer_of_writes(parts: Parts) -> str:
    """Return the extra node if it is being filled and is sent client writes meanwhile, or ""."""
    extra = parts.state.extra
    if extra is None or extra.source is None or not extra.mirroring:
        return ""
    return extra.name if extra.source.is_keeping_up else ""


def receivers_in_sync(parts: Parts) -> list[str]:
    """Return the other replicas that are in sync with this primary."""
    return parts.state.nodes_in_sync()[1:] if parts.state.is_primary else []


def receivers_behind(parts: Parts) -> list[str]:
    """Return the other replicas that requests wait for now, unless they wait for this node too."""
    state = parts.state
    if not state.is_primary or state.health.disk_wait_s >= delays.LATE_S:
        return []
    peers = state.named()
    syncing = [
        peer.name
        for peer in peers
        if (since_s := peer.live.unsynced_since_s) is not None
        and state.now - since_s >= delays.LATE_S
    ]
    # The local part of a write begins only when the secondary has received it.
    unreceived = sum(len(peer.unreceived.writes()) for peer in peers)
    own_writes = max(0, parts.writes.unapplied - unreceived) + state.lane.local_waits()
    writes = {peer.name: peer.sent_seq - peer.acked_seq for peer in peers}
    return syncing or delays.furthest_behind(own_writes, writes)


def may_outrun_receiver(parts: Parts) -> bool:
    """Return whether writes would be answered now without the peer, as the target of a resync.

    That is not so in a freeze: the peer may be a member when the held writes are sent.
    """
    peers = parts.state.peers.values()
    is_needed = any(peer.is_member or peer.phase is Phase.JOINING for peer in peers)
    return not (is_needed or parts.writes.freezes.is_frozen)


def unsent_write_bytes(parts: Parts) -> int:
    """Return the payload of the client writes that are accepted, and have yet to be sent."""
    return parts.writes.unsent_bytes()


def resync_weight(parts: Parts) -> int:
    """Return how many bytes a resync sends for each byte of client writes, on a full link."""
    return 3 if parts.state.throttle.own.priority is ResyncPriority.REDUNDANCY else 1


def free_backlog_bytes(parts: Parts) -> int | None:
    """Return how much clients may write before they must wait for a resync's target.

    None means that no resync limits them.
    """
    sources = [session.source for session in parts.session_list if session.source is not None]
    limits = [source.pace.backlog.free_bytes for source in sources]
    return min([limit for limit in limits if limit is not None], default=None)
