"""Digests are what the protocol says; frames are reported in their order, or not at all."""

from __future__ import annotations

import contextlib
import errno
import os
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nbdserver.disk.cached_writes import CachedWrites
from repl.core.model.coverage import Coverage
from repl.core.model.outbox import ApplyJob
from repl.core.model.record import Bitmaps, VolumeRecord
from repl.core.wire import DIGEST_BYTES, Type
from repl.disk.replica.backing import Backing
from repl.node.worker.datapath import peer_writes
from repl.node.worker.datapath.peer_writes import Applier, digests_of
from tests.support.held_disk import HeldThreads, held_queue

BLOCK = 512


@given(
    st.lists(st.sampled_from([bytes(BLOCK), b"x" * BLOCK, bytes(BLOCK - 1) + b"y"]), max_size=6),
    st.binary(max_size=BLOCK - 1),
)
def test_every_block_has_its_own_blake2b_digest(blocks: list[bytes], tail: bytes) -> None:
    pieces = [*blocks, *([tail] if tail else [])]
    expected = b"".join(blake2b(piece, digest_size=DIGEST_BYTES).digest() for piece in pieces)
    assert digests_of(bytearray(b"".join(pieces)), BLOCK) == expected


class Core:
    """What the applier tells the volume."""

    def __init__(self) -> None:
        self.maps = Bitmaps.empty(1 << 20, ("beta",))
        self.record = VolumeRecord(node_id=1, size_bytes=1 << 20)
        self.coverage = Coverage(self.maps.uncovered, self.maps.tabled, 0)
        self.different: list[bytes] = []
        self.notes: list[str] = []
        self.applied_seqs: list[int] = []
        self.rewritten: list[tuple[int, int]] = []
        self.full = ""

    def applied(self, _peer: str, seq: int) -> None:
        self.applied_seqs.append(seq)

    def compared(
        self, _peer: str, _seq: int, _offset: int, _length: int, different: bytes, _damaged: object
    ) -> None:
        self.different.append(different)

    def may_rewrite(self, _offset: int, _length: int) -> bool:
        return self.record.inconsistent

    def on_rewritten(self, _peer: str, offset: int, length: int) -> None:
        self.rewritten.append((offset, length))

    def note(self, _level: str, text: str) -> None:
        self.notes.append(text)

    def no_space(self, reason: str) -> None:
        self.full = reason

    def space_back(self) -> None:
        self.full = ""


class Disk:
    """Takes writes up to a limit; cannot be read."""

    def __init__(self) -> None:
        self.room_until = 1 << 20
        self.error = errno.ENOSPC
        #: The offset of each write, and "sync", in the order of their effect.
        self.log: list[int | str] = []

    def pwrite(self, buffer: bytes, offset: int) -> None:
        self.pwritev([buffer], offset)

    def pwritev(self, buffers: list[bytes], offset: int) -> None:
        if offset + sum(map(len, buffers)) > self.room_until:
            raise OSError(self.error, "the disk")
        self.log.append(offset)

    def read_back_at_sync(self, offset: int, length: int) -> None:
        pass

    def sync(self) -> None:
        self.log.append("sync")

    def preadv(self, _buffers: list[bytearray], _offset: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    def probe_space(self, offset: int, length: int) -> None:
        self.pwritev([bytes(length)], offset)


def write_frame(seq: int, offset: int, length: int = 4096) -> ApplyJob:
    return ApplyJob("beta", Type.WRITE, seq, offset, length, 0, bytes(length))


def scattered(count: int) -> list[ApplyJob]:
    return [write_frame(seq, seq * 8192) for seq in range(1, count + 1)]


class Bench:
    """An applier and everything around it."""

    def __init__(self, disk: Any = None, *, cached: bool = False, inconsistent: bool = False):
        self.core, self.disk, self.threads = Core(), disk or Disk(), HeldThreads()
        self.core.record = replace(self.core.record, inconsistent=inconsistent)
        self.failures: list[str] = []
        self.queue = held_queue(self.disk, self.threads)
        at_once = CachedWrites(self.queue.order, lambda: 1.0) if cached else None
        self.applier = Applier(
            self.core, self.disk, self.queue, at_once, self.failures.append, Mock()
        )

    def apply(self, jobs: list[ApplyJob]) -> None:
        self.applier.apply(jobs)
        self.threads.work()


@pytest.mark.parametrize("cached", [False, True])
def test_nothing_behind_a_frame_without_space_is_reported(cached: bool) -> None:
    bench = Bench(cached=cached)
    core, applier = bench.core, bench.applier
    bench.disk.room_until = 16384
    bench.apply([write_frame(1, 0), write_frame(2, 32768), write_frame(3, 8192)])
    assert core.applied_seqs == [1] and core.full
    assert not applier.busy and not applier.orphans and applier.starved
    applier.probe()
    bench.threads.work()
    assert core.full, "still no room"
    bench.disk.room_until = 1 << 20
    applier.probe()
    bench.threads.work()
    assert not core.full and not applier.starved and not bench.failures
    assert core.applied_seqs == [1], "the connection is gone; the frame never comes back"


def test_a_frame_is_reported_only_after_all_earlier_ones() -> None:
    bench = Bench()
    bench.applier.apply(scattered(3))
    bench.threads.end(2)
    bench.threads.end(1)
    assert not bench.core.applied_seqs and bench.applier.busy
    bench.threads.end()
    assert bench.core.applied_seqs == [1, 2, 3] and not bench.applier.busy


def test_a_cached_write_is_not_reported_before_a_frame_in_flight() -> None:
    bench = Bench(cached=True)
    bench.applier.apply([write_frame(1, 512, 512), write_frame(2, 8192)])
    assert not bench.core.applied_seqs
    bench.threads.work()
    assert bench.core.applied_seqs == [1, 2]


def test_overlapping_frames_reach_the_disk_one_after_the_other() -> None:
    bench = Bench(inconsistent=True)
    bench.applier.apply([write_frame(1, 0), digest_frame(2, 1), write_frame(3, 2048)])
    while bench.threads.calls:
        assert len(bench.threads.calls) == 1
        bench.threads.end()
    assert bench.disk.log == [0, 2048]


@pytest.mark.parametrize("error", [None, errno.ENOSPC, errno.EIO])
def test_frames_of_an_ended_connection_are_not_reported(
    monkeypatch: pytest.MonkeyPatch, error: int | None
) -> None:
    monkeypatch.setattr(peer_writes, "STARTED_MAX", 2)
    bench = Bench()
    if error is not None:
        bench.disk.room_until, bench.disk.error = 0, error
    bench.applier.apply(scattered(4))
    bench.applier.sync_asked()
    bench.applier.discard("beta")
    assert bench.applier.orphans == 2 and not bench.applier.sync_waits
    assert bench.threads.work() == 2, "those that had not begun never do"
    assert not bench.applier.orphans and not bench.core.applied_seqs and not bench.core.full
    assert bool(bench.failures) == (error == errno.EIO)


def test_sync_waits_for_what_was_given_before_it_and_no_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_writes, "STARTED_MAX", 1)
    bench, frames = Bench(), scattered(9)
    bench.applier.apply(frames[:3])
    bench.applier.sync_asked()
    bench.applier.apply(frames[3:])
    while bench.applier.sync_waits:
        bench.threads.end()
    reported: list[list[int]] = []
    bench.queue.sync(lambda _io: reported.append(list(bench.core.applied_seqs)), None)
    while not reported:
        bench.threads.end(-1)
    assert reported == [[1, 2, 3]] and bench.applier.busy


def test_a_slow_disk_makes_the_applier_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_writes, "STARTED_BYTES_MAX", 8192)
    monkeypatch.setattr(peer_writes, "WAITING_BYTES_MAX", 8192)
    bench = Bench()
    bench.applier.apply(scattered(5))
    assert len(bench.threads.calls) == 2 and bench.applier.is_full
    bench.threads.end()
    assert not bench.applier.is_full


def digest_frame(seq: int, blocks: int) -> ApplyJob:
    return ApplyJob("beta", Type.DIGEST, seq, 0, blocks * 4096, 0, bytes(blocks * DIGEST_BYTES))


def test_inconsistent_replica_asks_for_what_it_cannot_read_and_reports_it_once() -> None:
    bench = Bench(inconsistent=True)
    bench.apply([digest_frame(1, 10), digest_frame(2, 1)])
    assert bench.core.different == [b"\xff\x03", b"\x01"]
    (note,) = bench.core.notes
    assert os.strerror(errno.EIO) in note


def test_inconsistent_replica_that_was_truncated_is_failed(tmp_path: Path) -> None:
    """What was found equal before is gone too, and would not be asked for again."""
    image = tmp_path / "r0.img"
    image.write_bytes(bytes(1 << 20))
    with contextlib.closing(Backing.open(str(image), "r0")) as backing:
        image.write_bytes(b"")
        bench = Bench(backing, inconsistent=True)
        bench.apply([digest_frame(1, 10)])
    assert not bench.core.different
    assert str(image) in bench.failures[0]


def test_replica_that_may_not_be_rewritten_is_failed() -> None:
    bench = Bench()
    bench.apply([digest_frame(1, 10)])
    (failure,) = bench.failures
    assert os.strerror(errno.EIO) in failure
    assert not bench.core.different


def test_what_is_still_unreadable_is_told_again_on_the_next_connection() -> None:
    bench = Bench(inconsistent=True)
    bench.apply([digest_frame(1, 1)])
    bench.applier.discard("beta")
    bench.apply([digest_frame(1, 1)])
    assert len(bench.core.notes) == 2
