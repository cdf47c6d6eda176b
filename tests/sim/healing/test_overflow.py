"""A lost block for which the condemned ranges have had no room is not served either."""

from __future__ import annotations

from unittest import mock

from repl.core.model import condemned
from repl.core.model.verify_jobs import VerifyOrder
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.checker import disk_of
from tests.sim.healing.disk import Flaw
from tests.sim.healing.test_condemned import lose_the_digest_file, promote_again
from tests.sim.verifying.seeds import run_order


def lose_a_write_without_room(pair: Pair) -> None:
    """Leave both replicas with the same older block. Afterwards their sets have room again."""
    pair.lose_secondary()
    pair.write(AT)
    for place in range(AT, AT + BLOCK_BYTES, SECTOR_BYTES):
        older = bytes(disk_of(pair.secondary).shown(place, SECTOR_BYTES))
        disk_of(pair.primary).plant(place, Flaw(older, pair.world.clock.wall_clock_s, False))
    for node in (pair.primary, pair.secondary):
        pair.checker.spoiled_on(node).add(AT)
    with mock.patch.object(condemned, "RANGES_MAX", 0):
        pair.secondary.start()
        pair.until(pair.world.established)
        pair.scenario.run(10.0)


def test_no_agreement_excuses_the_block() -> None:
    with paired() as pair:
        lose_a_write_without_room(pair)
        assert pair.fetch().lost


def test_no_agreement_excuses_the_block_after_a_crash_of_both_nodes() -> None:
    with paired() as pair:
        lose_a_write_without_room(pair)
        for node in (pair.primary, pair.secondary):
            node.crash()
        for node in (pair.primary, pair.secondary):
            node.start()
        promote_again(pair)
        assert pair.fetch().lost


def test_the_block_outlives_its_digests() -> None:
    with paired() as pair:
        lose_a_write_without_room(pair)
        for node in (pair.secondary, pair.primary):
            lose_the_digest_file(pair, node)
        promote_again(pair)
        assert pair.fetch().lost


def test_the_overflow_is_forgotten_when_no_damage_is_left() -> None:
    with paired() as pair:
        lose_a_write_without_room(pair)
        pair.write(AT)
        run_order(pair.scenario, [pair.primary], VerifyOrder())
        pair.scenario.run(10.0)
        assert not any(node.core.record.has_overflowed for node in (pair.primary, pair.secondary))
