"""An image that is cut anywhere, in any of its files, is refused or has all its data."""

import contextlib
import os
import random
import struct
import subprocess
import zlib

import pytest

from repl.images.source import opened_image
from repl.messages.errors import ReplError
from tests.images.importing import imported, notes_on, offers_raw, refusal, written
from tests.support.images import MIB, make_image, qemu_img

SECTOR = 512
#: It has no zero, so no byte of it can be missed unnoticed. It ends within a block of each format.
DATA = random.Random(1).randbytes(2 * MIB + 123 * SECTOR).translate(bytes(range(1, 17)) * 16)


def converted(image_format, *options):
    return lambda folder: make_image(folder / "top", DATA, image_format, *options)


def with_other_file(name, image_format, options):
    def make(folder):
        make_image(folder / "top", DATA, image_format, "-o", options.format(folder))
        return folder / name

    return make


def with_parents(top_format, base_format, *options):
    def make(folder):
        make_image(folder / "base", DATA, base_format, *options)
        qemu_img("create", "-f", top_format, "-F", base_format, "-b", "base", "middle", cwd=folder)
        qemu_img("create", "-f", top_format, "-F", top_format, "-b", "middle", "top", cwd=folder)
        return folder / "base"

    return make


def parent_with_flat_extent(folder):
    with_parents("qcow2", "vmdk", "-o", "subformat=monolithicFlat")(folder)
    return folder / "base-flat"


def qcow2_that_ends_with_its_l1_table(folder):
    path = make_image(folder / "top", DATA, "qcow2", "-o", "cluster_size=512")
    qemu_img("resize", path, "16M")
    return path


def stream_with_footer(folder):
    """VMware writes a stream in one pass, so the header that counts is at its end."""
    path = converted("vmdk", "-o", "subformat=streamOptimized")(folder)
    content = path.read_bytes()
    header = content[:56] + b"\xff" * 8 + content[64:SECTOR]
    marker = struct.pack("<QII", 1, 0, 3).ljust(SECTOR, b"\0")
    return written(path, header + content[SECTOR:] + marker + content[:SECTOR] + bytes(SECTOR))


def with_descriptor(folder, create_type, content):
    """Write a descriptor with one extent, of a kind that only ESXi makes."""
    (folder / "top").write_text(
        f'version=1\nCID=1\nparentCID=ffffffff\ncreateType="{create_type}"\n'
        f'RW {len(DATA) // SECTOR} {create_type.upper()} "extent"\n'
    )
    return written(folder / "extent", content)


def vmfs_sparse_extent(folder):
    header = struct.pack("<4s6I", b"COWD", 1, 3, len(DATA) // SECTOR, 8, 1, 1)
    directory = struct.pack("<I", 2)
    table = b"".join(struct.pack("<I", 34 + 8 * each) for each in range(-(-len(DATA) // 4096)))
    tables = header.ljust(SECTOR, b"\0") + directory.ljust(SECTOR, b"\0") + table
    return with_descriptor(folder, "vmfsSparse", tables.ljust(34 * SECTOR, b"\0") + DATA)


def se_sparse_extent(folder):
    header = struct.pack("<5Q", 0xCAFEBABE, 0x200000001, len(DATA) // SECTOR, 8, 64).ljust(
        80, b"\0"
    )
    header += struct.pack("<16Q", 1, 1, 0, 0, 0, 0, 2, 1, 3, 64, 0, 0, 0, 0, 67, 0)
    sectors = (header, struct.pack("<Q", 0xCAFECAFE), struct.pack("<Q", 1 << 60))
    grains = -(-len(DATA) // 4096)
    table = b"".join(struct.pack("<Q", 3 << 60 | each << 48) for each in range(grains))
    tables = b"".join(each.ljust(SECTOR, b"\0") for each in sectors) + table
    content = tables.ljust(67 * SECTOR, b"\0") + DATA.ljust(grains * 4096, b"\0")
    return with_descriptor(folder, "seSparse", content)


#: Each function makes the image "top", and returns the file to cut.
IMAGES = {
    "qcow2": converted("qcow2"),
    "qcow2-v2": converted("qcow2", "-o", "compat=0.10"),
    "qcow2-deflate": converted("qcow2", "-c"),
    "qcow2-zstd": converted("qcow2", "-c", "-o", "compression_type=zstd"),
    "qcow2-subclusters": converted("qcow2", "-o", "extended_l2=on"),
    "qcow2-preallocated": converted("qcow2", "-o", "preallocation=metadata"),
    "qcow2-resized": qcow2_that_ends_with_its_l1_table,
    "qcow2-data-file": with_other_file("data", "qcow2", "data_file={}/data"),
    "qcow2-backing": with_parents("qcow2", "qcow2"),
    "vmdk": converted("vmdk"),
    "vmdk-stream": converted("vmdk", "-o", "subformat=streamOptimized"),
    "vmdk-stream-footer": stream_with_footer,
    "vmdk-flat": with_other_file("top-flat", "vmdk", "subformat=monolithicFlat"),
    "vmdk-split-flat": with_other_file("top-f001", "vmdk", "subformat=twoGbMaxExtentFlat"),
    "vmdk-split-sparse": with_other_file("top-s001", "vmdk", "subformat=twoGbMaxExtentSparse"),
    "vmdk-vmfs-sparse": vmfs_sparse_extent,
    "vmdk-se-sparse": se_sparse_extent,
    "vmdk-parent": with_parents("vmdk", "vmdk"),
    "vmdk-parents-extent": parent_with_flat_extent,
    "vdi": converted("vdi"),
    "vdi-static": converted("vdi", "-o", "static=on"),
    "vdi-backing": with_parents("qcow2", "vdi"),
    "vhd": converted("vpc", "-o", "force_size=on"),
    "vhd-backing": with_parents("qcow2", "vpc", "-o", "force_size=on"),
    "vhdx": converted("vhdx", "-o", "block_size=1M"),
}


def is_accepted(path):
    with contextlib.suppress(ReplError), opened_image(str(path), None, allows_references=True):
        return True
    return False


def assert_is_whole(path):
    assert imported(path, allows_references=True)[0].rstrip(b"\0") == DATA


@pytest.mark.parametrize("kind", IMAGES)
def test_the_shortest_file_that_is_accepted_has_all_data(tmp_path, kind):
    path = IMAGES[kind](tmp_path)
    content = path.read_bytes()
    assert_is_whole(tmp_path / "top")
    refused = 1024
    accepted = len(content)
    while accepted - refused > 1:
        length = (accepted + refused) // 2
        path.write_bytes(content[:length])
        if is_accepted(tmp_path / "top"):
            accepted = length
        else:
            refused = length
    path.write_bytes(content[:accepted])
    assert_is_whole(tmp_path / "top")


@pytest.mark.slow
@pytest.mark.parametrize("kind", IMAGES)
def test_no_cut_loses_data(tmp_path, kind):
    path = IMAGES[kind](tmp_path)
    size = path.stat().st_size
    powers = [1 << each for each in range(22)]
    lengths = {
        *powers,
        *(size - each for each in powers),
        *random.Random(0).sample(range(size), 30),
    }
    # Before its magic number ends, only its name tells what a file is.
    least = 64 if path.name == "top" else 0
    for length in sorted((each for each in lengths if least <= each < size), reverse=True):
        os.truncate(path, length)
        if is_accepted(tmp_path / "top"):
            assert_is_whole(tmp_path / "top")


@pytest.mark.parametrize(("image_format", "missing_bytes"), [("vdi", 1_000_000), ("qcow2", 60_000)])
def test_a_cut_within_the_last_block_is_refused(tmp_path, image_format, missing_bytes):
    path = make_image(tmp_path / "disk", DATA[: 2 * MIB], image_format)
    os.truncate(path, path.stat().st_size - missing_bytes)
    assert refusal(path).code == "IMAGE_UNREADABLE"


@pytest.mark.parametrize("kind", ["vmdk-flat", "qcow2-backing", "qcow2-data-file"])
def test_the_refusal_names_the_half_copied_file(tmp_path, kind):
    path = IMAGES[kind](tmp_path)
    os.truncate(path, MIB)
    assert str(path) in refusal(tmp_path / "top", allows_references=True).why


@pytest.mark.parametrize("missing_bytes", [1, SECTOR, MIB])
def test_a_fixed_vhd_without_its_footer_is_refused(tmp_path, missing_bytes):
    path = make_image(tmp_path / "a.vhd", DATA, "vpc", "-o", "subformat=fixed")
    os.truncate(path, path.stat().st_size - missing_bytes)
    assert not offers_raw(refusal(path))


def test_a_flat_extent_that_is_named_directly_is_compared_with_its_descriptor(tmp_path):
    make_image(tmp_path / "vm.vmdk", DATA, "vmdk", "-o", "subformat=monolithicFlat")
    assert_is_whole(tmp_path / "vm-flat.vmdk")
    os.truncate(tmp_path / "vm-flat.vmdk", MIB)
    assert not is_accepted(tmp_path / "vm-flat.vmdk")


def test_a_descriptor_that_ends_within_its_extents_is_refused(tmp_path):
    qemu_img("create", "-f", "vmdk", "-o", "subformat=twoGbMaxExtentFlat", tmp_path / "top", "3G")
    os.truncate(tmp_path / "top", (tmp_path / "top").read_bytes().rindex(b"RW "))
    assert not is_accepted(tmp_path / "top")


@pytest.mark.parametrize("line", [b"RW 2048 ZERO\n", b'RDONLY 8 FLAT "top-flat" 0\n'])
def test_an_extent_that_qemu_would_skip_is_refused(tmp_path, line):
    IMAGES["vmdk-flat"](tmp_path)
    text = (tmp_path / "top").read_bytes()
    assert not is_accepted(written(tmp_path / "top", text.replace(b"RW ", line + b"RW ")))


@pytest.mark.parametrize(
    "options",
    [
        ("qcow2",),
        ("qcow2", "-o", "extended_l2=on"),
        ("qcow2", "-o", "cluster_size=2M"),
        ("vmdk",),
        ("vmdk", "-o", "zeroed_grain=on"),
        ("vdi",),
        ("vpc",),
        ("vhdx", "-o", "block_size=1M"),
    ],
    ids=" ".join,
)
def test_an_image_that_a_guest_has_used_is_accepted(tmp_path, options):
    path = tmp_path / "disk"
    qemu_img("create", "-f", *options, path, (9 << 30) + SECTOR)
    assert is_accepted(path)
    for command in ("write 9G 512", "write -z 1M 128k", "discard 9G 512", "write 5G 4k"):
        subprocess.run(["qemu-io", "-f", options[0], "-c", command, path], check=True)
        assert is_accepted(path), command


def partitioned(path, label):
    """Return a raw disk whose partition ends at 3 MiB, a MiB before the disk does."""
    written(path, bytes(4 * MIB))
    script = f"label: {label}\nstart=2048, size=4096\n"
    subprocess.run(
        ["sfdisk", "--quiet", "--no-tell-kernel", path], input=script.encode(), check=True
    )
    return path


@pytest.mark.parametrize("label", ["gpt", "dos"])
def test_a_raw_disk_may_end_with_its_last_partition(tmp_path, label):
    os.truncate(path := partitioned(tmp_path / "disk.raw", label), 3 * MIB)
    assert notes_on(path) == []


def test_a_raw_disk_that_ends_within_a_gpt_partition_needs_a_named_format(tmp_path):
    os.truncate(path := partitioned(tmp_path / "disk.raw", "gpt"), 3 * MIB - SECTOR)
    assert refusal(path).code == "IMAGE_UNREADABLE"
    assert imported(path, "raw")[0] == path.read_bytes()


def test_a_gpt_with_a_wrong_checksum_proves_nothing(tmp_path):
    content = bytearray(partitioned(tmp_path / "disk.raw", "gpt").read_bytes()[: 2 * MIB])
    content[SECTOR + 16 : SECTOR + 20] = zlib.crc32(b"").to_bytes(4)
    assert is_accepted(written(tmp_path / "disk.raw", content))


def test_a_raw_disk_that_ends_within_an_mbr_partition_gets_a_note(tmp_path):
    os.truncate(path := partitioned(tmp_path / "disk.raw", "dos"), 2 * MIB)
    assert len(notes_on(path)) == 1


def test_an_iso_that_ends_before_its_filesystem_is_refused(tmp_path):
    descriptor = struct.pack("<6s74xI44xH", b"\1CD001", MIB // 2048, 2048)
    path = written(tmp_path / "a.iso", (bytes(32768) + descriptor).ljust(MIB, b"\0"))
    assert is_accepted(path)
    os.truncate(path, MIB - 1)
    assert not is_accepted(path)


def overlay_on_raw(base):
    qemu_img("create", "-f", "qcow2", "-F", "raw", "-b", base, base.parent / "top")
    return base.parent / "top"


def test_a_raw_backing_file_that_ends_within_a_partition_is_refused(tmp_path):
    top = overlay_on_raw(partitioned(tmp_path / "base", "gpt"))
    os.truncate(tmp_path / "base", 2 * MIB)
    assert not is_accepted(top)


def test_any_other_raw_backing_file_that_is_short_gets_a_note(tmp_path):
    top = overlay_on_raw(written(tmp_path / "base", DATA))
    assert notes_on(top, allows_references=True) == []
    os.truncate(tmp_path / "base", MIB)
    (note,) = notes_on(top, allows_references=True)
    assert str(tmp_path / "base") in note


def test_an_error_page_is_no_backing_file(tmp_path):
    top = overlay_on_raw(written(tmp_path / "base", DATA))
    (tmp_path / "base").write_text("<html>Not Found</html>")
    assert not is_accepted(top)


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["qcow2", "qcow2-zstd", "vmdk", "vmdk-stream", "vdi", "vhd", "vhdx"]
)
def test_a_damaged_header_raises_nothing_unexpected(tmp_path, kind):
    content = IMAGES[kind](tmp_path).read_bytes()
    dice = random.Random(0)
    starts = [0]
    if kind == "vhdx":
        metadata = content.index(b"metadata")
        starts = [192 << 10, metadata, metadata + (64 << 10)]
    offsets = (start + each for start in starts for each in range(600))
    used = [offset for offset in offsets if any(content[offset : offset + 4])]
    outcomes = set()
    for offset in dice.sample(used, 30):
        damaged = bytearray(content)
        damaged[offset] = dice.choice((0, 0x7F, 0xFF))
        outcomes.add(is_accepted(written(tmp_path / "top", damaged)))
    assert False in outcomes
