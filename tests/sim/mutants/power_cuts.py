"""The deliberate bugs in the rules for two of three replicas, in the order of their page."""

from __future__ import annotations

from tests.sim.mutants.mutant import DATA, FORK, Edit, Mutant

_RULES = frozenset({*DATA, *FORK})


def _bug(name: str, case: str, edit: Edit, *also: Edit) -> Mutant:
    return Mutant(name, *edit, _RULES, case=case, cases="tests.sim.three.power_cases", also=also)


MUTANTS: tuple[Mutant, ...] = (
    # Two of three.
    _bug(
        "an-outdated-member-returns-with-the-follower",
        "a_secondary_that_has_left_its_primary_does_not_serve",
        Edit("two_of_three_refusal", " or record.outdated", ""),
    ),
    _bug(
        "a-retired-member-returns-with-the-follower",
        "a_secondary_that_has_made_way_does_not_serve",
        Edit("on_retire", "volume.record.end_recording()", "volume.record"),
    ),
    _bug(
        "two-return-beside-a-claim",
        "a_claim_of_the_absent_member_bars_the_two",
        Edit("RegisterArbiter.why_no_outage_claim", "self.shows_peer_ahead", "False"),
        Edit("RegisterArbiter._look_for_peers_claim", "record is None", "True"),
        Edit("is_recorded", "recorded is None", "True"),
    ),
    _bug(
        "two-return-on-an-interrupted-commands-claim",
        "an_interrupted_forced_promotion_does_not_lift_that_bar",
        Edit("RegisterArbiter._write_forced_claim", ".end_recording()", ""),
        Edit("RegisterArbiter._write_forced_claim", "shared is not None and", "False and"),
    ),
    _bug(
        "two-return-after-a-restore",
        "a_restored_etcd_bars_the_two",
        Edit("TwoOfThree._keep_position", "volume.third is None", "True"),
    ),
    _bug(
        "two-return-in-different-generations",
        "a_dropped_follower_vouches_for_no_member",
        Edit("shares_generation", "all(map(is_bound", "any(map(is_bound"),
        Edit("TwoOfThree.applies", " or not shared.records_grants", ""),
    ),
    _bug(
        "two-return-beside-an-older-release",
        "a_member_of_release_0_5_bars_the_two",
        Edit("Generations.may_record_grants", "volume.do_all_keep_new_rules and ", ""),
    ),
    _bug(
        "a-restored-image-returns-with-the-follower",
        "a_member_that_is_restored_from_an_image_does_not_serve",
        Edit("_objection", "set(mine.tokens).isdisjoint(theirs.tokens)", "False"),
    ),
    _bug(
        "an-unproven-backing-returns-with-the-follower",
        "a_member_with_an_unverified_backing_does_not_serve",
        Edit("_objection", "mine.doubt >= Trust.UNPROVEN.doubt > theirs.doubt", "False"),
    ),
    _bug(
        "two-do-not-wait-for-the-third",
        "the_two_wait_briefly_for_the_third",
        Edit("TwoOfThree._left_s", " + THIRD_WAIT_S", ""),
    ),
    # Recording.
    _bug(
        "a-withdrawal-is-used-unrecorded",
        "a_withdrawal_is_recorded_before_it_is_used",
        Edit("Roles.promote", "evidence.needs_record", "False"),
    ),
    _bug(
        "a-grant-is-recorded-over-a-claim",
        "a_claim_of_the_two_bars_the_grant",
        Edit("RegisterArbiter._may_claim", " and not self.shows_peer_ahead", ""),
        Edit("RegisterArbiter._look_for_peers_claim", "record is None", "True"),
        Edit("is_recorded", "recorded is None", "True"),
    ),
    _bug(
        "a-record-outlasts-its-generation",
        "the_record_of_one_grant_does_not_count_for_the_next",
        Edit("epoch", "volume.commits.generation_id", "0"),
    ),
    _bug(
        "an-unrecorded-grant-rules-out-a-replaced-peer",
        "a_blank_peer_does_not_excuse_the_record",
        Edit("possibly_newer", " and not record.must_record_grant", ""),
    ),
    _bug(
        "a-primary-continues-on-any-leave",
        "a_leave_that_crosses_a_promotion_needs_a_claim",
        Edit("Handover._leaves", "elif not outdated and", "elif False and"),
    ),
    # Vouching.
    _bug(
        "a-follower-vouches-after-a-grant",
        "without_etcd_the_follower_records_a_grant",
        Edit("Vouching._can_return_with", "volume.record.outdated and", "False and"),
    ),
    _bug(
        "a-follower-records-a-grant-after-vouching",
        "a_follower_that_has_vouched_records_no_grant",
        Edit("Vouching._answer", "self._may_record_grant = False", "pass"),
    ),
    _bug(
        "a-restarted-follower-records-a-grant",
        "a_restarted_follower_records_no_grant",
        Edit("Vouching.__init__", "_may_record_grant = False", "_may_record_grant = True"),
    ),
    _bug(
        "a-follower-vouches-beside-its-primary",
        "a_follower_that_has_its_primary_vouches_for_no_other",
        Edit("Vouching._can_return_with", "other.phase in AGREED", "False"),
    ),
    _bug(
        "a-follower-vouches-for-the-worse-member",
        "the_follower_vouches_for_the_member_with_its_cache",
        Edit("Vouching._can_return_with", "theirs.cache_lost and is_other_better", "False"),
    ),
)
