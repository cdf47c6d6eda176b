"""A file is raw only if neither its content nor its name says that it is something else."""

import io
import random
import subprocess
import tarfile

import pytest

from tests.images.importing import imported, offers_raw, packed, refusal, written
from tests.support.images import MIB, make_image, qemu_img, sparse_data
from tests.support.small_disk import loop_device_on, needs_loop

DATA = sparse_data()
PAGE = b"<!DOCTYPE html>\n<html><head><title>404 Not Found</title></head></html>\n"
DOCUMENTS = {
    "html": PAGE,
    "html-of-whole-sectors": PAGE.ljust(MIB),
    "xml": b'\xef\xbb\xbf<?xml version="1.0"?>\n<Error><Code>NoSuchKey</Code></Error>',
    "json": b'{"error":"forbidden"}',
    "words": b"404: Not Found",
}


@pytest.mark.parametrize("name", ["disk.img", "disk.raw.packed"])
@pytest.mark.parametrize("command", ["lz4", "lz4 -l", "lzop", "lzma", "lzma -0", "lzma -9e"])
def test_another_compression_is_refused_by_its_header(tmp_path, command, name):
    program, *options = command.split()
    error = refusal(written(tmp_path / name, packed(program, DATA[:8192], *options)))
    assert error.code == "IMAGE_UNREADABLE"
    assert not offers_raw(error)


@pytest.mark.parametrize("name", ["disk.qcow2", "disk.img", "disk.iso", "disk.raw.xz", "vm.ovf"])
@pytest.mark.parametrize("kind", DOCUMENTS)
def test_a_document_is_no_disk(tmp_path, kind, name):
    error = refusal(written(tmp_path / name, DOCUMENTS[kind]))
    assert error.code == "IMAGE_UNREADABLE"
    assert not offers_raw(error)


@pytest.mark.parametrize(
    "ending", ["qcow2", "VMDK", "vdi", "vhd", "vhdx", "gz", "zst", "ova", "br"]
)
def test_a_name_that_promises_another_format_is_refused_without_its_header(tmp_path, ending):
    assert refusal(written(tmp_path / f"disk.{ending}", DATA)).code == "IMAGE_UNREADABLE"


def test_a_named_format_overrules_the_name(tmp_path):
    assert imported(written(tmp_path / "disk.qcow2", DATA), "raw")[0] == DATA


@pytest.mark.parametrize("name", ["disk.vmdk", "disk.qcow2.gz"])
def test_a_known_header_overrules_the_name(tmp_path, name):
    assert imported(make_image(tmp_path / name, DATA))[0] == DATA


def test_a_dmg_is_refused_by_its_footer(tmp_path):
    footer = b"koly\0\0\0\4\0\0\2\0".ljust(512, b"\0")
    assert refusal(written(tmp_path / "disk", DATA + footer)).code == "IMAGE_UNREADABLE"


@pytest.mark.parametrize("tar_format", [tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
@pytest.mark.parametrize("name", ["vm.ova", "vm.tar.gz", "vm.tgz"])
def test_an_archive_is_refused(tmp_path, name, tar_format):
    mode = "w" if name == "vm.ova" else "w:gz"
    with tarfile.open(tmp_path / name, mode, format=tar_format) as archive:
        member = tarfile.TarInfo("disk.raw")
        member.size = len(DATA)
        archive.addfile(member, io.BytesIO(DATA))
    error = refusal(tmp_path / name)
    assert "tar" in error.why.replace(",", "").split()
    assert not offers_raw(error)


@pytest.fixture(scope="module")
def luks(tmp_path_factory):
    path = tmp_path_factory.mktemp("luks") / "disk"
    options = ("--object=secret,id=key,data=a", "-o", "key-secret=key,iter-time=1")
    # QEMU times its hash function, and fails if the clock has not moved.
    for _attempt in range(100):
        try:
            qemu_img("create", "-f", "luks", *options, path, "1M")
        except subprocess.CalledProcessError as error:
            assert b"accurate CPU usage" in error.stderr
        else:
            break
    return path.read_bytes()


def test_luks_needs_a_named_format(tmp_path, luks):
    path = written(tmp_path / "disk.img", luks)
    assert refusal(path).code == "IMAGE_AMBIGUOUS"
    assert imported(path, "raw")[0] == luks


def test_a_raw_name_says_that_the_guest_has_encrypted_the_disk(tmp_path, luks):
    assert imported(written(tmp_path / "disk.raw", luks))[0] == luks


@needs_loop
def test_a_block_device_that_its_guest_has_encrypted_is_raw(tmp_path, luks):
    with loop_device_on(written(tmp_path / "disk", luks)) as device:
        assert imported(device)[0] == luks


def filesystem(folder):
    path = written(folder / "filesystem", bytes(4 * MIB))
    subprocess.run(["mkfs.ext4", "-q", path], check=True)
    return path.read_bytes()


def ending_with_a_stored_vhd(folder):
    vhd = make_image(folder / "inner", DATA, "vpc", "-o", "subformat=fixed")
    return bytes(MIB) + vhd.read_bytes()


ORDINARY = {
    "blank": lambda _folder: bytes(MIB),
    "random": lambda _folder: random.Random(0).randbytes(MIB),
    "boot-code": lambda _folder: random.Random(0).randbytes(510) + b"\x55\xaa" + DATA,
    "ext4": filesystem,
    "luks2": lambda _folder: b"LUKS\xba\xbe\0\2".ljust(MIB, b"\0"),
    "pattern": lambda _folder: b"a line of text.\n" * 4096,
    "stored-page": lambda _folder: PAGE.ljust(MIB, b"\0"),
    "stored-vhd": ending_with_a_stored_vhd,
}


@pytest.mark.parametrize("kind", ORDINARY)
def test_an_ordinary_raw_disk_is_imported_as_it_is(tmp_path, kind):
    data = ORDINARY[kind](tmp_path)
    assert imported(written(tmp_path / "disk.img", data))[0] == data


@pytest.mark.parametrize("name", ["gz", "vm-flat.vmdk", "a.qcow2.raw", "sda.dd", "debian-12.4"])
def test_an_ordinary_name_leaves_a_disk_raw(tmp_path, name):
    assert imported(written(tmp_path / name, DATA))[0] == DATA
