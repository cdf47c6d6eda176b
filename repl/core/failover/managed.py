"""Failover under Pacemaker: the cluster manager says when to promote, and the node says whether.

Pacemaker's order is no evidence. With fencing switched off, it promotes both nodes of a divided
cluster. So a promotion without the peer also needs the grant of the `FenceArbiter`.
"""

from __future__ import annotations

import math
from typing import Final

from repl.core.failover.arbiter import Claim
from repl.core.failover.controller import Failover
from repl.core.failover.fence import FenceArbiter
from repl.core.membership import promotion
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import Arming
from repl.core.model.states import Phase, Task
from repl.core.model.verdict import Verdict, refused
from repl.core.state.volume_state import Peer
from repl.messages.wording.reasons import reason, several

#: The score of a node that needs no grant. It is the same on a primary and its in-sync peer, so
#: that Pacemaker's stickiness and an operator's constraints decide between them.
SCORE_CURRENT: Final = 10_000
#: The score of a node that can be promoted once its peer is fenced or stopped.
SCORE_IF_FENCED: Final = 1_000
#: The score of a secondary with an ailment that leaves its disks usable.
SCORE_UNFIT: Final = 500
#: A takeover waits this many leases. The excess covers a difference in the clocks' rates.
LEASES_BEFORE_TAKEOVER: Final = 1.1
#: Attempts at a promotion that are less far apart belong to one command.
RETRY_GAP_S: Final = 1.0


class ManagedFailover(Failover):
    """The failover of a volume that is a resource of Pacemaker."""

    arbiter: FenceArbiter

    def _open(self, inherited: Arming | None) -> None:
        volume = self._volume
        self.arbiter = FenceArbiter(volume, self, self.policy, inherited)
        self._first_attempt_s = self._last_attempt_s = -math.inf
        if inherited is None and volume.resume_pending:
            # Pacemaker expects a resource that it has just started to be unpromoted.
            volume.give_up_stored_role()

    @property
    def takeover_wait_s(self) -> float:
        # A living primary needs no head start: there is no grant while it is armed.
        return self.policy.lease_s * LEASES_BEFORE_TAKEOVER

    def tick(self) -> None:
        if self._volume.record.inconsistent:
            # While this node counts as promoted, Pacemaker would not promote the resync's source.
            self._volume.cancel_resume()
        super().tick()
        volume = self._volume
        for peer in volume.peers.values():
            if volume.role_task is Task.ASKING and self._is_silent(peer):
                # The peer died just before it was asked. The next attempt can take over, so this
                # one must not wait for the connection's timeout.
                self._roles.fail_task(f"{peer.name} did not answer whether it agrees")
                peer.drop("it did not answer whether this node may be promoted")

    def promote(self, number: int, request: PromoteRequest) -> None:
        """Promote this node. The caller repeats the command while the refusal is transient."""
        volume = self._volume
        is_forced = request.peer_dead or request.lose_data
        if is_forced or volume.is_primary or not self._needs_grant_to_serve():
            super().promote(number, request)
            return
        (peer,) = volume.peers.values()
        if peer.phase not in (Phase.DOWN, Phase.HANDSHAKE) and not self._is_silent(peer):
            super().promote(number, request)
        elif volume.health.disk_trouble:
            cause = reason("disk-trouble", cause=volume.health.disk_trouble)
            volume.answer(number, refused("VOLUME_BUSY", cause))
        elif self._is_silent(peer) and self.arbiter.is_peer_stopped:
            self.on_claim_granted(Claim.TAKE_OVER, reason("peer-stopped"), number)
        else:
            volume.answer(number, self._refusal(peer))

    def _refusal(self, peer: Peer) -> Verdict:
        """Return why there is no takeover. It is transient until Pacemaker was asked again."""
        volume, arbiter = self._volume, self.arbiter
        if volume.now - self._last_attempt_s > RETRY_GAP_S:
            self._first_attempt_s = volume.now
            arbiter.refresh()
        self._last_attempt_s = volume.now
        if not self._is_silent(peer) or arbiter.checked_s < self._first_attempt_s:
            return refused("PROMOTE_HANDSHAKE", peer.reason("stop-unknown"))
        if not arbiter.is_armed:
            cause = peer.reason("never-in-sync", peer_dead=promotion.peer_dead(volume))
            return refused("PROMOTE_NO_EVIDENCE", cause)
        blockers = [peer.reason("told", cause=blocker.why) for blocker in arbiter.blockers()]
        cause = several(peer.reason("not-fenced"), *blockers, arbiter.advice)
        return refused("PROMOTE_NOT_FENCED", cause)

    def score(self) -> int | None:
        volume, record = self._volume, self._volume.record
        if volume.failed or record.fresh:
            return None
        if volume.is_primary or volume.resume_pending:
            return SCORE_CURRENT
        is_split = any(peer.phase is Phase.SPLIT_BRAIN for peer in volume.peers.values())
        if is_split or volume.full or volume.contact.superseded or promotion.join_refusal(volume):
            return None
        if volume.health.disk_trouble:
            return None
        is_alone = volume.is_sole_survivor or record.holds_release or not volume.peers
        if is_alone or volume.established_members():
            return SCORE_UNFIT if volume.health.report.ailments else SCORE_CURRENT
        return SCORE_IF_FENCED if self.arbiter.is_armed else None
