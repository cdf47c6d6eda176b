"""A probe finds a disk that fails, changes nothing, and is not misled by one bad sector."""

import contextlib
import errno
import os

import pytest

from repl.disk.replica.open import open_replica
from repl.disk.replica.probe import is_disk_error, probe_backing

MIB = 1 << 20


@pytest.fixture
def files(tmp_path):
    opened = open_replica(str(tmp_path), "r0", MIB, str(tmp_path / "r0.img"), (), lambda: 7)
    with contextlib.closing(opened):
        yield opened


def fail(monkeypatch, call, offsets=None):
    real = getattr(os, call)

    def failing(*arguments):
        if offsets is None or arguments[-1] in offsets:
            raise OSError(errno.EIO, "the disk said no")
        return real(*arguments)

    monkeypatch.setattr(os, call, failing)


def test_probe_changes_neither_file(files):
    def facts():
        found = map(os.stat, (files.backing.path, files.metadata_path))
        return [(each.st_mtime_ns, each.st_blocks, each.st_size) for each in found]

    before = facts()
    files.probe_metadata()
    probe_backing(files.backing, True)
    assert facts() == before


@pytest.mark.parametrize(
    ("call", "offsets", "syncs", "fails"),
    [
        ("pwrite", None, False, True),
        ("fdatasync", None, True, True),
        ("fdatasync", None, False, False),
        ("preadv", None, False, True),
        ("preadv", {0}, False, False),
    ],
)
def test_probe_of_the_backing(files, monkeypatch, call, offsets, syncs, fails):
    fail(monkeypatch, call, offsets)
    with pytest.raises(OSError, match="said no") if fails else contextlib.nullcontext():
        probe_backing(files.backing, syncs)
    monkeypatch.undo()
    files.backing.sync()  # a probe's failure is not the replica's


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
def test_probe_of_the_metadata(files, monkeypatch, call):
    fail(monkeypatch, call)
    with pytest.raises(OSError, match="said no"):
        files.probe_metadata()


@pytest.mark.parametrize(("number", "counts"), [(errno.EROFS, True), (errno.EMFILE, False)])
def test_only_the_disk_counts(number, counts):
    assert is_disk_error(OSError(number, "")) is counts
