"""Failover without a cluster manager: each node decides by itself when to become primary."""

from __future__ import annotations

from typing import Final

from repl.core.failover.arbiter import Claim
from repl.core.failover.controller import Failover
from repl.core.failover.forcing import FORCED_WAIT_S, Forcing
from repl.core.failover.majority import Majority
from repl.core.failover.outage import Outage
from repl.core.failover.recording import Recording
from repl.core.failover.register import RegisterArbiter
from repl.core.failover.two_of_three import TwoOfThree
from repl.core.membership import former_member, promotion
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import Arming, Blocker
from repl.core.model.peer_facts import UNKNOWN
from repl.core.model.states import Task
from repl.core.model.verdict import Verdict
from repl.core.model.vouches import Vouch
from repl.messages.wording.reasons import Reason

#: How long a pair in sync has no primary before the chosen node is promoted, and before the other
#: one is. The first wait lets a restarted primary resume. It is also the pause between attempts.
VACANCY_S: Final = 0.5
LONG_VACANCY_S: Final = 4.0


class AutomaticFailover(Failover):
    """The failover of a volume whose arbiter is a register."""

    arbiter: RegisterArbiter
    forced_wait_s = FORCED_WAIT_S

    def _open(self, inherited: Arming | None) -> None:
        self.arbiter = RegisterArbiter(self._volume, self, self.policy.engine, inherited)
        self._forcing = Forcing(self._volume, self.arbiter, self.policy.engine)
        self._majority = Majority(self._volume)
        self._two_of_three = TwoOfThree(self._volume, self.arbiter)
        self._recording = Recording(self._volume)
        self._outage = Outage(self._volume, self.arbiter, self._two_of_three)
        self._vacant_since_s: float | None = None
        self._waits_since_s = 0.0
        self._promote_at_s = 0.0

    def tick(self) -> None:
        volume = self._volume
        if (volume.is_primary and not volume.is_changing_role) or self._has_other_primary():
            self.stands_back = False
        self._forcing.tick()
        self._outage.tick()
        self._majority.tick(needs_claim=super().wanted_claim() is Claim.CONTINUE)
        self._two_of_three.tick()
        self._recording.tick()
        self._ask_follower()
        super().tick()
        self._promote_if_vacant()

    def promote(self, number: int, request: PromoteRequest) -> None:
        if self._volume.role_task is not Task.DEMOTING:
            self.stands_back = False  # even if the promotion is refused now
        if (refusal := self._forcing_refusal(request)) is not None:
            self._volume.answer(number, refusal)
        elif self._names_former_member(request):
            former_member.rule_out(self._volume)
            super().promote(number, PromoteRequest(by=request.by))
        else:
            super().promote(number, request)

    def _names_former_member(self, request: PromoteRequest) -> bool:
        """Return whether `--peer-dead` names the member that a provisional generation replaces."""
        volume = self._volume
        if former_member.is_overtaken(volume):
            return False
        return bool(request.peer_dead) and request.peer_dead == former_member.name(volume)

    def _forcing_refusal(self, request: PromoteRequest) -> Verdict | None:
        """Apply the forcing rule, if the request forces this node to serve without its peer."""
        volume = self._volume
        if self._names_former_member(request):
            # The worker repeats the command if the promotion that follows has to wait.
            is_decided = not former_member.may_take_over(volume)
            return None if is_decided else self._forcing.refusal(is_allowed=True)
        if volume.is_primary:
            if not request.peer_dead or self.wanted_claim() is not Claim.CONTINUE:
                return None
            return self._forcing.refusal(is_allowed=self._why_not_dead(request) is None)
        is_met = any(peer.their_hello is not None for peer in volume.peers.values())
        is_met = is_met and not former_member.may_take_over(volume)
        if not (request.peer_dead or request.lose_data) or (
            is_met and not self._forcing.is_under_way
        ):
            return None  # a daemon that runs has no arming to take up again
        is_allowed = promotion.judge(volume, request).verdict.ok
        # The newcomer of a move has never met the leaving node, so `--peer-dead` cannot name it.
        is_unnamed = former_member.may_take_over(volume) and not former_member.name(volume)
        needs_claim = is_unnamed and not request.lose_data
        return self._forcing.refusal(is_allowed=is_allowed, needs_claim=needs_claim)

    def on_record_stored(self) -> None:
        self.arbiter.on_record_stored()

    def on_demotion_ordered(self) -> None:
        self.stands_back = True

    def on_checked(self) -> None:
        self._promote_if_vacant()

    def _may_take_over(self) -> bool:
        if self.stands_back or not self._are_peers_silent():
            return False
        if self._may_have_shut_primary_out:
            return False
        if self._two_of_three.is_due:
            return True
        return self._needs_grant_to_serve() or self._outage.is_due(self.policy)

    def _are_peers_silent(self) -> bool:
        return all(self._is_silent(peer) for peer in self._volume.peers.values())

    @property
    def _may_have_shut_primary_out(self) -> bool:
        """Whether the primary may be silent only because this full node has refused connections.

        Over-committed disks fill up together, and a full primary makes no claim of its own.
        """
        volume = self._volume
        wait_s = volume.timeouts.meeting_s + self.takeover_wait_s
        return volume.now - volume.health.thin_full_s < wait_s

    # The claims of a node that need not be armed.

    def wanted_claim(self) -> Claim | None:
        if self._recording.is_wanted and not self._volume.health.disk_trouble:
            return Claim.RECORD_GRANT
        claim = super().wanted_claim()
        if claim is Claim.TAKE_OVER and self._two_of_three.is_due:
            return Claim.TWO_OF_THREE
        if claim is Claim.TAKE_OVER and self._outage.is_due(self.policy):
            return Claim.AFTER_OUTAGE
        if claim is Claim.CONTINUE and self._lets_others_claim_first():
            return None
        return claim

    def _lets_others_claim_first(self) -> bool:
        would_take_over = not (self.arbiter.is_paused or self.peers_standing_back)
        return would_take_over and self._majority.delays_claim

    def on_claim_granted(self, claim: Claim, grant: Reason, number: int = 0) -> None:
        if claim is Claim.RECORD_GRANT:
            self._use_recorded_grant()
        elif claim is Claim.TWO_OF_THREE:
            self._serve_as_two_of_three(grant)
        elif claim is Claim.AFTER_OUTAGE:
            self._serve_after_outage()
        else:
            super().on_claim_granted(claim, grant, number)

    def _ask_follower(self) -> None:
        """Choose what this node's HELLO asks of the follower, and use a record that it has made."""
        volume = self._volume
        if self._recording.is_wanted and self._recording.has_follower_recorded:
            self._use_recorded_grant()
        wanted = Vouch.NONE
        if self._recording.needs_follower:
            wanted = Vouch.GRANT
        elif self._may_return_as_two():
            wanted = Vouch.TWO_OF_THREE
        if wanted is not volume.contact.vouches.wanted:
            volume.contact.vouches.wanted = wanted
            volume.outbox.changed = True

    def _may_return_as_two(self) -> bool:
        return not self.stands_back and self._are_peers_silent() and self._two_of_three.applies

    def _use_recorded_grant(self) -> None:
        """Repeat the promotion that has waited, unless a command does."""
        self._recording.on_recorded()
        by = self._volume.contact.vouches.grant_needed_by
        if by and by != self.policy.engine:
            self._roles.promote(0, PromoteRequest(by=by))
        self._promote_at_s = 0.0
        self._promote_if_vacant()

    def _serve_as_two_of_three(self, grant: Reason) -> None:
        volume = self._volume
        assert volume.third is not None
        for peer in volume.peers.values():
            assert volume.now > peer.promise_ends_s, "lease rule: the old primary may serve reads"
            peer.drop("this node takes over")
        permit = volume.reason("two-of-three", follower=volume.third.name, grant=grant)
        volume.emit(
            "CLAIM_GRANTED", volume.reason("may-take-over"), takeover=True, permit=permit.why
        )
        self._roles.serve_as_two_of_three(permit)

    def _serve_after_outage(self) -> None:
        """Take over, and give up what this node may lack."""
        volume, request = self._volume, self._outage.request(self.policy)
        record = volume.record
        assert not volume.health.disk_trouble, "unfit-disk rule: this node cannot use a claim"
        assert not (record.inconsistent or record.outdated), "outage rule: the replica is stale"
        assert not (self.arbiter.shows_peer_ahead or self.arbiter.is_paused), "outage rule: barred"
        for peer in volume.peers.values():
            assert volume.now > peer.promise_ends_s, "lease rule: the old primary may serve reads"
        volume.emit("SERVES_AFTER_OUTAGE", delay_s=self.policy.serve_after_outage_s)
        self._roles.promote(0, request)

    def outage_blocker(self) -> Blocker | None:
        if (unrecorded := self._recording.blocker()) is not None:
            return unrecorded
        return self._outage.blocker(self.policy) if self._are_peers_silent() else None

    @property
    def serves_soon(self) -> bool:
        return self._may_return_as_two() and self._two_of_three.is_coming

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
            if peer.terms.shares_arbiter is False or peer.is_leaving:
                return False
            if peer.is_established and peer.status.role == UNKNOWN:
                return False
            if peer.absence.will_resume and not self._is_silent(peer):
                return False
        return promotion.judge(volume, PromoteRequest()).verdict.ok

    def _has_other_primary(self) -> bool:
        peers = self._volume.peers.values()
        return any(peer.status.role == "primary" for peer in peers)

    def _turn_s(self) -> float:
        """Return how long this node leaves the vacancy to its peer."""
        volume = self._volume
        rivals = [p for p in volume.established_members() if p.name not in self.peers_standing_back]
        if not rivals:
            return 0.0
        is_fit = not volume.health.report.ailments
        reports = [volume.health.report_of(peer) for peer in rivals]
        if all(is_fit == bool(report and report.ailments) for report in reports):
            return VACANCY_S if is_fit else LONG_VACANCY_S
        corrupts_data = bool(volume.health.report.corrupts_data)
        theirs = {report and report.corrupts_data for report in reports}
        if theirs == {not corrupts_data}:
            return LONG_VACANCY_S if corrupts_data else VACANCY_S
        last_primary = volume.record.generation.primary
        names = {peer.node_id: peer.name for peer in rivals} | {volume.record.node_id: volume.node}
        # With three replicas, `prefer` may name the follower, which is never promoted this way.
        preferred = self.policy.prefer if self.policy.prefer in names.values() else ""
        chosen = preferred or names.get(last_primary) or min(names.values())
        return VACANCY_S if chosen == volume.node else LONG_VACANCY_S
