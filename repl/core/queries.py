"""What a command can ask the core through `Volume.query`. No query has a side effect."""

from __future__ import annotations

from typing import Any

from repl.core import status
from repl.core.handshake.decision import Action
from repl.core.handshake.hello import Hello
from repl.core.membership import adopt, full_resync, promotion
from repl.core.model.throttle import ThrottleSettings
from repl.core.model.undo import Room
from repl.core.model.verdict import Verdict
from repl.core.model.vouches import Vouch
from repl.core.parts import Parts
from repl.core.verify.report import PARTS_MAX


def lease_s(parts: Parts) -> float:
    """Return the longest read lease that this node gives to a peer; 0 if it gives none."""
    return parts.state.lease.length_s or max(
        (p.terms.lease_s for p in parts.state.peers.values()), default=0
    )


def forced_wait_s(parts: Parts) -> float:
    """Return how long the caller may have to repeat a forced promotion; see `Forcing`."""
    return 0.0 if parts.failover is None else parts.failover.forced_wait_s


def write_number(parts: Parts) -> int:
    """Return a number that grows with each write on the primary."""
    return parts.writes.number


def handshakes_decided(parts: Parts) -> int:
    return parts.state.contact.handshakes_decided


def awaits_handshake(parts: Parts, code: str) -> bool:
    return promotion.awaits_handshake(parts.state, code)


def judge_data_loss(parts: Parts) -> Verdict:
    return promotion.judge_data_loss(parts.state)


def judge_discard(parts: Parts) -> Verdict:
    return adopt.judge_discard(parts.state, parts.splits.values())


def handover_peer(parts: Parts) -> str:
    return adopt.handover_peer(parts.state)


def judge_full_resync(parts: Parts, source: str) -> full_resync.FullResyncMethod | Verdict:
    return full_resync.judge(parts.state, source)


def throttle_settings(parts: Parts) -> ThrottleSettings:
    return parts.state.throttle.own


def split_brain(parts: Parts, cut_by: str = "") -> dict[str, Any]:
    return status.split_brain_status(parts, cut_by)


def has_lost_split_brain(parts: Parts) -> bool:
    """Return whether the last handshake found a split-brain, and this replica was rewound."""
    decisions = (peer.decision for peer in parts.state.peers.values())
    was_split = any(each and each.action is Action.SPLIT_BRAIN for each in decisions)
    return was_split and parts.state.record.inconsistent


def refusal_code(parts: Parts, peer: str) -> str:
    """Return the code with which the peer refuses connections; "" if it does not."""
    return parts.sessions[peer].peer.absence.refusal_code if peer in parts.sessions else ""


def wanted_peers(parts: Parts) -> list[str]:
    """Return the nodes that are to be connected now: the peer, and perhaps the extra node."""
    state = parts.state
    wants_vouch = state.third is not None and state.contact.vouches.wanted is not Vouch.NONE
    wants_third = state.may_serve_third or parts.third.is_asked or wants_vouch
    is_wanted = state.extra is not None and (parts.moves.wants_extra or wants_third)
    return [each.name for each in state.peers_and_extra() if is_wanted or not each.is_extra]


def accepted_peers(parts: Parts) -> list[str]:
    """Return the nodes whose connections are taken. The third node may have become primary."""
    state = parts.state
    if state.third is None:
        return wanted_peers(parts)
    return [each.name for each in state.others()]


def settled_peer(parts: Parts) -> str:
    """Return the peer, or "" without one. A newcomer counts only once it has confirmed its join."""
    record = parts.state.record
    return record.moved_from if record.move_generation else next(iter(parts.state.peers), "")


def hello_of(parts: Parts, peer: str) -> Hello | None:
    """Return the HELLO that a peer or a newcomer has sent on its current connection."""
    return parts.sessions[peer].peer.their_hello if peer in parts.sessions else None


def is_replicating_to(parts: Parts, peer: str) -> bool:
    """Return whether the connection has proved usable: it is in sync, or copies to a newcomer."""
    found = parts.sessions[peer].peer if peer in parts.sessions else None
    return found is not None and (found.is_established or (found.is_extra and found.mirroring))


def move(parts: Parts, link_why: str) -> dict[str, Any] | None:
    return status.move_status(parts, link_why)


def verify_results(parts: Parts) -> dict[str, Any] | None:
    return parts.verification.status(PARTS_MAX)


def undo_rooms(parts: Parts) -> dict[str, Room | None]:
    """Return the room in each other replica's undo area; None if its node has reported none."""
    return {each.name: each.status.undo_room for each in parts.state.others()}
