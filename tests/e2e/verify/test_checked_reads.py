"""A client reads damage that nobody has listed, on real daemons."""

import contextlib
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace

import pytest

from repl.api.client import Client
from repl.backup.access import resolve
from repl.backup.restoring.apply import Target, apply
from repl.backup.taking.snapshot import SnapshotSource
from repl.core.verify.checked_reads import CHECKS_MAX
from repl.core.verify.pieces import PIECE_BYTES
from repl.disk.replica.digests import TABLE_BYTES, TABLES_OFFSET
from tests.e2e.disks.test_listed_damage import remove_digest_file, restart_alpha_alone_after
from tests.e2e.disks.test_lost_blocks import WITHOUT_DIGESTS
from tests.e2e.snapshots.steps import connected
from tests.e2e.snapshots.test_backups import backup
from tests.e2e.verify.test_damage import (
    BLOCK,
    DATA,
    assert_unreadable,
    block_at,
    block_of,
    read,
    start_covered,
    switch,
    uncovered_bytes,
    wait_cold,
    wait_covered,
    write,
)
from tests.e2e.verify.test_verify import REPAIR, UNSAMPLED, damage, verify
from tests.support import libnbd
from tests.support.cache_modes import cache_mode, default_cache_only  # noqa: F401 (a fixture)
from tests.support.daemon import MIB, wait_for
from tests.support.failing_disk import FailingDisk

slow = pytest.mark.slow
LITTLE_SPACE = 'snapshot_size = "8M"'


def set_read_check(pair, mode):
    for node in pair.nodes:
        node.volumes = tuple(
            replace(each, options=(*each.options, f'read_check = "{mode}"'))
            for each in node.volumes
        )
        node.write_config()


def lose_beta(pair):
    pair.beta.stop()
    pair.alpha.wait_volume(lambda v: v["serving"], "serves alone")


def forget_cached(path):
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def test_a_read_gets_the_good_block_and_heals_the_bad_one(small_pair):
    start_covered(small_pair)
    damage(small_pair.alpha, UNSAMPLED)
    assert read(small_pair.alpha, 0, len(DATA)) == DATA
    assert block_of(small_pair.alpha, UNSAMPLED) == block_at(UNSAMPLED)


@slow
def test_a_read_waits_for_digests_that_are_not_cached(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    damage(alpha, UNSAMPLED)
    (digests,) = alpha.folder.glob("**/digests/r0")
    forget_cached(digests)
    assert read(alpha, UNSAMPLED) == block_at(UNSAMPLED)


@slow
def test_data_that_has_become_a_hole_is_healed(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    hole = f"--offset={UNSAMPLED}", f"--length={16 * BLOCK}"
    subprocess.run(["fallocate", "--punch-hole", *hole, alpha.backing()], check=True)
    assert read(alpha, UNSAMPLED) == block_at(UNSAMPLED)


@slow
@pytest.mark.parametrize("is_write_first", [True, False])
def test_a_read_beside_a_write_gets_the_old_block_or_the_new_one(small_pair, is_write_first):
    start_covered(small_pair)
    wait_cold(*small_pair.nodes)
    with connected(small_pair.alpha) as client:
        for offset in range(UNSAMPLED % MIB + MIB, len(DATA), MIB):
            damage(small_pair.alpha, offset)
            forget_cached(small_pair.alpha.backing())
            buffer = libnbd.load().Buffer(BLOCK)
            requests = [(client.aio_pwrite, block_at(0)), (client.aio_pread, buffer)]
            for send, data in requests if is_write_first else reversed(requests):
                send(data, offset)
            while client.aio_in_flight():
                client.poll(-1)
            assert buffer.to_bytearray() in (block_at(offset), block_at(0))


@slow
def test_a_read_gets_no_damage_from_under_a_zeroing_that_waits_for_the_peer(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    wait_cold(alpha, beta)
    damage(alpha, UNSAMPLED)
    buffer = libnbd.load().Buffer(BLOCK)
    with connected(alpha) as writer, connected(alpha) as reader:
        beta.freeze()
        try:
            writer.aio_zero(BLOCK, UNSAMPLED, flags=libnbd.load().CMD_FLAG_NO_HOLE)
            wait_for(lambda: uncovered_bytes(alpha), what="the zeroing has removed the digest")
            reader.aio_pread(buffer, UNSAMPLED)
            reader.poll(300)
        finally:
            beta.thaw()
        for client in (reader, writer):
            while client.aio_in_flight():
                client.poll(-1)
    assert buffer.to_bytearray() in (block_at(UNSAMPLED), bytes(BLOCK))


@slow
@default_cache_only
@pytest.mark.parametrize("mode", ["heal", "strict"])
def test_a_partial_write_hides_no_mismatch_whose_check_waits_for_its_turn(small_pair, mode):
    alpha, beta = small_pair.nodes
    set_read_check(small_pair, mode)
    start_covered(small_pair)
    wait_cold(alpha, beta)
    last = UNSAMPLED + CHECKS_MAX * PIECE_BYTES
    for offset in range(UNSAMPLED, last + 1, PIECE_BYTES):
        damage(alpha, offset)
    with ThreadPoolExecutor(2) as pool:
        beta.freeze()
        try:
            reading = pool.submit(read, alpha, UNSAMPLED, last + BLOCK - UNSAMPLED)
            time.sleep(0.5)  # the read is to meet its mismatches before the write comes
            writing = pool.submit(write, alpha, last + 3072, block_at(last)[3072:3584])
            time.sleep(0.5)
        finally:
            beta.thaw()
        writing.result()
        assert reading.result() == DATA[UNSAMPLED : last + BLOCK]


@slow
def test_a_partial_write_that_waits_for_another_hides_no_later_mismatch(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    wait_cold(alpha, beta)
    damage(alpha, UNSAMPLED)
    buffer = libnbd.load().Buffer(BLOCK)
    with connected(alpha) as writer, connected(alpha) as reader:
        beta.freeze()
        try:
            for start in (UNSAMPLED + BLOCK, UNSAMPLED + 3072):
                writer.aio_pwrite(DATA[start : UNSAMPLED + 2 * BLOCK], start)
            time.sleep(0.5)  # both writes are to wait before the read comes
            reader.aio_pread(buffer, UNSAMPLED)
            time.sleep(0.5)
        finally:
            beta.thaw()
        for client in (reader, writer):
            while client.aio_in_flight():
                client.poll(-1)
    assert buffer.to_bytearray() == block_at(UNSAMPLED)


@slow
@default_cache_only
def test_a_slow_peer_heals_a_mismatch_for_which_a_partial_write_waits(small_pair):
    alpha, beta = small_pair.nodes
    with FailingDisk.make(beta.folder / "disk") as disk, ThreadPoolExecutor(1) as pool:
        beta.disk_folder = disk.mount
        for node in small_pair.nodes:
            node.timeouts = {"peer_timeout_s": 5}
            node.write_config()
        try:
            start_covered(small_pair)
            wait_cold(alpha, beta)
            damage(alpha, UNSAMPLED)
            disk.slow_down("read", 7.0)  # longer than `peer_timeout_s`, but not for ever
            reading = pool.submit(read, alpha, UNSAMPLED)
            time.sleep(0.5)  # the read is to meet its mismatch before the write comes
            write(alpha, UNSAMPLED + 3072, block_at(UNSAMPLED)[3072:3584])
            assert reading.result() == block_at(UNSAMPLED)
        finally:
            disk.heal()
            beta.kill()


@slow
@default_cache_only
def test_a_slow_peer_is_not_left_behind_for_the_queue_of_its_checks(small_pair):
    alpha, beta = small_pair.nodes
    end = UNSAMPLED + CHECKS_MAX * PIECE_BYTES
    with FailingDisk.make(beta.folder / "disk") as disk, ThreadPoolExecutor(2) as pool:
        beta.disk_folder = disk.mount
        for node in small_pair.nodes:
            node.timeouts = {"peer_timeout_s": 5}
            node.write_config()
        try:
            start_covered(small_pair)
            wait_cold(alpha, beta)
            for offset in range(UNSAMPLED, end, PIECE_BYTES):
                damage(alpha, offset)
            disk.slow_down("read", 5.5)  # no answer comes before the first attempts end
            reading = pool.submit(read, alpha, UNSAMPLED, end - UNSAMPLED)
            time.sleep(0.5)  # the read is to meet its mismatches before the write comes
            writing = pool.submit(write, alpha, UNSAMPLED + 3072, block_at(UNSAMPLED)[3072:3584])
            wait([reading], 45)  # by then, the peer's probe has waited as long as in a hang
            disk.heal()
            writing.result()
            assert reading.result() == DATA[UNSAMPLED:end]
        finally:
            disk.heal()
            beta.kill()


def punch_hole(backing, offset):
    hole = f"--offset={offset}", f"--length={BLOCK}"
    subprocess.run(["fallocate", "--punch-hole", *hole, backing], check=True)


def zero_a_hole_that_is_damage(node):
    punch_hole(node.backing(), UNSAMPLED)
    with connected(node) as client:
        client.zero(BLOCK, UNSAMPLED)
        client.flush()


@slow
@default_cache_only
def test_a_heal_does_not_undo_the_zeroing_of_a_hole_that_was_damage(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    wait_cold(*small_pair.nodes)
    lose_beta(small_pair)
    zero_a_hole_that_is_damage(alpha)
    small_pair.beta.start()
    small_pair.wait_in_sync()
    alpha.ctl_ok("verify", "r0", "--heal")
    assert read(alpha, UNSAMPLED) == bytes(BLOCK)


@slow
@default_cache_only
def test_a_heal_does_not_undo_the_zeroing_of_a_hole_that_has_lost_its_digest(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    wait_cold(*small_pair.nodes)
    restart_alpha_alone_after(small_pair, remove_digest_file)
    zero_a_hole_that_is_damage(alpha)
    small_pair.beta.start()
    small_pair.wait_in_sync()
    alpha.ctl_ok("verify", "r0", "--heal")
    assert read(alpha, UNSAMPLED) == bytes(BLOCK)


@slow
@default_cache_only
def test_a_zeroed_hole_that_was_damage_is_readable_after_a_crash(small_pair):
    start_covered(small_pair)
    wait_cold(*small_pair.nodes)
    zero_a_hole_that_is_damage(small_pair.alpha)
    for node in small_pair.nodes:
        node.kill()
    small_pair.start_in_sync(primary=small_pair.alpha)
    assert read(small_pair.alpha, UNSAMPLED) == bytes(BLOCK)


def start_with_digests_only_on_beta(pair):
    pair.alpha.volumes = (WITHOUT_DIGESTS,)
    pair.alpha.write_config()
    pair.start_in_sync(primary=pair.alpha)
    write(pair.alpha, 0, DATA)
    verify(pair.alpha)
    wait_covered(pair.beta)
    wait_cold(*pair.nodes)


@slow
@default_cache_only
def test_a_heal_does_not_undo_the_zeroing_of_a_hole_by_a_primary_without_digests(small_pair):
    alpha = small_pair.alpha
    start_with_digests_only_on_beta(small_pair)
    lose_beta(small_pair)
    zero_a_hole_that_is_damage(alpha)
    small_pair.beta.start()
    small_pair.wait_in_sync()
    alpha.ctl_ok("verify", "r0", "--heal")
    assert read(alpha, UNSAMPLED) == bytes(BLOCK)


@slow
@default_cache_only
def test_no_digest_of_the_secondary_accuses_a_zeroed_hole_after_a_crash(small_pair):
    start_with_digests_only_on_beta(small_pair)
    zero_a_hole_that_is_damage(small_pair.alpha)
    for node in small_pair.nodes:
        node.kill()
    small_pair.start_in_sync(primary=small_pair.alpha)
    switch(small_pair, small_pair.beta)
    assert read(small_pair.beta, UNSAMPLED) == bytes(BLOCK)


def new_store(pair):
    store = [str(pair.folder / "store"), "--key-file", str(pair.folder / "key")]
    backup(pair.alpha, "init", *store)
    return store


def restore_in_this_process(pair, backup_id):
    client = Client(str(pair.alpha.control))
    store = resolve(client, str(pair.folder / "store"), str(pair.folder / "key"), "").open()
    apply(store, store.manifest(backup_id), Target.of(client, "r0"))


@slow
@default_cache_only
def test_the_next_backup_has_the_zeroing_of_a_hole_by_a_primary_without_digests(small_pair):
    alpha = small_pair.alpha
    start_with_digests_only_on_beta(small_pair)
    store = new_store(small_pair)
    backup(alpha, "create", "r0", *store)
    zero_a_hole_that_is_damage(alpha)
    image = small_pair.folder / "image"
    backup(alpha, "restore", *store, backup(alpha, "create", "r0", *store)["id"], image)
    assert image.read_bytes()[UNSAMPLED : UNSAMPLED + BLOCK] == bytes(BLOCK)


@slow
@default_cache_only
def test_a_heal_does_not_undo_a_restore_where_damage_has_made_a_hole(small_pair):
    alpha = small_pair.alpha
    start_with_digests_only_on_beta(small_pair)
    with connected(alpha) as client:
        client.zero(BLOCK, UNSAMPLED)
    store = new_store(small_pair)
    made = backup(alpha, "create", "r0", *store)
    offsets = UNSAMPLED, len(DATA) + BLOCK  # beside data, and in an empty chunk
    for offset in offsets:
        write(alpha, offset, DATA[:BLOCK])
    verify(alpha)
    for offset in offsets:
        punch_hole(alpha.backing(), offset)
    backup(alpha, "restore", *store, made["id"], "--volume=r0", "--confirm=r0")
    alpha.ctl_ok("verify", "r0", "--heal")
    assert [read(alpha, offset) for offset in offsets] == [bytes(BLOCK)] * 2


@slow
@default_cache_only
def test_a_restore_keeps_a_hole_that_is_healed_while_it_compares(small_pair, monkeypatch):
    alpha = small_pair.alpha
    start_with_digests_only_on_beta(small_pair)
    made = backup(alpha, "create", "r0", *new_store(small_pair))
    punch_hole(alpha.backing(), UNSAMPLED)
    find_data = SnapshotSource.data

    def find_data_and_heal(source):
        yield from find_data(source)
        verify(alpha, "--heal")

    monkeypatch.setattr(SnapshotSource, "data", find_data_and_heal)
    restore_in_this_process(small_pair, made["id"])
    assert read(alpha, UNSAMPLED) == block_at(UNSAMPLED)


def lose_a_write_after_a_backup(pair, former):
    """Leave the backup's content on alpha, and newer data on beta. Return a restore's arguments."""
    write(pair.alpha, UNSAMPLED, former)
    store = new_store(pair)
    made = backup(pair.alpha, "create", "r0", *store)
    write(pair.alpha, UNSAMPLED, block_at(BLOCK))
    if pair.alpha.volumes == (WITHOUT_DIGESTS,):
        verify(pair.alpha)  # which gives beta a digest of the newer data
    damage(pair.alpha, UNSAMPLED, former)
    return "restore", *store, made["id"], "--volume=r0", "--confirm=r0"


@slow
@default_cache_only
@pytest.mark.parametrize("former", [bytes(BLOCK), block_at(0)], ids=["zeroes", "data"])
def test_a_heal_does_not_undo_a_restore_where_the_disk_has_lost_a_write(small_pair, former):
    alpha = small_pair.alpha
    start_with_digests_only_on_beta(small_pair)
    backup(alpha, *lose_a_write_after_a_backup(small_pair, former))
    alpha.ctl_ok("verify", "r0", "--heal")
    assert read(alpha, UNSAMPLED) == former


@slow
@default_cache_only
def test_a_restore_replaces_a_write_that_only_an_absent_peer_has_kept(small_pair):
    alpha = small_pair.alpha
    start_with_digests_only_on_beta(small_pair)
    restore = lose_a_write_after_a_backup(small_pair, block_at(0))
    wait_cold(*small_pair.nodes)
    lose_beta(small_pair)
    backup(alpha, *restore)
    small_pair.beta.start()
    small_pair.wait_in_sync()
    alpha.ctl_ok("verify", "r0", "--heal")
    assert read(alpha, UNSAMPLED) == block_at(0)


@slow
@default_cache_only
def test_a_switch_does_not_undo_a_restore_where_the_disk_has_lost_the_latest_write(small_pair):
    start_covered(small_pair)
    backup(small_pair.alpha, *lose_a_write_after_a_backup(small_pair, block_at(0)))
    switch(small_pair, small_pair.beta)
    assert read(small_pair.beta, UNSAMPLED) == block_at(0)


@slow
@default_cache_only
def test_a_heal_does_not_undo_a_restore_where_the_primary_has_a_damaged_table(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    store = new_store(small_pair)
    made = backup(alpha, "create", "r0", *store)
    write(alpha, UNSAMPLED, block_at(0))
    verify(alpha)
    wait_covered(*small_pair.nodes)
    damage(alpha, UNSAMPLED, block_at(UNSAMPLED))
    with (alpha.state_dir / "digests/r0").open("r+b") as file:
        file.seek(TABLES_OFFSET + UNSAMPLED // MIB * TABLE_BYTES)
        file.write(b"rot")
    backup(alpha, "restore", *store, made["id"], "--volume=r0", "--confirm=r0")
    alpha.ctl_ok("verify", "r0", "--heal")
    assert read(alpha, UNSAMPLED) == block_at(UNSAMPLED)


def start_with_little_snapshot_space(pair):
    start_with_digests_only_on_beta(pair)
    restore = lose_a_write_after_a_backup(pair, block_at(0))
    pair.alpha.volumes = (replace(WITHOUT_DIGESTS, options=("digests = false", LITTLE_SPACE)),)
    pair.alpha.write_config()
    pair.alpha.ctl_ok("config", "reload")
    return restore


@slow
@default_cache_only
def test_a_restore_without_space_to_write_equal_data_compares_the_replicas(small_pair):
    backup(small_pair.alpha, *start_with_little_snapshot_space(small_pair))
    assert block_of(small_pair.beta, UNSAMPLED) == block_at(0)


@slow
@default_cache_only
def test_a_restore_without_that_space_writes_what_is_healed_meanwhile(small_pair, monkeypatch):
    *_, backup_id, _, _ = start_with_little_snapshot_space(small_pair)

    def heal_and_find_no_room(_target, _plan):
        verify(small_pair.alpha, "--heal")
        return False

    monkeypatch.setattr("repl.backup.restoring.apply._has_room_to_rewrite", heal_and_find_no_room)
    restore_in_this_process(small_pair, backup_id)
    assert read(small_pair.alpha, UNSAMPLED) == block_at(0)


@slow
@default_cache_only
def test_a_restore_warns_if_it_can_neither_write_equal_data_nor_compare_it(small_pair):
    restore = start_with_little_snapshot_space(small_pair)
    lose_beta(small_pair)
    assert "not with every replica" in " ".join(
        small_pair.alpha.ctl("backup", *restore).stderr.split()
    )


@slow
@default_cache_only
def test_a_block_that_differs_on_both_replicas_fails(small_pair):
    start_covered(small_pair)
    damage(small_pair.alpha, UNSAMPLED, b"one")
    damage(small_pair.beta, UNSAMPLED, b"two")
    assert_unreadable(small_pair.alpha, UNSAMPLED)


@slow
@default_cache_only
def test_heal_serves_a_mismatch_alone_and_heals_it_when_the_peer_is_back(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    lose_beta(small_pair)
    damage(alpha, UNSAMPLED)
    assert read(alpha, UNSAMPLED) == block_of(alpha, UNSAMPLED) != block_at(UNSAMPLED)
    wait_for(lambda: "READ_MISMATCH" in alpha.log_text(), what="the mismatch is logged")
    small_pair.beta.start()
    wait_for(lambda: block_of(alpha, UNSAMPLED) == block_at(UNSAMPLED), 60, "it is healed")


@slow
@default_cache_only
def test_a_rollback_offers_no_undo_beside_a_mismatch_that_no_peer_could_heal(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    alpha.ctl_ok("snapshot", "create", "r0", "old")
    lose_beta(small_pair)
    damage(alpha, UNSAMPLED)
    read(alpha, UNSAMPLED)
    done = alpha.ctl("snapshot", "rollback", "r0", "old", "--confirm", "r0")
    assert done.returncode == 0, done.stderr
    assert "replctl snapshot rollback" not in done.stdout + done.stderr


@slow
@default_cache_only
def test_a_rollback_offers_no_undo_beside_a_mismatch_in_which_all_replicas_agree(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    alpha.ctl_ok("snapshot", "create", "r0", "old")
    for node in small_pair.nodes:
        damage(node, UNSAMPLED)
    read(alpha, UNSAMPLED)
    done = alpha.ctl("snapshot", "rollback", "r0", "old", "--confirm", "r0")
    assert done.returncode == 0, done.stderr
    assert "replctl snapshot rollback" not in done.stdout + done.stderr


@slow
def test_strict_fails_only_the_mismatch_while_the_peer_is_away(small_pair):
    alpha = small_pair.alpha
    set_read_check(small_pair, "strict")
    start_covered(small_pair)
    lose_beta(small_pair)
    damage(alpha, UNSAMPLED)
    assert_unreadable(alpha, UNSAMPLED)
    assert read(alpha, 0, MIB) == DATA[:MIB]


def meet_damage_alone(pair, mode):
    set_read_check(pair, mode)
    start_covered(pair)
    wait_cold(*pair.nodes)
    lose_beta(pair)
    damage(pair.alpha, UNSAMPLED)
    if mode == "strict":
        assert_unreadable(pair.alpha, UNSAMPLED)
    else:
        assert read(pair.alpha, UNSAMPLED) != block_at(UNSAMPLED)


@slow
@default_cache_only
@pytest.mark.parametrize("mode", ["heal", "strict"])
def test_a_partial_write_does_not_hide_the_damage_that_a_read_has_found(small_pair, mode):
    meet_damage_alone(small_pair, mode)
    with contextlib.suppress(libnbd.load().Error):
        write(small_pair.alpha, UNSAMPLED + 512, block_at(UNSAMPLED)[512:1024])
    small_pair.beta.start()
    small_pair.wait_in_sync()
    assert read(small_pair.alpha, UNSAMPLED) == block_at(UNSAMPLED)


@slow
@default_cache_only
@pytest.mark.parametrize("mode", ["heal", "strict"])
def test_a_crash_does_not_hide_the_damage_that_a_read_has_found(small_pair, mode):
    alpha = small_pair.alpha
    meet_damage_alone(small_pair, mode)
    write(alpha, UNSAMPLED + BLOCK, block_at(0))
    alpha.kill()
    small_pair.start_in_sync(primary=alpha)
    assert read(alpha, UNSAMPLED) == block_at(UNSAMPLED)


@slow
@default_cache_only
def test_off_serves_what_the_disk_has(small_pair):
    set_read_check(small_pair, "off")
    start_covered(small_pair)
    damage(small_pair.alpha, UNSAMPLED)
    assert read(small_pair.alpha, UNSAMPLED) != block_at(UNSAMPLED)


@slow
@default_cache_only
def test_reads_of_lost_blocks_do_not_stop_their_repair(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    lost = range(UNSAMPLED, UNSAMPLED + 40 * BLOCK, 2 * BLOCK)
    for node in small_pair.nodes:
        for offset in lost:
            damage(node, offset, bytes(BLOCK))
    verify(alpha, exit_status=10)
    with connected(alpha) as client, ThreadPoolExecutor(1) as pool:
        repair = pool.submit(verify, alpha, *REPAIR, "alpha", "--rate", "32K")
        while not repair.done():
            with contextlib.suppress(libnbd.load().Error):
                client.pread(40 * BLOCK, UNSAMPLED)
    assert repair.result()["run"]["state"] == "finished"
