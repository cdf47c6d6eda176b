"""What a restore writes although it reads equal, because another replica may differ there."""

from unittest import mock

import pytest

from repl.backup.restoring import apply
from repl.backup.restoring.apply import RestorePlan
from repl.backup.store.store import no_progress
from repl.backup.taking.create import create
from tests.backup.scene import CHUNK_BYTES, Image


@pytest.mark.parametrize(
    ("held", "present", "wanted", "trimmed"),
    [
        (None, "a...b.", "a..cb.", [(1, 2), (3, 1), (5, 1)]),
        (None, "ab", "a.", []),
        ("ab..c.", "ab..c.", "ab..d.", []),
        ("ab..c.", "a...c.", "a...c.", [(1, 1)]),
    ],
    ids=["each hole", "no hole", "a standby's unchanged holes", "a standby's former data"],
)
def test_a_restore_trims_the_holes_that_may_be_damage(
    store, monkeypatch, held, present, wanted, trimmed
):
    monkeypatch.setattr(apply, "TRIM_BYTES_MAX", 2 * CHUNK_BYTES)
    base = held and create(store, Image(held)).manifest
    backup = create(store, Image(wanted)).manifest
    # Damage is in no change map.
    plan = RestorePlan(store, backup, Image(present, hides=range(len(present))), base)
    assert list(plan.trusted_holes()) == [(at * CHUNK_BYTES, n * CHUNK_BYTES) for at, n in trimmed]


def test_a_restore_writes_a_chunk_whose_hole_is_healed_meanwhile(store, monkeypatch):
    backup = create(store, Image("ab")).manifest
    healed = Image("ab")
    monkeypatch.setattr(healed, "data", lambda: [(0, CHUNK_BYTES + 512)])
    assert list(map(bool, RestorePlan(store, backup, healed, None).needs)) == [False, True]


def test_a_standby_keeps_the_hole_of_a_chunk_that_the_store_has_under_two_names(store, monkeypatch):
    base = create(store, Image("ab")).manifest
    monkeypatch.setattr(store, "condemned", lambda: set(store.page(base.page(0))[:2]))
    backup = create(store, Image("ab")).manifest
    damaged = Image("ab")
    monkeypatch.setattr(damaged, "data", lambda: [(0, CHUNK_BYTES + 512)])
    assert not list(RestorePlan(store, backup, damaged, base).trusted_holes())


def rewrites(plan, image):
    writer = mock.Mock()
    plan.rewrite_unchecked(image, writer, no_progress)
    return [(name, args[0] // CHUNK_BYTES) for name, args, _ in writer.method_calls if args]


def test_a_restore_rewrites_only_the_equal_data_that_has_no_digest(store):
    backup = create(store, Image("abc.")).manifest
    present = Image("abd.")
    plan = RestorePlan(store, backup, present, None, unchecked=[(CHUNK_BYTES, 3 * CHUNK_BYTES)])
    assert rewrites(plan, present) == [("rewrite", 1)]


def test_a_restore_fetches_an_unchecked_chunk_that_is_healed_after_the_comparison(store):
    backup = create(store, Image("ab")).manifest
    plan = RestorePlan(store, backup, Image("ab"), None, unchecked=[(0, 2 * CHUNK_BYTES)])
    assert rewrites(plan, Image("ac")) == [("rewrite", 0), ("send", 1)]


def test_a_restore_trims_stored_zeroes_that_have_no_digest(store, monkeypatch):
    backup = create(store, Image("a.b.")).manifest
    present = Image("a...")
    monkeypatch.setattr(present, "data", lambda: [(0, 4 * CHUNK_BYTES)])
    plan = RestorePlan(store, backup, present, None, unchecked=[(0, 3 * CHUNK_BYTES)])
    assert [offset // CHUNK_BYTES for offset, _ in plan.unchecked_zeroes()] == [1, 2]
