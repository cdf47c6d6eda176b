"""The deliberate bugs in the rules for a read whose data differs from the stored digests."""

from __future__ import annotations

from dataclasses import replace

from tests.sim.mutants.mutant import Edit, Mutant
from tests.sim.violation import Rule


def _bug(name: str, case: str, edit: Edit, *rules: Rule) -> Mutant:
    return Mutant(name, *edit, frozenset(rules), case=case, cases="tests.sim.healing.read_cases")


def _of_three(name: str, case: str, edit: Edit, *rules: Rule) -> Mutant:
    return Mutant(name, *edit, frozenset(rules), case=case, cases="tests.sim.three.damage_cases")


def _of_served(name: str, case: str, edit: Edit, *rules: Rule) -> Mutant:
    return Mutant(name, *edit, frozenset(rules), case=case, cases="tests.sim.healing.served_cases")


_UNLISTED = Edit("Pieces.check", "self.replicas.replica.on_seen(seen)", "pass")
_ONLY_REMEMBERED = Edit("CheckedReads._lists_unhealed", " or bool(self._volume.peers)", "")
_GIVES_UP_EARLY = Edit("CheckedReads._start", " and not self._gives_up_early(conclusions)", "")


def _unlisted_too(bug: Mutant, *also: Edit) -> Mutant:
    """Also remove the second defence: each check lists the damage that has a good copy."""
    return replace(bug, also=(_UNLISTED, *also))


def _only_remembered_too(bug: Mutant) -> Mutant:
    """Also remove the second defence: `heal` lists what a check has left unhealed."""
    return replace(bug, also=(_ONLY_REMEMBERED, *bug.also))


def _judged_once_too(bug: Mutant) -> Mutant:
    """Also remove the second defence: a write to listed damage is judged again once it has room."""
    edit = Edit("GuardedWrites._on_first_room", "not self._restarts(write)", "True")
    return replace(bug, also=(edit, *bug.also))


MUTANTS: tuple[Mutant, ...] = (
    _of_served(
        "heal-does-not-list-what-it-serves",
        "a_partial_write_spares_the_good_copy",
        _ONLY_REMEMBERED,
        Rule.READ_DAMAGE,
    ),
    _of_served(
        "heal-fails-the-reads-of-what-it-has-listed",
        "later_reads_are_served_too",
        Edit("CheckedReads._list", "self._served.add(new)", "pass"),
        Rule.ACCUSED,
    ),
    _of_served(
        "heal-serves-all-listed-damage",
        "damage_that_a_verify_has_listed_is_not_served_beside_it",
        Edit("ServedDamage._is_excepted", "offset in self._blocks and ", ""),
        Rule.READ_DAMAGE,
    ),
    _of_served(
        "heal-serves-what-a-verify-has-confirmed",
        "a_verify_makes_the_reads_fail",
        Edit("CheckedReads.stop_serving", "if spans and self._served:", "if False:"),
        Rule.READ_DAMAGE,
    ),
    _of_served(
        "heal-serves-what-a-stopped-verify-has-confirmed",
        "the_last_check_of_a_stopped_verify_makes_the_reads_fail",
        Edit("Verification.on_damage_seen", "self._stop_serving(seen)", "pass"),
        Rule.READ_DAMAGE,
    ),
    _of_served(
        "heal-serves-listed-damage-after-a-demotion",
        "a_demotion_makes_the_reads_fail",
        Edit("ServedDamage.check_role", "self._blocks.clear()", "pass"),
        Rule.READ_DAMAGE,
    ),
    _of_served(
        "heal-serves-a-part-of-a-block-beside-a-replica-in-sync",
        "no_part_is_served_beside_a_slow_peer",
        Edit("ServedDamage.still_lost", "has_supplier and not is_compared", "False"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "mismatch-is-served-at-once",
        "a_read_heals_its_block",
        Edit("CheckedReads.judge", "if not doubted:", "if True:"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "read-passes-a-write-that-has-uncovered-its-block",
        "a_read_waits_for_the_write_that_has_uncovered_its_damage",
        Edit("CheckedReads.defers", "if not writes:", "if True:"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "read-resumes-before-its-write-is-applied",
        "a_read_waits_for_the_write_that_has_uncovered_its_damage",
        Edit("CheckedReads.poll", "any(map(self._writes.is_unapplied, writes))", "False"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "strict-read-passes-a-write-on-a-full-disk",
        "a_strict_read_waits_for_a_write_on_a_full_disk",
        Edit("CheckedReads._may_defer", "self._is_strict or ", ""),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "every-read-waits-for-free-space",
        "any_other_read_goes_on_while_the_disk_is_full",
        Edit("CheckedReads._may_defer", "not self._volume.full", "True"),
        Rule.LIVENESS,
    ),
    _bug(
        "mismatch-is-a-verdict",
        "a_misread_is_only_read_again",
        Edit("CheckedReads.judge", "past.attempts == ATTEMPTS_MAX", "True"),
        Rule.ACCUSED,
    ),
    _bug(
        "heal-fails-without-a-peer",
        "heal_serves_a_mismatch_without_a_peer",
        Edit("CheckedReads.judge", "is ReadCheck.STRICT", "is not ReadCheck.OFF"),
        Rule.ACCUSED,
    ),
    _bug(
        "strict-serves-an-unresolved-mismatch",
        "strict_fails_a_mismatch_that_no_check_resolves",
        Edit("CheckedReads.judge", "is ReadCheck.STRICT", "is ReadCheck.OFF"),
        Rule.READ_DAMAGE,
    ),
    _judged_once_too(
        _bug(
            "a-blocked-write-keeps-its-verdict",
            "a_partial_write_behind_a_check_has_its_block_healed_first",
            Edit("RangeLocks.release", "self._on_released()", "pass"),
            Rule.READ_DAMAGE,
        )
    ),
    _unlisted_too(
        _bug(
            "a-verify-lists-damage-only-at-its-cursor",
            "a_partial_write_behind_the_check_of_a_verify_has_its_block_healed_first",
            Edit("Sweep._on_checked", "self._listener.on_damage_seen(seen)", "pass"),
            Rule.READ_DAMAGE,
        )
    ),
    _of_three(
        "a-heal-lists-damage-only-at-its-cursor",
        "a_partial_write_behind_a_heal_spares_the_good_copy_on_the_absent_follower",
        Edit("Sweep._on_checked", "and any(", "and self._aim == Aim() and any("),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "a-verify-reports-a-read-over-a-later-finding",
        "a_verify_keeps_damage_listed_that_was_found_after_its_read",
        Edit("Sweep.on_noted", "chunk.seen.update(seen)", "pass"),
        Rule.READ_DAMAGE,
    ),
    _judged_once_too(
        _bug(
            "an-overtaken-write-keeps-its-verdict",
            "a_partial_write_that_the_check_of_a_loss_has_overtaken_is_rejected",
            Edit("ClientWrites._judge_waiting_anew", "locks.overtaken, ", ""),
            Rule.READ_DAMAGE,
        )
    ),
    _only_remembered_too(
        _bug(
            "an-interrupted-check-lists-nothing",
            "an_interrupted_heal_lists_its_damage",
            _UNLISTED,
            Rule.READ_DAMAGE,
        )
    ),
    _bug(
        "a-stopped-sweep-lists-nothing",
        "a_stopped_self_check_lists_what_its_last_check_finds",
        Edit("Sweep._on_checked", "and any(", "and not self.is_over and any("),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "a-resync-skips-a-block-without-listing-it",
        "a_partial_write_to_a_block_that_a_resync_has_skipped_has_it_healed_first",
        Edit("Source.chunk_damaged", "list_damage(spans)", "pass"),
        Rule.READ_DAMAGE,
    ),
    _judged_once_too(
        _bug(
            "a-write-keeps-its-verdict-when-a-resync-skips-its-block",
            "a_partial_write_to_a_lost_block_that_a_resync_has_skipped_is_rejected",
            Edit("Source.chunk_damaged", "self._writes.on_damage_listed()", "pass"),
            Rule.READ_DAMAGE,
        )
    ),
    _bug(
        "a-repair-lists-damage-only-at-its-cursor",
        "a_repair_lists_new_damage_of_its_source_before_its_cursor_passes",
        Edit("Sweep._on_checked", "and any(", "and not self._aim.source_id and any("),
        Rule.READ_DAMAGE,
    ),
    _judged_once_too(
        _bug(
            "damage-in-a-listed-range-is-no-news",
            "a_partial_write_meets_new_damage_in_a_range_that_is_listed_already",
            Edit("Heals.take_news", "coverage.listed, ", ""),
            Rule.READ_DAMAGE,
        )
    ),
    _of_three(
        "replica-that-is-added-again-forgets-its-damage",
        "a_replica_that_is_removed_and_added_again_keeps_its_listed_damage",
        Edit("Verification._on_results", "if is_first_of_three:", "if False:"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "strict-lists-no-mismatch",
        "strict_lists_a_mismatch_without_a_peer",
        Edit("CheckedReads._record", "self._lists_unhealed", "False"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "a-partial-write-overtakes-the-news-of-its-heal",
        "a_secondary_knows_of_a_heal_before_the_partial_write_that_follows",
        Edit("PartialWrites.heal", "self._publish()  # a replica", "pass  # a replica"),
        Rule.ACCUSED,
    ),
    _bug(
        "strict-waits-with-an-unlisted-mismatch",
        "strict_lists_a_mismatch_before_it_waits_for_the_peer",
        Edit("CheckedReads._start", "is_pressing=is_pressing", "is_pressing=False"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "write-gets-between-an-interrupted-check-and-the-next",
        "strict_lists_a_mismatch_whose_peer_does_not_answer",
        Edit("Heals.judge", "self.meets_suspicion(write)", "False"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "a-waiting-write-passes-a-later-mismatch",
        "a_partial_write_that_waits_for_another_hides_no_later_mismatch",
        Edit("CheckedReads._enqueue", "self._writes.on_damage_listed()", "pass"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "a-surveyed-trim-passes-a-later-mismatch",
        "a_partial_trim_in_its_survey_hides_no_later_mismatch",
        Edit("Trims.on_surveyed", "self._heals.meets_suspicion(write)", "False"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "the-rest-of-a-zeroing-passes-a-later-mismatch",
        "the_rest_of_a_zeroing_hides_no_later_mismatch",
        Edit("Trims._continue", "self._heals.meets_suspicion(rest)", "False"),
        Rule.READ_DAMAGE,
    ),
    _of_three(
        "write-passes-a-postponed-check",
        "a_partial_write_waits_for_the_check_that_a_new_generation_postpones",
        Edit("ClientWrites.write", " or self.heals.suspected", ""),
        Rule.READ_DAMAGE,
    ),
    _of_three(
        "a-slow-generation-change-leaves-the-peer-out",
        "a_read_of_listed_damage_outwaits_a_slow_change_of_the_generation",
        Edit("Urgent._check_with", "self._outwaits_change(link, aim)", "False"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "a-new-generation-ends-a-pressing-check",
        "strict_lists_a_mismatch_although_the_generation_changes",
        Edit("CheckedReads._start", "self._repeats_check(span)", "False"),
        Rule.READ_DAMAGE,
    ),
    _only_remembered_too(
        _bug(
            "a-full-disk-ends-each-interrupted-check",
            "a_partial_write_on_a_full_disk_waits_for_a_slow_peer",
            Edit("CheckedReads._repeats_check", "volume.coverage.uncovered.any_in(at, 1)", "True"),
            Rule.READ_DAMAGE,
        )
    ),
    _bug(
        "a-check-outwaits-a-full-disk",
        "a_check_does_not_outwait_a_write_on_a_full_disk",
        Edit("CheckedReads._repeats_check", "volume.coverage.uncovered.any_in(at, 1)", "False"),
        Rule.LIVENESS,
    ),
    _bug(
        "a-slow-disk-never-ends-its-check",
        "a_check_that_holds_a_write_ends_on_a_slow_disk",
        Edit("Pieces.tick", " and bool(self.replicas.unanswered)", ""),
        Rule.CONVERGENCE,
    ),
    _of_three(
        "a-silent-secondary-counts-as-a-delay-here",
        "the_follower_heals_a_read_that_the_secondary_does_not_answer",
        Edit("Replicas.end_term", "if self._facts is not None:", "if True:"),
        Rule.UNHEALED,
    ),
    _bug(
        "a-slow-peer-never-answers-in-time",
        "a_check_that_holds_a_write_ends_beside_a_slow_peer",
        Edit("CheckedReads._start", "unanswered > 1", "False"),
        Rule.CONVERGENCE,
    ),
    _bug(
        "the-answers-of-a-slow-peer-gain-no-time",
        "a_check_ends_beside_a_slow_peer_that_keeps_answering",
        Edit("Pieces.tick", "if is_patient and not holds_a_write:", "if False:"),
        Rule.CONVERGENCE,
    ),
    _bug(
        "a-slow-peer-in-sync-is-left-out",
        "a_read_waits_for_a_slow_peer_that_stays_in_sync",
        _GIVES_UP_EARLY,
        Rule.READ_DAMAGE,
    ),
    _only_remembered_too(
        _bug(
            "a-read-relies-on-a-check-from-before-the-peer-returned",
            "a_held_read_asks_the_peer_that_has_returned_since_its_check",
            Edit("CheckedReads.judge", "self._urgent.supplier_ids - each", "False"),
            Rule.READ_DAMAGE,
        )
    ),
    _bug(
        "a-check-that-was-held-up-here-leaves-the-peer-out",
        "a_fetch_that_writes_have_held_up_calls_no_block_lost",
        Edit("Urgent._check_with", "not outcome.is_held_up_here", "True"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "agreement-holds-for-any-content",
        "an_agreement_holds_only_for_that_content",
        Edit(
            "CheckedReads.judge",
            "digest not in (self._agreed.get(offset), past.agreed.get(offset))",
            "offset not in self._agreed",
        ),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "agreement-ends-with-the-peer",
        "strict_serves_a_block_in_which_the_replicas_agree",
        Edit("CheckedReads._revise", "self._agreed.get(offset) == digest", "False"),
        Rule.ACCUSED,
    ),
    _bug(
        "served-mismatch-is-never-healed",
        "a_returning_peer_heals_a_served_mismatch",
        Edit("CheckedReads.tick", "self._is_retry_due", "False"),
        Rule.UNHEALED,
    ),
    _bug(
        "missed-peer-is-never-awaited-again",
        "a_read_waits_again_for_a_peer_that_has_been_back",
        Edit("Urgent.tick", "if self._missed:", "if False:"),
        Rule.READ_DAMAGE,
    ),
    _bug(
        "read-leaves-listed-damage",
        "a_read_heals_listed_damage",
        Edit("CheckedReads.heal_listed", "self.is_on", "False"),
        Rule.UNHEALED,
    ),
    _bug(
        "suspicion-alone-is-listed",
        "heal_serves_a_mismatch_without_a_peer",
        Edit("conclude", "listed = damaged & good_elsewhere", "listed = damaged"),
        Rule.ACCUSED,
    ),
    _unlisted_too(
        _bug(
            "unwritable-heal-is-not-listed",
            "the_peer_supplies_a_block_whose_heal_cannot_be_written",
            Edit("Check._fail_to_write", "self._aim.on_concluded is not None", "False"),
            Rule.READ_DAMAGE,
        ),
        Edit("Urgent._list_unwritten", "self._on_seen(outcome.seen)", "pass"),
        _GIVES_UP_EARLY,
        _ONLY_REMEMBERED,
    ),
    _only_remembered_too(
        _bug(
            "lost-block-is-not-listed",
            "a_lost_block_is_listed_although_no_more_can_be_condemned",
            Edit("conclude", "listed |= damaged & unequal", "pass"),
            Rule.READ_DAMAGE,
        )
    ),
    _of_three(
        "a-silent-replica-voids-the-proof-of-the-other-two",
        "a_check_finds_the_secondarys_damage_although_the_follower_is_silent",
        Edit("TrioCheck._compare", ", self._on_two_answered", ""),
        Rule.READ_DAMAGE,
    ),
    _of_three(
        "two-of-three-condemn-a-read",
        "a_read_is_served_while_the_only_good_copy_is_away",
        Edit("Check._conclude", " and not replicas.lacks_a_replica", ""),
        Rule.ACCUSED,
    ),
)
