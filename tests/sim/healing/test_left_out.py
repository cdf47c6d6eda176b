"""The target of a resync joins only when it has recorded each block that was left out as lost."""

from repl.core import stalls
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.checker import work_of
from tests.sim.healing.work import OFF


def resync_without_the_block(pair: Pair) -> None:
    pair.lose_secondary()
    pair.write(AT)
    pair.checker.plant(pair.primary, AT, 1)
    pair.secondary.start()


def leave_the_target_alone(pair: Pair) -> None:
    source, target = pair.primary, pair.secondary
    source.demote(lambda _verdict: None)
    pair.until(lambda: not source.core.is_primary)
    pair.scenario.run(1.0)
    pair.world.promote(target)
    pair.until(lambda: target.serving)
    pair.primary, pair.secondary = target, source
    pair.lose_secondary()


def test_a_target_without_digests_does_not_serve_its_older_block() -> None:
    with paired() as pair:
        work_of(pair.secondary).mode = OFF
        resync_without_the_block(pair)
        pair.until(pair.world.established)
        leave_the_target_alone(pair)
        assert pair.fetch().lost == [(AT, BLOCK_BYTES)]


def test_a_target_without_digests_drops_them_at_a_start_after_the_loss_has_ended() -> None:
    with paired() as pair:
        work_of(pair.secondary).mode = OFF
        resync_without_the_block(pair)
        pair.until(pair.world.established)
        pair.write(AT)
        pair.until(lambda: not pair.secondary.core.damaged, 120.0)
        pair.lose_secondary()
        pair.secondary.start()
        assert not pair.secondary.core.coverage.is_on


def test_the_source_says_that_its_target_cannot_write_its_digests() -> None:
    with paired() as pair:
        work_of(pair.secondary).place.failing.add("write")
        resync_without_the_block(pair)
        pair.scenario.run(33.0)
        assert "state_dir" in stalls.why_stalled(pair.primary.core.state.others()[0]).why


def test_such_a_target_joins_with_the_loss_once_it_can_write_them() -> None:
    with paired() as pair:
        work_of(pair.secondary).place.failing.add("write")
        resync_without_the_block(pair)
        pair.scenario.run(20.0)
        work_of(pair.secondary).place.failing.clear()
        pair.until(pair.world.established)
        assert pair.checker.stored(pair.secondary, AT) == pair.checker.stored(pair.primary, AT)
