"""Compressed images, as the real compressors write them."""

import contextlib
import os
import random
import subprocess
import sys
import tracemalloc

import pytest

from repl.backup.observer import Observer
from repl.images.source import opened_image
from repl.messages.errors import ReplError
from tests.images.importing import imported, offers_raw, packed, refusal, written
from tests.support.daemon import ROOT
from tests.support.images import MIB, make_image, qemu_img, sparse_data
from tests.support.small_disk import DISK_BYTES, small_disk

DATA = sparse_data()
ENDINGS = {"gzip": "gz", "xz": "xz", "zstd": "zst", "pzstd": "zst", "bzip2": "bz2"}
each_program = pytest.mark.parametrize("program", ENDINGS)
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="a mount needs root")


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    """The directory for unpacked images."""
    monkeypatch.setenv("TMPDIR", str(tmp_path / "scratch"))
    (tmp_path / "scratch").mkdir()
    return tmp_path / "scratch"


@pytest.fixture
def small_scratch(scratch, monkeypatch):
    with small_disk(scratch / "small") as folder:
        monkeypatch.setenv("TMPDIR", str(folder))
        yield folder


def free_bytes(folder):
    filesystem = os.statvfs(folder)
    return filesystem.f_bavail * filesystem.f_frsize


class Watcher(Observer):
    def __init__(self, on_progress):
        self._on_progress = on_progress

    @contextlib.contextmanager
    def running(self, name):
        yield self._on_progress


def unpack(path, on_progress=lambda _done, _total: None):
    observer = Watcher(on_progress)
    with opened_image(str(path), None, allows_references=False, observer=observer) as image:
        return image.size_bytes


@each_program
@pytest.mark.parametrize("image_format", ["raw", "qcow2"])
def test_a_compressed_image_is_unpacked(tmp_path, program, image_format):
    content = make_image(tmp_path / "plain", DATA, image_format).read_bytes()
    path = written(tmp_path / f"a.{image_format}.{ENDINGS[program]}", packed(program, content))
    assert imported(path)[0] == DATA


@pytest.mark.parametrize("subformat", ["fixed", "dynamic"])
def test_a_compressed_vhd_is_unpacked(tmp_path, subformat):
    vhd = make_image(tmp_path / "a", DATA, "vpc", "-o", f"force_size=on,subformat={subformat}")
    assert imported(written(tmp_path / "a.vhd.gz", packed("gzip", vhd.read_bytes())))[0] == DATA


@each_program
def test_every_stream_is_unpacked_whatever_the_name(tmp_path, program):
    noise = random.Random(0).randbytes(300 << 10)
    streams = [packed(program, part) for part in (b"", noise, b"", DATA)]
    path = written(tmp_path / "download", bytes(4).join(streams) + bytes(100_000))
    assert imported(path)[0] == noise + DATA


def test_the_largest_window_of_zstd_is_accepted(tmp_path):
    assert imported(written(tmp_path / "a.zst", packed("zstd", DATA, "--long=31")))[0] == DATA


@each_program
def test_a_cut_within_any_stream_is_refused(tmp_path, program):
    first = packed(program, b"a" * 512)
    content = first + packed(program, b"b" * 512)
    for length in set(range(len(content))) - {len(first)}:
        path = written(tmp_path / f"a.raw.{ENDINGS[program]}", content[:length])
        error = refusal(path)
        assert error.code == "IMAGE_UNREADABLE", length
        assert not offers_raw(error)


@each_program
@pytest.mark.parametrize("place", ["first stream", "second header", "second stream", "checksum"])
def test_a_damaged_stream_is_refused(tmp_path, program, place):
    stream = packed(program, random.Random(0).randbytes(4096))
    offsets = {"first stream": 2000, "second header": len(stream), "second stream": -2000}
    content = bytearray(stream * 2)
    content[offsets.get(place, -3)] ^= 0x80
    assert refusal(written(tmp_path / "a", content)).code == "IMAGE_UNREADABLE"


def test_a_cut_image_in_a_whole_stream_is_refused(tmp_path):
    content = make_image(tmp_path / "plain", DATA).read_bytes()[:-1000]
    assert refusal(written(tmp_path / "a.gz", packed("gzip", content))).code == "IMAGE_UNREADABLE"


@pytest.mark.parametrize(
    ("name", "content"),
    [("a.qcow2.gz", DATA), ("a.gz", b"<html></html>"), ("a.gz", b""), ("a.gz", b"\xfd7zXZ\0\0")],
    ids=["name", "page", "nothing", "compressed twice"],
)
def test_the_content_is_judged_like_a_plain_file(tmp_path, name, content):
    assert refusal(written(tmp_path / name, packed("gzip", content))).code == "IMAGE_UNREADABLE"


@pytest.mark.parametrize("is_allowed", [False, True])
def test_a_compressed_image_may_refer_to_no_file(tmp_path, is_allowed):
    base = make_image(tmp_path / "base", DATA, "raw")
    qemu_img("create", "-f", "qcow2", "-F", "raw", "-b", base, tmp_path / "top")
    path = written(tmp_path / "top.gz", packed("gzip", (tmp_path / "top").read_bytes()))
    assert refusal(path, allows_references=is_allowed).code == "IMAGE_HAS_REFERENCES"


def test_a_named_format_is_that_of_the_content(tmp_path):
    disk = make_image(tmp_path / "inner", DATA).read_bytes().ljust(MIB, b"\0")
    path = written(tmp_path / "guest.raw.gz", packed("gzip", disk))
    assert refusal(path).code == "IMAGE_AMBIGUOUS"
    assert imported(path, "raw")[0] == disk
    assert imported(path, "qcow2")[0] == DATA


@pytest.mark.parametrize(
    ("name", "program"), [("a.raw.lz4", "lz4"), ("a.raw.xz", None), ("a.tar.gz", "gzip")]
)
def test_format_raw_imports_no_bytes_that_the_name_calls_packed(tmp_path, name, program):
    content = subprocess.check_output(["tar", "-c", "scratch"], cwd=tmp_path)
    content = b"<html></html>" if program is None else packed(program, content)
    assert refusal(written(tmp_path / name, content), "raw").code == "IMAGE_UNREADABLE"


def test_a_stream_that_a_guest_has_written_to_its_raw_disk_is_not_unpacked(tmp_path):
    disk = packed("gzip", DATA).ljust(MIB, b"\0")
    assert refusal(written(tmp_path / "guest.raw", disk)).code == "IMAGE_AMBIGUOUS"
    assert imported(written(tmp_path / "guest.img", disk), "raw")[0] == disk


def test_the_progress_rises_to_the_size_of_the_file(tmp_path):
    path = written(tmp_path / "a.gz", packed("gzip", random.Random(0).randbytes(MIB)))
    reports = []
    unpack(path, lambda done, total: reports.append(done / total))
    assert reports == sorted(reports)
    assert reports[0] < 0.5
    assert reports[-1] == 1


def test_a_download_that_continues_meanwhile_is_refused(tmp_path):
    stream = packed("gzip", DATA)
    path = written(tmp_path / "a.gz", stream)
    with pytest.raises(ReplError) as caught:
        unpack(path, lambda _done, _total: os.truncate(path, 2 * len(stream)))
    assert caught.value.code == "IMAGE_UNREADABLE"


@needs_root
@pytest.mark.parametrize("program", [pytest.param("gzip", marks=pytest.mark.slow), "zstd"])
def test_zeroes_take_neither_space_nor_memory(tmp_path, small_scratch, program):
    path = written(tmp_path / "a", packed(program, bytes(160 * MIB), "-1"))
    tracemalloc.start()
    try:
        assert unpack(path) == 160 * MIB
        assert tracemalloc.get_traced_memory()[1] < 140 * MIB
    finally:
        tracemalloc.stop()


@needs_root
def test_unpacking_stops_at_half_of_the_free_space(tmp_path, small_scratch):
    path = written(tmp_path / "a.zst", packed("zstd", b"x" * (DISK_BYTES * 3 // 4)))
    assert refusal(path).code == "IMAGE_NOT_UNPACKED"
    assert free_bytes(small_scratch) == DISK_BYTES


def test_a_missing_directory_is_named(tmp_path, scratch):
    scratch.rmdir()
    error = refusal(written(tmp_path / "a.gz", packed("gzip", DATA)))
    assert error.code == "IMAGE_NOT_UNPACKED"
    assert str(scratch) in error.why


_UNPACK_AND_WAIT = """
import sys
from repl.images.source import opened_image
with opened_image(sys.argv[1], None, allows_references=False):
    print(flush=True)
    sys.stdin.read()
"""


@needs_root
def test_a_killed_command_leaves_no_file_and_frees_the_space(tmp_path, small_scratch):
    path = written(tmp_path / "a.zst", packed("zstd", b"x" * (4 * MIB)))
    command = [sys.executable, "-c", _UNPACK_AND_WAIT, path]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        free_before = free_bytes(small_scratch)
        child.kill()
    assert free_before == DISK_BYTES - 4 * MIB
    assert list(small_scratch.iterdir()) == []
    assert free_bytes(small_scratch) == DISK_BYTES
