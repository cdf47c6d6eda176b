"""The deliberate bugs in the rules by which the replicas of a clone begin as seeds."""

from __future__ import annotations

from tests.sim.mutants.mutant import Edit, Mutant
from tests.sim.violation import Rule

#: Replicas that differ in sync are found by whichever of these looks first.
_UNEQUAL = (Rule.SEED, Rule.LEDGER)


def _bug(name: str, case: str, edit: Edit, *rules: Rule) -> Mutant:
    killed_by = frozenset(rules or [Rule.SEED])
    return Mutant(name, *edit, killed_by, case=case, cases="tests.sim.clones.cases")


def _backed_up(name: str, test: str, edit: Edit) -> Mutant:
    return Mutant(name, *edit, frozenset(), unit_tests=f"tests/sim/clones/test_cases.py::{test}")


MUTANTS: tuple[Mutant, ...] = (
    # The seed rule.
    _bug(
        "seed-of-a-deleted-snapshot",
        "a_snapshot_that_is_deleted_meanwhile_gives_no_seed",
        Edit("refusal", "keeper.index.find(snapshot_id) is None", "False"),
    ),
    _bug(
        "seed-of-a-suspect-snapshot",
        "a_replica_that_fails_meanwhile_gives_no_seed",
        Edit("refusal", "snapshot_id in keeper.suspect_ids", "False"),
    ),
    _bug(
        "seed-of-an-unverified-snapshot",
        "an_unverified_snapshot_gives_no_seed",
        Edit("refusal", "exchange.is_doubted(snapshot_id)", "False"),
    ),
    _bug(
        "seed-with-listed-damage",
        "listed_damage_gives_no_seed",
        Edit("refusal", "if volume.listed or", "if"),
    ),
    _backed_up(
        "seed-of-a-damaged-snapshot",
        "test_a_damaged_snapshot_gives_no_seed",
        Edit("refusal", "snapshot_id in exchange.damaged", "False"),
    ),
    _backed_up(
        "seed-before-a-doubt-is-stored",
        "test_a_newcomer_gives_no_seed_before_it_has_stored_its_doubt",
        Edit("Exchange.is_doubted", "self._doubts_all or ", ""),
    ),
    # The inherited digests.
    _bug(
        "inherit-no-digests",
        "a_seed_inherits_the_digest_that_shows_unknown_damage",
        Edit("DigestCopy.result", "if self._touched is None or", "if True or"),
        Rule.LAUNDERED,
    ),
    _bug(
        "inherit-the-digest-of-a-saved-block",
        "a_block_of_a_delta_inherits_no_digest",
        Edit("DigestCopy.copy", "reading.saved_runs(area, self._snapshot.id)", "()"),
        Rule.STALE_DIGEST,
    ),
    _bug(
        "inherit-the-digest-of-an-uncovered-block",
        "an_uncovered_block_inherits_no_digest",
        Edit("DigestCopy.copy", "self._uncover(*span)", "pass"),
        Rule.STALE_DIGEST,
    ),
    _bug(
        "inherit-digests-behind-the-snapshot",
        "the_space_behind_a_snapshot_inherits_no_digest",
        Edit("DigestCopy.copy", "self._uncover_edge()", "pass"),
        Rule.STALE_DIGEST,
    ),
    _backed_up(
        "inherit-the-digest-of-a-block-that-changes",
        "test_a_block_that_changes_unsaved_during_the_copy_inherits_no_digest",
        Edit("DigestCopy.result", "self._uncover(*span)", "pass"),
    ),
    _backed_up(
        "inherit-a-damaged-table",
        "test_a_damaged_table_gives_no_digest",
        Edit("_resealed", " or raw != _sealed(body, old_id, extent)", ""),
    ),
    _bug(
        "adopt-a-seed-without-its-digests",
        "an_adopted_seed_keeps_its_damage_from_the_peer",
        Edit("adopt", "is_untouched and bool(volume.record.seed_id)", "False"),
        Rule.SPREAD,
        Rule.COVERED,
    ),
    # The handshake.
    _bug(
        "any-two-seeds-are-equal",
        "seeds_of_different_snapshots_are_not_equal",
        Edit("_first_contact", "mine.seed_id == theirs.seed_id", "theirs.seed_id"),
        *_UNEQUAL,
    ),
    _bug(
        "no-seed-equals-no-seed",
        "replicas_without_a_seed_are_not_equal",
        Edit("_first_contact", "if mine.seed_id and mine", "if mine"),
        *_UNEQUAL,
    ),
    _bug(
        "a-seed-is-blank",
        "a_seed_is_not_equal_to_a_blank_replica",
        Edit(
            "_first_contact",
            "mine.known_zeroes and theirs.known_zeroes",
            "all(each.known_zeroes or each.seed_id for each in (mine, theirs))",
        ),
        *_UNEQUAL,
    ),
    _bug(
        "offer-a-seed-whose-disk-has-failed",
        "a_seed_whose_disk_has_failed_is_not_equal",
        Edit("VolumeRecord.mark_failed", "seed_id=0,", ""),
        *_UNEQUAL,
    ),
    _backed_up(
        "offer-a-distrusted-seed",
        "test_a_seed_that_is_distrusted_is_not_offered",
        Edit("VolumeRecord.invalidate", "seed_id=0,", ""),
    ),
    _backed_up(
        "offer-a-seed-with-a-generation",
        "test_a_seed_with_a_generation_is_not_offered",
        Edit("VolumeRecord.unused_seed_id", " if self.fresh else 0", ""),
    ),
    Mutant(
        "seeds-create-a-volume-that-is-not-being-created",
        *Edit(
            "_first_contact",
            "if not (mine.may_create and theirs.may_create):",
            "if not (mine.seed_id or mine.may_create and theirs.may_create):",
        ),
        frozenset(),
        unit_tests="tests/core/handshake/test_decision.py::"
        "test_a_seed_is_equal_to_no_other_fresh_replica",
    ),
    # The report, and the verify.
    _bug(
        "report-a-seed-that-was-overwritten",
        "a_seed_is_not_equal_to_a_blank_replica",
        Edit("Target.on_start", "volume.record.forget_seed()", "volume.record"),
    ),
    _bug(
        "report-a-seed-without-a-generation",
        "a_seed_is_not_equal_to_a_blank_replica",
        Edit("volume_status", "stored.seed_id and not stored.fresh", "stored.seed_id"),
    ),
    _bug(
        "no-verify-after-two-seeds",
        "the_first_verify_heals_a_rotted_seed",
        Edit("Verification.tick", "self._begin_first_verify()", "pass"),
    ),
    _bug(
        "first-verify-heals-nothing",
        "the_first_verify_heals_a_rotted_seed",
        Edit("new_run", "heals=True", "heals=False"),
        Rule.UNHEALED,
    ),
)
