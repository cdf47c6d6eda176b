"""End the process, or cut the power, at every file operation of every job."""

import itertools

import pytest

from repl.core.model import snapshot_index
from repl.core.model.snapshot_index import BACKUP, IMAGE
from repl.disk.delta import delta
from repl.disk.delta.format import BLOCK_BYTES, SECTOR_BYTES
from repl.disk.replica.snapshots import area
from tests.disk.replica.snapshots.model import RUN_BLOCKS, RUNS, Node, node_with, seeds


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(area, "STEP_BYTES", 2 * BLOCK_BYTES)
    monkeypatch.setattr(area, "MERGE_BYTES", 2 * BLOCK_BYTES)
    monkeypatch.setattr(delta, "CHANGED_PAGES_MAX", 2)
    monkeypatch.setattr(snapshot_index, "OLD_BOOKMARKS_MAX", 1)


# Each case takes a node with the snapshots 1 to 3, and returns the work that is interrupted.


def cut(node):
    return lambda: (node.cut(), node.scribble())


def cut_an_image(node):
    return lambda: (node.cut(IMAGE), node.scribble())


def save(node):
    node.cut()
    return lambda: node.scribble(4)


def save_for_a_zeroing(node):
    return lambda: node.zero(512, node.backing.size_bytes - 512)


def checkpoint(node):
    node.settle()
    node.fill(2, 4)
    node.fill(RUNS[3], 3)
    return node.settle


def delete_the_oldest(node):
    return lambda: node.delete(1)


def merge(node):
    node.settle()
    return lambda: (node.delete(2), node.settle())


def merge_the_live_delta(node):
    node.settle()
    return lambda: (node.delete(3), node.tidy(), node.scribble(), node.settle(), node.scribble())


def forget_a_bookmark(node):
    node.cut()
    node.fetch(2)
    node.delete(2, 3)
    return node.settle


def fetch(node):
    receives = node.receives(2)
    return lambda: [node.receive(job) for job in receives]


def fetch_again(node):
    receives = node.receives(3, 2)
    return lambda: [node.receive(job) for job in receives]


def give_up_at_the_limit(node):
    node.area.bytes_max = node.area.holdings().used_bytes
    return lambda: node.fill(2, 4)


def give_back_allocated_space(node):
    for each in node.area.view.deltas.values():
        each.checkpoint()


def give_up_on_a_full_filesystem(node):
    give_back_allocated_space(node)
    node.place.size_bytes -= node.place.room_bytes() - BLOCK_BYTES
    node.place.hides_end = node.place.writes_partly = True
    return lambda: [node.fill(first, RUN_BLOCKS) for first in RUNS[:2]]


def give_up_without_room_for_the_index(node):
    give_back_allocated_space(node)
    node.place.size_bytes -= node.place.room_bytes()
    return lambda: node.fill(2, 4)


def grow(node):
    return lambda: (node.grow(), node.scribble(2), node.cut(), node.scribble(2))


CASES = (
    *(cut, cut_an_image, save, save_for_a_zeroing, checkpoint, delete_the_oldest, merge),
    *(merge_the_live_delta, forget_a_bookmark, fetch, fetch_again, give_up_at_the_limit),
    *(give_up_on_a_full_filesystem, give_up_without_room_for_the_index, grow),
)


def interrupted(case, seed):
    """Yield a node for each step of the work, stopped there, and what the whole work gives up."""
    whole = node_with(3, seed)
    case(whole)()
    whole.check()
    may_lose = {each for each, _damage in whole.given_up}
    assert bool(may_lose) == case.__name__.startswith("give_up")
    for steps in itertools.count():
        node = node_with(3, seed)
        is_stopped = node.place.is_stopped_in(case(node), steps)
        node.dice.seed(seed * 1000 + steps)
        yield node, may_lose
        if not is_stopped:
            assert steps > 1
            return


def go_on(node, may_lose):
    """Check a node that has been reopened, and that it is fit for further work."""
    node.place.size_bytes = node.area.bytes_max = 1 << 40
    node.scribble(2)
    node.check(may_lose)
    node.check_files()


@pytest.mark.parametrize("seed", seeds(quick=1, total=5))
@pytest.mark.parametrize("case", CASES)
def test_a_power_cut_at_any_step_loses_nothing_that_counted(case, seed):
    for node, may_lose in interrupted(case, seed):
        node.lose_power()
        node.reopen()
        go_on(node, may_lose)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("case", CASES)
def test_the_successor_of_a_killed_process_trusts_only_what_is_durable(case, seed):
    for node, may_lose in interrupted(case, seed):
        node.reopen()
        go_on(node, may_lose)
        node.lose_power()
        node.reopen()
        node.check(may_lose)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_power_cut_at_any_step_of_the_recovery_loses_nothing(case):
    for steps in itertools.count():
        stops = 0
        for node, may_lose in interrupted(case, steps):
            node.lose_power()
            stops += node.place.is_stopped_in(node.reopen, steps)
            node.lose_power()
            node.reopen()
            go_on(node, may_lose)
        if not stops:
            return


@pytest.mark.slow
def test_the_files_of_a_cut_are_durable_before_the_index_names_them():
    for seed in range(24):
        for steps in itertools.count():
            node = Node(seed * 1000 + steps)
            node.cut()
            node.fill(0)
            is_stopped = node.place.is_stopped_in(node.cut, steps)
            node.lose_power()
            node.reopen()
            node.check()
            if not is_stopped:
                break


@pytest.mark.parametrize("is_followed", [False, True])
def test_the_snapshot_of_a_backup_is_dropped_or_whole_after_a_power_cut(is_followed, monkeypatch):
    monkeypatch.setattr(area, "STEP_BYTES", 1 << 30)
    monkeypatch.setattr(delta, "CHANGED_PAGES_MAX", 1024)
    for seed in range(6):
        node = Node(seed)
        fleeting = node.cut(BACKUP)
        node.scribble(4)
        lasting = [node.cut()] if is_followed else []
        node.lose_power()
        node.reopen()
        assert node.held == ([fleeting, *lasting] if lasting else [])
        assert not node.given_up
        node.counted &= set(node.held)
        node.cut()
        go_on(node, ())


def test_a_delta_that_makes_room_for_the_index_never_returns_shorter(monkeypatch):
    monkeypatch.setattr(delta, "DISCARD_BYTES", SECTOR_BYTES + BLOCK_BYTES)
    for seed in range(4):
        for steps in itertools.count():
            node = Node(seed * 1000 + steps)
            node.cut()
            node.fill(0)
            is_stopped = node.place.is_stopped_in(give_up_without_room_for_the_index(node), steps)
            node.lose_power()
            node.place.size_bytes = 1 << 40
            node.reopen()
            node.check(may_lose=[1])
            if not is_stopped:
                break


@pytest.mark.parametrize("seed", range(3))
def test_the_first_cut_counts_only_with_the_volume_record(seed):
    for steps in itertools.count():
        node = Node(seed * 1000 + steps)
        is_stopped = node.place.is_stopped_in(node.cut, steps)
        node.lose_power()
        node.reopen()
        assert node.held == ([] if is_stopped else [1])
        node.cut()
        go_on(node, ())
        if not is_stopped:
            return


def test_a_cut_that_the_record_lacks_is_undone_at_any_step():
    for steps in itertools.count():
        node = node_with(2, steps)
        recorded, changed = node.recorded, node.changed.copy()
        node.counted.remove(node.cut())
        node.recorded, node.changed = recorded, changed
        is_stopped = node.place.is_stopped_in(node.reopen, steps)
        node.lose_power()
        node.reopen()
        assert node.held == [1, 2]
        node.scribble(2)
        node.cut()
        go_on(node, ())
        if not is_stopped:
            return


@pytest.mark.parametrize("seed", range(4))
def test_no_file_goes_for_an_index_that_a_killed_process_left_unsynced(seed):
    for steps in itertools.count():
        node = node_with(1, seed)
        node.cut()
        node.delete(2)
        is_stopped = node.place.is_stopped_in(node.tidy, steps)
        node.reopen()
        node.dice.seed(seed * 1000 + steps)
        node.lose_power()
        node.reopen()
        node.check()
        if not is_stopped:
            return
