"""The whole range reads as zeroes and not a byte beside it, whichever way is taken."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from nbdserver.linux import fallocate, zeroing
from nbdserver.linux.transfers import write_all
from nbdserver.linux.zeroing import Zeroer, ZeroMode
from tests.support.small_disk import full_ext4_with, needs_loop

SIZE = 5 << 20
RANGES = [
    (0, SIZE),
    (1, 1),
    (4095, 2),
    (4096, 4096),
    (1, 4095),
    (5000, 3 << 20),
    (SIZE - 1, 1),
    ((1 << 20) - 1, (1 << 20) + 2),
]


@pytest.fixture
def descriptor(tmp_path: Path) -> Iterator[int]:
    path = tmp_path / "full"
    path.write_bytes(b"\xaa" * SIZE)
    opened = os.open(path, os.O_RDWR)
    yield opened
    os.close(opened)


def zero(
    descriptor: int,
    offset: int,
    length: int,
    aim: ZeroMode = ZeroMode.ZEROES,
    *,
    may_punch: bool = True,
    device: bool = False,
) -> int:
    """Zero the range; how many steps that took."""
    return 1 + len(list(zeroer(descriptor, device).steps(offset, length, aim, may_punch=may_punch)))


def zeroer(descriptor: int, device: bool = False) -> Zeroer:
    write = partial(write_all, descriptor)
    return Zeroer(descriptor, write, device=device, unit_bytes=4096 if device else 1)


def expected(offset: int, length: int) -> bytes:
    return b"\xaa" * offset + bytes(length) + b"\xaa" * (SIZE - offset - length)


@pytest.mark.covers("nbd/write-zeroes")
@pytest.mark.parametrize(("offset", "length"), RANGES)
@pytest.mark.parametrize("may_punch", [True, False])
@pytest.mark.parametrize("device", [True, False])
def test_range_is_zero_and_its_edges_are_exact(
    descriptor: int, offset: int, length: int, may_punch: bool, device: bool
) -> None:
    zero(descriptor, offset, length, may_punch=may_punch, device=device)
    assert os.pread(descriptor, SIZE + 1, 0) == expected(offset, length)


@pytest.fixture
def modes_asked(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Every mode that fallocate was asked for, where it is possible in none."""
    modes: list[int] = []

    def unsupported(_: int, mode: int, start: int, count: int) -> None:
        modes.append(mode)
        raise OSError(errno.EOPNOTSUPP, "not here")

    monkeypatch.setattr(fallocate, "fallocate", unsupported)
    return modes


@pytest.mark.parametrize(("offset", "length"), RANGES)
@pytest.mark.parametrize("device", [True, False])
def test_writing_takes_over_where_fallocate_is_not_possible(
    modes_asked: list[int], descriptor: int, offset: int, length: int, device: bool
) -> None:
    zero(descriptor, offset, length, device=device)
    assert os.pread(descriptor, SIZE + 1, 0) == expected(offset, length)
    assert modes_asked in ([], [0x03, 0x11] if device else [0x03, 0x01, 0x11])


def test_unsupported_method_is_tried_once(modes_asked: list[int], descriptor: int) -> None:
    same = zeroer(descriptor)
    for offset in (0, 8192):
        same.zero(offset, 8192, may_punch=True)
    assert modes_asked == [0x03, 0x01, 0x11]
    assert os.pread(descriptor, SIZE, 0) == expected(0, 16384)


@pytest.mark.parametrize("number", [errno.EINVAL, errno.EPERM])
def test_refused_call_is_replaced_by_writing_and_tried_again(
    monkeypatch: pytest.MonkeyPatch, descriptor: int, number: int
) -> None:
    def refused(*_: int) -> None:
        raise OSError(number, "not this one")

    monkeypatch.setattr(fallocate, "fallocate", refused)
    same = zeroer(descriptor)
    same.zero(0, 8192, may_punch=True)
    assert same.can_punch
    assert os.pread(descriptor, SIZE, 0) == expected(0, 8192)


def test_device_is_asked_for_whole_units_only(
    monkeypatch: pytest.MonkeyPatch, descriptor: int
) -> None:
    asked = []
    monkeypatch.setattr(
        fallocate, "fallocate", lambda _, mode, start, count: asked.append((start, count))
    )
    zero(descriptor, 1000, 10_000, device=True)
    assert asked == [(4096, 4096)]


def test_long_work_goes_step_by_step_in_either_way(
    monkeypatch: pytest.MonkeyPatch, modes_asked: list[int], descriptor: int
) -> None:
    monkeypatch.setattr(zeroing, "WRITE_STEP_BYTES", 1 << 20)
    positions = []
    for done in zeroer(descriptor).steps(5, SIZE - 5, ZeroMode.ZEROES, may_punch=True):
        positions.append(done)
        assert os.pread(descriptor, done, 0) == b"\xaa" * 5 + bytes(done - 5)
        assert os.pread(descriptor, 1, done) == b"\xaa"
    assert positions == [5 + (i << 20) for i in range(1, 5)]
    monkeypatch.undo()
    monkeypatch.setattr(zeroing, "FALLOCATE_STEP_BYTES", 1 << 20)
    assert zero(descriptor, 0, SIZE) == 5


@pytest.mark.covers("nbd/write-zeroes")
def test_punching_frees_space_and_zeroing_without_it_keeps_space(descriptor: int) -> None:
    full = os.fstat(descriptor).st_blocks
    zero(descriptor, 0, 1 << 20, may_punch=False)
    kept = os.fstat(descriptor).st_blocks
    zero(descriptor, 0, 1 << 20, may_punch=True)
    assert kept >= full
    assert os.fstat(descriptor).st_blocks <= full - (1 << 20) // 512


@pytest.mark.covers("nbd/trim")
def test_trim_that_is_not_possible_changes_nothing(modes_asked: list[int], descriptor: int) -> None:
    assert zero(descriptor, 0, SIZE, ZeroMode.TRIM) == 1
    assert os.pread(descriptor, SIZE, 0) == b"\xaa" * SIZE
    assert modes_asked == [0x03]


def test_trim_of_a_device_leaves_the_edges_alone(descriptor: int) -> None:
    zero(descriptor, 1000, 10_000, ZeroMode.TRIM, device=True)
    assert os.pread(descriptor, SIZE, 0) == expected(4096, 4096)


@pytest.mark.covers("nbd/fast-zero")
@pytest.mark.parametrize(
    ("may_punch", "device", "modes"),
    [
        # Room first (0x01), which is not possible here either.
        (True, False, [0x03, 0x01]),
        (False, False, [0x01]),
        # Linux drops what was written to a device before it finds out.
        (True, True, []),
        (False, True, []),
    ],
)
def test_fast_zeroing_that_is_not_possible_says_so_and_changes_nothing(
    modes_asked: list[int], descriptor: int, may_punch: bool, device: bool, modes: list[int]
) -> None:
    with pytest.raises(OSError, match="fast") as raised:
        zero(descriptor, 100, SIZE - 200, ZeroMode.FAST_ZEROES, may_punch=may_punch, device=device)
    assert raised.value.errno == errno.ENOTSUP
    assert os.pread(descriptor, SIZE, 0) == b"\xaa" * SIZE
    assert modes_asked == modes


@pytest.mark.covers("nbd/fast-zero")
def test_fast_zeroing_of_less_than_a_unit_of_a_device_is_not_possible(descriptor: int) -> None:
    with pytest.raises(OSError, match="faster"):
        zero(descriptor, 100, 4000, ZeroMode.FAST_ZEROES, device=True)
    assert os.pread(descriptor, SIZE, 0) == b"\xaa" * SIZE


def test_fast_zeroing_is_exact_where_it_is_possible(descriptor: int) -> None:
    zero(descriptor, 1000, 3 << 20, ZeroMode.FAST_ZEROES)
    assert os.pread(descriptor, SIZE, 0) == expected(1000, 3 << 20)


def test_fast_zeroing_that_began_is_finished_by_writing(
    monkeypatch: pytest.MonkeyPatch, descriptor: int
) -> None:
    real = fallocate.fallocate
    calls = []

    def only_once(fd: int, mode: int, start: int, count: int) -> None:
        calls.append(start)
        if len(calls) > 1:
            raise OSError(errno.EOPNOTSUPP, "not here")
        real(fd, mode, start, count)

    monkeypatch.setattr(fallocate, "fallocate", only_once)
    monkeypatch.setattr(zeroing, "FALLOCATE_STEP_BYTES", 1 << 20)
    zero(descriptor, 100, SIZE - 200, ZeroMode.FAST_ZEROES)
    assert os.pread(descriptor, SIZE, 0) == expected(100, SIZE - 200)


def test_error_of_the_medium_is_not_hidden_by_the_fallback(
    monkeypatch: pytest.MonkeyPatch, descriptor: int
) -> None:
    def failing(*_: int) -> None:
        raise OSError(errno.EIO, "the disk")

    monkeypatch.setattr(fallocate, "fallocate", failing)
    with pytest.raises(OSError, match="the disk"):
        zero(descriptor, 0, 4096)


def test_fallocate_reports_the_kernel_error() -> None:
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        fallocate.fallocate(-1, 0, 0, 1)


@pytest.mark.parametrize("device", [True, False])
def test_what_was_written_is_on_the_disk_before_it_is_zeroed(
    monkeypatch: pytest.MonkeyPatch, descriptor: int, device: bool
) -> None:
    """Linux drops the cached pages first; then the device may fail, or the power, after a sync that
    met neither them nor the zeroes."""
    done: list[tuple[str, int, int]] = []
    monkeypatch.setattr(
        zeroing,
        "write_range_out",
        lambda _, start, count: done.append(("written out", start, count)),
    )
    monkeypatch.setattr(
        fallocate, "fallocate", lambda _, __, start, count: done.append(("zeroed", start, count))
    )
    zero(descriptor, 0, 8192, device=device)
    assert done == [("written out", 0, 8192), ("zeroed", 0, 8192)]


@needs_loop
def test_zeroing_without_space_uncovers_no_old_data(tmp_path: Path) -> None:
    with full_ext4_with(tmp_path, "disk.img", b"o" * 4096) as file, file.open("r+b") as disk:
        os.pwrite(disk.fileno(), b"n" * 4096, 4096)
        with pytest.raises(OSError, match="No space"):
            zero(disk.fileno(), 0, 8192, may_punch=False)
        assert os.pread(disk.fileno(), 4096, 4096) == b"n" * 4096


@needs_loop
def test_zeroing_without_space_for_its_records_is_done_by_writing(tmp_path: Path) -> None:
    with full_ext4_with(tmp_path, "disk.img", b"o" * 4096) as file, file.open("r+b") as disk:
        for aim in (ZeroMode.ZEROES, ZeroMode.FAST_ZEROES):
            os.pwrite(disk.fileno(), b"n" * 4096, 8 * 4096)
            zero(disk.fileno(), 8 * 4096, 4096, aim, may_punch=False)
            assert os.pread(disk.fileno(), 4096, 8 * 4096) == bytes(4096)
