"""The outage rule: one node is left, and cannot prove that it has every acknowledged write.

The status then says what is unknown. With `serve_after_outage_s`, the node serves all the same.
"""

from __future__ import annotations

import math

from repl.core.failover.register import RegisterArbiter
from repl.core.failover.two_of_three import TwoOfThree
from repl.core.membership import identity, promotion
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import Blocker, FailoverPolicy
from repl.core.model.timeouts import PEER_TIMEOUT_S_MAX
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason, reason

#: The time for a new connection, after the peer has dropped a silent one.
REDIAL_S = 2.0


class Outage:
    """The wait of a node that only an operator's word can make primary."""

    def __init__(self, volume: VolumeState, arbiter: RegisterArbiter, two: TwoOfThree) -> None:
        self._volume = volume
        self._arbiter = arbiter
        self._two_of_three = two
        #: Since when nothing but the delay has kept the node from serving; infinite otherwise.
        self._since_s = math.inf
        self._handshakes = 0

    def tick(self) -> None:
        volume = self._volume
        if volume.contact.handshakes_decided != self._handshakes or not self._may_serve():
            self._since_s, self._handshakes = math.inf, volume.contact.handshakes_decided
        else:
            self._since_s = min(self._since_s, volume.now)

    def is_due(self, policy: FailoverPolicy) -> bool:
        """Whether the node should claim the volume now, and then give up what it may lack."""
        if not policy.serve_after_outage_s or self._left_s(policy) > 0:
            return False
        is_same_outage = self._volume.contact.handshakes_decided == self._handshakes
        return is_same_outage and self._may_serve() and self._judge(policy)

    def request(self, policy: FailoverPolicy) -> PromoteRequest:
        """Return the promotion that the operator has ordered beforehand."""
        by = f"serve_after_outage_s = {policy.serve_after_outage_s:g}"
        return PromoteRequest(lose_data=True, by=by)

    def _judge(self, policy: FailoverPolicy) -> bool:
        return promotion.judge(self._volume, self.request(policy)).verdict.ok

    def _left_s(self, policy: FailoverPolicy) -> float:
        return self._since_s + self._delay_s(policy) - self._volume.now

    def _delay_s(self, policy: FailoverPolicy) -> float:
        """Return the setting, or more: a living peer answers only after the old link's timeout.

        That is the peer's own timeout, which this node does not know. Such a peer leaves each
        offer of a connection waiting, and this node makes the next one within `meeting_s`.
        """
        volume, delay_s = self._volume, policy.serve_after_outage_s
        timeouts = volume.timeouts
        since_s = volume.now - timeouts.meeting_s - REDIAL_S
        if any(peer.absence.offer_waited_s >= since_s for peer in volume.peers.values()):
            return delay_s and max(delay_s, PEER_TIMEOUT_S_MAX + REDIAL_S)
        return delay_s and max(delay_s, max(timeouts.peer_timeout_s, timeouts.meeting_s) + REDIAL_S)

    def _may_serve(self) -> bool:
        return self._lacks_proof() and not self._obstacle()

    def _lacks_proof(self) -> bool:
        """Whether the replica may have every acknowledged write, and nothing can prove that."""
        volume, record = self._volume, self._volume.record
        if volume.is_primary or volume.failed or volume.contact.superseded or not volume.peers:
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

    def _obstacle(self) -> Reason | None:
        """Return what keeps `serve_after_outage_s` from applying, or None."""
        volume = self._volume
        if volume.record.released:
            return reason("handed-over")
        if identity.removed_members(volume):
            return reason("member-missing")
        if any(peer.terms.shares_arbiter is False for peer in volume.peers.values()):
            return reason("arbiter-differs")
        return self._arbiter.why_no_outage_claim()

    def blocker(self, policy: FailoverPolicy) -> Blocker | None:
        """Return what is unknown and what will happen, or None if the node is in no such state."""
        volume, arbiter = self._volume, self._arbiter
        if not self._lacks_proof() or (volume.record.released and not self._two_of_three.applies):
            return None
        engine, unknown, outlook = policy.engine, [], self._outlook(policy)
        if not arbiter.is_record_trusted:
            unknown.append(volume.reason("maybe-claimed", engine=engine))
        if not arbiter.is_armed:
            unknown.append(volume.reason("maybe-forced", engine=engine))
        if self._has_lost_cache():
            unknown.append(reason("maybe-lost"))
        cause = volume.reason("unproven", unknown=unknown, outlook=outlook)
        if arbiter.is_record_trusted:
            cause = volume.reason("unproven-by-record", cause=cause, engine=engine)
        return Blocker("OUTAGE_UNPROVEN", *cause.words)

    def _outlook(self, policy: FailoverPolicy) -> Reason:
        if self._two_of_three.applies:
            return self._two_of_three.outlook()
        if self._volume.third is not None:
            return reason("three-never-serve")
        if not policy.serve_after_outage_s:
            return reason("never-serves")
        if obstacle := self._obstacle():
            return reason("cannot-serve", cause=obstacle)
        left_s = min(max(0.0, self._left_s(policy)), self._delay_s(policy))
        return reason("serves-soon", left_s=left_s)


def _is_in_contact(peer: Peer) -> bool:
    """Whether the peer's daemon answers, if only with a refusal."""
    if peer.absence.refusal or peer.absence.shows_replacement:
        return True
    return peer.connected and (peer.their_hello is not None or peer.live.answers)
