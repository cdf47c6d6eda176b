"""Digests are what the protocol says; frames are applied in their order, or not at all."""

from __future__ import annotations

import contextlib
import errno
import time
from collections.abc import Callable
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path
from typing import cast

from hypothesis import given
from hypothesis import strategies as st

from repl.core.model.outbox import ApplyJob
from repl.core.model.record import Bitmaps, VolumeRecord
from repl.core.wire import DIGEST_BYTES, Type
from repl.node.worker.datapath.peer_writes import Applier, digests_of
from repl.store.backing import Backing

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
        self.different: list[bytes] = []
        self.notes: list[str] = []
        self.applied_seqs: list[int] = []
        self.full = ""

    def applied(self, _peer: str, seq: int) -> None:
        self.applied_seqs.append(seq)

    def compared(self, _peer: str, _seq: int, _offset: int, _length: int, different: bytes) -> None:
        self.different.append(different)

    def note(self, _level: str, text: str) -> None:
        self.notes.append(text)

    def no_space(self, reason: str) -> None:
        self.full = reason

    def space_back(self) -> None:
        self.full = ""


class Disk:
    """Takes writes up to a limit, slowly if told so; cannot be read."""

    def __init__(self) -> None:
        self.room_until = 1 << 20
        self.pause_s = 0.0

    def pwrite(self, buffer: bytes, offset: int) -> None:
        self.pwritev([buffer], offset)

    def pwritev(self, buffers: list[bytes], offset: int) -> None:
        time.sleep(self.pause_s)
        if offset + sum(map(len, buffers)) > self.room_until:
            raise OSError(errno.ENOSPC, "No space left on device")

    def preadv(self, _buffers: list[bytearray], _offset: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    def reserve(self, offset: int, length: int) -> bool:
        self.pwritev([bytes(length)], offset)
        return True


def write_frame(seq: int, offset: int) -> ApplyJob:
    return ("beta", Type.WRITE, seq, offset, 512, 0, bytes(512))


def make_applier(
    core: Core, disk: Disk, later: list[Callable[[], None]], slice_s: float = 0.0
) -> Applier:
    def failed(reason: str) -> None:
        raise AssertionError(reason)

    return Applier(core, cast(Backing, disk), failed, slice_s, later.append)


def test_nothing_behind_a_frame_without_space_is_applied() -> None:
    core, disk = Core(), Disk()
    disk.room_until = 4096
    applier = make_applier(core, disk, [])
    applier.apply([write_frame(1, 0), write_frame(2, 8192), write_frame(3, 1024)])
    assert core.applied_seqs == [1] and core.full
    assert not applier.busy and applier.starved
    applier.probe()
    assert core.full, "still no room"
    disk.room_until = 1 << 20
    applier.probe()
    assert not core.full and not applier.starved
    assert core.applied_seqs == [1], "the connection is gone; the frame never comes back"


def test_long_batch_goes_on_in_later_turns_in_order() -> None:
    core, disk = Core(), Disk()
    disk.pause_s = 0.002
    later: list[Callable[[], None]] = []
    applier = make_applier(core, disk, later, slice_s=0.001)
    applier.apply([write_frame(seq, seq * 4096) for seq in range(1, 5)])
    assert core.applied_seqs == [1] and applier.busy
    applier.apply([write_frame(5, 40960)])
    assert core.applied_seqs == [1], "what comes later waits behind"
    while later:
        later.pop(0)()
    assert core.applied_seqs == [1, 2, 3, 4, 5] and not applier.busy


def test_ended_connection_takes_its_waiting_frames_along() -> None:
    core, disk = Core(), Disk()
    disk.pause_s = 0.002
    later: list[Callable[[], None]] = []
    applier = make_applier(core, disk, later, slice_s=0.001)
    applier.apply([write_frame(seq, seq * 4096) for seq in range(1, 4)])
    applier.discard("beta")
    assert not applier.busy
    later.pop(0)()
    assert core.applied_seqs == [1] and not later


def test_sync_waits_for_what_was_given_before_it_and_no_more() -> None:
    core, disk = Core(), Disk()
    disk.pause_s = 0.002
    later: list[Callable[[], None]] = []
    applier = make_applier(core, disk, later, slice_s=0.001)
    applier.apply([write_frame(seq, seq * 4096) for seq in range(1, 4)])
    applier.sync_asked()
    while applier.sync_waits:
        # There is always something behind it.
        applier.apply([write_frame(seq := 4 + len(core.applied_seqs), seq * 4096)])
        later.pop(0)()
    assert core.applied_seqs == [1, 2, 3] and applier.busy


def test_sync_waits_for_no_frame_of_a_connection_that_ended() -> None:
    core, disk = Core(), Disk()
    disk.pause_s = 0.002
    applier = make_applier(core, disk, [], slice_s=0.001)
    applier.apply([write_frame(seq, seq * 4096) for seq in range(1, 4)])
    applier.sync_asked()
    assert applier.sync_waits
    applier.discard("beta")
    assert not applier.sync_waits


def digest_frame(seq: int, blocks: int) -> ApplyJob:
    return ("beta", Type.DIGEST, seq, 0, blocks * 4096, 0, bytes(blocks * DIGEST_BYTES))


def test_inconsistent_replica_asks_for_what_it_cannot_read_and_reports_it_once() -> None:
    core = Core()
    core.record = replace(core.record, inconsistent=True)
    make_applier(core, Disk(), []).apply([digest_frame(1, 10), digest_frame(2, 1)])
    assert core.different == [b"\xff\x03", b"\x01"]
    (note,) = core.notes
    assert "cannot be read" in note


def test_inconsistent_replica_that_was_truncated_is_failed(tmp_path: Path) -> None:
    """What was found equal before is gone too, and would not be asked for again."""
    core, image = Core(), tmp_path / "r0.img"
    core.record = replace(core.record, inconsistent=True)
    image.write_bytes(bytes(1 << 20))
    failures: list[str] = []
    with contextlib.closing(Backing.open(str(image), "r0")) as backing:
        image.write_bytes(b"")
        Applier(core, backing, failures.append).apply([digest_frame(1, 10)])
    assert not core.different
    assert "cut short" in failures[0]


def test_up_to_date_replica_that_cannot_be_read_is_failed() -> None:
    core = Core()
    failures: list[str] = []
    Applier(core, cast(Backing, Disk()), failures.append).apply([digest_frame(1, 10)])
    assert failures == ["read for beta: [Errno 5] Input/output error"]
    assert not core.different


def test_what_is_still_unreadable_is_told_again_on_the_next_connection() -> None:
    core = Core()
    core.record = replace(core.record, inconsistent=True)
    applier = make_applier(core, Disk(), [])
    applier.apply([digest_frame(1, 1)])
    applier.discard("beta")
    applier.apply([digest_frame(1, 1)])
    assert len(core.notes) == 2
