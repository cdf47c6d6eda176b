"""What the check of a grow finds behind the volume's end."""

import errno
import os
import struct

import pytest

from repl.config.backing_content import DRBD_KIND
from repl.disk.replica import growth
from repl.disk.replica.backing import Backing
from tests.config.test_backing_content import mkfs, put

MIB = 1 << 20
END, GROWN, LENGTH = MIB, 40 * MIB, 48 * MIB


@pytest.fixture
def path(tmp_path):
    made = tmp_path / "backing"
    made.write_bytes(b"v" * END)
    os.truncate(made, LENGTH)
    return made


@pytest.fixture
def backing(path):
    opened = Backing.open(str(path), "r0")
    opened.limit_to(END)
    yield opened
    opened.close()


def refusal(backing, size_bytes=GROWN, progress=lambda _remaining: None, suspect_bytes=0):
    with pytest.raises(growth.NotBlank) as caught:
        growth.check_blank(backing, size_bytes, progress, suspect_bytes)
    return caught.value


def test_holes_zeroes_and_space_beyond_the_file_are_blank(backing, path):
    put(2 * MIB, bytes(growth.REPORT_BYTES + 5), path)
    reports = []
    growth.check_blank(backing, 2 * LENGTH, reports.append)
    assert len(reports) == 1


def test_data_beyond_the_new_size_is_no_obstacle(backing, path):
    put(GROWN - 4096, bytes(4096) + b"x", path)
    growth.check_blank(backing, GROWN, lambda _remaining: None)


@pytest.mark.parametrize("offset", [END, END + MIB + 777, GROWN - 1])
def test_one_byte_is_found(backing, path, offset):
    put(offset, b"\1", path)
    assert refusal(backing).found_bytes == offset


def test_a_repeated_check_reads_the_last_flaw_first(backing, path):
    put(END, bytes(growth.REPORT_BYTES) + b"x", path)
    offset = refusal(backing).found_bytes
    assert refusal(backing, progress=pytest.fail, suspect_bytes=offset).found_bytes == offset
    put(offset, b"\0", path)
    put(END, b"y", path)
    assert refusal(backing, suspect_bytes=offset).found_bytes == END


@pytest.mark.parametrize("origin", [END, END + 63 * 512])
def test_a_filesystem_is_named_with_its_start(backing, path, origin):
    mkfs(f"mkfs.ext4 -q -F -E offset={origin},nodiscard {path}.new 4M", path)
    put(origin, path.with_suffix(".new").read_bytes()[origin:], path)
    why = refusal(backing).why
    assert "ext4" in why and why.endswith(str(origin))


@pytest.mark.parametrize(
    ("superblock_at", "size_bytes"), [(LENGTH - 4096, LENGTH - MIB), (3 * MIB, GROWN)]
)
def test_drbds_metadata_is_named_although_its_bitmap_is_blank(
    backing, path, superblock_at, size_bytes
):
    fields = (END // 512, 0x91, 0x8374026B, -2 * MIB // 512)
    put(superblock_at, struct.pack(">Q48xII12xi", *fields), path)
    assert DRBD_KIND in refusal(backing, size_bytes).why


def test_an_unreadable_block_is_not_blank(backing, path, monkeypatch):
    bad, preadv = END + MIB + 8192, os.preadv
    put(END, bytes(3 * MIB), path)

    def read(fd, buffers, offset):
        if offset <= bad < offset + len(buffers[0]):
            raise OSError(errno.EIO, "Input/output error")
        return preadv(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", read)
    assert refusal(backing).found_bytes == bad
    backing.sync()
