"""The pieces in which a seed shares its source's blocks. The source's writes wait during each."""

import errno
import types

import pytest

from repl.disk.replica.snapshots import seeding
from repl.disk.replica.snapshots.seeding import ALIGNMENT_BYTES, PIECE_BYTES, PIECE_EXTENTS
from repl.system.extents import Extent

MIB = 1 << 20
GIB = 1 << 30
BLOCK = 4096


class Files:
    """A source with given extents, which notes the calls that reach it."""

    def __init__(self, monkeypatch, spans, size_bytes=64 * GIB):
        self.spans = spans
        self.calls = []
        #: By offset: the error of the reflink that begins there.
        self.errors = {}
        area = types.SimpleNamespace(backing=types.SimpleNamespace(end_reads=lambda: None))
        self.source = seeding.Source(area, 1, size_bytes, backing_fd=3)
        monkeypatch.setattr(seeding, "extents_in", self._extents_in)
        monkeypatch.setattr(seeding, "share_range", self._share_range)
        monkeypatch.setattr(seeding, "write_range_out", self._write_range_out)

    def touching(self, offset, length):
        return [(at, size) for at, size in self.spans if offset - size < at < offset + length]

    def _extents_in(self, _fd, offset, length, count_max):
        return [Extent(at, 0, size, 0) for at, size in self.touching(offset, length)[:count_max]]

    def _share_range(self, _source, _target, offset, length):
        if offset in self.errors:
            raise OSError(self.errors[offset], "refused")
        self.calls.append(("share", offset, length))

    def _write_range_out(self, _fd, offset, length):
        self.calls.append(("write out", offset, length))

    def pieces(self, *, is_cached=False):
        offset = 0
        while offset < self.source.shareable_bytes:
            offset = seeding.share(self.source, 4, offset, is_cached=is_cached)
        return [call[1:] for call in self.calls if call[0] == "share"]


def scattered(first):
    return [(first + number * 2 * BLOCK, BLOCK) for number in range(1000)]


def test_the_pieces_cover_the_holes_too_and_are_aligned(monkeypatch):
    pieces = Files(monkeypatch, scattered(GIB), size_bytes=2 * GIB + BLOCK).pieces()
    ends = [offset + length for offset, length in pieces]
    assert [offset for offset, _length in pieces] == [0, *ends[:-1]]
    assert ends[-1] == 2 * GIB
    assert not any(end % ALIGNMENT_BYTES for end in ends)


def test_no_piece_has_many_extents_even_after_a_long_hole(monkeypatch):
    files = Files(monkeypatch, scattered(32 * GIB))
    assert max(len(files.touching(*piece)) for piece in files.pieces()) <= PIECE_EXTENTS


def test_a_long_extent_takes_several_pieces(monkeypatch):
    pieces = Files(monkeypatch, [(0, GIB)], size_bytes=GIB).pieces()
    assert {length for _offset, length in pieces} == {PIECE_BYTES}


def test_an_empty_volume_takes_one_piece(monkeypatch):
    assert Files(monkeypatch, []).pieces() == [(0, 64 * GIB)]


def test_dirty_pages_are_written_before_the_reflink_holds_the_writes(monkeypatch):
    files = Files(monkeypatch, [(0, BLOCK)], size_bytes=ALIGNMENT_BYTES)
    files.pieces(is_cached=True)
    assert files.calls == [("write out", 0, ALIGNMENT_BYTES), ("share", 0, ALIGNMENT_BYTES)]


def test_a_copy_has_only_one_mib_on_its_way_to_the_disk(monkeypatch):
    files = Files(monkeypatch, [])
    monkeypatch.setattr(seeding.reading, "read", lambda *_: bytearray(BLOCK))
    monkeypatch.setattr(seeding.os, "posix_fadvise", lambda *_: None)
    end = seeding.copy(files.source, 4, 0, checker=None)
    assert files.calls == [("write out", 0, at) for at in range(MIB, end, MIB)]


@pytest.mark.parametrize(
    ("offset", "number", "expected"),
    [
        (0, errno.EXDEV, seeding.CannotShare),
        (PIECE_BYTES, errno.EINVAL, OSError),
        (0, errno.ENOSPC, seeding.WriteFailed),
        (0, errno.EIO, OSError),
    ],
)
def test_only_a_refusal_of_the_first_piece_leads_to_a_copy(monkeypatch, offset, number, expected):
    files = Files(monkeypatch, [(0, GIB)])
    files.errors[offset] = number
    with pytest.raises(OSError, match="refused") as raised:
        files.pieces()
    assert raised.type is expected
