"""Damage that a read has got while the peer was away never overwrites the peer's good block."""

import contextlib
import time

import pytest

from repl.core.model.guards import RANGES_MAX
from repl.core.verify.checked_reads import RETRY_S
from repl.disk.replica.digests import TABLE_BYTES, TABLES_OFFSET
from tests.e2e.disks.test_listed_damage import NEW, failing_disk_of
from tests.e2e.verify.test_checked_reads import lose_beta, meet_damage_alone
from tests.e2e.verify.test_damage import (
    BLOCK,
    assert_unreadable,
    block_at,
    block_of,
    named,
    read,
    start_covered,
    write,
)
from tests.e2e.verify.test_verify import REPAIR, UNSAMPLED, damage, verify
from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec
from tests.support.pair import Pair

pytestmark = pytest.mark.slow

TIB = 1 << 40


def wait_for_the_next_check():
    time.sleep(RETRY_S + 2)  # a check that changes nothing leaves no sign


def write_a_part_and_bring_beta_back(pair):
    with contextlib.suppress(libnbd.load().Error):
        write(pair.alpha, UNSAMPLED + 512, block_at(UNSAMPLED)[512:1024])
    pair.beta.start()
    pair.wait_in_sync()


def assert_a_partial_write_spares_the_good_copy(pair):
    write_a_part_and_bring_beta_back(pair)
    assert block_of(pair.beta, UNSAMPLED) == block_at(UNSAMPLED)
    assert read(pair.alpha, UNSAMPLED) == block_at(UNSAMPLED)


def test_it_outlives_a_grow_that_makes_it_share_a_bit_with_a_written_block():
    with Pair.make((VolumeSpec("r0", TIB),)) as pair:
        meet_damage_alone(pair, "heal")
        write(pair.alpha, UNSAMPLED + BLOCK, NEW)
        pair.alpha.ctl_ok("volume", "grow", "r0", str(2 * TIB))
        write_a_part_and_bring_beta_back(pair)
        assert block_of(pair.beta, UNSAMPLED) == block_at(UNSAMPLED)
        # As with listed damage, the grow has removed the block's digest on both nodes.
        verify(pair.alpha, *REPAIR, "beta")
        assert read(pair.alpha, UNSAMPLED, 2 * BLOCK) == block_at(UNSAMPLED) + NEW


def test_it_is_still_served_after_a_partial_write_has_failed(small_pair):
    alpha = small_pair.alpha
    meet_damage_alone(small_pair, "heal")
    with pytest.raises(libnbd.load().Error):
        write(alpha, UNSAMPLED + 512, NEW[:512])
    assert read(alpha, UNSAMPLED) == block_of(alpha, UNSAMPLED)


def test_it_is_not_served_once_a_verify_has_confirmed_it(small_pair):
    meet_damage_alone(small_pair, "heal")
    verify(small_pair.alpha, "--alone", exit_status=10)
    assert_unreadable(small_pair.alpha, UNSAMPLED)


def test_it_is_not_served_once_a_verify_on_another_primary_has_confirmed_it(small_pair):
    alpha, beta = small_pair.nodes
    meet_damage_alone(small_pair, "heal")
    alpha.ctl_ok("demote", "r0", "--drop-clients")
    beta.start()
    small_pair.wait_in_sync()
    beta.promote()
    assert named(beta) == {UNSAMPLED: "alpha"}
    beta.stop()
    alpha.promote()
    assert_unreadable(alpha, UNSAMPLED)


def test_it_outlives_its_stored_digest(small_pair):
    meet_damage_alone(small_pair, "heal")
    with (small_pair.alpha.state_dir / "digests/r0").open("r+b") as file:
        file.seek(TABLES_OFFSET + UNSAMPLED // MIB * TABLE_BYTES)
        file.write(b"rot")
    wait_for_the_next_check()
    assert_a_partial_write_spares_the_good_copy(small_pair)


def test_it_outlives_a_check_that_cannot_read_it(small_pair):
    with failing_disk_of(small_pair.alpha) as disk:
        meet_damage_alone(small_pair, "heal")
        disk.fail("read", range(UNSAMPLED, UNSAMPLED + BLOCK))
        wait_for_the_next_check()
        disk.heal()
        assert_a_partial_write_spares_the_good_copy(small_pair)


def test_it_does_not_fail_the_replica_when_it_becomes_unreadable(small_pair):
    alpha = small_pair.alpha
    with failing_disk_of(alpha) as disk:
        meet_damage_alone(small_pair, "heal")
        disk.fail("read", range(UNSAMPLED, UNSAMPLED + BLOCK))
        assert_unreadable(alpha, UNSAMPLED)
        assert read(alpha, 0) == block_at(0)


def test_it_outlives_a_restart_between_many_listed_ranges(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    for index in range(RANGES_MAX + 10):
        damage(beta, UNSAMPLED + (4 * index - 2) * BLOCK)
    verify(alpha, exit_status=10)
    lose_beta(small_pair)
    damage(alpha, UNSAMPLED)
    read(alpha, UNSAMPLED)
    alpha.stop()
    alpha.start()
    alpha.promote()
    assert_a_partial_write_spares_the_good_copy(small_pair)
