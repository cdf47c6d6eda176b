"""Damage that a read has found gets into no snapshot, however many blocks are being saved."""

from dataclasses import replace

import pytest

from repl.api.commands import Reload
from repl.core.snapshots.guard import CHECKS_MAX
from repl.core.verify.checked_reads import REMEMBERED_MAX
from tests.e2e.snapshots.steps import connected, run
from tests.e2e.verify.test_damage import BLOCK, read, start_without_peer, wait_covered, write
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


def remember_it(alpha):
    """Leave the mismatches as they are."""


def crowd_it_out(alpha):
    """Have reads meet as many further mismatches as the daemon remembers, and overwrite those."""
    length = REMEMBERED_MAX * BLOCK
    damage(alpha, SCATTERED.stop, b"x" * length)
    read(alpha, SCATTERED.stop, length)
    write(alpha, SCATTERED.stop, b"n" * length)
    wait_forgotten(alpha)


def turn_the_checks_off(alpha):
    alpha.volumes = (replace(VOLUME, options=(*VOLUME.options, 'read_check = "off"')),)
    alpha.write_config()
    run(alpha, Reload())
    wait_forgotten(alpha)


def wait_forgotten(alpha):
    alpha.wait_volume(lambda v: not v["read_check"]["unhealed_blocks"], "shows no mismatch")


@pytest.mark.parametrize("then", [remember_it, crowd_it_out, turn_the_checks_off])
def test_a_volume_with_one_replica_does_not_save_the_damage_that_it_serves(then):
    with Pair.make((VOLUME,)) as pair:
        alpha = pair.alpha
        start_without_peer(alpha)
        verify(alpha)
        wait_covered(alpha)
        alpha.ctl_ok("snapshot", "create", "r0", "old")
        for offset in DAMAGED:
            damage(alpha, offset)
            read(alpha, offset)
        then(alpha)
        overwrite(alpha, [*SCATTERED, *DAMAGED])
        with connected(alpha, "r0@old") as client:
            for offset in DAMAGED:
                with pytest.raises(libnbd.load().Error):
                    client.pread(BLOCK, offset)
