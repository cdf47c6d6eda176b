"""A volume that is measured stays in the page cache."""

from __future__ import annotations

import errno
import mmap
import os
from pathlib import Path

import pytest

from bench import machine
from bench.pages import PIECE_BYTES, SPARE_BYTES, cannot_hold, held


@pytest.fixture
def image(tmp_path: Path) -> Path:
    path = tmp_path / "r0.img"
    path.write_bytes(bytes(4 * PIECE_BYTES))
    return path


def locked_bytes() -> int:
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmLck:")[2].split()[0]) << 10


def test_a_held_file_is_locked_until_the_end_of_the_block(image: Path) -> None:
    before = locked_bytes()
    with held(image):
        assert locked_bytes() >= before + image.stat().st_size
    assert locked_bytes() == before


def test_nothing_is_locked_where_memory_would_run_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "available_bytes", lambda: SPARE_BYTES + PIECE_BYTES)
    assert not cannot_hold(PIECE_BYTES)
    assert "memory" in cannot_hold(2 * PIECE_BYTES)


def test_who_may_not_lock_so_much_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_arguments: object) -> None:
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    monkeypatch.setattr(machine, "available_bytes", lambda: 2 * SPARE_BYTES)
    monkeypatch.setattr(mmap, "mmap", refuse)
    assert "ulimit -l" in cannot_hold(PIECE_BYTES)
