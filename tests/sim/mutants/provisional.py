"""The deliberate bugs in the provisional rule and the majority rule."""

from __future__ import annotations

from tests.sim.mutants.mutant import FORK, Edit, Mutant
from tests.sim.violation import Rule

_TWO_SERVE = frozenset({*FORK, Rule.LEASE, Rule.FOLLOWER})
_OUTAGE = frozenset({Rule.CONVERGENCE})
_TRUST_ANY_LOG = Edit("RegisterArbiter.is_log_checked", "self.is_record_trusted and ", "")


def _bug(
    name: str, case: str, edit: Edit, *also: Edit, rules: frozenset[Rule] = _TWO_SERVE
) -> Mutant:
    return Mutant(name, *edit, rules, case=case, cases="tests.sim.three.exchange_cases", also=also)


def _move_bug(name: str, case: str, edit: Edit, rules: frozenset[Rule] = _TWO_SERVE) -> Mutant:
    return Mutant(name, *edit, rules, case=case, cases="tests.sim.move_cases")


MUTANTS: tuple[Mutant, ...] = (
    _bug(
        "serve-in-a-provisional-generation",
        "nothing_is_served_while_the_former_member_may_take_over",
        Edit("Provisional._hold_clients", "self._freezes.freeze(_FREEZE)", "pass"),
    ),
    _bug(
        "a-restart-rules-the-former-member-out",
        "a_restart_does_not_end_the_wait_for_the_former_member",
        Edit(
            "Provisional.on_opened", "self._hold_clients()", "former_member.rule_out(self._volume)"
        ),
    ),
    _bug(
        "a-child-is-not-provisional",
        "a_new_generation_does_not_end_the_wait_for_the_former_member",
        Edit("inheritance", "return entries, entries[0].former", "return entries, 0"),
    ),
    _bug(
        "record-the-swap-over-a-claim",
        "the_swap_is_not_recorded_over_the_former_members_claim",
        Edit("RegisterArbiter._may_record_swap", "record.claimed_by ==", "None =="),
    ),
    _bug(
        "record-the-swap-unarmed",
        "the_swap_is_not_recorded_in_a_restored_etcd",
        Edit("RegisterArbiter._may_record_swap", "self.is_armed or ", "True or "),
        _TRUST_ANY_LOG,
    ),
    _bug(
        "after-a-power-cut-record-the-swap-in-a-restored-etcd",
        "the_new_pair_waits_after_a_power_cut_if_etcd_was_restored",
        Edit("RegisterArbiter._shows_no_takeover", "self.why_no_outage_claim() is None", "True"),
        _TRUST_ANY_LOG,
    ),
    _bug(
        "record-the-swap-without-a-position",
        "a_lost_position_hides_no_restore_after_a_power_cut",
        Edit("RegisterArbiter.is_log_checked", " and not awaits_position", ""),
        Edit("RegisterArbiter._request", " or volume.is_provisional", ""),
    ),
    _bug(
        "count-a-swap-that-follows-a-restore",
        "a_swap_does_not_count_if_etcd_was_restored_after_its_read",
        _TRUST_ANY_LOG,
    ),
    _bug(
        "arm-on-the-successors-pong",
        "the_swap_is_not_recorded_in_a_restored_etcd",
        Edit("RegisterArbiter._members_are_in_sync", "if volume.is_provisional:", "if False:"),
    ),
    _bug(
        "any-hello-rules-the-former-member-out",
        "without_etcd_the_former_member_ends_the_wait",
        Edit("Provisional.refuse_decision", "if theirs.outdated or", "if True or"),
        Edit("Provisional.on_hello", "if theirs.dismisses_former and", "if False and"),
    ),
    _bug(
        "force-the-successor-without-a-claim",
        "a_forced_promotion_of_the_successor_bars_the_former_member",
        Edit(
            "AutomaticFailover._forcing_refusal",
            "is_met and not former_member",
            "is_met or not former_member",
        ),
    ),
    _bug(
        "final-generation-unanswered",
        "without_etcd_the_former_member_ends_the_wait",
        Edit("make_final", "return mark_answered((", "return (("),
    ),
    _move_bug(
        "borrow-the-arming-without-its-position",
        "the_newcomer_does_not_take_over_in_a_restored_etcd",
        Edit("RegisterArbiter._take_lent_arming", "= lent.position", "= None"),
    ),
    _move_bug(
        "stay-with-the-newcomer-after-a-takeover",
        "the_staying_node_follows_a_leaving_node_that_has_taken_over",
        Edit("Moves._settle", "if self._is_overtaken and", "if False and"),
        rules=_OUTAGE,
    ),
    _move_bug(
        "force-the-newcomer-beside-the-leaving-node",
        "peer_dead_on_the_newcomer_does_not_rule_out_the_leaving_node",
        Edit("Forcing.refusal", "if needs_claim and", "if False and"),
    ),
    _move_bug(
        "a-grant-excuses-the-forced-claim",
        "a_promotion_grant_does_not_rule_out_the_leaving_node",
        Edit("Forcing._may_peer_be_armed", "if former_member.may_take_over(volume):", "if False:"),
    ),
    _move_bug(
        "tell-the-successor-too-soon",
        "a_demotion_in_the_swap_does_not_rule_out_the_leaving_node",
        Edit("Provisional.poll", "self._seek_evidence()", "self._tell_successor(entries[-1].id)"),
        rules=frozenset({Rule.MOVE}),
    ),
    _bug(
        "the-primary-always-claims-first",
        "two_connected_replicas_win_against_their_primary",
        Edit("AutomaticFailover._lets_others_claim_first", "would_take_over and", "False and"),
        rules=_OUTAGE,
    ),
    _bug(
        "strand-a-client",
        "a_primary_with_a_bound_client_claims_at_once",
        Edit("Majority._has_users", " or volume.has_bound_clients", ""),
        rules=_OUTAGE,
    ),
)
