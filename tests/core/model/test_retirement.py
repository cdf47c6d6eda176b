"""A retired replica counts as removable only if it cannot hold a write of its own."""

from __future__ import annotations

import random

import pytest

from repl.core.model.lineage import Generation, Origin, extend
from repl.core.model.record import VolumeRecord
from repl.core.model.retirement import is_dispensable, renewed_ancestry, with_ancestor

ME, OTHER = 11, 22
#: The primary's generations at the retirement. Here an id equals its counter.
KNOWN = (7, 6, 5)


def own(counter: int, *, answered: bool = False, primary: int = ME, forced: bool = False):
    origin = Origin.DATA_LOST if forced else Origin.ALONE
    return Generation(counter, 100 + counter, primary, (ME,), answered, origin, 0)


def shared(counter: int) -> Generation:
    return Generation(counter, counter, OTHER, (ME, OTHER), True, Origin.JOINED, 0)


@pytest.mark.parametrize(
    ("lineage", "expected"),
    [
        pytest.param((), True, id="never joined"),
        pytest.param((shared(6), shared(5)), True, id="left behind"),
        pytest.param((own(7), own(6), shared(5)), True, id="alone without a write"),
        pytest.param((own(7), own(6, answered=True), shared(5)), False, id="wrote alone"),
        pytest.param((own(6, primary=OTHER), shared(5)), False, id="the mark is elsewhere"),
        pytest.param((own(7, forced=True), shared(5)), False, id="gave a generation up"),
        pytest.param((own(90), shared(5)), True, id="pruned here"),
        pytest.param((shared(4), shared(3)), False, id="pruned on the primary"),
        pytest.param((own(90),), False, id="no common past"),
    ],
)
def test_only_generations_beyond_the_primarys_can_keep_a_replica(lineage, expected) -> None:
    record = VolumeRecord(ME, 1 << 20, volume_id=int(bool(lineage)), lineage=lineage)
    assert is_dispensable(record, KNOWN) is expected


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("forks", [False, True])
def test_a_noted_ancestry_proves_only_what_the_unpruned_history_would(seed, forks):
    """With `forks`, the volume at times goes back to any earlier state, and goes on from there."""
    dice, known = random.Random(seed), None
    lineage, history, states = (shared(1),), {1}, []
    record = VolumeRecord(ME, 1 << 20, volume_id=1, lineage=(shared(41), shared(40)))
    for new_id in range(2, 400):
        states.append((lineage, history))
        if forks and new_id > 60 and dice.random() < 0.03:
            lineage, history = dice.choice(states)
        newest = Generation(lineage[0].counter + 1, new_id, OTHER, (OTHER,), True, Origin.ALONE, 0)
        lineage, history = extend(lineage, newest, ()), history | {new_id}
        ids = tuple(entry.id for entry in lineage)
        if new_id % (5 * seed + 1) == 0:
            known = renewed_ancestry(record, ids, known)
        assert set(with_ancestor(ids, known)) <= history
        assert forks or is_dispensable(record, with_ancestor(ids, known)) == (41 in history)
