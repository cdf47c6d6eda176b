"""The outage rule: one node is left, and cannot prove that it has every acknowledged write.

The status then says what is unknown. With `serve_after_outage_s`, the node serves all the same.
"""

from __future__ import annotations

import math

from repl.core.failover.register import RegisterArbiter
from repl.core.membership import identity, promotion
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import Blocker, FailoverPolicy
from repl.core.state.volume_state import Peer, VolumeState


class Outage:
    """The wait of a node that only an operator's word can make primary."""

    def __init__(self, volume: VolumeState, arbiter: RegisterArbiter) -> None:
        self._volume = volume
        self._arbiter = arbiter
        #: Since when nothing but the delay has kept the node from serving; infinite otherwise.
        self._since_s = math.inf
        self._handshakes = 0

    def tick(self) -> None:
        volume = self._volume
        if volume.handshakes_decided != self._handshakes or not self._may_serve():
            self._since_s, self._handshakes = math.inf, volume.handshakes_decided
        else:
            self._since_s = min(self._since_s, volume.now)

    def is_due(self, policy: FailoverPolicy) -> bool:
        """Whether the node should claim the volume now, and then give up what it may lack."""
        if not policy.serve_after_outage_s or self._left_s(policy) > 0:
            return False
        is_same_outage = self._volume.handshakes_decided == self._handshakes
        return is_same_outage and self._may_serve() and self._judge(policy)

    def request(self, policy: FailoverPolicy) -> PromoteRequest:
        """Return the promotion that the operator has ordered beforehand."""
        by = f"serve_after_outage_s = {policy.serve_after_outage_s:g}"
        return PromoteRequest(lose_data=True, by=by)

    def _judge(self, policy: FailoverPolicy) -> bool:
        return promotion.judge(self._volume, self.request(policy)).verdict.ok

    def _left_s(self, policy: FailoverPolicy) -> float:
        return self._since_s + policy.serve_after_outage_s - self._volume.now

    def _may_serve(self) -> bool:
        return self._lacks_proof() and not self._obstacle()

    def _lacks_proof(self) -> bool:
        """Whether the replica may have every acknowledged write, and nothing can prove that."""
        volume, record = self._volume, self._volume.record
        if volume.is_primary or volume.failed or volume.superseded or not volume.peers:
            return False
        if record.fresh or record.inconsistent or record.outdated:
            return False
        if any(map(_is_in_contact, volume.peers.values())) or self._arbiter.shows_peer_ahead:
            return False
        if self._has_lost_cache():
            return True
        return not (self._arbiter.is_armed or volume.is_sole_survivor or record.holds_release)

    def _has_lost_cache(self) -> bool:
        return self._volume.record.cache_lost and not self._volume.record.alone

    def _obstacle(self) -> str:
        """Return what keeps `serve_after_outage_s` from applying, or ""."""
        volume = self._volume
        if volume.record.released:
            return "this node has handed the volume over, so its peer serves without a claim"
        if identity.removed_members(volume):
            return "a member is missing from the configuration"
        if any(peer.shares_arbiter is False for peer in volume.peers.values()):
            return "the peer does not use the same arbiter"
        return self._arbiter.why_no_outage_claim()

    def blocker(self, policy: FailoverPolicy) -> Blocker | None:
        """Return what is unknown and what will happen, or None if the node is in no such state."""
        volume, arbiter = self._volume, self._arbiter
        if not self._lacks_proof() or volume.record.released:
            return None
        engine, peers, unknown = policy.engine, ", ".join(volume.peers), []
        if not arbiter.is_record_trusted:
            unknown.append(f"{peers} has claimed the volume, because {engine} cannot tell")
        if not arbiter.is_armed:
            unknown.append(f"an operator has forced {peers} to serve while it had no {engine}")
        if self._has_lost_cache():
            unknown.append("its power loss took writes that were acknowledged but not flushed")
        why = f"{volume.node} does not know whether {', or whether '.join(unknown)}"
        if arbiter.is_record_trusted:
            why += f"; {engine} shows no claim and no newer generation of {peers}"
        return Blocker("OUTAGE_UNPROVEN", why, self._outlook(policy))

    def _outlook(self, policy: FailoverPolicy) -> str:
        if not policy.serve_after_outage_s:
            return "without its peer, this node serves by itself only with serve_after_outage_s"
        if obstacle := self._obstacle():
            return f"serve_after_outage_s does not apply, because {obstacle}"
        left_s = min(max(0.0, self._left_s(policy)), policy.serve_after_outage_s)
        return f"unless its peer returns, this node serves in {left_s:.0f} s (serve_after_outage_s)"


def _is_in_contact(peer: Peer) -> bool:
    """Whether the peer's daemon answers, if only with a refusal."""
    if peer.refusal or peer.shows_replacement:
        return True
    return peer.connected and (peer.their_hello is not None or peer.live.answers)
