"""A volume that is measured stays in the page cache."""

from __future__ import annotations

import errno
import mmap
import os
from pathlib import Path

import pytest

from bench.pages import PIECE_BYTES, held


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
    with held(image) as locked:
        assert locked and locked_bytes() >= before + image.stat().st_size
    assert locked_bytes() == before


def test_who_may_not_lock_so_much_is_told(image: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_arguments: object) -> None:
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    monkeypatch.setattr(mmap, "mmap", refuse)
    with held(image) as locked:
        assert not locked
