"""In the lane's run, the core stores new write intents, and leaves all other commits to a turn."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from repl.core.model import intents as intents_module
from repl.core.model.outbox import MapName
from repl.core.model.pins import Pin
from repl.core.replication import eager
from repl.core.volume import Volume
from tests.core.lane.serving import serving
from tests.sim.script import Script

COLD = (256 << 10, 4096)


@pytest.fixture
def script() -> Iterator[Script]:
    with serving() as script:
        script.play("run 0.5s")
        script.world.alpha.end_lane_run()
        yield script


@pytest.fixture
def core(script: Script) -> Volume:
    return script.world.alpha.core


def test_both_lanes_get_the_intents_of_a_cold_region_in_their_run(script: Script) -> None:
    script.play("alpha write 8k 4k v2", "expect ack v2")
    counts = script.world.lane_counts
    counts.clear()
    script.play("alpha write 256k 4k v3", "expect ack v3")
    assert counts["intents asked for in a run"] == 2
    assert not counts["intents prepared"]


def test_a_region_is_durable_only_when_its_commit_has_ended(core: Volume) -> None:
    assert core.lane.mark_between_turns([COLD])
    commit = core.lane.commit_between_turns()
    assert {page.map for page in commit.pages} == {MapName.INTENTS}
    assert not core.state.intents.durable(*COLD)
    assert core.lane.end_between_turns(commit.number, dict(core.state.commits.pins._stored))
    assert core.state.intents.durable(*COLD)


def test_marking_leaves_the_numbers_of_writes_to_the_lane(core: Volume) -> None:
    number = core.parts.writes.number
    core.lane.mark_between_turns([COLD])
    assert core.parts.writes.number == number


def test_a_region_whose_write_never_begins_can_cool(core: Volume) -> None:
    writes = core.parts.writes
    core.lane.mark_between_turns([COLD])
    writes.use_prepared_number()
    assert max(core.state.intents.hot.values()) == writes.written_number


def _ask_for_maps(core: Volume, _patch: pytest.MonkeyPatch) -> None:
    core.state.commits.request(with_maps=True)


def _empty_a_map(core: Volume, _patch: pytest.MonkeyPatch) -> None:
    core.state.commits.empty(MapName.REMAINING)


def _change_the_record(core: Volume, _patch: pytest.MonkeyPatch) -> None:
    core.state.change_record(replace(core.state.record))


def _change_the_pins(core: Volume, _patch: pytest.MonkeyPatch) -> None:
    pins = core.state.commits.pins
    pins.note(8192)
    pins.begin_round(lambda _start, _end: False)
    pins.end_round()


def _clear_an_intent(core: Volume, _patch: pytest.MonkeyPatch) -> None:
    assert core.state.intents.clear_up_to(core.parts.writes.number)


def _scatter(core: Volume, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(intents_module, "SCATTER_COMMITS", 1)
    patch.setattr(intents_module, "SCATTER_REGIONS", 0)
    core.state.intents.may_widen = True


def _outgrow_eagerness(core: Volume, patch: pytest.MonkeyPatch) -> None:
    assert core.state.record.is_eager
    patch.setattr(eager, "EAGER_BYTES_MAX", 0)


@pytest.mark.parametrize(
    "more",
    [
        _ask_for_maps,
        _empty_a_map,
        _change_the_record,
        _change_the_pins,
        _clear_an_intent,
        _scatter,
        _outgrow_eagerness,
    ],
)
def test_a_commit_that_does_more_than_mark_takes_a_turn(core: Volume, more) -> None:
    with pytest.MonkeyPatch.context() as patch:
        more(core, patch)
        assert core.lane.mark_between_turns([COLD])
        assert core.lane.commit_between_turns() is None
        assert core.lane.is_commit_due


def test_a_commit_that_python_waits_for_ends_in_a_turn(core: Volume) -> None:
    core.state.commits.request(lambda: None)
    commit = core.lane.commit_between_turns()
    assert not core.lane.end_between_turns(commit.number, dict(core.state.commits.pins._stored))


def test_a_commit_of_the_record_ends_in_a_turn(core: Volume) -> None:
    commits = core.state.commits
    core.state.change_record(replace(core.state.record))
    commit = commits.take(core.state.record)
    assert not core.lane.end_between_turns(commit.number, dict(commits.pins._stored))


def test_a_commit_that_has_pinned_a_block_ends_in_a_turn(core: Volume) -> None:
    core.lane.mark_between_turns([COLD])
    commit = core.lane.commit_between_turns()
    pins = core.state.commits.pins._stored | {COLD[0]: Pin.DATA}
    assert not core.lane.end_between_turns(commit.number, pins)


def test_marking_takes_a_turn_when_slots_must_be_freed(script: Script) -> None:
    intents = script.world.alpha.core.state.intents
    script.play("alpha write 128k 4k v2", "expect ack v2")
    script.world.alpha.end_lane_run()
    intents.limit = len(intents.hot) + 1
    script.play("alpha write 256k 4k v3", "expect ack v3")
    script.world.alpha.end_lane_run()
    assert intents.crowded
    assert not script.world.alpha.core.lane.mark_between_turns([(0, 4096)])
