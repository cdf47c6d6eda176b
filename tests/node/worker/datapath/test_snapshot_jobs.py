"""Saves that the area's thread reads itself, and those that begin and end in a run of the lane."""

from types import SimpleNamespace
from unittest import mock

import pytest

from nbdserver.disk.order import Claim, Order
from repl.core.model import snapshot_jobs as jobs
from repl.core.model.coverage import Coverage
from repl.core.model.gate import Gate
from repl.core.model.outbox import Outbox
from repl.core.model.record import Bitmaps
from repl.core.snapshots.guard import SaveGuard
from repl.core.snapshots.keeper import Keeper
from repl.disk.delta.format import BLOCK_BYTES
from repl.disk.replica.snapshots import area as areas
from repl.disk.replica.snapshots.old_blocks import GROUP_BYTES
from repl.node.worker.datapath.snapshot_jobs import SnapshotJobs
from tests.disk.replica.snapshots.model import AREA_ID, GROWN_BYTES, NO_LIMIT, SIZE_BYTES, Node
from tests.sim.snapshots.work import OldBlocks

FIRST = (0, BLOCK_BYTES)
SECOND = (2 * BLOCK_BYTES, BLOCK_BYTES)
THIRD = (100 * BLOCK_BYTES, BLOCK_BYTES)


class Thread:
    """A `PolledThread` whose call runs when the test says so."""

    def __init__(self):
        self.call = None
        self.result = None

    def run(self, call, *arguments, done):
        assert self.call is None
        self.call = lambda: call(*arguments)
        self.done = done

    def work(self):
        self.result = self.call()

    def next_result(self):
        return self.result

    def drop_result(self):
        self.call = self.result = None


class Saving:
    """A real gate, keeper and area with one snapshot, and the jobs between them."""

    def __init__(self):
        node = self.node = Node()
        node.cut()
        maps = self.maps = Bitmaps.empty(SIZE_BYTES, ())
        self.gate = Gate(maps.changed, maps.remaining)
        self.gate.open(tracks=True, saves=True)
        volume = self.volume = mock.Mock(now=0.0, gate=self.gate, outbox=Outbox())
        volume.record.snapshots_id = AREA_ID
        volume.coverage = Coverage(maps.uncovered, maps.tabled, 0)
        keeper = self.keeper = Keeper(volume, mock.Mock(), SaveGuard(volume, mock.Mock()))
        keeper.bytes_max = NO_LIMIT
        keeper.holdings = node.area.holdings()
        core = SimpleNamespace(
            save_between_turns=keeper.save_between_turns,
            end_between_turns=keeper.end_between_turns,
        )
        self.disk = mock.Mock(order=Order())
        self.thread = Thread()
        self.old_blocks = OldBlocks(node.backing)
        parts = node.place, node.backing, self.disk, (self.thread, None), None, None
        self.jobs = SnapshotJobs(core, *parts, old_blocks=self.old_blocks)
        self.jobs.area = node.area

    def turn(self):
        self.keeper.start_save()
        self.jobs.carry_out(self.volume.outbox.snapshots)
        self.volume.outbox = Outbox()

    def is_saved(self, span):
        """Return whether a write would pass the gate. If not, that asks for its save."""
        return not self.gate.request(*span, False)

    def has_block(self, span):
        return self.node.area.view.look_up(1, span[0] // BLOCK_BYTES, 1) != [None]

    def ends_in_the_run(self):
        self.thread.work()
        has_ended = self.jobs.serve_lane([])
        assert has_ended == bool(self.gate.passed)
        return has_ended


@pytest.fixture
def saving():
    return Saving()


def test_a_save_begins_and_ends_without_a_turn(saving):
    assert saving.jobs.serve_lane([FIRST])
    assert not saving.jobs.serve_lane([])
    assert saving.ends_in_the_run()
    assert saving.has_block(FIRST) and saving.is_saved(FIRST)
    assert saving.keeper.holdings == saving.node.area.holdings(looks=False)
    assert not saving.keeper.is_changing


def test_the_writes_that_come_during_a_save_share_the_next_one(saving):
    for span in (FIRST, SECOND, THIRD):
        assert saving.jobs.serve_lane([span])
    assert saving.ends_in_the_run()
    assert not saving.has_block(SECOND)
    assert saving.ends_in_the_run()
    assert saving.gate.passed == 2
    assert saving.is_saved(SECOND) and saving.is_saved(THIRD)


def test_a_save_is_read_through_the_queue_while_that_has_a_change(saving):
    saving.disk.order.add(Claim(0, BLOCK_BYTES, True, True))
    assert not saving.jobs.serve_lane([FIRST])
    assert not saving.is_saved(FIRST)
    saving.turn()
    assert saving.disk.read.called and saving.thread.call is None


def test_a_large_save_is_left_to_a_turn(saving):
    assert not saving.jobs.serve_lane([(0, GROUP_BYTES), THIRD])
    assert not saving.gate.is_wanted


def test_a_save_for_which_python_waits_ends_in_a_turn(saving):
    saving.gate.after(saving.gate.request(*FIRST, False), mock.Mock())
    saving.turn()
    assert not saving.ends_in_the_run()


def test_a_save_for_which_a_cut_waits_ends_in_a_turn(saving):
    saving.jobs.serve_lane([FIRST])
    saving.gate.close()
    assert not saving.ends_in_the_run()


def test_a_save_that_fails_ends_in_a_turn(saving):
    saving.node.place.failing.add("sync")
    saving.jobs.serve_lane([FIRST])
    assert not saving.ends_in_the_run()


def test_a_save_that_costs_a_snapshot_ends_in_a_turn(saving):
    saving.keeper.bytes_max = 1
    saving.jobs.serve_lane([FIRST])
    assert not saving.ends_in_the_run()


def test_a_save_of_an_unreadable_block_ends_in_a_turn(saving):
    saving.node.backing.preadv = mock.Mock(side_effect=OSError(5, "Input/output error"))
    saving.jobs.serve_lane([FIRST])
    assert not saving.ends_in_the_run()
    assert saving.thread.result.damaged


def test_a_step_of_a_long_zeroing_does_not_end_its_save(saving, monkeypatch):
    monkeypatch.setattr(areas, "STEP_BYTES", BLOCK_BYTES)
    saving.gate.request(0, 3 * BLOCK_BYTES, True)
    saving.turn()
    assert not saving.ends_in_the_run()


def test_another_job_does_not_pass_for_the_save_behind_it(saving):
    saving.keeper.submit(jobs.Tidy(False, False))
    saving.turn()
    saving.jobs.serve_lane([FIRST])
    assert not saving.ends_in_the_run()


def test_a_save_of_a_short_last_block_does_not_count_once_the_volume_has_grown(saving):
    last = (SIZE_BYTES - 512, 512)
    saving.jobs.serve_lane([last])
    for bitmap in (saving.maps.changed, saving.maps.remaining):
        bitmap.resize(GROWN_BYTES, bitmap.block_shift)
    assert saving.ends_in_the_run()
    assert not saving.is_saved(last)


def test_the_watchdog_sees_the_read_of_the_backing_but_not_the_sync_of_the_area(saving):
    seen = []
    read = saving.old_blocks.read

    def watched_read(spans):
        seen.append(list(saving.jobs.running().values()))
        return read(spans)

    saving.old_blocks.read = watched_read
    saving.node.place.step = lambda: seen.append(list(saving.jobs.running().values()))
    saving.jobs.serve_lane([FIRST])
    saving.thread.work()
    assert seen[0] == ["a read"] and seen[1:] and not any(seen[1:])


def test_nothing_is_stored_of_a_read_during_which_the_area_was_closed(saving):
    def read_of_another_file(_spans):
        saving.node.area.is_void = True
        return [(0, b"?" * BLOCK_BYTES)], []

    saving.old_blocks.read = read_of_another_file
    saving.jobs.serve_lane([FIRST])
    saving.thread.work()
    assert not saving.has_block(FIRST)


def test_the_reader_keeps_its_memory_while_the_thread_has_a_job(saving):
    saving.old_blocks.close = mock.Mock()
    saving.jobs.serve_lane([FIRST])
    saving.jobs.release_memory()
    assert not saving.old_blocks.close.called
    assert saving.ends_in_the_run()
    saving.jobs.release_memory()
    assert saving.old_blocks.close.called
