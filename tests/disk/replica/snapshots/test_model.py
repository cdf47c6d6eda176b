"""Random operations on an area, with crashes among them, against a model."""

import contextlib

import pytest

from repl.core.model import snapshot_index
from repl.core.model.snapshot_index import IMAGE
from repl.disk.delta import delta
from repl.disk.delta.format import BLOCK_BYTES
from repl.disk.replica.snapshots import area, reading
from repl.disk.replica.snapshots.area import Declined
from tests.disk.replica.snapshots.model import NO_LIMIT, Node, seeds

STEPS = 80


def cut(node):
    if len(node.held) < 6:
        node.cut(node.dice.choice([snapshot_index.OPERATOR] * 5 + [IMAGE]))


def write(node):
    node.scribble(node.dice.randrange(1, 4))


def zero(node):
    node.zero(*node.random_span(node.backing.size_bytes))


def delete(node):
    if node.held:
        node.delete(node.dice.choice(node.held))


def fetch(node):
    """Fetch a new snapshot or one that is held, while other work goes on."""
    named = [each.id for each in node.index.snapshots if each.name]
    if not named or len(node.held) >= 6:
        return
    index = node.dice.randrange(len(named))
    base_id = named[index]
    fitting = [
        each
        for each in named[:index]
        if node.contents[each].size_bytes <= node.contents[base_id].size_bytes
    ]
    with contextlib.suppress(Declined):
        for job in node.receives(base_id, node.dice.choice([0, 0, *fitting[:1]])):
            node.gone.discard(job.snapshot.id)
            node.receive(job)
            node.scribble()
            node.tidy(is_fetching=True)


def roll_back(node):
    if node.held and node.area.bytes_max == NO_LIMIT:
        snapshot_id = node.dice.choice(node.held)
        content = node.contents[snapshot_id].copy()
        content.size_bytes = node.backing.size_bytes
        measured_bytes = reading.measure(node.area, snapshot_id)
        assert measured_bytes > (len(content.differing(node.backing)) - 2) * BLOCK_BYTES
        node.roll_back(snapshot_id)
        assert content.differing(node.backing) == []


def grow(node):
    if node.dice.random() < 0.3:
        node.grow()


OPERATIONS = (
    *(cut, cut, write, write, write, zero, delete, fetch, roll_back, grow),
    *(Node.tidy, Node.tidy, Node.tidy, Node.record),
)


@pytest.mark.parametrize("seed", seeds(quick=2, total=60))
def test_random_operations_keep_every_snapshot_and_change(seed, monkeypatch):
    monkeypatch.setattr(area, "STEP_BYTES", 2 * BLOCK_BYTES)
    monkeypatch.setattr(area, "MERGE_BYTES", 2 * BLOCK_BYTES)
    monkeypatch.setattr(reading, "RESTORE_BYTES", 4 * BLOCK_BYTES)
    monkeypatch.setattr(delta, "CHANGED_PAGES_MAX", 2)
    monkeypatch.setattr(snapshot_index, "OLD_BOOKMARKS_MAX", 2)
    node = Node(seed)
    dice, is_limited = node.dice, seed % 4 == 1
    node.area.bytes_max = 50 * BLOCK_BYTES if is_limited else NO_LIMIT
    node.cut()
    for _ in range(STEPS):
        operation = dice.choice(OPERATIONS)
        steps = dice.randrange(12) if dice.random() < 0.3 else NO_LIMIT
        may_lose = []
        if node.place.is_stopped_in(lambda: operation(node), steps):  # noqa: B023
            is_killed = True
            while is_killed:
                if dice.random() < 0.6:
                    node.lose_power()
                is_killed = node.place.is_stopped_in(node.reopen, dice.randrange(24))
            # The report of a snapshot that went for room may be lost with the process.
            oldest = min((node.snapshots[each].rank for each in node.held), default=(NO_LIMIT,))
            may_lose = [n for n in node.counted if is_limited and node.snapshots[n].rank < oldest]
        node.check(may_lose)
    assert is_limited or not node.given_up
    node.settle()
    assert node.area.holdings().used_bytes <= node.area.bytes_max
    node.check_whole()
    node.check_files()


@pytest.mark.parametrize("fill", [0, 1], ids=["zeroes", "data"])
def test_a_step_of_a_merge_is_short(fill, monkeypatch):
    monkeypatch.setattr(area, "MERGE_BYTES", 8 * BLOCK_BYTES)
    node = Node()
    node.write(0, bytes([fill]) * 80 * BLOCK_BYTES)
    node.cut()
    node.cut()
    for first in range(0, 80, 4):
        node.fill(first, 4)
    node.delete(2)
    older = node.area.view.deltas[node.index.chain(1)[0]]
    node.tidy()
    assert older.count_from(0) == 8
    node.settle()
    node.check_whole()
