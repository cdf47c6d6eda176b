"""Failover without a cluster manager: each node decides by itself when to become primary."""

from __future__ import annotations

from typing import Final

from repl.core.cluster import promotion
from repl.core.cluster.promotion import PromoteRequest
from repl.core.failover.controller import Failover
from repl.core.failover.register import RegisterArbiter
from repl.core.model.failover import Arming
from repl.core.model.states import Task

#: How long a pair in sync has no primary before the chosen node is promoted, and before the other
#: one is. The first wait lets a restarted primary resume. It is also the pause between attempts.
VACANCY_S: Final = 0.5
LONG_VACANCY_S: Final = 4.0


class AutomaticFailover(Failover):
    """The failover of a volume whose arbiter is a register."""

    arbiter: RegisterArbiter

    def _open(self, inherited: Arming | None) -> None:
        self.arbiter = RegisterArbiter(self._volume, self, self.policy.engine, inherited)
        self._vacant_since_s: float | None = None
        self._waits_since_s = 0.0
        self._promote_at_s = 0.0

    def tick(self) -> None:
        volume = self._volume
        if (volume.is_primary and not volume.is_changing_role) or self._has_other_primary():
            self.stands_back = False
        super().tick()
        self._promote_if_vacant()

    def promote(self, number: int, request: PromoteRequest) -> None:
        if self._volume.role_task is not Task.DEMOTING:
            self.stands_back = False  # even if the promotion is refused now
        super().promote(number, request)

    def on_demotion_ordered(self) -> None:
        self.stands_back = True

    def on_checked(self) -> None:
        self._promote_if_vacant()

    def _may_take_over(self) -> bool:
        if self.stands_back or not self._needs_grant_to_serve():
            return False
        return all(self._is_silent(peer) for peer in self._volume.peers.values())

    # Promotion without a claim. It is a plain `promote`, so it has the same evidence.

    def _promote_if_vacant(self) -> None:
        volume, arbiter = self._volume, self.arbiter
        if not self._is_vacant():
            self._vacant_since_s = None
            return
        if self._vacant_since_s is None:
            # An operator may have paused failover on the other node a moment ago.
            self._vacant_since_s = self._waits_since_s = volume.now
            arbiter.refresh()
        if arbiter.checked_s < self._vacant_since_s:
            # The chosen node keeps its head start, however long the arbiter is out of reach.
            self._waits_since_s = max(self._waits_since_s, volume.now - VACANCY_S)
            return
        if arbiter.is_paused:
            return
        if volume.now >= max(self._waits_since_s + self._turn_s(), self._promote_at_s):
            self._promote_at_s = volume.now + VACANCY_S
            self._roles.promote(0, PromoteRequest(by=self.policy.engine))

    def _is_vacant(self) -> bool:
        """Whether no node is known to be primary, and a plain promotion of this one may work."""
        volume = self._volume
        if volume.is_primary or self.stands_back or self._has_other_primary():
            return False
        for peer in volume.peers.values():
            if peer.shares_arbiter is False or peer.is_leaving:
                return False
            if peer.is_established and not peer.peer_status:
                return False
            if peer.will_resume and not self._is_silent(peer):
                return False
        return promotion.judge(volume, PromoteRequest()).verdict.ok

    def _has_other_primary(self) -> bool:
        peers = self._volume.peers.values()
        return any(peer.peer_status.get("role") == "primary" for peer in peers)

    def _turn_s(self) -> float:
        """Return how long this node leaves the vacancy to its peer."""
        volume = self._volume
        rivals = [p for p in volume.established_members() if p.name not in self.peers_standing_back]
        if not rivals:
            return 0.0
        is_fit = not volume.fitness.ailments
        if all(is_fit == bool(peer.fitness and peer.fitness.ailments) for peer in rivals):
            return VACANCY_S if is_fit else LONG_VACANCY_S
        last_primary = volume.record.generation.primary
        names = {peer.node_id: peer.name for peer in rivals} | {volume.record.node_id: volume.node}
        chosen = self.policy.prefer or names.get(last_primary) or min(names.values())
        return VACANCY_S if chosen == volume.node else LONG_VACANCY_S
