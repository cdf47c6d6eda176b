"""What an import reads from a file, and which files it refuses, with the real `qemu-img`."""

import contextlib
import os
import struct

import pytest

from repl.images import qemu_img as runner
from repl.images.sink import Sink
from repl.images.source import opened_image
from repl.messages.errors import ReplError
from tests.images.importing import imported, notes_on, refusal
from tests.support.images import MIB, make_image, qemu_img, sparse_data
from tests.support.small_disk import loop_device_on

DATA = sparse_data()
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="a loop device needs root")


@pytest.mark.parametrize(
    "options",
    [
        ("raw",),
        ("qcow2",),
        ("qcow2", "-c"),
        ("qcow2", "-o", "compat=0.10"),
        ("vmdk",),
        ("vmdk", "-o", "subformat=streamOptimized"),
        ("vdi",),
        ("vpc", "-o", "force_size=on"),
        ("vpc", "-o", "force_size=on,subformat=fixed"),
        ("vhdx",),
        ("vhdx", "-o", "subformat=fixed,block_size=1M"),
    ],
    ids=" ".join,
)
def test_each_format_is_recognised_and_only_its_data_is_written(tmp_path, options):
    data, written_bytes = imported(make_image(tmp_path / "disk.img", DATA, *options))
    assert data == DATA
    assert written_bytes <= 64 << 10


@pytest.mark.parametrize("name", ["a b,c=d", "nbd:x", "-f", "a@b", "json:{}", "caf\udce9\n"])
def test_no_file_name_is_taken_for_an_option_or_a_protocol(tmp_path, monkeypatch, name):
    make_image(tmp_path / "plain", DATA).rename(tmp_path / name)
    monkeypatch.chdir(tmp_path)
    assert imported(name)[0] == DATA


@pytest.mark.parametrize("size_bytes", [1, 511, 4097, MIB + 777])
def test_a_raw_file_of_any_size_is_read_to_its_last_byte(tmp_path, size_bytes):
    (path := tmp_path / "odd").write_bytes(b"x" * size_bytes)
    assert imported(path)[0].rstrip(b"\0") == b"x" * size_bytes


def test_an_iso_file_is_raw(tmp_path):
    data = bytes(32768) + b"\1CD001\1".ljust(2048, b"\0")
    (path := tmp_path / "install.iso").write_bytes(data)
    assert imported(path)[0] == data


def guest_disk(tmp_path, name):
    """Return a raw disk to which its guest has written a qcow2 image, and the disk's content."""
    data = make_image(tmp_path / "inner", DATA).read_bytes().ljust(MIB, b"\0")
    (tmp_path / name).write_bytes(data)
    return tmp_path / name, data


def test_a_named_format_overrules_a_header_that_a_guest_has_written(tmp_path):
    path, data = guest_disk(tmp_path, "disk.img")
    assert imported(path, "raw")[0] == data


def test_a_raw_name_with_another_header_needs_a_named_format(tmp_path):
    assert refusal(guest_disk(tmp_path, "disk.raw")[0]).code == "IMAGE_AMBIGUOUS"


@needs_root
def test_a_block_device_is_read_as_raw(tmp_path):
    with loop_device_on(make_image(tmp_path / "disk", DATA, "raw")) as device:
        assert imported(device)[0] == DATA


@needs_root
def test_a_block_device_with_a_header_needs_a_named_format(tmp_path):
    with loop_device_on(guest_disk(tmp_path, "disk")[0]) as device:
        assert refusal(device).code == "IMAGE_AMBIGUOUS"
        assert imported(device, "qcow2")[0] == DATA


@needs_root
def test_a_block_device_in_use_is_refused(tmp_path):
    with loop_device_on(make_image(tmp_path / "disk", DATA, "raw")) as device:
        claim = os.open(device, os.O_RDONLY | os.O_EXCL)  # as a mount claims it
        try:
            assert refusal(device).code == "IMAGE_UNREADABLE"
        finally:
            os.close(claim)


def with_backing_file(folder):
    make_image(folder / "base", DATA, "raw")
    qemu_img("create", "-f", "qcow2", "-F", "raw", "-b", "base", "top", cwd=folder)


def with_data_file(folder):
    make_image(folder / "top", DATA, "qcow2", "-o", f"data_file={folder}/base")


def with_extent(folder):
    make_image(folder / "top", DATA, "vmdk", "-o", "subformat=monolithicFlat")


def with_parent(folder):
    make_image(folder / "base", DATA, "vmdk")
    qemu_img("create", "-f", "vmdk", "-F", "vmdk", "-b", "base", "top", cwd=folder)


def with_embedded_list_of_extents(folder):
    """A sparse header without a capacity makes QEMU follow the descriptor behind it."""
    with_extent(folder)
    header = b"KDMV" + struct.pack("<IIQQQQ", 1, 0, 0, 0, 1, 20)
    (folder / "top").write_bytes(header.ljust(512, b"\0") + (folder / "top").read_bytes())


REFERRING = [
    with_backing_file,
    with_data_file,
    with_extent,
    with_parent,
    with_embedded_list_of_extents,
]


@pytest.mark.parametrize("make", REFERRING)
def test_an_image_that_names_another_file_is_refused_before_qemu_runs(tmp_path, monkeypatch, make):
    make(tmp_path)
    monkeypatch.setenv("PATH", "")
    assert refusal(tmp_path / "top").code == "IMAGE_HAS_REFERENCES"


@pytest.mark.parametrize("make", REFERRING)
def test_such_an_image_is_read_whole_if_the_user_allows_it(tmp_path, make):
    make(tmp_path)
    assert imported(tmp_path / "top", allows_references=True)[0] == DATA


def test_a_backing_url_is_refused_and_named(tmp_path):
    url = f"nbd+unix:///?socket={tmp_path}/absent"
    qemu_img("create", "-u", "-f", "qcow2", "-F", "raw", "-b", url, tmp_path / "top", "1M")
    error = refusal(tmp_path / "top", "qcow2")
    assert error.code == "IMAGE_HAS_REFERENCES"
    assert url in error.why


@pytest.mark.parametrize("image_format", ["qed", "qcow", "parallels"])
def test_another_format_is_not_taken_for_raw(tmp_path, image_format):
    qemu_img("create", "-f", image_format, tmp_path / "disk", "1M")
    assert refusal(tmp_path / "disk").code == "IMAGE_UNREADABLE"


@pytest.mark.parametrize("content", [b"", b"QFI\xfb"], ids=len)
def test_a_file_that_is_no_disk_is_refused(tmp_path, content):
    (tmp_path / "disk").write_bytes(content)
    assert refusal(tmp_path / "disk").code == "IMAGE_UNREADABLE"


def test_a_wrong_named_format_is_refused(tmp_path):
    assert refusal(make_image(tmp_path / "disk", DATA, "vdi"), "qcow2").code == "IMAGE_UNREADABLE"


def test_a_pipe_a_directory_and_a_missing_file_are_usage_errors(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    assert {refusal(tmp_path / name).code for name in ("pipe", ".", "absent")} == {"USAGE"}


def test_a_file_that_changes_while_it_is_read_is_refused(tmp_path):
    path = make_image(tmp_path / "disk", DATA, "raw")
    with (
        opened_image(str(path), None, allows_references=False) as image,
        contextlib.closing(Sink(image.size_bytes, lambda *_: os.truncate(path, 5 * MIB))) as sink,
        pytest.raises(ReplError) as caught,
    ):
        image.copy_to(sink, lambda _percent: None)
    assert caught.value.code == "IMAGE_UNREADABLE"


def test_the_progress_ends_at_100_percent(tmp_path):
    percentages = []
    with (
        opened_image(str(make_image(tmp_path / "a", DATA)), None, allows_references=False) as image,
        contextlib.closing(Sink(image.size_bytes, lambda *_: None)) as sink,
    ):
        image.copy_to(sink, percentages.append)
    assert percentages[-1] == 100


def test_a_missing_qemu_img_has_a_code_of_its_own(monkeypatch):
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ReplError) as caught:
        runner.program()
    assert caught.value.code == "QEMU_IMG_MISSING"


def with_vhd_footers(path, offset, value):
    """Change a field in each copy of a VHD's footer, and correct the checksum."""
    content = bytearray(path.read_bytes())
    for start in (0, len(content) - 512):
        footer = content[start : start + 512]
        if footer.startswith(b"conectix"):
            footer[offset : offset + len(value)] = value
            footer[64:68] = bytes(4)
            footer[64:68] = (~sum(footer) % (1 << 32)).to_bytes(4)
            content[start : start + 512] = footer
    path.write_bytes(content)
    return path


@pytest.mark.parametrize("subformat", ["dynamic", "fixed"])
def test_a_vhd_is_read_beyond_the_end_of_its_geometry(tmp_path, subformat):
    path = make_image(tmp_path / "a.vhd", DATA, "vpc", "-o", f"force_size=on,subformat={subformat}")
    with_vhd_footers(path, 28, b"wa\0\0")  # Azure's tools
    with_vhd_footers(path, 56, struct.pack(">HBB", 120, 4, 17))
    assert imported(path)[0] == DATA


def test_a_fixed_vhd_keeps_a_header_that_its_guest_has_written(tmp_path):
    data = guest_disk(tmp_path, "disk")[1]
    path = make_image(tmp_path / "a.vhd", data, "vpc", "-o", "force_size=on,subformat=fixed")
    assert imported(path)[0] == data


def differencing_vhd(path):
    with_vhd_footers(make_image(path, DATA, "vpc"), 60, (4).to_bytes(4))


def differencing_vhdx(path):
    content = bytearray(make_image(path, DATA, "vhdx").read_bytes())
    content[content.index(b"metadata") + (64 << 10) + 4] |= 2
    path.write_bytes(content)


def differencing_vdi(path):
    content = bytearray(make_image(path, DATA, "vdi").read_bytes())
    content[0x4C] = 4
    path.write_bytes(content)


@pytest.mark.parametrize("make", [differencing_vhd, differencing_vhdx, differencing_vdi])
def test_a_differencing_image_must_be_merged_first(tmp_path, make):
    make(tmp_path / "disk")
    assert "merge" in refusal(tmp_path / "disk", allows_references=True).next_step


@pytest.mark.parametrize("name", ["base", "top"])
def test_an_encrypted_qcow2_must_be_decrypted_first(tmp_path, name):
    options = ("--object=secret,id=key,data=a", "-o", "encrypt.format=aes,encrypt.key-secret=key")
    qemu_img("create", "-f", "qcow2", *options, tmp_path / "base", "1M")
    qemu_img("create", "-u", "-f", "qcow2", "-F", "qcow2", "-b", "base", tmp_path / "top", "1M")
    assert "decrypt" in refusal(tmp_path / name, allows_references=True).next_step


def test_internal_snapshots_are_named_as_left_out(tmp_path):
    path = make_image(tmp_path / "disk", DATA)
    assert notes_on(path) == []
    qemu_img("snapshot", "-c", "before-upgrade", path)
    (note,) = notes_on(path)
    assert "before-upgrade" in note


def test_a_parent_that_changes_while_it_is_read_is_refused(tmp_path):
    with_backing_file(tmp_path)
    with (
        opened_image(str(tmp_path / "top"), None, allows_references=True) as image,
        contextlib.closing(
            Sink(image.size_bytes, lambda *_: os.truncate(tmp_path / "base", MIB))
        ) as sink,
        pytest.raises(ReplError) as caught,
    ):
        image.copy_to(sink, lambda _percent: None)
    assert str(tmp_path / "base") in caught.value.why


@pytest.mark.parametrize("make", [with_backing_file, with_extent, with_parent])
def test_a_chain_is_read_in_a_directory_of_any_name(tmp_path, make):
    (folder := tmp_path / "plain").mkdir()
    make(folder)
    folder = folder.rename(tmp_path / "caf\udce9: a,b")
    assert imported(folder / "top", allows_references=True)[0] == DATA
