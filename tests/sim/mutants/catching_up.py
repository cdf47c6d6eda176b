"""The deliberate bugs in what a replica has to catch up after a takeover, or in a move."""

from __future__ import annotations

from tests.sim.mutants.mutant import DATA, Edit, Mutant
from tests.sim.violation import Rule

#: A resync that covers too much is a matter of liveness.
_SLOW = frozenset({Rule.LIVENESS})


def _bug(name: str, case: str, edit: Edit, rules: frozenset[Rule] = frozenset(DATA)) -> Mutant:
    return Mutant(name, *edit, rules, case=case, cases="tests.sim.three.catching_up_cases")


MUTANTS: tuple[Mutant, ...] = (
    # LEVEL.
    _bug(
        "level-only-at-ticks",
        "a_takeover_compares_only_the_last_of_many_writes",
        Edit("Levels.keep_up", "self.send_now()", "pass"),
        _SLOW,
    ),
    _bug(
        "level-waits-for-the-sync",
        "a_takeover_compares_no_write_that_both_have_applied",
        Edit("Levels._reached_seq", "receiver.acked_seq", "receiver.durable_seq"),
        _SLOW,
    ),
    _bug(
        "applied-level-beside-an-older-release",
        "beside_an_older_release_a_level_waits_for_the_sync",
        Edit("Levels._reached_seq", "receiver.durable_seq", "receiver.acked_seq"),
    ),
    _bug(
        "exact-after-a-level",
        "the_follower_loses_power_while_a_former_primary_resyncs_it",
        Edit("Levels._on_level", "other.set_exact(False)", "pass"),
    ),
    _bug(
        "level-from-before-the-link",
        "a_level_keeps_the_marks_from_the_time_without_a_link",
        Edit("Levels._on_level", "< receiver.logged_from_seq", "< 0"),
    ),
    # The unlinked rule.
    _bug(
        "no-bitmap-for-the-leaving-replica",
        "a_cancelled_move_resyncs_only_the_changes",
        Edit("release", "if name == volume.placement.unlinked and", "if False and"),
        _SLOW,
    ),
    _bug(
        "no-marks-for-the-leaving-replica",
        "the_leaving_replica_returns_after_a_takeover",
        Edit("Intents.record_change", "if self.unlinked:", "if False:"),
    ),
    _bug(
        "no-marks-for-the-leaving-replica-in-the-lane",
        "the_lane_marks_its_writes_for_the_leaving_replica",
        Edit("Intents.on_carried", "if self.unlinked:", "if False:"),
    ),
    _bug(
        "marks-for-the-leaving-replica-not-stored",
        "marks_for_the_leaving_replica_outlive_the_intents_and_a_power_cut",
        Edit("Commits.take", "if self._intents.unlinked and", "if False and"),
    ),
    _bug(
        "no-intents-for-the-leaving-replica",
        "the_intents_of_a_crash_count_for_the_leaving_replica",
        Edit("Volume._open", "unlinked.on_opened(state)", "pass"),
    ),
    _bug(
        "second-log-lost-with-the-link",
        "the_secondary_keeps_its_second_log_for_the_leaving_replica",
        Edit("Parts.mark_pending_for", "session.receiver.mark_for_third()", "pass"),
    ),
    _bug(
        "waiting-write-lost-with-the-link",
        "a_write_that_waits_for_its_intent_is_marked_for_the_leaving_replica",
        Edit("Parts.mark_pending_for", "self._changes_in_flight()", "[]"),
    ),
    _bug(
        "bitmap-outlives-a-full-resync",
        "a_member_that_was_overwritten_compares_everything",
        Edit("Third.on_handshake_recorded", "unlinked.forget_all(volume)", "pass"),
    ),
    _bug(
        "bitmap-outlives-a-forced-promotion",
        "a_forced_promotion_compares_everything",
        Edit("Generations._accept_data_loss", "volume.forget_unlinked(name)", "pass"),
    ),
    Mutant(
        "repair-not-marked-for-the-leaving-replica",
        *Edit("LocalReplica._prepare_write", "volume.intents.mark_for_unlinked(spans)", "pass"),
        frozenset({*DATA, Rule.UNHEALED}),
        case="a_repair_of_the_primary_reaches_a_replica_that_was_leaving",
        cases="tests.sim.three.damage_cases",
    ),
)
