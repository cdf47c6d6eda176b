"""A block that is lost never reads as other bytes."""

from __future__ import annotations

import contextlib
import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from repl.api.commands import SnapshotList
from tests.e2e.cluster.test_moves import begin_move
from tests.e2e.conftest import SMALL_BYTES
from tests.e2e.disks.test_disk_errors import has_failed
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_damage import new_store
from tests.e2e.verify.test_damage import block_at, block_of, start_covered, switch, wait_covered
from tests.e2e.verify.test_verify import UNSAMPLED, damage, verify
from tests.support import libnbd
from tests.support.daemon import MIB, ROOT, Node, VolumeSpec, process_group_members, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.pair import Pair
from tests.support.placed import Trio, place, wait_move
from tests.support.released import RELEASE_0_5, released_tree

pytestmark = pytest.mark.slow

BLOCK, AT = 4096, 8192
WITH_DIGESTS = VolumeSpec("r0", SMALL_BYTES)
WITHOUT_DIGESTS = VolumeSpec("r0", SMALL_BYTES, ("digests = false",))
#: Two of its blocks share a bit in the bitmaps. Its backings are sparse.
HUGE = VolumeSpec("r0", 2 << 40)


def block_on(node: Node, export: str = "r0", at: int = AT) -> bytes | None:
    """Return what a client reads at `at`, or None if the read fails."""
    with contextlib.suppress(libnbd.load().Error), steps.connected(node, export) as handle:
        return bytes(handle.pread(BLOCK, at))
    return None


def write(node: Node) -> bytes:
    with steps.connected(node) as handle:
        handle.pwrite(data := random.randbytes(MIB), 0)
        handle.flush()
    return data[AT : AT + BLOCK]


@contextlib.contextmanager
def lost_on_alpha(pair: Pair) -> Iterator[bytes]:
    """Stop beta, write, and make a new block unreadable before it has a digest. Yield its data."""
    with FailingDisk.make(pair.folder / "disk") as disk:
        pair.alpha.disk_folder = disk.mount
        pair.alpha.write_config()
        try:
            pair.start_in_sync(primary=pair.alpha)
            write(pair.alpha)
            pair.beta.stop()
            written = write(pair.alpha)
            disk.spoil(range(AT, AT + 512))
            assert block_on(pair.alpha) is None
            yield written
        finally:
            pair.alpha.clean_up()


def test_the_peer_does_not_serve_its_older_block_after_a_switch() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair, lost_on_alpha(pair) as written:
        pair.beta.start()
        pair.wait_in_sync()
        pair.alpha.ctl_ok("demote", "r0")
        pair.beta.promote()
        assert block_on(pair.beta) in (None, written)


def test_a_bad_sector_in_a_short_last_piece_does_not_fail_the_only_replica() -> None:
    volume = VolumeSpec("r0", SMALL_BYTES + BLOCK)
    with Pair.make((volume,)) as pair, FailingDisk.make(pair.folder / "disk") as disk:
        alpha = pair.alpha
        alpha.disk_folder = disk.mount
        alpha.write_config()
        try:
            pair.start_in_sync(primary=alpha)
            pair.beta.stop()
            steps.write(alpha, (SMALL_BYTES, BLOCK))
            disk.spoil(range(SMALL_BYTES, SMALL_BYTES + 512))
            assert block_on(alpha, at=SMALL_BYTES) is None
            assert not has_failed(alpha.volume())
        finally:
            alpha.clean_up()


def leave_out_a_block(pair: Pair) -> bytes:
    """Resync beta without a block that it has missed, and that is damaged. Return its data."""
    pair.start_in_sync(primary=pair.alpha)
    write(pair.alpha)
    pair.beta.stop()
    written = write(pair.alpha)
    verify(pair.alpha, "--alone")
    wait_covered(pair.alpha)
    damage(pair.alpha, AT)
    pair.beta.start()
    pair.wait_in_sync()
    return written


def test_in_a_huge_volume_a_write_to_the_next_block_does_not_hide_the_loss() -> None:
    with Pair.make((HUGE,)) as pair:
        written = leave_out_a_block(pair)
        with contextlib.suppress(libnbd.load().Error), steps.connected(pair.alpha) as handle:
            handle.pwrite(bytes(BLOCK), AT + BLOCK)
        assert block_on(pair.alpha) in (None, written)


def test_the_peer_of_a_huge_volume_does_not_serve_its_older_block() -> None:
    with Pair.make((HUGE,)) as pair:
        written = leave_out_a_block(pair)
        pair.alpha.ctl_ok("demote", "r0")
        pair.beta.promote()
        pair.alpha.stop()
        assert block_on(pair.beta) in (None, written)


def replace_disk(pair: Pair, node: Node) -> None:
    node.stop()
    node.backing().unlink()
    shutil.rmtree(node.state_dir)
    node.start()
    pair.wait_in_sync()


def test_a_lost_block_does_not_read_as_zeroes_after_both_disks_were_replaced() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        written = leave_out_a_block(pair)
        replace_disk(pair, pair.beta)
        switch(pair, pair.beta)
        replace_disk(pair, pair.alpha)
        assert block_on(pair.beta) in (None, written)


def remove_digests(pair: Pair) -> None:
    for node in (pair.beta, pair.alpha):
        node.stop()
        shutil.rmtree(node.state_dir / "digests")
    pair.alpha.start(wait=False)
    pair.beta.start()
    pair.wait_in_sync()


def test_a_lost_block_stays_unreadable_without_any_digest_until_it_is_overwritten() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        leave_out_a_block(pair)
        remove_digests(pair)
        pair.beta.promote()
        assert block_on(pair.beta) is None
        written = write(pair.beta)
        switch(pair, pair.alpha)
        assert block_on(pair.alpha) == written


@pytest.mark.parametrize("change", ["write", "trim", "resync"])
def test_a_snapshot_does_not_save_a_lost_block_without_a_digest_as_data(change: str) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        leave_out_a_block(pair)
        remove_digests(pair)
        pair.alpha.promote()
        steps.create(pair.alpha, "before")
        if change == "resync":
            pair.beta.stop()
        with steps.connected(pair.alpha) as handle:
            if change == "trim":
                handle.trim(BLOCK, AT)
            else:
                handle.pwrite(random.randbytes(BLOCK), AT)
        if change == "resync":
            pair.beta.start()
            pair.wait_in_sync()
        assert [block_on(node, "r0@before") for node in pair.nodes] == [None, None]


@contextlib.contextmanager
def crashed_before_a_save(
    prepare: Callable[[Pair], object], victim: str = "alpha", change: str = "write"
) -> Iterator[Pair]:
    """Yield a pair whose `victim` was killed in a change at `AT`, after the snapshot `before`."""
    with Pair.make((WITH_DIGESTS,)) as pair, contextlib.ExitStack() as stack:
        node = getattr(pair, victim)
        disk = stack.enter_context(FailingDisk.make(node.folder / "disk"))
        stack.callback(node.clean_up)
        stack.callback(disk.release)
        node.disk_folder = disk.mount
        node.write_config()
        prepare(pair)
        steps.create(pair.alpha, "before")
        with steps.connected(pair.alpha) as handle:
            disk.hold("read")  # a save reads the old block first
            if change == "trim":
                handle.aio_trim(BLOCK, AT)
            else:
                handle.aio_pwrite(random.randbytes(BLOCK), AT)
            disk.wait_held("read")
            group = node.begin_kill()
            disk.release()
            wait_for(lambda: not process_group_members(group), what="the worker is dead")
            yield pair


def test_a_crash_before_the_save_does_not_make_a_lost_block_readable_in_a_snapshot() -> None:
    with crashed_before_a_save(leave_out_a_block) as pair:
        pair.alpha.start()
        pair.wait_in_sync()
        assert [block_on(node, "r0@before") for node in pair.nodes] == [None, None]


@pytest.mark.parametrize("change", ["write", "trim"])
@pytest.mark.parametrize("victim", ["alpha", "beta"])
def test_a_crash_before_the_save_does_not_leave_listed_damage_in_a_snapshot(
    victim: str, change: str
) -> None:
    def list_damage(pair: Pair) -> None:
        start_covered(pair)
        damage(getattr(pair, victim), AT)
        verify(pair.alpha, exit_status=10)

    with crashed_before_a_save(list_damage, victim, change) as pair:
        node, other = pair.nodes if victim == "alpha" else reversed(pair.nodes)
        other.kill()
        node.start()
        assert block_on(node, "r0@before") in (None, block_at(AT))
        other.start()
        pair.wait_in_sync()
        wait_for(lambda: block_on(node, "r0@before") == block_at(AT), what="it is right")


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_power_loss_in_a_write_to_known_damage_does_not_turn_it_into_data(is_lost: bool) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair, contextlib.ExitStack() as stack:
        node = pair.alpha
        disk = stack.enter_context(FailingDisk.make(node.folder / "disk"))
        stack.callback(node.clean_up)
        stack.callback(disk.release)
        node.disk_folder = disk.mount
        node.write_config()
        if is_lost:
            leave_out_a_block(pair)
        else:
            start_covered(pair)
            damage(node, AT)
            verify(node, exit_status=10)
        pair.beta.stop()
        damaged = block_of(node, AT)
        with steps.connected(node) as handle:
            disk.hold("write")
            handle.aio_pwrite(random.randbytes(BLOCK), AT)
            disk.wait_held("write")
            group = node.begin_kill()
            disk.release()
            wait_for(lambda: not process_group_members(group), what="the worker is dead")
        wait_for(lambda: block_of(node, AT) != damaged, what="the held write has ended")
        damage(node, AT, damaged)  # the write was not synced
        node.start(wait=False)
        pair.beta.start()
        pair.wait_in_sync()
        node.promote()
        assert block_on(node) in (None, block_at(AT))
        if not is_lost:
            verify(node, "--repair", "--from", "beta", "--confirm", "r0")
            assert block_on(node) == block_at(AT)


def test_a_full_resync_does_not_save_a_lost_block_that_the_source_has_overwritten() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        leave_out_a_block(pair)
        steps.create(pair.alpha, "before")
        pair.beta.stop()
        written = write(pair.alpha)
        pair.alpha.ctl_ok("resync", "r0", "pause")
        pair.beta.start()
        pair.beta.wait_volume(lambda v: v["peers"][0]["resync"], "is a target")
        pair.beta.ctl_ok("resync", "r0", "--full", "--from", "alpha", "--confirm", "r0")
        pair.alpha.ctl_ok("resync", "r0", "resume")
        pair.wait_in_sync()
        assert block_on(pair.beta, "r0@before") is None
        pair.beta.stop()
        pair.beta.start()
        pair.wait_in_sync()
        switch(pair, pair.beta)
        assert block_on(pair.beta) == written


def test_a_full_resync_does_not_make_a_lost_block_readable_in_a_snapshot() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        leave_out_a_block(pair)
        steps.create(pair.alpha, "before")
        pair.beta.ctl_ok("resync", "r0", "--full", "--from", "alpha")
        wait_for(lambda: pair.beta.events("FULL_RESYNC_COMPARED"), what="the resync ends")

        def is_trusted() -> bool:
            (listed,) = steps.run(pair.beta, SnapshotList())["snapshots"]
            return listed["nodes"] == steps.BOTH and not listed.get("suspect_on")

        wait_for(is_trusted, what="the snapshot is no longer suspect")
        assert block_on(pair.beta, "r0@before") is None


def test_a_backup_does_not_take_a_lost_block_without_a_digest_for_a_hole(tmp_path: Path) -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        pair.beta.stop()
        steps.write(pair.alpha, (AT, BLOCK))
        verify(pair.alpha, "--alone")
        wait_covered(pair.alpha)
        damage(pair.alpha, AT)
        pair.beta.start()
        pair.wait_in_sync()
        remove_digests(pair)
        pair.beta.promote()
        store = new_store(pair.beta, tmp_path)
        done = pair.beta.ctl("--json", "backup", "create", "r0", *store, "--here")
        assert "DATA_DAMAGED" in done.stdout


def test_a_write_is_readable_in_a_block_that_a_repair_of_release_0_5_has_accepted() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        pair.alpha.root = released_tree(RELEASE_0_5)
        leave_out_a_block(pair)
        verify(pair.alpha, exit_status=10)
        verify(pair.alpha, "--repair", "--from", "beta", "--confirm", "r0")
        written = steps.write(pair.alpha, (AT, 512))[AT : AT + BLOCK]
        switch(pair, pair.beta)
        assert block_on(pair.beta) == written


def test_the_step_after_an_upgrade_from_0_5_makes_a_loss_outlive_the_digests() -> None:
    with Pair.make((WITH_DIGESTS,)) as pair:
        for node in pair.nodes:
            node.root = released_tree(RELEASE_0_5)
        leave_out_a_block(pair)
        for node in pair.nodes:
            node.stop()
            node.root = ROOT
            node.start()
            pair.wait_in_sync()
        verify(pair.alpha, exit_status=10)
        remove_digests(pair)
        pair.beta.promote()
        assert block_on(pair.beta) is None


def test_without_digests_the_older_block_does_not_replace_the_lost_one() -> None:
    with Pair.make((WITHOUT_DIGESTS,)) as pair, lost_on_alpha(pair):
        pair.beta.start()
        pair.alpha.wait_volume(has_failed, "gives up the replica")
        assert block_on(pair.alpha) is None


def test_the_zeroes_of_a_newcomer_do_not_replace_the_lost_block() -> None:
    with Trio.make(WITH_DIGESTS) as trio:
        alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
        with lost_on_alpha(trio.pair(alpha, beta)) as written:
            begin_move(alpha, beta, gamma, is_replacement=True)
            wait_move(alpha, "done")
            assert block_on(alpha) in (None, written)


def test_a_newcomer_without_digests_does_not_serve_its_zeroes() -> None:
    with Trio.make(WITH_DIGESTS) as trio:
        alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
        gamma.volumes = (WITHOUT_DIGESTS,)
        gamma.write_config()
        with lost_on_alpha(trio.pair(alpha, beta)):
            begin_move(alpha, beta, gamma, is_replacement=True)
            wait_move(alpha, "done")
            alpha.stop()
            gamma.stop()
            gamma.start()
            gamma.promote("r0", "--peer-dead", "alpha")
            with steps.connected(gamma) as handle:
                handle.pread(BLOCK, 0)
            assert block_on(gamma) is None


def move_with_a_lost_block_in_a_snapshot(trio: Trio) -> None:
    alpha, beta = trio.alpha, trio.beta
    start_covered(trio.pair(alpha, beta))
    steps.create(alpha, "before")
    damage(alpha, AT, b"one")
    damage(beta, AT, b"two")
    verify(alpha, exit_status=10)
    begin_move(alpha, beta, trio.gamma)
    alpha.wait_volume(lambda v: "only good copy" in v["move"]["why"], "has copied all")
    steps.create(alpha, "during")
    verify(alpha, exit_status=10)  # a newcomer would fetch the snapshots meanwhile


def test_a_newcomer_does_not_serve_its_zeroes_in_a_snapshot() -> None:
    with Trio.make(WITH_DIGESTS) as trio:
        move_with_a_lost_block_in_a_snapshot(trio)
        assert [block_on(trio.gamma, f"r0@{name}") for name in ("before", "during")] == [None] * 2


def test_the_zeroes_of_a_newcomer_do_not_replace_a_lost_block_of_a_snapshot() -> None:
    with Trio.make(WITH_DIGESTS) as trio:
        alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
        move_with_a_lost_block_in_a_snapshot(trio)
        write(alpha)
        alpha.wait_volume(lambda v: "yet to fetch" in v["move"]["why"], "has copied the write")
        beta.stop()
        volume_id = int(alpha.volume()["volume_id"], 16)
        place(alpha, beta, newcomer=gamma.name, volume_id=volume_id, is_replacement=True)
        wait_move(alpha, "done")
        assert [block_on(node, "r0@before") for node in (alpha, gamma)] == [None, None]


def test_a_newcomer_heals_a_block_that_was_damaged_after_its_copy() -> None:
    with Trio.make(WITH_DIGESTS) as trio:
        alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
        start_covered(trio.pair(alpha, beta))
        damage(beta, UNSAMPLED)  # the move does not swap while this is listed
        verify(alpha, exit_status=10)
        begin_move(alpha, beta, gamma)
        alpha.wait_volume(lambda v: "only good copy" in v["move"]["why"], "has copied all")
        gamma.stop()
        damage(alpha, UNSAMPLED)
        verify(alpha, exit_status=10)
        gamma.start(wait=False)
        alpha.wait_volume(lambda v: "only good copy" in v["move"]["why"], "has copied all")
        assert block_of(alpha, UNSAMPLED) == block_of(gamma, UNSAMPLED) == block_at(UNSAMPLED)
