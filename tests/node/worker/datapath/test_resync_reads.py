"""Chunks of a resync: cached ones are read inside the turn, and never what a lost write left."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from nbdserver.linux.writeback import LostWrites
from repl.core.model.coverage import Coverage
from repl.core.model.differences import Span
from repl.core.model.record import Bitmaps
from repl.disk.delta.files import DiskFolder
from repl.disk.replica.backing import Backing
from repl.disk.replica.digests import DigestFile
from repl.link.framed_socket import Owner
from repl.node.worker.datapath.resync_reads import ResyncReader
from tests.disk.replica.test_digests import store
from tests.support.held_disk import HeldThreads, held_queue

KIB = 1 << 10
SIZE_BYTES = 1 << 20
DATA_END = 512 * KIB


class Core:
    """Notes what was read of the volume, and the bytes if they are to be sent."""

    def __init__(self) -> None:
        self.maps = Bitmaps.empty(SIZE_BYTES, ("beta",))
        self.coverage = Coverage(self.maps.uncovered, self.maps.tabled, 0)
        self.damaged: dict[int, list[Span]] = {}
        self.holes: dict[int, int] = {}
        self.sent: dict[int, bytes] = {}
        #: Who owns the bytes that were sent: to be retained while a socket still needs them.
        self.owners: list[Owner] = []
        self.payloads: list[bytearray | memoryview] = []
        #: Chunks that a write made stale meanwhile.
        self.stale: set[int] = set()
        self.copier: ResyncReader

    def has_damage(self, offset: int, length: int) -> bool:
        return False

    def chunk_damaged(self, peer: str, number: int, data: bytes, spans: list[Span]) -> None:
        self.damaged[number] = spans

    def chunk_read(self, peer: str, number: int, hole_end: int, digests: bytes | None) -> None:
        assert peer == "beta" and digests is None
        if hole_end:
            self.holes[number] = hole_end
        elif number not in self.stale:
            self.payloads.append(self.copier.take(number, self.owners))
            self.sent[number] = bytes(self.payloads[-1])


class Bench:
    """A copier of a file whose first half is data, and all around it."""

    def __init__(self, path: Path) -> None:
        self.data = os.urandom(DATA_END)
        path.write_bytes(self.data)
        os.truncate(path, SIZE_BYTES)
        self.backing = Backing.open(str(path), "r0")
        self.core, self.threads = Core(), HeldThreads()
        self.failures: list[str] = []
        self.queue = held_queue(self.backing, self.threads, in_turn=self.turn)
        self.digests = DigestFile(DiskFolder(str(path.parent)), "digests")
        self.copier = ResyncReader(
            self.core, self.backing, self.queue, self.failures.append, self.digests.expected
        )
        self.core.copier = self.copier

    def turn(self, feed: Callable[[], None]) -> None:
        feed()
        self.copier.turn_ended()

    def read(self, number: int, offset: int, length: int = 64 * KIB) -> None:
        """Have one chunk read, in a turn of its own."""
        self.turn(lambda: self.copier.read([(number, offset, length, False, "beta")]))


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    bench = Bench(tmp_path / "r0.img")
    yield bench
    bench.backing.close()


def test_where_data_was_found_cached_chunks_are_read_inside_the_turn(bench: Bench) -> None:
    bench.read(1, 0)
    assert not bench.core.sent and bench.threads.work() == 1
    bench.read(2, 64 * KIB)
    assert not bench.threads.work()
    assert bench.core.sent == {1: bench.data[: 64 * KIB], 2: bench.data[64 * KIB : 128 * KIB]}


@pytest.mark.parametrize("offset", [68 * KIB, DATA_END - 4 * KIB], ids=["data", "new hole"])
def test_chunk_that_contradicts_its_digests_is_not_sent(
    bench: Bench, tmp_path: Path, offset: int
) -> None:
    bench.core.coverage.restart(7, is_zeroes=False)
    store(bench.digests, bench.core.coverage, 0, bench.data + bytes(SIZE_BYTES - DATA_END))
    with (tmp_path / "r0.img").open("r+b", buffering=0) as image:
        if offset + 4 * KIB == DATA_END:
            image.truncate(offset)
            image.truncate(SIZE_BYTES)
        else:
            os.pwrite(image.fileno(), b"rotten", offset)
    for number, start in enumerate((0, offset)):
        bench.read(number, start)
        bench.threads.work()
    assert (list(bench.core.sent), bench.core.holes) == ([0], {})
    assert bench.core.damaged == {1: [(offset, 4 * KIB)]}


def test_chunk_that_is_not_cached_is_left_to_a_thread(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench.read(1, 0)
    bench.threads.work()
    monkeypatch.setattr(Backing, "preadv_cached", lambda *_: False)
    bench.read(2, 64 * KIB)
    assert 2 not in bench.core.sent and bench.threads.work() == 1
    assert bench.core.sent[2] == bench.data[64 * KIB : 128 * KIB]


def test_chunk_waits_for_a_write_that_was_queued_before_it(bench: Bench) -> None:
    bench.read(1, 0)
    bench.threads.work()
    bench.queue.write(64 * KIB, 3, [b"new"], lambda _io: None, None)
    bench.read(2, 64 * KIB)
    assert 2 not in bench.core.sent and len(bench.threads.calls) == 1
    bench.threads.work()
    assert bench.core.sent[2].startswith(b"new")


def test_chunk_behind_the_known_data_is_looked_for_holes(bench: Bench) -> None:
    bench.read(1, 0)
    bench.threads.work()
    bench.read(2, DATA_END)
    assert bench.threads.work() == 1
    assert bench.core.holes == {2: SIZE_BYTES}


def test_new_hole_is_told_as_one_and_not_sent_as_zeroes(bench: Bench) -> None:
    bench.read(1, 0)
    bench.threads.work()
    bench.backing.punch(128 * KIB, 128 * KIB)
    bench.copier.forget_holes()
    bench.read(2, 128 * KIB)
    assert bench.threads.work() == 1
    assert bench.core.holes == {2: 256 * KIB}


def test_nothing_is_sent_that_a_lost_write_may_have_left(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench.read(1, 0)
    bench.threads.work()
    monkeypatch.setattr(LostWrites, "look", lambda _self: True)
    bench.read(2, 64 * KIB)
    assert 2 not in bench.core.sent and not bench.threads.work()
    (failure,) = bench.failures
    assert bench.backing.path in failure


def test_buffers_come_back_from_chunks_that_are_not_sent(bench: Bench) -> None:
    bench.read(1, 0)
    bench.threads.work()
    bench.core.stale.update(range(2, 1000))
    for number in range(2, 1000):
        bench.read(number, 64 * KIB)
        assert not bench.threads.work(), "the pool has no buffer left"


def test_bytes_that_wait_for_the_socket_are_not_overwritten(bench: Bench) -> None:
    bench.read(1, 0)
    bench.threads.work()

    def read_and_queue() -> None:
        bench.copier.read([(2, 64 * KIB, 64 * KIB, False, "beta")])
        for owner in bench.core.owners:
            owner.retain()

    bench.turn(read_and_queue)
    waiting = bench.core.payloads[-1]
    bench.read(3, 128 * KIB)
    assert len(bench.core.sent) == 3
    assert bytes(waiting) == bench.data[64 * KIB : 128 * KIB]


@pytest.mark.parametrize("found_as", ["hole", "data", "cached"])
def test_zeroes_of_a_backing_that_was_cut_short_are_not_sent(bench: Bench, found_as: str) -> None:
    """The peer has the only copy of what was there."""
    if found_as == "cached":
        bench.read(1, 0)
        bench.threads.work()
    os.truncate(bench.backing.path, 0)
    bench.backing.pwrite(b"x" * 4 * KIB, DATA_END if found_as == "hole" else 60 * KIB)
    if found_as == "cached":
        Path(bench.backing.path).read_bytes()
    bench.read(2, 0)
    bench.threads.work()
    assert 2 not in bench.core.sent and not bench.core.holes
    (failure,) = bench.failures
    assert bench.backing.path in failure
