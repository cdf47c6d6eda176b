"""Above 1 TiB, listed damage does not pass for data when its neighbour takes its digest away."""

from __future__ import annotations

import pytest

from tests.e2e.disks.test_listed_damage import (
    NEW,
    overwrite_digest_table,
    restart_alpha_alone_after,
)
from tests.e2e.disks.test_lost_blocks import AT, BLOCK, HUGE, block_on
from tests.e2e.snapshots import steps
from tests.e2e.verify.test_damage import (
    assert_unreadable,
    block_at,
    block_of,
    start_covered,
    switch,
    wait_covered,
    write,
)
from tests.e2e.verify.test_verify import REPAIR, damage, verify
from tests.support import libnbd
from tests.support.daemon import Node, VolumeSpec
from tests.support.pair import Pair

pytestmark = pytest.mark.slow

#: It shares its bit in the bitmaps with the block at `AT`.
NEIGHBOUR = AT + BLOCK


def list_both_blocks(pair: Pair, node: Node) -> None:
    start_covered(pair)
    damage(node, AT)
    damage(node, NEIGHBOUR)
    verify(pair.alpha, exit_status=10)


def test_a_repair_of_its_neighbour_does_not_turn_damage_into_data() -> None:
    with Pair.make((HUGE,)) as pair:
        list_both_blocks(pair, pair.beta)
        verify(pair.alpha, *REPAIR, "alpha", f"--offset={NEIGHBOUR}", f"--length={BLOCK}")
        switch(pair, pair.beta)
        pair.alpha.stop()
        assert block_on(pair.beta) in (None, block_at(AT))


def test_a_heal_replaces_the_damage_beside_a_repaired_block() -> None:
    with Pair.make((HUGE,)) as pair:
        list_both_blocks(pair, pair.beta)
        verify(pair.alpha, *REPAIR, "alpha", f"--offset={NEIGHBOUR}", f"--length={BLOCK}")
        verify(pair.alpha, "--heal")
        assert block_of(pair.beta, AT) == block_at(AT)


def test_a_read_that_misses_its_neighbours_digest_does_not_turn_damage_into_data() -> None:
    with Pair.make((HUGE,)) as pair:
        list_both_blocks(pair, pair.alpha)
        restart_alpha_alone_after(pair, overwrite_digest_table)
        assert_unreadable(pair.alpha, NEIGHBOUR)
        assert block_on(pair.alpha) is None


def test_two_reads_that_miss_their_digests_at_once_both_fail() -> None:
    with Pair.make((HUGE,)) as pair:
        list_both_blocks(pair, pair.alpha)
        restart_alpha_alone_after(pair, overwrite_digest_table)
        with steps.connected(pair.alpha) as handle:
            buffers = {at: libnbd.load().Buffer(BLOCK) for at in (AT, NEIGHBOUR)}
            cookies = [handle.aio_pread(buffer, at) for at, buffer in buffers.items()]
            while handle.aio_in_flight():
                handle.poll(-1)
            for cookie in cookies:
                with pytest.raises(libnbd.load().Error):
                    handle.aio_command_completed(cookie)


def test_a_rollback_of_its_neighbour_does_not_turn_damage_into_data() -> None:
    # Before the grow, the snapshot saves the neighbour alone.
    with Pair.make((VolumeSpec("r0", HUGE.size_bytes // 2),)) as pair:
        start_covered(pair)
        steps.create(pair.alpha, "before")
        write(pair.alpha, NEIGHBOUR, NEW)
        pair.alpha.ctl_ok("volume", "grow", "r0", str(HUGE.size_bytes))
        verify(pair.alpha)
        wait_covered(*pair.nodes)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        pair.beta.stop()
        steps.roll_back(pair.alpha, "before")
        assert block_on(pair.alpha) in (None, block_at(AT))
