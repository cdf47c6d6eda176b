"""The deliberate bugs in the rules by which blocks regain their digests beside writes."""

from __future__ import annotations

from tests.sim.mutants.mutant import Mutant, mutant
from tests.sim.violation import Rule

_CASES = "tests.sim.healing.busy_cases"
_COVERAGE = "tests/core/model/test_coverage.py"


def _bug(name: str, case: str, function: str, old: str, new: str, rule: Rule) -> Mutant:
    return mutant(name, function, old, new, rule, case=case, cases=_CASES)


MUTANTS: tuple[Mutant, ...] = (
    _bug(
        "take-no-digest-under-an-intent",
        "write_again_and_crash",
        "Digests._is_due",
        "not self._hot.must_wait(extent, uncovered, self._volume.now)",
        "False",
        Rule.COVERED,
    ),
    _bug(
        "keep-a-regained-digest-after-a-crash",
        "write_again_and_crash",
        "Guards.uncover_after_crash",
        "self._uncovered.merge(blocks)",
        "pass",
        Rule.STALE_DIGEST,
    ),
    _bug(
        "write-at-once-to-a-guarded-block-that-is-covered-again",
        "write_again_in_a_guarded_range_and_crash",
        "Coverage.on_stored",
        "self.guards.on_covered(span[0], span[1])",
        "pass",
        Rule.STALE_DIGEST,
    ),
    _bug(
        "cover-a-block-before-it-is-durable",
        "lose_the_power_in_a_guarded_range",
        "Digests._end_when_durable",
        "any(self._has_intent(*span) for span in spans)",
        "False",
        Rule.STALE_DIGEST,
    ),
    _bug(
        "give-an-older-peer-digests-under-an-intent",
        "lose_the_power_in_a_guarded_range_of_an_older_peer",
        "Digests.may_pass_over",
        "hello is None or hello.digests_level",
        "True",
        Rule.STALE_DIGEST,
    ),
    _bug(
        "hide-a-write-from-a-narrow-watch",
        "write_before_the_batch",
        "Coverage.on_change",
        "self._tell_narrow(offset, length)",
        "pass",
        Rule.STALE_DIGEST,
    ),
    _bug(
        "drop-outgoing-digests-from-a-table",
        "store_a_table_while_a_save_waits",
        "Coverage.cover_to_keep",
        "if self._outgoing is None:",
        "if True:",
        Rule.COVERED,
    ),
    mutant(
        "narrow-a-watch-without-what-it-has-seen",
        "_NarrowWatch.__init__",
        "self.touched.mark(*span)",
        "pass",
        unit_tests=_COVERAGE,
    ),
    mutant(
        "hide-the-lane-from-a-narrow-watch",
        "Coverage.on_changes",
        "self._tell_narrow(offset, length)",
        "pass",
        unit_tests=_COVERAGE,
    ),
    mutant(
        "keep-a-narrow-watch-through-a-grow",
        "Coverage._void_watches",
        "for watch in narrow:",
        "for watch in ():",
        unit_tests=_COVERAGE,
    ),
)
