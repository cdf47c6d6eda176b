"""The deliberate bugs in the rules by which verify and healing cover three replicas."""

from __future__ import annotations

from tests.sim.mutants.mutant import Edit, Mutant
from tests.sim.violation import Rule

_RULES = frozenset(
    {
        Rule.MISSED_DIFFERENCE,
        Rule.UNHEALED,
        Rule.SPREAD,
        Rule.READ_DAMAGE,
        Rule.REPAIR,
        Rule.LAUNDERED,
    }
)


def _bug(name: str, case: str, function: str, old: str, new: str, *also: Edit) -> Mutant:
    cases = "tests.sim.three.damage_cases"
    return Mutant(name, function, old, new, _RULES, case=case, cases=cases, also=also)


MUTANTS: tuple[Mutant, ...] = (
    _bug(
        "sweep-without-the-follower",
        "damage_on_the_follower_is_found_and_healed",
        "Trio.ask_both",
        "_joined(request, secondary, follower)",
        "secondary",
    ),
    _bug(
        "read-only-from-the-secondary",
        "a_client_reads_the_only_good_copy_from_the_follower",
        "TrioCheck._fetch",
        "for place in PLACES:",
        "for place in PLACES[:2]:",
    ),
    _bug(
        "vote-by-majority",
        "two_replicas_do_not_outvote_the_third",
        "judge_three",
        "valid = _binding(answers, block)",
        "valid = _binding(answers, block) or {each for each in found if found.count(each) == 2}",
    ),
    _bug(
        "outvote-an-absent-replica",
        "two_replicas_do_not_outvote_one_that_is_away",
        "Sweep._may_outvote",
        "return self._replicas.lacks_a_replica and",
        "return False and",
    ),
    _bug(
        "unlist-a-difference-of-an-absent-replica",
        "two_replicas_do_not_outvote_one_that_is_away",
        "Results._differences_after_two_of_three",
        "union(_without(self.differences, proven), found)",
        "found",
    ),
    _bug(
        "count-two-of-three-as-verified",
        "a_verify_says_that_the_follower_was_away",
        "Results.finish",
        " and not run.left_out",
        "",
    ),
    _bug(
        "do-not-go-back-for-the-follower",
        "a_verify_goes_back_for_a_follower_that_returns",
        "Results.include_all",
        "replace(run, cursor=cursor, ",
        "replace(run, ",
    ),
    _bug(
        "void-the-list-at-a-swap",
        "an_exchange_keeps_the_list",
        "Verification.on_peer_changed",
        " and volume.third is None",
        "",
    ),
    _bug(
        "take-the-list-of-a-returning-replica",
        "a_self_check_of_the_absent_follower_keeps_the_members_list",
        "Verification._on_results",
        "if has_returned:",
        "if False:",
    ),
    _bug(
        "repair-without-a-mark-for-the-absent-replica",
        "a_repair_of_the_primary_reaches_a_follower_that_was_away",
        "LocalReplica._unreached_by",
        "None if remaining.is_established else remaining",
        "None",
    ),
    _bug(
        "heal-a-source-only-from-the-secondary",
        "a_resync_takes_the_only_good_copy_from_the_follower",
        "Urgent._check_in_turn",
        "if len(links) < 2 or",
        "if True or",
    ),
    Mutant(
        "give-a-block-up-before-both-targets-are-asked",
        "Urgent._check_in_turn",
        "if aim.gives_up and len(links) == 2",
        "if False and len(links) == 2",
        frozenset({Rule.ACCUSED}),
        case="a_target_is_not_accused_of_a_block_that_the_other_target_supplies",
        cases="tests.sim.three.damage_cases",
    ),
    Mutant(
        "leave-a-block-out-without-a-mark-for-the-third",
        "LocalReplica._leave_out",
        "if self._volume.third is not None:",
        "if False:",
        frozenset({Rule.DIRTY}),
        case="a_lost_block_stays_listed_when_the_two_that_missed_it_meet",
        cases="tests.sim.three.damage_cases",
    ),
    Mutant(
        "spare-a-listed-block-that-another-primary-wrote",
        "Receiver.mark_for_third",
        "third.missed.forget()",
        "pass",
        frozenset({Rule.LEDGER}),
        case="a_listed_block_that_another_primary_wrote_reaches_the_follower",
        cases="tests.sim.three.damage_cases",
    ),
    _bug(
        "send-the-follower-zeroes-for-a-lost-block",
        "a_resync_leaves_the_follower_its_older_copy_of_a_lost_block",
        "Source.chunk_damaged",
        "if self._is_newcomer:",
        "if self._peer.is_extra:",
    ),
)
