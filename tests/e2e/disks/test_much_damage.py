"""Known damage does not pass for data when it has more ranges than a node can record."""

from __future__ import annotations

import contextlib

import pytest

from repl.api.commands import LostShow
from repl.core.model.differences import RANGES_MAX
from tests.e2e.disks.test_damage_in_images import go_back_to_the_image
from tests.e2e.disks.test_listed_damage import (
    NEW,
    failing_disk_of,
    keep_from_storing_digests,
    kill_while_held,
    remove_digest_file,
    restart_alpha_alone_after,
    restart_in_sync,
    stored_record,
)
from tests.e2e.disks.test_lost_blocks import BLOCK, WITH_DIGESTS, WITHOUT_DIGESTS, remove_digests
from tests.e2e.snapshots import steps
from tests.e2e.verify.test_damage import (
    DATA,
    assert_unreadable,
    block_at,
    block_of,
    read,
    start_covered,
    switch,
    wait_cold,
    wait_covered,
    write,
)
from tests.e2e.verify.test_verify import REPAIR, damage, verify
from tests.support import libnbd
from tests.support.daemon import Node, wait_for
from tests.support.pair import Pair

pytestmark = pytest.mark.slow

DAMAGED = [2 * BLOCK * each for each in range(1, RANGES_MAX + 101)]


def list_much_damage(pair: Pair, node: Node) -> None:
    start_covered(pair)
    with node.backing().open("r+b") as file:
        for offset in DAMAGED:
            file.seek(offset)
            file.write(b"rot")
    verify(pair.alpha, exit_status=10)


def wrong_blocks_of(node: Node) -> list[int]:
    """Return the damaged blocks that a client can read, with other data than was written."""
    wrong = []
    with steps.connected(node) as handle:
        for offset in DAMAGED:
            with contextlib.suppress(libnbd.load().Error):
                if bytes(handle.pread(BLOCK, offset)) != block_at(offset):
                    wrong.append(offset)
    return wrong


def lose_the_digests_of_much_damage(pair: Pair) -> None:
    list_much_damage(pair, pair.alpha)
    restart_alpha_alone_after(pair, remove_digest_file)


def test_all_listed_damage_outlives_the_digest_file() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        lose_the_digests_of_much_damage(pair)
        assert not wrong_blocks_of(pair.alpha)


def test_a_heal_releases_the_good_blocks_between_the_damaged_ones() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        lose_the_digests_of_much_damage(pair)
        pair.beta.start()
        pair.wait_in_sync()
        verify(pair.alpha, "--heal")
        pair.beta.stop()
        assert bytes(read(pair.alpha, 0, len(DATA))) == DATA


@pytest.mark.parametrize("leader", ["alpha", "beta"])
def test_a_repair_from_the_peer_leaves_no_good_block_condemned(leader: str) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        lose_the_digests_of_much_damage(pair)
        pair.beta.start()
        pair.wait_in_sync()
        if leader == "beta":
            switch(pair, pair.beta)
        verify(pair.beta, *REPAIR, "beta")
        if leader == "beta":
            switch(pair, pair.alpha)
        pair.beta.stop()
        assert bytes(read(pair.alpha, 0, len(DATA))) == DATA


def test_a_repair_of_much_damage_copies_nothing_between_the_listed_ranges() -> None:
    at = DAMAGED[-2] + BLOCK
    with Pair.make((WITH_DIGESTS,)) as pair:
        list_much_damage(pair, pair.alpha)
        damage(pair.beta, at)
        verify(pair.alpha, *REPAIR, "beta", exit_status=10)
        assert block_of(pair.alpha, at) == block_at(at)


def test_an_interrupted_repair_does_not_copy_the_damage_that_it_has_condemned() -> None:
    at = DAMAGED[0] + BLOCK  # it lies in a joined range
    with Pair.make((WITH_DIGESTS,)) as pair, failing_disk_of(pair.alpha) as disk:
        list_much_damage(pair, pair.alpha)
        pair.beta.stop()
        remove_digest_file(pair.beta)
        keep_from_storing_digests(pair.beta)
        pair.beta.start()
        pair.wait_in_sync()
        wait_cold(*pair.nodes)
        damage(pair.beta, at)
        disk.hold("write")
        verify(pair.alpha, *REPAIR, "beta", "--length", "32K", "--background")
        disk.wait_held("write")
        wait_for(lambda: stored_record(pair.beta).condemned, what="beta condemns its block")
        pair.alpha.ctl_ok("disconnect", "r0")
        disk.release()
        pair.alpha.ctl_ok("connect", "r0")
        pair.alpha.wait_volume(lambda v: v["verify"]["run"]["state"] != "running", "has no run")
        assert read(pair.alpha, at) == block_at(at)


def test_a_full_set_does_not_condemn_the_writes_between_its_ranges() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        lose_the_digests_of_much_damage(pair)
        written = [at + BLOCK for at in DAMAGED[:4]]
        for at in written:
            write(pair.alpha, at, NEW)
        pair.alpha.stop()
        pair.start_in_sync(primary=pair.alpha)
        verify(pair.alpha, "--heal")
        assert [bytes(read(pair.alpha, at)) for at in written] == [NEW] * len(written)


def overwrite_much_damage_and_go_back(pair: Pair) -> None:
    list_much_damage(pair, pair.beta)
    pair.beta.stop()
    write(pair.alpha, 0, NEW * (WITH_DIGESTS.size_bytes // BLOCK))
    pair.alpha.ctl_ok("resync", "r0", "limit", "2M")
    pair.beta.start()
    wait_for(lambda: block_of(pair.beta, DAMAGED[-1]) == NEW, what="the resync has copied all")
    go_back_to_the_image(pair)


def test_an_image_serves_no_newer_block_in_place_of_its_damage() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        overwrite_much_damage_and_go_back(pair)
        assert not wrong_blocks_of(pair.beta)


def test_a_repair_without_the_peer_releases_the_good_blocks_of_an_image() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        overwrite_much_damage_and_go_back(pair)
        verify(pair.beta, "--alone", *REPAIR, "beta")
        served = bytes(read(pair.beta, 0, len(DATA)))
        assert all(served[at + BLOCK :][:BLOCK] == block_at(at + BLOCK) for at in DAMAGED)


def test_an_image_serves_no_damage_that_a_full_resync_has_not_reached() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        list_much_damage(pair, pair.beta)
        pair.beta.stop()
        pair.alpha.ctl_ok("demote", "r0")
        pair.alpha.promote("r0", "--lose-data", "r0")
        pair.alpha.ctl_ok("resync", "r0", "pause")
        pair.beta.start()
        go_back_to_the_image(pair)
        assert not wrong_blocks_of(pair.beta)


def test_a_partial_write_does_not_hide_damage_in_a_joined_range_of_the_secondary() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        list_much_damage(pair, pair.beta)
        for node in pair.nodes:
            node.volumes = (WITHOUT_DIGESTS,)  # so the primary heals nothing
            node.write_config()
        restart_in_sync(pair)
        at = DAMAGED[1]
        write(pair.alpha, at + 1024, block_at(at)[1024:1536])
        pair.wait_in_sync()
        switch(pair, pair.beta)
        pair.alpha.stop()
        assert not wrong_blocks_of(pair.beta)


def test_a_partial_write_to_a_good_block_in_a_joined_range_keeps_the_connection() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        list_much_damage(pair, pair.beta)
        before = pair.alpha.events("PEER_DISCONNECTED")
        for at in DAMAGED[:5]:
            write(pair.alpha, at + BLOCK, NEW[:512])
        assert pair.alpha.events("PEER_DISCONNECTED") == before


def lose_many_writes(pair: Pair) -> None:
    """Have alpha's disk drop writes that beta has missed. Both then have the same older blocks."""
    pair.start_in_sync(primary=pair.alpha)
    write(pair.alpha, 0, NEW * (len(DATA) // BLOCK))
    pair.beta.stop()
    write(pair.alpha, 0, DATA)
    verify(pair.alpha, "--alone")
    wait_covered(pair.alpha)
    for offset in DAMAGED:
        damage(pair.alpha, offset, NEW)
    pair.beta.start()
    pair.wait_in_sync()


def test_no_agreement_excuses_a_lost_block_that_a_full_set_has_left_out() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        lose_many_writes(pair)
        assert not wrong_blocks_of(pair.alpha)


def lose_much_on_both(pair: Pair) -> None:
    start_covered(pair)
    for node in pair.nodes:
        with node.backing().open("r+b") as file:
            for offset in DAMAGED:
                file.seek(offset)
                file.write(node.name.encode())
    verify(pair.alpha, exit_status=10)


def test_no_copy_is_sought_for_a_good_block_in_a_joined_lost_range() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        lose_much_on_both(pair)
        sought = {each["offset"] for each in steps.run(pair.alpha, LostShow())["blocks"]}
        assert sought and sought <= set(DAMAGED)


def test_the_advice_for_lost_data_keeps_the_good_blocks_in_closed_gaps() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        lose_much_on_both(pair)
        remove_digests(pair)
        pair.alpha.promote()
        assert "Next  save the lost ranges" in pair.alpha.ctl("verify", "r0").stdout
        assert all(block_of(pair.alpha, at + BLOCK) == block_at(at + BLOCK) for at in DAMAGED)


def test_a_read_in_a_joined_range_takes_no_damage_of_a_resync_target_off_the_list() -> None:
    at = DAMAGED[1] + BLOCK
    with Pair.make((WITH_DIGESTS,)) as pair:
        list_much_damage(pair, pair.alpha)
        damage(pair.beta, at)
        verify(pair.alpha, exit_status=10)
        pair.beta.stop()
        write(pair.alpha, len(DATA), NEW)
        pair.alpha.ctl_ok("resync", "r0", "pause")
        pair.beta.start()
        pair.beta.wait_volume(lambda v: v["peers"][0]["resync"], "is a target")
        read(pair.alpha, at)
        pair.alpha.ctl_ok("resync", "r0", "resume")
        pair.wait_in_sync()
        switch(pair, pair.beta)
        pair.alpha.stop()
        assert block_of(pair.beta, at) != block_at(at)
        assert_unreadable(pair.beta, at)


def test_a_crash_in_a_long_write_over_a_full_set_turns_no_damage_into_data() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair, failing_disk_of(pair.alpha) as disk:
        lose_much_on_both(pair)
        pair.beta.stop()
        before = pair.alpha.backing().read_bytes()[: len(DATA)]
        with steps.connected(pair.alpha) as handle:
            disk.hold("write")
            handle.aio_pwrite(DATA, 0)
            while not disk.is_holding("write"):
                handle.poll(100)
            kill_while_held(pair.alpha, disk)
        damage(pair.alpha, 0, before)  # the write never reached the disk
        pair.alpha.start()
        pair.alpha.wait_open()
        pair.alpha.promote("r0", "--peer-dead", "beta")
        assert not wrong_blocks_of(pair.alpha)
