"""A resync meets a bad sector while client writes wait for the end of that resync."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest

from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.healing.cases import (
    AT,
    Pair,
    paired,
    recover_with_bad_sector,
    write_without_secondary,
)
from tests.sim.healing.checker import disk_of, work_of

NEXT = AT + BLOCK_BYTES


@pytest.fixture
def pair() -> Iterator[Pair]:
    with paired() as made:
        yield made


@pytest.mark.parametrize(
    "spans",
    [
        [(NEXT, BLOCK_BYTES)],
        [(NEXT, BLOCK_BYTES), (NEXT - SECTOR_BYTES, 2 * SECTOR_BYTES)],
    ],
    ids=["beside the sector", "and one queued over it"],
)
def test_a_bad_sector_is_repaired_ahead_of_waiting_writes(pair: Pair, spans) -> None:
    generation = pair.primary.core.record.generation.id
    writes = write_without_secondary(pair, spans)
    recover_with_bad_sector(pair)
    pair.until(lambda: all(write.acked for write in writes) and pair.world.established())
    assert pair.primary.core.record.generation.id == generation, "the secondary was left out"
    assert pair.primary.core.verification.state.sectors.repaired_bytes == BLOCK_BYTES
    assert not disk_of(pair.primary).bad
    assert pair.primary.data.image == pair.secondary.data.image


def test_a_bad_sector_under_a_waiting_write_fails_the_replica_and_loses_no_block(
    pair: Pair,
) -> None:
    (write,) = write_without_secondary(pair, [(AT + SECTOR_BYTES, SECTOR_BYTES)])
    with mock.patch.object(pair.checker, "on_given_up") as on_given_up:
        recover_with_bad_sector(pair)
        pair.until(lambda: on_given_up.called or write.acked)
    assert not write.acked
    assert not pair.primary.core.verification.state.sectors.repaired_bytes
    assert not pair.primary.core.damaged and not pair.secondary.core.damaged


def test_beside_listed_damage_such_a_sector_is_not_left_out_of_the_resync(pair: Pair) -> None:
    (write,) = write_without_secondary(pair, [(AT + SECTOR_BYTES, SECTOR_BYTES)])
    # In a chunk with listed damage, the reader reports an unreadable block as damaged.
    with (
        mock.patch.object(work_of(pair.primary), "has_damage", return_value=True),
        mock.patch.object(pair.primary, "disk_failed") as disk_failed,
    ):
        recover_with_bad_sector(pair)
        pair.until(lambda: disk_failed.called or write.acked)
    assert not write.acked, "the secondary is in sync without the write"
    assert not pair.secondary.core.has_damage(AT, BLOCK_BYTES)
