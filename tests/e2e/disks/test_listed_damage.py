"""Listed damage never passes for data, whatever interrupts the change that replaces it."""

from __future__ import annotations

import contextlib
import errno
import json
import random
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from repl.core.model.differences import RANGES_MAX
from repl.core.model.record import VolumeRecord
from repl.core.wire import PAYLOAD_BYTES_MAX
from repl.disk.replica.metadata.commit import read_body
from repl.disk.replica.metadata.file import open_for_reading, open_locked
from repl.disk.replica.metadata.format import TABLED_ID, UNCOVERED_ID, Layout
from repl.disk.replica.renaming import store_name
from tests.e2e.disks.test_lost_blocks import AT, BLOCK, WITH_DIGESTS, WITHOUT_DIGESTS, block_on
from tests.e2e.snapshots import steps
from tests.e2e.verify.test_damage import (
    assert_unreadable,
    block_at,
    block_of,
    named,
    read,
    start_covered,
    switch,
    wait_cold,
    wait_covered,
    write,
)
from tests.e2e.verify.test_verify import REPAIR, UNSAMPLED, damage, verify
from tests.support import libnbd
from tests.support.daemon import MIB, ROOT, Node, VolumeSpec, process_group_members, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_5, released_tree

pytestmark = pytest.mark.slow

NEW = random.Random(1).randbytes(BLOCK)
UNCHECKED = VolumeSpec("r0", WITH_DIGESTS.size_bytes, ('read_check = "off"',))


@contextlib.contextmanager
def failing_disk_of(node: Node) -> Iterator[FailingDisk]:
    """Put the backings of a node that has not started on a disk that can fail."""
    with FailingDisk.make(node.folder / "disk") as disk, contextlib.ExitStack() as stack:
        stack.callback(node.clean_up)
        stack.callback(disk.release)
        node.disk_folder = disk.mount
        node.write_config()
        yield disk


@contextlib.contextmanager
def damaged_on_alpha() -> Iterator[tuple[Pair, FailingDisk]]:
    """Yield a pair that lists the primary's block at `AT` as damaged, and that node's disk."""
    with Pair.make((WITH_DIGESTS,)) as pair, failing_disk_of(pair.alpha) as disk:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        yield pair, disk


def kill_while_held(node: Node, disk: FailingDisk) -> None:
    group = node.begin_kill()
    disk.release()
    wait_for(lambda: not process_group_members(group), what="the worker is dead")


def kill_before_the_write(node: Node, disk: FailingDisk, damaged: bytes) -> None:
    """Kill a node whose disk holds a write at `AT`, and take that write back."""
    disk.wait_held("write")
    kill_while_held(node, disk)
    wait_for(lambda: block_of(node, AT) != damaged, what="the held write has ended")
    damage(node, AT, damaged)


def block_on_alpha_alone(pair: Pair) -> bytes | None:
    pair.beta.kill()
    pair.alpha.start()
    pair.alpha.wait_open()
    pair.alpha.promote("r0", "--peer-dead", "beta")
    return block_on(pair.alpha)


def test_a_crash_in_the_recovery_of_a_damaged_block_does_not_turn_it_into_data() -> None:
    with damaged_on_alpha() as (pair, disk):
        damaged = block_of(pair.alpha, AT)
        with steps.connected(pair.alpha) as handle:
            disk.hold("write")
            handle.aio_pwrite(NEW, AT)
            wait_for(lambda: block_of(pair.beta, AT) == NEW, what="beta has the write")
            kill_before_the_write(pair.alpha, disk, damaged)
        disk.hold("write")
        pair.alpha.start(wait=False)
        kill_before_the_write(pair.alpha, disk, damaged)
        assert block_on_alpha_alone(pair) in (None, NEW)


def test_a_crash_in_the_repair_of_a_damaged_block_does_not_turn_it_into_data() -> None:
    with damaged_on_alpha() as (pair, disk):
        damaged = block_of(pair.alpha, AT)
        disk.hold("write")
        verify(pair.alpha, "--repair", "--from", "beta", "--confirm", "r0", "--background")
        kill_before_the_write(pair.alpha, disk, damaged)
        assert block_on_alpha_alone(pair) in (None, block_at(AT))


def test_a_crash_after_a_repair_that_the_disk_has_dropped_does_not_turn_damage_into_data() -> None:
    with damaged_on_alpha() as (pair, disk):
        damaged = block_of(pair.alpha, AT)
        behind = disk.shown / pair.alpha.backing().relative_to(disk.mount)
        disk.hold("write")
        verify(pair.alpha, "--repair", "--from", "beta", "--confirm", "r0", "--background")
        disk.wait_held("write")
        disk.hold("sync")
        disk.pass_held("write")
        disk.wait_held("sync")
        # Not through the mount, which holds the calls.
        with behind.open("r+b") as file:
            file.seek(AT)
            file.write(damaged)
        disk.hold("read")
        disk.pass_held("sync")
        disk.wait_held("read")
        pair.alpha.ctl("status", "r0")  # a release is stored meanwhile
        kill_while_held(pair.alpha, disk)
        assert block_on_alpha_alone(pair) is None


def test_a_partial_write_during_a_resync_does_not_hide_the_damage_of_the_target() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.beta, AT)
        verify(pair.alpha, exit_status=10)
        pair.beta.stop()
        steps.write(pair.alpha, (4 * MIB, MIB))
        pair.alpha.ctl_ok("resync", "r0", "pause")
        pair.beta.start()
        pair.beta.wait_volume(lambda v: v["peers"][0]["resync"], "is a target")
        written = steps.write(pair.alpha, (AT + 1024, 512))[AT : AT + BLOCK]
        pair.alpha.ctl_ok("resync", "r0", "resume")
        pair.wait_in_sync()
        switch(pair, pair.beta)
        pair.alpha.stop()
        assert block_on(pair.beta) == written


def restart_in_sync(pair: Pair) -> None:
    pair.beta.stop()
    pair.alpha.stop()
    pair.start_in_sync(primary=pair.alpha)


def test_a_primary_without_digests_does_not_hide_the_damage_of_its_peer() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.beta, AT)
        verify(pair.alpha, exit_status=10)
        for node in pair.nodes:
            node.volumes = (WITHOUT_DIGESTS,)
            node.write_config()
        restart_in_sync(pair)
        written = steps.write(pair.alpha, (AT + 1024, 512))[AT : AT + BLOCK]
        pair.wait_in_sync()
        switch(pair, pair.beta)
        pair.alpha.stop()
        assert block_on(pair.beta) == written


def remove_digest_file(node: Node) -> None:
    (node.state_dir / "digests/r0").unlink()


def overwrite_digest_table(node: Node) -> None:
    with (node.state_dir / "digests/r0").open("r+b") as file:
        file.seek(BLOCK)
        file.write(NEW[:512])


def restart_alpha_alone_after(pair: Pair, spoil: Callable[[Node], None]) -> None:
    pair.beta.stop()
    pair.alpha.stop()
    spoil(pair.alpha)
    pair.alpha.start()
    pair.alpha.promote()


@pytest.mark.parametrize("spoil", [remove_digest_file, overwrite_digest_table])
def test_listed_damage_outlives_its_stored_digest(spoil: Callable[[Node], None]) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, "--alone", exit_status=10)
        restart_alpha_alone_after(pair, spoil)
        assert block_on(pair.alpha) is None
        pair.beta.start()
        pair.wait_in_sync()
        assert block_on(pair.alpha) == block_at(AT)


def test_listed_damage_outlives_a_grow_that_joins_its_bit_with_that_of_a_new_block() -> None:
    with Pair.make((VolumeSpec("r0", 1 << 40),)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, "--alone", exit_status=10)
        with steps.connected(pair.alpha) as handle:
            handle.pwrite(NEW, AT + BLOCK)
        pair.alpha.ctl_ok("resize", "r0", "2T")
        pair.beta.stop()
        assert block_on(pair.alpha) is None


def test_a_snapshot_does_not_serve_listed_damage_whose_table_is_damaged() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        steps.create(pair.alpha, "before")
        damage(pair.alpha, AT)
        verify(pair.alpha, "--alone", exit_status=10)
        restart_alpha_alone_after(pair, overwrite_digest_table)
        assert block_on(pair.alpha, "r0@before") is None


def test_a_resync_does_not_copy_listed_damage_whose_table_is_damaged() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, "--alone", exit_status=10)
        pair.beta.stop()
        pair.beta.backing().unlink()
        (pair.beta.state_dir / "volumes/r0.meta").unlink()
        overwrite_digest_table(pair.alpha)
        pair.beta.start()
        pair.wait_in_sync()
        switch(pair, pair.beta)
        assert block_on(pair.beta) is None


def tear_the_first_page(map_id: int, node: Node) -> None:
    """Leave a bitmap's page as a power loss may, while it is being written."""
    region = Layout.for_volume(WITH_DIGESTS.size_bytes).region(map_id)
    with (node.state_dir / "volumes/r0.meta").open("r+b") as file:
        file.seek(region.offset + 512)
        file.write(NEW[:512])


@pytest.mark.parametrize("map_id", [UNCOVERED_ID, TABLED_ID], ids=["uncovered", "tabled"])
def test_listed_damage_outlives_a_torn_page_of_the_metadata(map_id: int) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, partial(tear_the_first_page, map_id))
        assert block_on(pair.alpha) is None


def test_a_torn_page_of_another_bitmap_does_not_condemn_overwritten_damage() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        pair.beta.stop()
        with steps.connected(pair.alpha) as handle:
            handle.pwrite(NEW, AT)
        pair.alpha.stop()
        tear_the_first_page(TABLED_ID, pair.alpha)
        pair.alpha.start()
        pair.alpha.promote()
        assert block_on(pair.alpha) == NEW


def list_damage_by_the_digest_of_alpha(pair: Pair) -> bytes:
    """Have alpha's digest prove beta's damage, and promote beta. Return the right block."""
    pair.start_in_sync(primary=pair.alpha)
    written = steps.write(pair.alpha, (0, MIB))[AT : AT + BLOCK]
    verify(pair.alpha)
    wait_covered(pair.alpha)
    damage(pair.beta, AT)
    assert named(pair.alpha) == {AT: "beta"}
    switch(pair, pair.beta)
    return written


def list_damage_on_a_primary_without_digests(pair: Pair) -> bytes:
    pair.beta.volumes = (WITHOUT_DIGESTS,)
    pair.beta.write_config()
    return list_damage_by_the_digest_of_alpha(pair)


def test_a_node_without_digests_does_not_serve_its_listed_damage() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        list_damage_on_a_primary_without_digests(pair)
        pair.alpha.stop()
        assert block_on(pair.beta) is None


def test_a_node_without_digests_heals_its_listed_damage_before_a_partial_write() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        written = list_damage_on_a_primary_without_digests(pair)
        with steps.connected(pair.beta) as handle:
            handle.pwrite(NEW[:512], AT + BLOCK - 512)
        pair.alpha.stop()
        assert block_on(pair.beta) == written[:-512] + NEW[:512]


def keep_from_storing_digests(node: Node) -> None:
    """Put a directory in the place of the digest file. A full `state_dir` has the same effect."""
    (node.state_dir / "digests/r0").mkdir(parents=True)


def list_damage_on_a_primary_that_cannot_store_digests(pair: Pair) -> bytes:
    keep_from_storing_digests(pair.beta)
    return list_damage_by_the_digest_of_alpha(pair)


def test_a_node_that_cannot_store_digests_does_not_serve_its_listed_damage() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        list_damage_on_a_primary_that_cannot_store_digests(pair)
        pair.alpha.stop()
        assert block_on(pair.beta) is None


def test_a_node_that_cannot_store_digests_does_not_save_its_listed_damage_as_data() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        written = list_damage_on_a_primary_that_cannot_store_digests(pair)
        steps.create(pair.beta, "before")
        write(pair.beta, AT, NEW)
        assert block_on(pair.beta, "r0@before") in (None, written)


def test_listed_damage_outlives_a_grow_that_joins_its_bit_with_the_new_space() -> None:
    last = 1 << 40
    with Pair.make((VolumeSpec("r0", last + BLOCK),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        write(pair.alpha, last, NEW)
        verify(pair.alpha)
        wait_covered(*pair.nodes)
        damage(pair.alpha, last)
        verify(pair.alpha, "--alone", exit_status=10)
        pair.alpha.ctl_ok("resize", "r0", "2T")
        pair.beta.stop()
        assert_unreadable(pair.alpha, last)


def test_a_full_resync_does_not_save_the_listed_damage_of_its_target_as_data() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        steps.create(pair.alpha, "before")
        damage(pair.beta, AT)
        verify(pair.alpha, exit_status=10)
        pair.beta.ctl_ok("resync", "r0", "--full", "--from", "alpha", "--confirm", "r0")
        wait_for(lambda: pair.beta.events("FULL_RESYNC_COMPARED"), what="the resync ends")
        pair.alpha.kill()
        assert block_on(pair.beta, "r0@before") in (None, block_at(AT))


def test_an_undo_image_names_the_listed_damage_that_it_has(tmp_path: Path) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.beta, AT)
        verify(pair.alpha, exit_status=10)
        pair.beta.ctl_ok("resync", "r0", "--full", "--from", "alpha", "--confirm", "r0")
        wait_for(lambda: pair.beta.events("FULL_RESYNC_COMPARED"), what="the resync ends")
        written = json.loads(pair.beta.ctl_ok("--json", "undo", "image", "r0", f"{tmp_path}/a"))
        assert written["damaged"] == [{"offset": AT, "length": BLOCK}]
        assert "DAMAGED" in pair.beta.ctl("undo", "image", "r0", f"{tmp_path}/b").stderr


def has_stored_damage(node: Node) -> bool:
    paths = (node.state_dir / "verify").glob("*.json")
    return any(json.loads(path.read_text())["damage"] for path in paths)


@pytest.mark.parametrize("is_stored", [True, False])
def test_the_self_check_of_a_crashed_peer_does_not_turn_damage_into_data(is_stored: bool) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, "--rate", "256K", "--background")
        pair.beta.wait_volume(lambda v: v["verify"]["differing_bytes"], "lists the damage")
        pair.beta.kill()  # it may not have stored the finding yet
        if is_stored:
            wait_for(lambda: has_stored_damage(pair.alpha), what="alpha has stored its list")
        pair.alpha.stop()
        pair.beta.start()
        pair.beta.wait_open()
        pair.beta.ctl("verify", "r0", "--stop")
        pair.beta.ctl("verify", "r0", "--alone")
        pair.alpha.start()
        pair.wait_in_sync()
        pair.alpha.promote()
        pair.alpha.wait_volume(lambda v: v["verify"]["run"]["alone_on"], "has the later run")
        pair.beta.stop()
        assert block_on(pair.alpha) is None


def stored_record(node: Node) -> VolumeRecord:
    with contextlib.closing(open_for_reading(str(node.state_dir / "volumes/r0.meta"))) as file:
        return read_body(file, "r0").facts


def remove_the_list(node: Node) -> None:
    shutil.rmtree(node.state_dir / "verify", ignore_errors=True)


def test_damage_is_not_served_when_its_list_is_gone() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, remove_the_list)
        pair.alpha.stop()
        pair.alpha.start()
        pair.alpha.promote()
        assert block_on(pair.alpha) is None


def test_a_good_block_is_served_when_the_list_of_the_peers_damage_is_gone() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.beta, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, remove_the_list)
        assert block_on(pair.alpha) == block_at(AT)


def test_a_node_ends_the_guard_of_ranges_whose_list_is_gone() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.beta, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, remove_the_list)
        wait_for(lambda: not stored_record(pair.alpha).guarded, what="alpha guards nothing")


def test_damage_is_not_served_unchecked_when_its_list_is_gone() -> None:
    with Pair.make((UNCHECKED,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, remove_the_list)
        assert block_on(pair.alpha) is None


def test_a_partial_write_does_not_hide_damage_whose_list_is_gone() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, remove_the_list)
        with contextlib.suppress(libnbd.load().Error):
            write(pair.alpha, AT + 1024, NEW[:512])
        assert block_on(pair.alpha) is None


def test_damage_is_not_served_when_its_list_and_its_digest_are_gone() -> None:
    def remove_both(node: Node) -> None:
        remove_the_list(node)
        remove_digest_file(node)

    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, remove_both)
        assert block_on(pair.alpha) is None


def test_a_node_lists_its_damage_again_when_its_list_is_gone() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, remove_the_list)
        wait_for(lambda: has_stored_damage(pair.alpha), what="alpha has stored its list")


def test_listed_damage_is_not_served_after_one_failed_read_of_it() -> None:
    with Pair.make((UNCHECKED,)) as pair, failing_disk_of(pair.alpha) as disk:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        disk.fail_once("read", errno.EIO, range(AT, AT + BLOCK))
        assert block_on(pair.alpha) == block_at(AT)
        assert not disk.will_fail_once("read")
        pair.beta.stop()
        assert block_on(pair.alpha) is None


def test_listed_damage_outlives_another_digest_on_the_peer() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        pair.beta.stop()
        damage(pair.alpha, AT)
        verify(pair.alpha, "--alone", exit_status=10)
        pair.alpha.stop()
        pair.beta.start()
        pair.beta.wait_open()
        damage(pair.beta, AT, b"accepted")
        verify(pair.beta, "--alone", exit_status=10)
        verify(pair.beta, "--repair", "--alone", "--from", "beta", "--confirm", "r0")
        pair.alpha.start()
        pair.wait_in_sync()
        pair.alpha.promote()
        verify(pair.alpha, exit_status=10)
        pair.beta.stop()
        assert block_on(pair.alpha) in (None, block_of(pair.beta, AT))


def test_listed_damage_outlives_a_torn_page_and_a_rename() -> None:
    def tear_and_rename(node: Node) -> None:
        tear_the_first_page(UNCOVERED_ID, node)
        path = str(node.state_dir / "volumes/r0.meta")
        with contextlib.closing(open_locked(path, "r0")) as file:
            store_name(file, "r0", "r0")

    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, tear_and_rename)
        assert block_on(pair.alpha) is None


def crash_in_a_write_that_only_alpha_gets(pair: Pair) -> None:
    """Leave beta frozen, and alpha dead."""
    with steps.connected(pair.alpha) as handle:
        handle.pwrite(NEW, AT + BLOCK)  # both nodes get the write intent
        pair.beta.freeze()
        handle.aio_pwrite(NEW, AT)
        wait_for(lambda: block_of(pair.alpha, AT) == NEW, what="alpha has the write")
        wait_for(lambda: not stored_record(pair.alpha).condemned, what="alpha condemns nothing")
        pair.alpha.kill()


@pytest.mark.parametrize("is_beta_older", [False, True])
@pytest.mark.parametrize("damaged_on", ["alpha", "beta"])
def test_a_heal_keeps_an_interrupted_write_that_a_client_has_read(
    damaged_on: str, is_beta_older: bool
) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        pair.beta.root = released_tree(RELEASE_0_5) if is_beta_older else ROOT
        start_covered(pair)
        damage(getattr(pair, damaged_on), AT)
        verify(pair.alpha, exit_status=10)
        crash_in_a_write_that_only_alpha_gets(pair)
        assert block_on_alpha_alone(pair) == NEW
        pair.beta.start()
        pair.wait_in_sync()
        pair.alpha.ctl("verify", "r0", "--heal")
        assert block_on(pair.alpha) == NEW


def test_a_restart_before_the_recovery_does_not_let_a_heal_undo_an_interrupted_write() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        crash_in_a_write_that_only_alpha_gets(pair)
        pair.beta.kill()
        pair.alpha.start()
        pair.alpha.wait_open()
        pair.alpha.stop()
        pair.start_in_sync(primary=pair.alpha)
        pair.beta.stop()
        assert block_on(pair.alpha) == NEW
        pair.beta.start()
        pair.wait_in_sync()
        pair.alpha.ctl("verify", "r0", "--heal")
        assert block_on(pair.alpha) == NEW


def test_a_recovery_does_not_copy_damage_that_has_lost_its_digest_under_release_0_5() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        pair.alpha.root = released_tree(RELEASE_0_5)
        start_covered(pair)
        damage(pair.alpha, AT)
        verify(pair.alpha, exit_status=10)
        restart_alpha_alone_after(pair, remove_digest_file)
        pair.alpha.stop()
        pair.alpha.root = ROOT
        pair.start_in_sync(primary=pair.alpha)
        write(pair.alpha, AT + BLOCK, NEW)
        pair.beta.freeze()
        pair.alpha.kill()
        pair.beta.kill()
        pair.alpha.start()
        pair.alpha.wait_open()
        pair.alpha.promote("r0", "--peer-dead", "beta")
        pair.beta.start()
        pair.wait_in_sync()
        assert block_on(pair.alpha) == block_at(AT)


def list_a_joined_range_of_beta(pair: Pair) -> None:
    """Have so many blocks of beta differ that the intact one at `AT` is listed too."""
    for index in range(RANGES_MAX + 10):
        damage(pair.beta, (2 * index + 1) * BLOCK)
    first = verify(pair.alpha, exit_status=10)["ranges"][0]
    assert first["offset"] < AT < first["offset"] + first["length"]


def test_a_heal_keeps_an_interrupted_write_between_joined_differences() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        write(pair.alpha, 0, random.randbytes(12 * MIB))
        list_a_joined_range_of_beta(pair)
        wait_cold(*pair.nodes)
        with steps.connected(pair.alpha) as handle:
            pair.beta.freeze()
            handle.aio_pwrite(NEW, AT)
            wait_for(lambda: block_of(pair.alpha, AT) == NEW, what="alpha has the write")
            pair.alpha.kill()
        assert block_on_alpha_alone(pair) == NEW
        pair.beta.start()
        pair.wait_in_sync()
        pair.alpha.ctl("verify", "r0", "--heal", "--length", "1M")
        assert block_on(pair.alpha) == NEW


@pytest.mark.parametrize("primary", ["alpha", "beta"])
def test_a_repair_does_not_copy_damage_that_is_not_listed(primary: str) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        list_a_joined_range_of_beta(pair)
        damage(pair.alpha, AT)
        leader = getattr(pair, primary)
        if leader is pair.beta:
            switch(pair, leader)
        leader.ctl("verify", "r0", *REPAIR, "alpha", "--length", "16K")
        assert block_on(leader) == block_at(AT)


def test_a_repair_does_not_accept_a_loss_that_a_read_has_found_after_its_start() -> None:
    later = 8 * MIB
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        damage(pair.beta, AT, bytes(64 * BLOCK))
        verify(pair.alpha, exit_status=10)
        verify(pair.alpha, *REPAIR, "alpha", "--rate", "32K", "--background")
        damage(pair.alpha, later, b"one")
        damage(pair.beta, later, b"two")
        assert_unreadable(pair.alpha, later)
        pair.beta.stop()
        pair.beta.start()
        pair.wait_in_sync()
        pair.alpha.wait_volume(lambda v: v["verify"]["run"]["state"] != "running", "has no run")
        assert_unreadable(pair.alpha, later)


#: The first frame of a long write from the second sector on ends in the block at this offset.
CUT = PAYLOAD_BYTES_MAX


@pytest.mark.parametrize(
    "spans", [[(CUT, 512), (CUT + 512, BLOCK - 512)], [(512, 2 * CUT)]], ids=["writes", "frames"]
)
def test_a_block_stays_readable_if_its_parts_reach_a_target_that_condemns_it(
    spans: list[tuple[int, int]],
) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        start_covered(pair)
        wait_cold(*pair.nodes)
        pair.beta.stop()
        pair.alpha.stop()
        damage(pair.beta, CUT)
        pair.beta.start()
        pair.beta.wait_open()
        verify(pair.beta, "--alone", exit_status=10)
        pair.beta.stop()
        remove_digest_file(pair.beta)
        pair.alpha.start()
        pair.alpha.promote()
        steps.write(pair.alpha, (4 * MIB, MIB))
        pair.alpha.ctl_ok("resync", "r0", "pause")
        resyncs = len(pair.alpha.events("RESYNC_STARTED"))
        pair.beta.start()
        wait_for(lambda: pair.alpha.events("RESYNC_STARTED")[resyncs:], what="the resync starts")
        written = steps.write(pair.alpha, *spans)[CUT : CUT + BLOCK]
        pair.alpha.ctl_ok("resync", "r0", "resume")
        pair.wait_in_sync()
        pair.alpha.ctl("verify", "r0")
        assert read(pair.alpha, CUT) == written


@pytest.mark.parametrize("is_beta_older", [False, True])
@pytest.mark.parametrize("is_listed", [False, True])
def test_zeroes_stay_readable_if_damage_has_left_them_on_the_target_too(
    is_listed: bool, is_beta_older: bool
) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        pair.beta.root = released_tree(RELEASE_0_5) if is_beta_older else ROOT
        start_covered(pair)
        wait_cold(*pair.nodes)
        damage(pair.beta, UNSAMPLED, bytes(BLOCK))
        if is_listed:
            verify(pair.alpha, exit_status=10)
        pair.beta.stop()
        write(pair.alpha, UNSAMPLED - BLOCK, NEW + bytes(BLOCK) + NEW)
        pair.alpha.kill()  # so the resync compares the blocks before it copies them
        pair.alpha.start()
        pair.alpha.promote()
        pair.beta.start()
        pair.wait_in_sync()
        pair.alpha.ctl("verify", "r0")
        assert read(pair.alpha, UNSAMPLED) == bytes(BLOCK)
