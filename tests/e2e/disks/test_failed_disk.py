"""What the kernel's cache shows of a backing, and its disk does not hold.

After a write that failed, the kernel goes on showing the data to whoever reads, although it is not
on the disk and never will be; what rots on a disk is not seen either as long as it is cached.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.daemon import MIB, VolumeSpec
from tests.support.pair import Pair

SIZE_BYTES = 24 * MIB
POOL_BYTES = 20 * MIB

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists("/dev/loop-control"), reason="needs root and loop"
)


@contextlib.contextmanager
def overcommitted_disk(pool: Path, folder: Path) -> Iterator[None]:
    """An ext4 on `folder` with more room than the pool below it has, as on a thin volume."""

    def run(*command: str | Path) -> None:
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    for place in (pool, folder):
        place.mkdir(parents=True)
    with contextlib.ExitStack() as undo:
        run("mount", "-t", "tmpfs", "-o", f"size={POOL_BYTES}", "none", pool)
        undo.callback(run, "umount", "-l", pool)
        with (pool / "disk").open("wb") as image:
            image.truncate(64 * MIB)
        run("mkfs.ext4", "-q", "-O", "^has_journal", "-E", "nodiscard", pool / "disk")
        run("mount", "-o", "loop", pool / "disk", folder)
        # The kernel may still be closing the files of a worker that was killed.
        undo.callback(run, "umount", "-l", folder)
        yield


def forget(backing: Path) -> None:
    """Let the kernel read the file from its disk again."""
    with backing.open("rb") as image:
        os.posix_fadvise(image.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextlib.contextmanager
def written_pair(size_bytes: int) -> Iterator[tuple[Pair, Path]]:
    """alpha is primary and its whole volume was written; beta's disk is in the pool."""
    with Pair.make((VolumeSpec(size_bytes=size_bytes),)) as pair:
        beta = pair.beta
        beta.disk_folder, pool = beta.folder / "disk", beta.folder / "pool"
        pair.mounts.enter_context(overcommitted_disk(pool, beta.disk_folder))
        beta.write_config()
        pair.start_in_sync(primary=pair.alpha)
        write = f"write -P 7 0 {size_bytes}"
        subprocess.run(
            ["qemu-io", "-f", "raw", "-c", write, "-c", "flush", pair.alpha.uri()], check=True
        )
        yield pair, pool


def test_a_full_comparison_finds_what_the_cache_hides(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REPL_TEST_CACHE", "writeback")
    with written_pair(4 * MIB) as (pair, pool):
        with (pool / "disk").open("r+b") as image:
            image.seek(image.read().index(bytes([7]) * MIB))
            image.write(b"rot")
        pair.assert_copies_equal()
        beta = pair.beta
        beta.ctl_ok("resync", "r0", "--full", "--from", "alpha")
        pair.wait_in_sync()
        forget(beta.backing())
        pair.assert_copies_equal()


@pytest.mark.parametrize("cache", [pytest.param("direct", marks=pytest.mark.slow), "writeback"])
def test_a_replica_that_failed_is_compared_by_what_its_disk_holds(
    monkeypatch: pytest.MonkeyPatch, cache: str
) -> None:
    monkeypatch.setenv("REPL_TEST_CACHE", cache)
    with written_pair(SIZE_BYTES) as (pair, pool):
        beta = pair.beta
        beta.wait_volume(lambda v: v["disk_state"] == "failed", "has failed")
        assert beta.stop() == 0
        subprocess.run(["mount", "-o", f"remount,size={4 * POOL_BYTES}", pool], check=True)
        beta.start()
        pair.wait_in_sync()
        forget(beta.backing())
        pair.assert_copies_equal()
