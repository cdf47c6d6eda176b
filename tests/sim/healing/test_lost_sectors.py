"""A resync meets an unreadable sector that its target lacks, and that has no stored digest."""

from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest

from repl.core.model import coverage
from repl.core.verify import background
from repl.core.verify.pieces import Pieces
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.checker import blocks_in
from tests.sim.ledger import OpKind

NEXT = AT + BLOCK_BYTES


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Yield a degraded pair that takes no digests in the background."""
    with paired() as made, mock.patch.object(background, "PAUSE_S", float("inf")):
        made.scenario.run(2.0)
        made.lose_secondary()
        yield made


def write(pair: Pair, offset: int, length: int) -> None:
    (op,) = seeds.ask(pair.scenario, [(OpKind.WRITE, offset, length)], 30.0)
    assert op.acked


def test_the_source_stays_in_service_if_the_block_was_written_during_another_read(
    pair: Pair,
) -> None:
    with mock.patch.object(coverage, "WATCH_SHARED_S", float("inf")):
        pair.primary.core.verification.digests.watch()
        write(pair, AT, BLOCK_BYTES)
        pair.checker.spoil(pair.primary, AT)
        pair.secondary.start()
        pair.until(pair.world.established)
        assert pair.fetch().lost == [(AT, BLOCK_BYTES)]


def test_the_target_keeps_its_proof_if_the_block_has_changed_during_another_read(
    pair: Pair,
) -> None:
    write(pair, AT, BLOCK_BYTES)
    pair.checker.spoil(pair.primary, AT)
    with mock.patch.object(coverage, "WATCH_SHARED_S", float("inf")):
        pair.secondary.start()
        pair.secondary.core.verification.digests.watch().touched.mark(AT, BLOCK_BYTES)
        pair.until(pair.world.established)
    assert pair.checker.stored(pair.secondary, AT) == pair.checker.stored(pair.primary, AT) != b""


def test_the_source_stays_in_service_if_the_next_sector_goes_bad_during_the_check(
    pair: Pair,
) -> None:
    write(pair, AT, 2 * BLOCK_BYTES)
    pair.checker.spoil(pair.primary, AT)
    on_adopted, check = pair.checker._on_adopted, Pieces.check

    def spoil_the_next(node, block, digest) -> None:
        on_adopted(node, block, digest)
        pair.checker.spoil(pair.primary, NEXT)

    def check_both_blocks(pieces, _span, aim, then) -> None:
        check(pieces, (AT, 2 * BLOCK_BYTES), aim, then)

    with (
        mock.patch.object(pair.checker, "_on_adopted", spoil_the_next),
        mock.patch.object(Pieces, "check", check_both_blocks),
    ):
        pair.secondary.start()
        pair.until(pair.world.established)
    assert blocks_in(pair.secondary.core.damaged) == {AT, NEXT}
