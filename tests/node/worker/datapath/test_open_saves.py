"""The native `Additions` of an open save, on a real backing."""

import errno
import os
import random
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from repl.disk.delta.format import BLOCK_BYTES
from repl.disk.replica.backing import Backing
from repl.node.worker.datapath import open_saves
from repl.node.worker.datapath.open_saves import ADDITION_BYTES_MAX, NativeAdditions

BLOCKS = 600
CONTENT = random.Random(1).randbytes(BLOCKS * BLOCK_BYTES + 512)
SCATTERED = [(3 * number * BLOCK_BYTES, BLOCK_BYTES) for number in range(40)]
FIRST = SCATTERED[:1]
SECOND = SCATTERED[1:2]


@pytest.fixture
def backing(tmp_path):
    path = tmp_path / "backing"
    path.write_bytes(CONTENT)
    opened = Backing.open(str(path), "r0")
    opened.limit_to(len(CONTENT))
    opened.use_direct_io()
    yield opened
    opened.close()


@pytest.fixture
def thread():
    wake_fd = os.eventfd(0, os.EFD_NONBLOCK)
    yield SimpleNamespace(wake_fd=wake_fd, flag=memoryview(bytearray(1)))
    os.close(wake_fd)


@pytest.fixture
def maker(backing, thread, monkeypatch):
    monkeypatch.setattr(open_saves, "LINGER_S", 0.0)
    return NativeAdditions(backing, thread)


def pieces_of(spans):
    return [(at // BLOCK_BYTES, CONTENT[at : at + length]) for at, length in spans]


@pytest.mark.parametrize("spans", [SECOND, SCATTERED[::-1], [(BLOCK_BYTES, ADDITION_BYTES_MAX)]])
def test_each_block_comes_from_its_own_place(maker, spans):
    additions = maker.make()
    assert additions.add(spans, ())
    assert additions.take([]) == (spans, pieces_of(spans), [], [])


def test_a_batch_has_whole_additions_and_their_covers(maker):
    additions = maker.make()
    additions.add(FIRST, ("a",))
    additions.add(SCATTERED, ("b", "c"))
    additions.add(SCATTERED[::-1], ("d",))
    batches = [additions.take([]), additions.take([])]
    assert [(blocks, covers) for blocks, _pieces, _failed, covers in batches] == [
        (FIRST + SCATTERED, ["a", "b", "c"]),
        (SCATTERED[::-1], ["d"]),
    ]


@pytest.mark.parametrize(
    "spans",
    [[], [(0, 0)], [(512, BLOCK_BYTES)], [(0, 512)], [(0, ADDITION_BYTES_MAX), *SECOND]],
    ids=str,
)
def test_only_a_few_whole_blocks_are_taken(maker, spans):
    additions = maker.make()
    assert not additions.add(spans, ())
    assert additions.take([]) is None


def test_a_full_queue_refuses_an_addition_and_loses_none(maker):
    additions = maker.make()
    added = sum(additions.add(SCATTERED, ()) for _ in range(100))
    assert 0 < added < 100
    assert len(list(iter(lambda: additions.take([]), None))) == added


def test_what_was_added_before_the_close_is_still_read(maker):
    additions = maker.make()
    additions.add(FIRST, ())
    additions.close()
    assert not additions.add(SECOND, ())
    assert additions.take([])[0] == FIRST
    assert additions.take([]) is None


def test_nothing_is_added_after_the_thread_has_waited_in_vain(maker):
    additions = maker.make()
    assert additions.take([]) is None
    assert not additions.add(FIRST, ())


def test_an_addition_wakes_the_waiting_thread(maker, monkeypatch):
    monkeypatch.setattr(open_saves, "LINGER_S", 3600.0)
    additions = maker.make()
    batches = []
    waiter = threading.Thread(target=lambda: batches.extend(iter(lambda: additions.take([]), None)))
    waiter.start()
    additions.add(FIRST, ())
    additions.close()
    waiter.join()
    assert [batch[0] for batch in batches] == [FIRST]


def test_only_the_blocks_that_the_thread_names_are_reported(maker, thread):
    additions = maker.make()
    additions.add(FIRST, ())
    additions.take([])
    assert (additions.take_saved(), thread.flag[0]) == ([], 0)
    additions.take(FIRST)
    assert (thread.flag[0], os.eventfd_read(thread.wake_fd)) == (1, 1)
    assert (additions.take_saved(), additions.take_saved()) == (FIRST, [])


def test_a_short_last_block_is_left_to_a_careful_read(maker):
    last = (BLOCKS * BLOCK_BYTES, BLOCK_BYTES)
    additions = maker.make()
    additions.add([*FIRST, last, *SECOND], ())
    assert additions.take([])[1:3] == (pieces_of(FIRST + SECOND), [last])


def test_the_zeroes_of_a_backing_that_was_cut_short_are_no_old_blocks(maker, backing):
    additions = maker.make()
    os.truncate(backing.path, 0)
    os.truncate(backing.path, len(CONTENT))
    additions.add(FIRST, ())
    assert additions.take([])[1:3] == ([], FIRST)


def test_nothing_is_read_of_a_backing_that_has_lost_a_write(maker, backing):
    backing.lost.found = True
    additions = maker.make()
    additions.add(FIRST, ())
    assert additions.take([])[1:3] == ([], FIRST)


def test_the_checks_follow_a_backing_that_has_grown(maker, backing):
    maker.make()
    os.truncate(backing.path, 2 * len(CONTENT))
    backing.resize(2 * len(CONTENT))
    additions = maker.make()
    os.truncate(backing.path, len(CONTENT) + BLOCK_BYTES)
    additions.add(FIRST, ())
    assert additions.take([])[1:3] == ([], FIRST)


def test_a_doubt_of_one_save_holds_for_the_one_that_waits_behind_it(maker, backing):
    backing.lost.found = True
    first = maker.make()
    backing.lost.found = False
    second = maker.make()
    for additions in (first, second):
        additions.add(FIRST, ())
        assert additions.take([])[1:3] == ([], FIRST)


def test_the_backing_is_not_opened_again_because_that_may_hang(maker, backing):
    def descriptors():
        paths = [os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
        return paths.count(os.path.realpath(backing.path))

    before = descriptors()
    assert maker.make() is not None
    assert descriptors() == before


def test_no_save_opens_in_a_shortage(maker):
    refusal = OSError(errno.EMFILE, "Too many open files")
    with mock.patch.object(open_saves._native, "BlockReader", side_effect=refusal):
        assert maker.make() is None


def test_the_ring_goes_with_the_last_save_that_uses_it(maker):
    before = set(os.listdir("/proc/self/fd"))
    additions = maker.make()
    maker.release_memory()
    additions.add(FIRST, ())
    assert additions.take([])[1] == pieces_of(FIRST)
    del additions
    assert set(os.listdir("/proc/self/fd")) <= before
