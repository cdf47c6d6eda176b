"""A busy volume regains its digests, and the pass spends little on it."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest

from repl.core.verify import background, hot_extents, sweep
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing.busy_cases import CASES, HOT, Busy, busy_pair, play
from tests.sim.healing.cases import AT


@pytest.fixture
def busy() -> Iterator[Busy]:
    with busy_pair() as made:
        yield made


@pytest.mark.parametrize("name", CASES)
def test_no_case_leaves_a_stale_digest(name: str) -> None:
    play(name)


def test_a_hot_block_is_read_less_and_less_often(busy: Busy) -> None:
    checker = busy.pair.checker
    with (
        mock.patch.object(background, "PAUSE_S", 0.5),
        mock.patch.object(hot_extents, "WAIT_S_MAX", 600.0),
        mock.patch.object(sweep, "UNIT_BYTES", 1 << 20),
        mock.patch.object(checker, "on_read", wraps=checker.on_read) as on_read,
    ):
        busy.run(40.0)
    scans = [call for call in on_read.call_args_list if call.args[:2] == (busy.pair.primary, 0)]
    assert 2 <= len(scans) <= 8


def test_a_block_that_was_hot_gets_its_digest_when_the_intent_is_cleared(busy: Busy) -> None:
    with mock.patch.object(hot_extents, "WAIT_S", 600.0):
        busy.run(5.0)
        busy.write(HOT)
        busy.pair.until(lambda: busy.has_digests(HOT), 10.0)


def test_a_block_that_was_hot_gets_its_digest_beside_one_that_still_is(busy: Busy) -> None:
    for _ in range(30):
        busy.write(AT)
        busy.run(0.2)
    assert busy.run(15.0, busy.has_digests)


def test_beside_an_older_leader_digests_wait_until_the_intent_is_cleared(busy: Busy) -> None:
    busy.make_older(busy.pair.primary)
    busy.write(AT)
    assert not busy.run(10.0, busy.has_digests)
    busy.pair.until(busy.has_digests)


def is_urgent(busy: Busy) -> bool:
    return busy.pair.primary.core.verification._background._is_urgent(0)


def test_a_few_writes_are_not_urgent(busy: Busy) -> None:
    busy.write(AT)
    assert not is_urgent(busy)


def test_the_first_pass_with_a_peer_that_has_returned_is_urgent(busy: Busy) -> None:
    pair = busy.pair
    pair.secondary.crash()
    pair.secondary.start()
    pair.until(pair.world.established)
    busy.write(AT + BLOCK_BYTES)
    pair.until(lambda: pair.primary.core.verification._background.checks is not None)
    assert is_urgent(busy)


def test_an_extent_without_a_table_is_urgent(busy: Busy) -> None:
    node = busy.pair.primary
    node.turn(node.core.verification.digests.restart)
    assert is_urgent(busy)
