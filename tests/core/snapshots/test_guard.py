"""Which blocks of a save are compared with their stored digests."""

from types import SimpleNamespace

import pytest

from repl.core.model.coverage import Coverage, spans_of
from repl.core.model.differences import Difference
from repl.core.model.read_check import ReadCounts
from repl.core.model.record import Bitmaps
from repl.core.model.snapshot_index import BACKUP, OPERATOR, Snapshot, SnapshotIndex
from repl.core.model.snapshot_jobs import Save
from repl.core.snapshots.guard import CHECKS_MAX, SaveGuard

BLOCK, SIZE_BYTES = 4096, 4 << 20


@pytest.fixture
def volume():
    maps = Bitmaps.empty(SIZE_BYTES, ())
    coverage = Coverage(maps.uncovered, maps.tabled, 7)
    coverage.track_outgoing(True)
    return SimpleNamespace(now=0.0, coverage=coverage)


def verify_state():
    return SimpleNamespace(damaged=(), reads=ReadCounts())


def checked(guard, spans, kind=OPERATOR):
    index = SnapshotIndex(snapshots=(Snapshot(1, 1, "s", kind, 0, SIZE_BYTES),))
    covers = guard.with_covers(Save(spans, []), index).covers
    return [span for each in covers for span in spans_of(each.offset, each.length, each.covered)]


@pytest.mark.parametrize(
    ("since", "is_valid"),
    [
        (lambda coverage: None, True),
        (lambda coverage: coverage.track_outgoing(True), False),
        (lambda coverage: coverage.on_repair(BLOCK, BLOCK), False),
        (lambda coverage: coverage.restart(8, is_zeroes=False), False),
    ],
    ids=["nothing", "a cut", "a repair", "digests dropped"],
)
def test_a_digest_outlives_only_the_change_that_waits_for_the_save(volume, since, is_valid):
    volume.coverage.uncovered.mark(0, BLOCK)
    volume.coverage.on_change(0, 2 * BLOCK)
    since(volume.coverage)
    assert (
        checked(SaveGuard(volume, verify_state()), [(0, 2 * BLOCK)]) == [(BLOCK, BLOCK)] * is_valid
    )


def test_the_last_digests_of_a_volume_outlive_their_change(volume):
    volume.coverage.on_change(0, SIZE_BYTES)
    guard = SaveGuard(volume, verify_state())
    assert checked(guard, [(0, BLOCK)]) == [(0, BLOCK)]


def test_beyond_the_budget_only_known_damage_and_a_backups_blocks_are_checked(volume):
    verify = verify_state()
    guard, span = SaveGuard(volume, verify), (0, 4 * BLOCK)
    assert len(checked(guard, [span] * (CHECKS_MAX + 9))) == CHECKS_MAX
    assert checked(guard, [span], BACKUP) == [span]
    verify.damaged = (Difference(3 * BLOCK, 5 * BLOCK, 2 * BLOCK),)
    assert checked(guard, [span]) == [(3 * BLOCK, BLOCK)]
    volume.now += 1
    assert checked(guard, [span]) == [span]


@pytest.mark.parametrize("reads", [ReadCounts(open_checks=1), ReadCounts(has_left_unlisted=True)])
def test_beside_the_mismatch_of_a_read_every_save_is_checked(volume, reads):
    verify = verify_state()
    guard = SaveGuard(volume, verify)
    span = (0, 4 * BLOCK)
    checked(guard, [span] * CHECKS_MAX)
    assert checked(guard, [span]) == []
    verify.reads = reads
    assert checked(guard, [span]) == [span]
