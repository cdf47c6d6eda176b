"""Clients meet damage in a range that a verify has read, and that its cursor has yet to pass."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.disks.test_listed_damage import failing_disk_of
from tests.e2e.disks.test_lost_blocks import AT, BLOCK, WITH_DIGESTS
from tests.e2e.snapshots import steps
from tests.e2e.verify.test_damage import block_at, read, start_covered, switch, write
from tests.e2e.verify.test_verify import damage, spans, verify
from tests.support.daemon import MIB
from tests.support.failing_disk import FailingDisk
from tests.support.pair import Pair

pytestmark = pytest.mark.slow


@pytest.fixture
def scene() -> Iterator[tuple[Pair, FailingDisk]]:
    """A pair with digests and the snapshot `old`, and the secondary's disk."""
    with Pair.make((WITH_DIGESTS,)) as pair, failing_disk_of(pair.beta) as disk:
        start_covered(pair)
        steps.create(pair.alpha, "old")
        yield pair, disk


@contextlib.contextmanager
def amid_a_verify(pair: Pair, disk: FailingDisk) -> Iterator[None]:
    """Yield when a verify has listed the primary's block at `AT`, ahead of its cursor."""
    for offset in (AT, MIB + AT, 2 * MIB + AT):
        damage(pair.alpha, offset)
    disk.slow_down("read", 0.1)
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(verify, pair.alpha, exit_status=10)
        pair.alpha.wait_volume(lambda v: v["verify"]["differing_bytes"], "lists damage")
        yield
        disk.heal()
        run.result()


def test_a_verify_keeps_damage_listed_that_was_found_after_its_read(scene) -> None:
    pair, disk = scene
    late = 3 * MIB + AT
    with amid_a_verify(pair, disk), steps.connected(pair.alpha, "r0@old") as client:
        damage(pair.alpha, late)
        client.pread(BLOCK, late)
    write(pair.alpha, late + 512, block_at(late)[512:1024])
    assert read(pair.alpha, late) == block_at(late)


def test_a_verify_does_not_list_a_block_again_that_was_healed_meanwhile(scene) -> None:
    pair, disk = scene
    with amid_a_verify(pair, disk):
        write(pair.alpha, AT + 512, block_at(AT)[512:1024])
    found = verify(pair.alpha, "--show", exit_status=10)
    assert spans(found) == [(MIB + AT, BLOCK), (2 * MIB + AT, BLOCK)]
    assert found["damage"]["alpha"]["found_bytes"] == 3 * BLOCK


def test_a_heal_lists_the_damage_that_it_cannot_overwrite(scene) -> None:
    pair, disk = scene
    damage(pair.beta, AT)
    disk.fail_once("write", errno.ENOSPC, range(AT, AT + BLOCK))
    assert pair.alpha.ctl("verify", "r0", "--heal").returncode
    write(pair.alpha, AT + 512, block_at(AT)[512:1024])
    switch(pair, pair.beta)
    assert read(pair.beta, AT) == block_at(AT)
