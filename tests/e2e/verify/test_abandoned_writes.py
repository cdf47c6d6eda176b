"""A write to listed damage that is dropped on a full disk leaves the peer's copy usable."""

import subprocess

import pytest

from tests.e2e.disks.test_full_disk import is_full, pair  # noqa: F401 (a fixture)
from tests.e2e.snapshots.steps import connected
from tests.e2e.verify.test_checked_reads import lose_beta
from tests.e2e.verify.test_damage import BLOCK, block_at, read, start_covered, wait_cold
from tests.e2e.verify.test_verify import UNSAMPLED, verify
from tests.support.small_disk import fill_up, make_room

# ruff: noqa: F811

pytestmark = pytest.mark.slow

NEW = b"n" * BLOCK


def list_a_hole(alpha, *options):
    hole = f"-o{UNSAMPLED}", f"-l{BLOCK}"
    subprocess.run(["fallocate", "--punch-hole", *hole, alpha.backing()], check=True)
    verify(alpha, *options, exit_status=10)


def demote(alpha):
    alpha.ctl_ok("demote", "r0", "--drop-clients")
    make_room(alpha)


def stop(alpha):
    assert alpha.stop() == 0
    make_room(alpha)
    alpha.start()


def crash(alpha):
    alpha.kill()
    make_room(alpha)
    alpha.start()


def abandon_a_write(alpha, end):
    fill_up(alpha, 0)
    with connected(alpha) as client:
        client.aio_pwrite(NEW, UNSAMPLED)
        client.poll(100)
        alpha.wait_volume(is_full, "is full")
        end(alpha)


def read_with_both(pair):
    pair.wait_in_sync()
    pair.alpha.promote()
    return read(pair.alpha, UNSAMPLED)


@pytest.mark.parametrize("end", [demote, stop, crash])
def test_the_returning_peer_heals_the_block(pair, end):
    start_covered(pair)
    wait_cold(*pair.nodes)
    lose_beta(pair)
    list_a_hole(pair.alpha, "--alone")
    abandon_a_write(pair.alpha, end)
    pair.beta.start()
    assert read_with_both(pair) == block_at(UNSAMPLED)


@pytest.mark.parametrize("end", [demote, stop, crash])
def test_a_peer_in_sync_keeps_its_copy(pair, end):
    start_covered(pair)
    wait_cold(*pair.nodes)
    list_a_hole(pair.alpha)
    abandon_a_write(pair.alpha, end)
    assert read_with_both(pair) == block_at(UNSAMPLED)


def test_the_write_goes_on_when_there_is_room(pair):
    alpha = pair.alpha
    start_covered(pair)
    list_a_hole(alpha)
    fill_up(alpha, 0)
    with connected(alpha) as client:
        client.aio_pwrite(NEW, UNSAMPLED)
        client.poll(100)
        alpha.wait_volume(is_full, "is full")
        make_room(alpha)
        assert client.pread(BLOCK, UNSAMPLED) == NEW
    alpha.wait_volume(lambda volume: not is_full(volume), "has room")
