"""A write that meets listed damage waits for the heal, and then follows its verdict."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from repl.core.model.differences import BLOCK_BYTES, Difference, Span
from repl.core.replication.heals import Verdict
from tests.core.pair_of_cores import Pair, data, established_pair

#: A write of this length to offset 0 changes a part of the damaged block.
SECTOR_BYTES = 512


class SlowHealer:
    """Calls for a heal of each one-sector write, and leaves its end to the test."""

    def __init__(self) -> None:
        self.running: list[Callable[[Verdict], None]] = []

    def judge(self, span: Span) -> Verdict:
        return Verdict.HEAL_FIRST if span[1] == SECTOR_BYTES else Verdict.PROCEED

    def heal(self, span: Span, then: Callable[[Verdict], None], *, is_trim: bool) -> None:
        self.running.append(then)

    def finish(self, verdict: Verdict) -> None:
        self.running.pop()(verdict)


@pytest.fixture
def healer() -> SlowHealer:
    return SlowHealer()


@pytest.fixture
def pair(healer: SlowHealer) -> Pair:
    pair = established_pair()
    pair.alpha.volume.state.listed = (Difference(0, BLOCK_BYTES, BLOCK_BYTES),)
    pair.alpha.volume.parts.writes.heals.healer = healer
    return pair


def test_later_requests_wait_for_the_heal(pair: Pair) -> None:
    pair.alpha.write(0, data(1, SECTOR_BYTES))
    pair.alpha.write(BLOCK_BYTES, data(2))
    pair.alpha.read()
    pair.run()
    assert not pair.alpha.replies and not pair.alpha.reads


def test_a_healed_write_goes_before_later_ones(pair: Pair, healer: SlowHealer) -> None:
    healed = pair.alpha.write(0, data(1, SECTOR_BYTES))
    later = pair.alpha.write(0, data(2))
    healer.finish(Verdict.PROCEED)
    pair.run()
    assert pair.alpha.replies == [healed, later]


def test_a_rejection_fails_only_the_write_that_met_the_damage(
    pair: Pair, healer: SlowHealer
) -> None:
    rejected = pair.alpha.write(0, data(1, SECTOR_BYTES))
    later = pair.alpha.write(0, data(2))
    healer.finish(Verdict.REJECT)
    assert pair.alpha.volume.state.outbox.rejected == [rejected]
    pair.run()
    assert pair.alpha.replies == [later]


def test_a_rejection_is_void_once_no_damage_is_listed(pair: Pair, healer: SlowHealer) -> None:
    write = pair.alpha.write(0, data(1, SECTOR_BYTES))
    pair.alpha.volume.state.listed = ()
    healer.finish(Verdict.REJECT)
    pair.run()
    assert pair.alpha.replies == [write]


def test_a_write_that_outwaits_another_freeze_is_judged_again(
    pair: Pair, healer: SlowHealer
) -> None:
    freezes = pair.alpha.volume.parts.writes.freezes
    pair.alpha.write(0, data(1, SECTOR_BYTES))
    freezes.freeze("test")
    healer.finish(Verdict.PROCEED)
    assert not healer.running
    freezes.thaw("test")
    assert len(healer.running) == 1


def test_a_write_that_was_dropped_during_its_heal_never_begins(
    pair: Pair, healer: SlowHealer
) -> None:
    pair.alpha.write(0, data(1, SECTOR_BYTES))
    pair.alpha.volume.parts.writes.drop_held()
    later = pair.alpha.write(BLOCK_BYTES, data(2))
    healer.finish(Verdict.PROCEED)
    pair.run()
    assert pair.alpha.replies == [later]
