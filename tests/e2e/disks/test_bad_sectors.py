"""A sector that one node cannot read is rewritten from the other, unless the disk is dying."""

from __future__ import annotations

import errno
import random

import pytest

from repl.core.verify.sectors import ERRORS_MAX
from tests.e2e.disks.test_disk_errors import LOAD, Faulty, faulty, has_failed, read_somewhere
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support import libnbd
from tests.support.cache_modes import cache_mode, in_modes  # noqa: F401 (a fixture)
from tests.support.daemon import MIB
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient

__all__ = ["faulty"]


def test_client_reads_through_bad_sectors_while_another_writes(
    faulty: Faulty, small_ledger: Ledger
) -> None:
    pair, disk = faulty
    pair.alpha.promote()
    handle, data, start = libnbd.load().NBD(), random.randbytes(MIB), 12 * MIB
    handle.connect_uri(pair.alpha.uri())
    handle.pwrite(data, start)
    with LedgerClient(small_ledger, pair.alpha.uri(), **LOAD) as client:
        client.wait_acknowledged(100)
        for offset in (start + 512, start + 600 * 512):
            disk.spoil(range(offset, offset + 512))
        assert handle.pread(MIB, start) == data
        assert pair.alpha.volume()["repaired_sectors"] == {"total": 16, "recent": 2}
        for offset in range(0, 8 * MIB, MIB):
            disk.spoil(range(offset, offset + 512))
            handle.pread(65536, offset)
    handle.pwrite(bytes(MIB), start)
    assert disk.bad_sectors == 0 and client.connection_losses == []
    assert "SECTOR_REPAIRED" in pair.alpha.ctl_ok("--json", "events")
    assert_no_error_reached(client)
    assert_promises_kept(pair, pair.alpha, small_ledger)


@pytest.mark.slow
def test_crash_recovery_rewrites_what_its_target_cannot_read(faulty: Faulty) -> None:
    pair, disk = faulty
    pair.beta.promote()
    handle = libnbd.load().NBD()
    handle.connect_uri(pair.beta.uri())
    handle.pwrite(b"x" * MIB, 2 * MIB)
    pair.alpha.kill()
    disk.spoil(range(2 * MIB + 200 * 512, 2 * MIB + 201 * 512))
    pair.alpha.start()
    pair.wait_in_sync()
    assert disk.bad_sectors == 0 and pair.alpha.volume()["repaired_sectors"]["total"]
    pair.assert_copies_equal()


@pytest.mark.slow
@in_modes("is_newer", ("direct", True), ("writeback", False))
@pytest.mark.parametrize("digests", ["true", "false"])
def test_bad_sector_of_the_only_replica_costs_one_block(faulty, is_newer, digests) -> None:
    pair, disk = faulty
    for node in (pair.alpha, pair.beta):
        text = node.config_path.read_text()
        node.write_config(text.replace("[volumes.r0]", f"[volumes.r0]\ndigests = {digests}"))
        node.stop()
    pair.start_in_sync()
    pair.alpha.wait_volume(lambda v: bool(v.get("digests")) == (digests == "true"), "is set so")
    pair.alpha.promote()
    handle, data = libnbd.load().NBD(), random.randbytes(MIB)
    handle.connect_uri(pair.alpha.uri())
    handle.pwrite(data, 0)
    handle.flush()
    pair.beta.stop()
    if is_newer:
        handle.pwrite(data := random.randbytes(MIB), 0)
    handle.flush()
    disk.spoil(range(8192, 8192 + 512))
    with pytest.raises(libnbd.load().Error) as failure:
        handle.pread(4096, 8192)
    assert failure.value.errnum == errno.EIO
    assert handle.pread(4096, 512 << 10) == data[512 << 10 :][:4096]
    pair.beta.start()
    if is_newer and digests == "false":
        # Nothing could mark the peer's older block as wrong, so the resync must not complete.
        pair.alpha.wait_volume(has_failed, "gives up its replica")
        assert not pair.beta.volume()["promotable"]["ok"]
        return
    pair.wait_in_sync()
    if is_newer:
        # The peer's block is older, and must not take the place of the lost one.
        with pytest.raises(libnbd.load().Error):
            handle.pread(4096, 8192)
        handle.pwrite(data[8192:][:4096], 8192)
    assert handle.pread(MIB, 0) == data
    handle.flush()
    pair.assert_copies_equal()


@pytest.mark.slow
def test_too_many_bad_sectors_fail_the_replica(faulty: Faulty) -> None:
    pair, disk = faulty
    pair.alpha.promote()
    handle = libnbd.load().NBD()
    handle.connect_uri(pair.alpha.uri())
    handle.pwrite(b"x" * 4096, 0)
    for _ in range(ERRORS_MAX):
        disk.spoil(range(512))
        assert handle.pread(4096, 0) == b"x" * 4096
    disk.spoil(range(512))
    assert read_somewhere(pair.alpha) == "closed"
    pair.alpha.wait_volume(has_failed, "says that its disk failed")
