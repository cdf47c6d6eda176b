"""Open saves, to which the lane adds blocks in its run, with a real gate, keeper and area."""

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
from repl.core.snapshots.keeper import OPEN_S_MAX, Keeper
from repl.disk.delta.format import BLOCK_BYTES
from repl.node.worker.datapath.open_saves import ADDITION_BYTES_MAX, SMALL_WRITE_BYTES_MAX
from repl.node.worker.datapath.snapshot_jobs import SnapshotJobs
from tests.disk.replica.snapshots.model import AREA_ID, GROWN_BYTES, NO_LIMIT, SIZE_BYTES, Node
from tests.sim.snapshots.work import Additions, AdditionsMaker

FIRST = (0, BLOCK_BYTES)
SECOND = (2 * BLOCK_BYTES, BLOCK_BYTES)
THIRD = (100 * BLOCK_BYTES, BLOCK_BYTES)


class Thread:
    """A `PolledThread` whose call runs, and is reported, when the test says so."""

    def __init__(self):
        self.call = None
        self.result = None

    def run(self, call, *arguments, done):
        assert self.call is None
        self.call = lambda: call(*arguments)
        self.done = done

    def work(self):
        self.result = self.call()

    def report(self):
        self.call = None
        self.done(self.result, None)

    def take_signal(self):
        return False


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
            open_save=keeper.open_save,
            add_to_save=keeper.add_to_save,
            on_batch_saved=keeper.on_batch_saved,
            job_done=keeper.on_job_done,
        )
        self.disk = mock.Mock(order=Order())
        self.thread = Thread()
        threads = (self.thread, None)
        parts = node.place, node.backing, self.disk, threads, None, lambda feed: feed()
        additions = AdditionsMaker(node.backing, lambda: None)
        self.jobs = SnapshotJobs(core, *parts, self, additions=additions)
        self.jobs.area = node.area

    def expected(self, cover):
        """Return digests that no content matches."""
        return mock.Mock(damaged=lambda _data: [(cover.offset, cover.length)])

    def confirms(self, _cover, _data):
        return False

    def turn(self):
        self.keeper.start_save()
        self.jobs.carry_out(self.volume.outbox.snapshots)
        self.volume.outbox = Outbox()

    def is_saved(self, span):
        """Return whether the lane would find the block saved."""
        return self.gate._saved is not None and self.gate._saved.all_in(*span)

    def has_block(self, span):
        return self.node.area.view.look_up(1, span[0] // BLOCK_BYTES, 1) != [None]

    def lets_pass_in_the_run(self, span):
        """Let the thread work, and return whether the running lane may then write the span."""
        self.thread.work()
        self.jobs.serve_lane([])
        return self.is_saved(span)

    @property
    def open_saves(self):
        return sum(save.is_open for save, _size_bytes in self.gate._running)


@pytest.fixture
def saving():
    return Saving()


def test_a_write_passes_without_a_turn_once_its_block_is_saved(saving):
    assert saving.jobs.serve_lane([FIRST])
    assert not saving.jobs.serve_lane([])
    assert not saving.is_saved(FIRST)
    assert saving.lets_pass_in_the_run(FIRST)
    assert saving.has_block(FIRST)


def test_later_writes_join_the_open_save(saving):
    for span in (FIRST, SECOND, THIRD):
        assert saving.jobs.serve_lane([span])
    assert saving.open_saves == 1
    assert saving.lets_pass_in_the_run(THIRD)
    assert saving.is_saved(SECOND)


def test_a_batch_reaches_a_lane_that_is_not_running(saving):
    saving.jobs.serve_lane([FIRST])
    saving.thread.work()
    saving.thread.on_signal()
    assert saving.is_saved(FIRST)


def test_the_end_reports_the_last_batch_and_the_areas_state(saving):
    saving.jobs.serve_lane([FIRST])
    saving.thread.work()
    saving.thread.report()
    assert saving.is_saved(FIRST)
    assert saving.keeper.holdings == saving.node.area.holdings()
    assert not (saving.keeper.is_changing or saving.gate.is_saving)


def test_a_write_that_comes_after_the_last_batch_gets_a_new_save(saving):
    saving.jobs.serve_lane([FIRST])
    saving.thread.work()
    assert saving.jobs.serve_lane([SECOND])
    saving.thread.report()
    assert not saving.is_saved(SECOND)
    assert saving.lets_pass_in_the_run(SECOND)


def test_a_save_is_read_through_the_queue_while_that_has_a_change(saving):
    saving.disk.order.add(Claim(0, BLOCK_BYTES, True, True))
    assert not saving.jobs.serve_lane([FIRST])


def test_a_large_save_is_left_to_a_turn(saving):
    starts = range(0, ADDITION_BYTES_MAX + 1, SMALL_WRITE_BYTES_MAX)
    assert not saving.jobs.serve_lane([(at, SMALL_WRITE_BYTES_MAX) for at in starts])
    assert not saving.gate.is_saving


def test_the_save_of_a_large_write_is_left_to_a_turn(saving):
    assert not saving.jobs.serve_lane([(0, SMALL_WRITE_BYTES_MAX + BLOCK_BYTES)])
    assert not saving.gate.is_saving


def test_no_open_save_takes_the_number_that_a_waiting_change_was_given(saving):
    saving.gate.request(*SECOND, False)
    assert not saving.jobs.serve_lane([FIRST])


def test_no_save_opens_at_a_closed_gate(saving):
    saving.gate.close()
    saving.jobs.serve_lane([FIRST])
    assert not saving.gate.is_saving


def test_an_open_save_takes_no_more_once_a_cut_waits_for_it(saving):
    saving.jobs.serve_lane([FIRST])
    saving.gate.close()
    assert not saving.jobs.serve_lane([SECOND])


def test_a_write_does_not_overtake_another_job_by_joining_the_save_before_it(saving):
    saving.jobs.serve_lane([FIRST])
    saving.keeper.submit(jobs.Tidy(False, False))
    saving.turn()
    saving.jobs.serve_lane([SECOND])
    assert not saving.lets_pass_in_the_run(SECOND)


def test_an_open_save_shares_no_sync_with_an_ordinary_one(saving):
    saving.keeper.submit(jobs.Tidy(False, False))
    saving.turn()
    saving.jobs.serve_lane([FIRST])
    saving.gate.request(*SECOND, True)
    saving.turn()
    for _job in ("tidy", "open", "ordinary"):
        saving.thread.work()
        saving.thread.report()
    assert saving.has_block(FIRST) and saving.has_block(SECOND)


@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [
        ("keeper", "bytes_max", 1 << 30),
        ("keeper", "pinned_id", 1),
        ("volume", "now", OPEN_S_MAX * 2),
    ],
)
def test_a_new_save_opens_when_the_terms_change_or_time_has_passed(saving, owner, name, value):
    saving.jobs.serve_lane([FIRST])
    setattr(getattr(saving, owner), name, value)
    assert saving.jobs.serve_lane([SECOND])
    assert saving.open_saves == 2


def test_the_lane_asks_again_when_the_save_has_ended_that_it_may_have_joined(saving):
    saving.jobs.serve_lane([FIRST])
    number = saving.gate.next_number_for_lane
    saving.thread.work()
    saving.thread.report()
    assert saving.gate.passed == number


def test_no_write_passes_in_the_run_after_a_failed_sync(saving):
    saving.node.place.failing.add("sync")
    saving.jobs.serve_lane([FIRST])
    assert not saving.lets_pass_in_the_run(FIRST)


def test_a_save_that_costs_a_snapshot_takes_a_turn(saving):
    saving.keeper.bytes_max = 1
    saving.jobs.serve_lane([FIRST])
    assert not saving.lets_pass_in_the_run(FIRST)
    assert saving.thread.result.given_up


def test_a_save_of_an_unreadable_block_takes_a_turn(saving):
    saving.node.backing.preadv = mock.Mock(side_effect=OSError(5, "Input/output error"))
    saving.jobs.serve_lane([FIRST])
    assert not saving.lets_pass_in_the_run(FIRST)
    assert saving.thread.result.damaged


@pytest.mark.parametrize("flaw", ["unreadable", "contradicted"])
def test_a_flawed_block_is_not_saved_the_quick_way(saving, flaw):
    saving.node.area.quick_save = lambda: lambda _pieces: True
    saving.jobs.serve_lane([FIRST])
    if flaw == "contradicted":
        saving.volume.coverage.is_on = True
        saving.volume.coverage.track_outgoing(True)
    else:
        preadv = saving.node.backing.preadv
        failure = mock.Mock(side_effect=OSError(5, "Input/output error"))
        saving.node.backing.preadv = lambda into, at: (failure if at else preadv)(into, at)
    saving.jobs.serve_lane([SECOND])
    assert not saving.lets_pass_in_the_run(SECOND)
    assert saving.thread.result.damaged


def test_a_block_that_matches_its_digest_is_saved_the_quick_way(saving):
    quickly = mock.Mock(return_value=True)
    saving.node.area.quick_save = lambda: quickly
    saving.confirms = lambda cover, data: len(data) == cover.length
    saving.jobs.serve_lane([FIRST])
    saving.volume.coverage.is_on = True
    saving.volume.coverage.track_outgoing(True)
    saving.jobs.serve_lane([SECOND])
    assert saving.lets_pass_in_the_run(SECOND)
    quickly.assert_called_once()


def test_what_the_quick_way_refuses_is_saved_the_ordinary_way(saving):
    saving.node.area.quick_save = lambda: lambda _pieces: False
    saving.jobs.serve_lane([FIRST])
    saving.jobs.serve_lane([SECOND])
    assert saving.lets_pass_in_the_run(SECOND)
    assert saving.has_block(SECOND)


def test_a_batch_of_an_area_that_was_given_up_does_not_count_for_the_next_one(saving):
    saving.jobs.serve_lane([FIRST])
    saving.keeper._area_id += 1
    assert not saving.lets_pass_in_the_run(FIRST)


def test_a_save_of_a_short_last_block_does_not_count_once_the_volume_has_grown(saving):
    last = (SIZE_BYTES - 512, 512)
    saving.jobs.serve_lane([last])
    for bitmap in (saving.maps.changed, saving.maps.remaining):
        bitmap.resize(GROWN_BYTES, bitmap.block_shift)
    assert not saving.lets_pass_in_the_run(last)
    assert saving.has_block(last)


def test_the_watchdog_sees_each_read_of_the_backing_as_one_of_its_own(saving):
    saving.jobs.serve_lane([FIRST])
    with mock.patch.object(Additions, "running_read", side_effect=[0, 1, 2]):
        none, first, second = [saving.jobs.running() for _look in range(3)]
    assert (none, list(first.values())) == ({}, ["a read"])
    assert first.keys() != second.keys()


def test_nothing_is_stored_of_a_read_during_which_the_area_was_closed(saving):
    def read_of_another_file(_buffers, _offset):
        saving.node.area.is_void = True

    saving.node.backing.preadv = read_of_another_file
    saving.jobs.serve_lane([FIRST])
    saving.thread.work()
    assert not saving.has_block(FIRST)


def test_the_reader_and_its_doubts_stay_while_a_job_may_use_them(saving):
    with mock.patch.object(AdditionsMaker, "release_memory") as release:
        saving.jobs.serve_lane([FIRST])
        saving.jobs.release_memory()
        assert not release.called
        saving.thread.work()
        saving.thread.report()
        saving.jobs.release_memory()
        assert release.called
