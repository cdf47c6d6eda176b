"""An attached volume's partitions are devices, and a force-detach removes everything on it."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest

from repl.attach.host.host import SEARCH_PATH, Host
from tests.support.attached import (
    BY_FUSE,
    GONE_DEADLINE_S,
    attaching_pair,
    monitor_log,
    partition_table,
    shell,
    stopped,
    traces_of,
)
from tests.support.daemon import MIB, wait_for


def attached_with_partitions(pair, *sizes_bytes):
    """Start the pair, write a partition table to the volume, and attach it on alpha."""
    pair.start_in_sync(primary=pair.alpha)
    (pair.alpha.folder / "table").write_bytes(partition_table(*sizes_bytes))
    shell(pair.alpha, 'nbdcopy table "$URI"', URI=pair.alpha.uri())
    return pair.alpha.ctl_ok("attach", "r0", *BY_FUSE).strip()


def partitions_of(device):
    name = Path(device).name
    return sorted(path.name for path in Path("/sys/block", name).glob(f"{name}p*"))


def take_over(pair):
    pair.alpha.ctl_ok("demote", "r0", "--drop-clients")
    pair.beta.promote()


def assert_fails(descriptor):
    with pytest.raises(OSError, match="Input/output error"):
        os.pread(descriptor, 4, 0)


def test_partitions_are_devices_until_the_volume_is_detached():
    with attaching_pair() as pair:
        alpha = pair.alpha
        device = attached_with_partitions(pair, 8 * MIB, 16 * MIB)
        assert shell(alpha, "blockdev --getsize64 ${D}p2", D=device).stdout == f"{16 * MIB}\n"
        # A kernel without the parser drops the partitions here; partx brings them back.
        shell(alpha, "blockdev --rereadpt $D; partx --update $D", D=device)
        assert len(partitions_of(device)) == 2
        alpha.ctl_ok("detach", "r0")
        wait_for(lambda: not partitions_of(device), GONE_DEADLINE_S, "the partitions are gone")


def test_mounted_partition_is_force_detached_with_its_device():
    with attaching_pair() as pair:
        alpha = pair.alpha
        device = attached_with_partitions(pair, 16 * MIB)
        traces = traces_of(alpha)
        script = "partx -u $D; mkfs.ext4 -q ${D}p1; mount ${D}p1 mnt; echo data >mnt/f; sync mnt/f"
        shell(alpha, script, D=device)
        with (alpha.folder / "mnt/f").open() as cached:
            take_over(pair)
            wait_for(lambda: traces.left() == [device], GONE_DEADLINE_S, "only the device is held")
            assert_fails(cached.fileno())
        wait_for(lambda: not traces.left(), GONE_DEADLINE_S, "the device is gone")


@pytest.mark.slow
def test_binds_stacked_devices_and_other_namespaces_are_force_detached():
    with attaching_pair(400 * MIB) as pair, contextlib.ExitStack() as stack:
        alpha = pair.alpha
        device = attached_with_partitions(pair, 320 * MIB, 32 * MIB, 16 * MIB)
        traces = traces_of(alpha)
        script = """
            mkdir xfs bind image offset covered elsewhere
            mkfs.xfs -q ${D}p1; mount ${D}p1 xfs
            mkdir xfs/sub; mount --bind xfs/sub bind
            mkfs.ext4 -q xfs/image 16M; mount -o loop xfs/image image
            L=$(losetup --find --show --offset 1M ${D}p2); mkfs.ext4 -q $L; mount $L offset
            mount --bind offset covered; mount -t tmpfs none covered
            mkfs.ext4 -q ${D}p3; mount ${D}p3 elsewhere
            for at in bind image offset elsewhere; do echo data >$at/f; sync $at/f; done
        """
        shell(alpha, script, D=device)
        folder = alpha.folder
        names = ("bind", "image", "offset", "elsewhere")
        with contextlib.ExitStack() as users:
            container = ["unshare", "--mount", "sh", "-c", "echo; exec cat"]
            process = subprocess.Popen(container, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            users.enter_context(process).stdout.readline()
            shell(alpha, "umount elsewhere")
            root = Path(f"/proc/{process.pid}/root{folder}")
            files = [users.enter_context((root / name / "f").open()) for name in names]
            # An unrelated filesystem with a loop device of its own must not be touched.
            other = pair.folder / "other"
            shell(alpha, "mkdir $O; mkfs.ext4 -q $O.img 8M; mount -o loop $O.img $O", O=other)
            stack.callback(shell, alpha, "umount $O", O=other)

            take_over(pair)
            wait_for(lambda: not traces.record.guardian.alive, what="the device is cut off")
            assert not [it for it in Host().mounts() if it.point.startswith(f"{folder}/")]
            for file in files:
                assert_fails(file.fileno())
            (other / "still works").touch()
        wait_for(lambda: not traces.left(), GONE_DEADLINE_S, "the device is gone")
        errors = [line for line in monitor_log(alpha).splitlines() if " ERROR " in line]
        assert len(errors) <= 1, "only the force-detach itself is an error"


@pytest.mark.slow
def test_check_for_users_does_not_hang_while_the_kernel_holds_the_disk():
    """The kernel writes the disk out and reads its table while it holds the disk's open lock."""
    with attaching_pair() as pair:
        alpha = pair.alpha
        device = attached_with_partitions(pair, 8 * MIB)
        with stopped(alpha):
            # As the last close, that of `dd` would write the block out, without that lock.
            script = (
                f"exec 3<{device}; dd if=/dev/zero of={device} bs=4k seek=1 count=1; "
                f"blockdev --rereadpt {device}"
            )
            reader = subprocess.Popen(["sh", "-c", script], env={"PATH": SEARCH_PATH})
            wait_for(lambda: Host().is_claimed(device), what="the device counts as busy")
        reader.wait(60)
        wait_for(lambda: not Host().is_claimed(device), what="the device is free")
