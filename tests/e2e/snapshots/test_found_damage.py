"""Damage that a read has found gets into no snapshot, however many blocks are being saved."""

import pytest

from repl.core.snapshots.guard import CHECKS_MAX
from tests.e2e.snapshots.steps import connected
from tests.e2e.verify.test_damage import BLOCK, read, start_without_peer, wait_covered
from tests.e2e.verify.test_verify import UNSAMPLED, damage, verify
from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec
from tests.support.pair import Pair

pytestmark = pytest.mark.slow

VOLUME = VolumeSpec("r0", 128 * MIB, ('snapshot_size = "128M"',))
DAMAGED = range(UNSAMPLED, UNSAMPLED + 40 * BLOCK, 2 * BLOCK)
#: Writes to these blocks use up the budget for the checks of saves.
SCATTERED = range(16 * MIB, 16 * MIB + 5 * CHECKS_MAX * BLOCK, 2 * BLOCK)
DEPTH = 256


def overwrite(node, offsets):
    with connected(node) as client:
        for offset in offsets:
            client.aio_pwrite(b"n" * BLOCK, offset)
            while client.aio_in_flight() > DEPTH:
                client.poll(-1)
        while client.aio_in_flight():
            client.poll(-1)


def test_a_volume_with_one_replica_does_not_save_the_damage_that_it_serves():
    with Pair.make((VOLUME,)) as pair:
        alpha = pair.alpha
        start_without_peer(alpha)
        verify(alpha)
        wait_covered(alpha)
        alpha.ctl_ok("snapshot", "create", "r0", "old")
        for offset in DAMAGED:
            damage(alpha, offset)
            read(alpha, offset)
        overwrite(alpha, [*SCATTERED, *DAMAGED])
        with connected(alpha, "r0@old") as client:
            for offset in DAMAGED:
                with pytest.raises(libnbd.load().Error):
                    client.pread(BLOCK, offset)
