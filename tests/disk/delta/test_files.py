"""The files of a real directory."""

import errno
import os

import pytest

from repl.disk.delta.files import DiskFolder
from tests.support.daemon import wait_for


@pytest.fixture
def folder(tmp_path):
    return DiskFolder(str(tmp_path))


def test_a_new_file_is_private_and_leaves_the_old_one_to_its_readers(folder, tmp_path):
    old = folder.create("file")
    old.write([b"ol", b"d"], 0)
    assert folder.create("file").size_bytes() == 0
    assert old.read(0, 10) == b"old"
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600


def test_short_writes_are_completed(folder, monkeypatch):
    file, pwrite = folder.create("file"), os.pwrite
    monkeypatch.setattr(os, "pwritev", lambda fd, buffers, at: pwrite(fd, buffers[0][:1], at))
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: pwrite(fd, data[:2], at))
    file.write([b"abc", memoryview(b"defg")], 1)
    assert file.read(0, 10) == b"\0abcdefg"


def test_a_write_without_progress_fails(folder, monkeypatch):
    file = folder.create("file")
    for name in ("pwritev", "pwrite"):
        monkeypatch.setattr(os, name, lambda *_: 0)
    with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
        file.write([b"abc"], 0)


def test_a_file_is_closed_with_its_last_reference(folder, tmp_path):
    def is_open():
        links = (os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd"))
        return str(tmp_path / "file") in links

    file = folder.create("file")
    assert is_open()
    del file
    wait_for(lambda: not is_open(), what="the file is closed")
