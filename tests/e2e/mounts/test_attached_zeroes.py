"""What the kernel zeroes on an attached device reads as zeroes, there and in both replicas."""

import contextlib
import os
import random
import subprocess

import pytest

from tests.support.attached import BY_FUSE, attaching_pair, shell
from tests.support.daemon import MIB
from tests.support.small_disk import loop_device_on

SIZE_BYTES = 32 * MIB
GIB = 1 << 30
#: Command, offset and length. The ranges do not overlap; some are not whole 4 KiB blocks.
ZEROINGS = [
    ("fallocate -p", 0, MIB),
    ("fallocate -p", MIB + 512, 512),
    ("fallocate -p", 2 * MIB + 1536, 9 * MIB + 1024),
    ("fallocate -z", 12 * MIB + 512, MIB),
    ("blkdiscard -f -z", 14 * MIB + 3584, 2 * MIB),
    ("fallocate -p", SIZE_BYTES - 1024, 1024),
]


@contextlib.contextmanager
def backed_by(backing):
    """Yield a running pair whose primary has this kind of backing."""
    options = ("preallocate = true",) if backing == "preallocated" else ()
    with attaching_pair(SIZE_BYTES, options) as pair:
        alpha = pair.alpha
        if backing in ("no hole punching", "device without discard"):
            # ramfs has no fallocate, so a loop device on it has neither discard nor zeroing.
            alpha.disk_folder = pair.folder / "disk"
            alpha.disk_folder.mkdir()
            subprocess.run(["mount", "-t", "ramfs", "none", alpha.disk_folder], check=True)
            pair.mounts.callback(subprocess.run, ["umount", "-l", alpha.disk_folder], check=True)
            alpha.write_config()
        if backing == "device without discard":
            image = alpha.disk_folder / "device.img"
            image.write_bytes(bytes(SIZE_BYTES))
            alpha.backing().symlink_to(pair.mounts.enter_context(loop_device_on(image)))
            pair.start()
            alpha.wait_closed()
            alpha.ctl_ok("volume", "adopt", "r0")
            pair.wait_in_sync()
            alpha.promote()
        else:
            pair.start_in_sync(primary=alpha)
        yield pair


def assert_holds(pair, device, expected):
    shell(pair.alpha, "blockdev --flushbufs $D", D=device)
    for path in (device, pair.alpha.backing(), pair.beta.backing()):
        with open(path, "rb") as opened:
            is_equal = opened.read() == expected
        assert is_equal, f"{path} differs"


def assert_zeroings_hold(pair, device):
    alpha, source = pair.alpha, pair.folder / "source.img"
    expected = bytearray(random.Random(1).randbytes(SIZE_BYTES))
    source.write_bytes(expected)
    shell(alpha, "dd if=$S of=$D bs=1M conv=fsync", S=source, D=device)
    for command, offset, length in ZEROINGS:
        zeroing = f"{command} -o {offset} -l {length} $D"
        done = shell(alpha, zeroing, D=device, check=False)
        assert done.returncode == 0, done.stderr
        expected[offset : offset + length] = bytes(length)
    assert_holds(pair, device, expected)

    source.write_bytes(b"image" * 1000)
    os.truncate(source, SIZE_BYTES)
    shell(alpha, "qemu-img convert -n -f raw -O raw $S $D", S=source, D=device)
    assert_holds(pair, device, source.read_bytes())


@pytest.mark.parametrize(
    "backing",
    [
        "preallocated",
        pytest.param("sparse", marks=pytest.mark.slow),
        pytest.param("no hole punching", marks=pytest.mark.slow),
        pytest.param("device without discard", marks=pytest.mark.slow),
    ],
)
def test_zeroed_ranges_read_as_zeroes(backing):
    with backed_by(backing) as pair:
        assert_zeroings_hold(pair, pair.alpha.ctl_ok("attach", "r0", *BY_FUSE).strip())


@pytest.mark.slow
def test_range_beyond_one_request_is_zeroed_and_its_space_is_freed():
    with attaching_pair(9 * GIB) as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        device = alpha.ctl_ok("attach", "r0", *BY_FUSE).strip()
        offsets = (0, 4 * GIB - MIB, 8 * GIB - MIB, 9 * GIB - 2 * MIB)
        for command in ("fallocate -p -o 0 -l 9G", "blkdiscard -f"):
            print(command)
            with open(device, "r+b", buffering=0) as opened:
                for offset in offsets:
                    os.pwrite(opened.fileno(), b"x" * 2 * MIB, offset)
                os.fsync(opened.fileno())
            shell(alpha, f"{command} $D", D=device)
            for path in (device, alpha.backing(), pair.beta.backing()):
                with open(path, "rb") as opened:
                    assert not any(any(os.pread(opened.fileno(), 2 * MIB, at)) for at in offsets)
            assert all(node.backing().stat().st_blocks * 512 < MIB for node in pair.nodes)
