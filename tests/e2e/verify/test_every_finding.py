"""A check finds damage that it does not heal. A write to a part of that block must not hide it."""

from __future__ import annotations

import contextlib
import errno
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.disks.test_listed_damage import failing_disk_of
from tests.e2e.disks.test_lost_blocks import AT, BLOCK, WITH_DIGESTS
from tests.e2e.snapshots.steps import connected
from tests.e2e.verify.test_damage import block_at, read, start_covered, switch, wait_cold, write
from tests.e2e.verify.test_verify import damage, verify
from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec
from tests.support.failing_disk import FailingDisk
from tests.support.pair import Pair

pytestmark = pytest.mark.slow

ONE_BLOCK = ("--offset", str(AT), "--length", str(BLOCK), "--background")


@contextlib.contextmanager
def with_failing_disk_on(name: str) -> Iterator[tuple[Pair, FailingDisk]]:
    with Pair.make((WITH_DIGESTS,)) as pair, failing_disk_of(getattr(pair, name)) as disk:
        start_covered(pair)
        wait_cold(*pair.nodes)
        yield pair, disk


def pass_reads(disk: FailingDisk, count: int) -> None:
    """Let so many held reads pass, and return when the next one is held."""
    for _ in range(count):
        disk.wait_held("read")
        disk.hold("read")
        disk.pass_held("read")
    disk.wait_held("read")


def write_a_part(pair: Pair, offset: int = AT) -> None:
    """Write a sector of a block without changing it. The primary may reject that."""
    with contextlib.suppress(libnbd.load().Error):
        write(pair.alpha, offset + 512, block_at(offset)[512:1024])


def crash_secondary(pair: Pair, disk: FailingDisk) -> None:
    pair.beta.begin_kill()
    disk.release()
    pair.beta.clean_up()
    pair.alpha.wait_alone()


def assert_secondary_keeps_its_copy(pair: Pair) -> None:
    write_a_part(pair)
    pair.beta.start()
    pair.wait_in_sync()
    switch(pair, pair.beta)
    assert read(pair.beta, AT) == block_at(AT)


def lose_digests_of_primary(pair: Pair) -> None:
    pair.alpha.stop()
    (pair.alpha.state_dir / "digests" / "r0").unlink()
    pair.alpha.start()
    pair.wait_in_sync()
    pair.alpha.promote()


@pytest.mark.parametrize("has_digest", [True, False])
def test_a_heal_whose_supplier_crashes_lists_the_damage(has_digest: bool) -> None:
    with with_failing_disk_on("beta") as (pair, disk):
        if not has_digest:
            lose_digests_of_primary(pair)
        damage(pair.alpha, AT)
        disk.hold("read")
        verify(pair.alpha, "--heal", *ONE_BLOCK)
        pass_reads(disk, 2)  # the sweep and the check
        crash_secondary(pair, disk)
        assert_secondary_keeps_its_copy(pair)


def test_a_read_whose_supplier_crashes_lists_the_damage() -> None:
    with with_failing_disk_on("beta") as (pair, disk), ThreadPoolExecutor(1) as pool:
        damage(pair.alpha, AT)
        disk.hold("read")
        reading = pool.submit(read, pair.alpha, AT)
        pass_reads(disk, 1)
        crash_secondary(pair, disk)
        assert isinstance(reading.exception(), libnbd.load().Error), "it gets listed damage"
        assert_secondary_keeps_its_copy(pair)


def test_a_stopped_verify_lists_what_its_last_check_finds() -> None:
    with with_failing_disk_on("beta") as (pair, disk):
        damage(pair.alpha, AT)
        disk.hold("read")
        verify(pair.alpha, *ONE_BLOCK)
        pass_reads(disk, 1)
        verify(pair.alpha, "--stop")
        disk.release()
        write_a_part(pair)
        assert read(pair.alpha, AT) == block_at(AT)


def test_the_mend_of_a_bad_sector_lists_the_damage_beside_it() -> None:
    with with_failing_disk_on("alpha") as (pair, disk):
        damage(pair.beta, AT)
        disk.spoil(range(AT + BLOCK, AT + 2 * BLOCK))
        read(pair.alpha, AT, 2 * BLOCK)
        write_a_part(pair)
        switch(pair, pair.beta)
        assert read(pair.beta, AT) == block_at(AT)


def test_a_read_lists_the_damage_that_the_secondary_cannot_overwrite() -> None:
    with with_failing_disk_on("beta") as (pair, disk):
        damage(pair.alpha, AT - BLOCK)
        damage(pair.beta, AT)
        damage(pair.alpha, AT + BLOCK)
        disk.fail_once("write", errno.ENOSPC, range(AT, AT + BLOCK))
        read(pair.alpha, AT - BLOCK, 3 * BLOCK)
        assert not disk.will_fail_once("write")
        write_a_part(pair)
        switch(pair, pair.beta)
        assert read(pair.beta, AT) == block_at(AT)


@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "frozen"])
def test_a_strict_read_lists_the_damage_while_it_waits_for_the_peer(is_killed: bool) -> None:
    strict = VolumeSpec("r0", 16 * MIB, ('read_check = "strict"',))
    with Pair.make((strict,)) as pair, ThreadPoolExecutor(1) as pool:
        start_covered(pair)
        wait_cold(*pair.nodes)
        damage(pair.alpha, AT)
        silence, revive = (
            (pair.beta.kill, pair.beta.start) if is_killed else (pair.beta.freeze, pair.beta.thaw)
        )
        with connected(pair.alpha) as reader:
            silence()
            pool.submit(reader.pread, BLOCK, AT)
            time.sleep(1.5)  # the read is to meet its mismatch before the write comes
            write_a_part(pair)
            pool.shutdown()
        revive()
        pair.wait_in_sync()
        switch(pair, pair.beta)
        assert read(pair.beta, AT) == block_at(AT)
