"""Silent damage on real daemons: it is named, healed, and kept from clients and resyncs."""

from __future__ import annotations

import errno
import os
import random
import shutil
import signal
import subprocess
from collections import Counter
from dataclasses import replace

import pytest

from tests.e2e.conftest import SMALL_BYTES
from tests.e2e.forwarding.riding import ANY
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.e2e.snapshots.steps import connected
from tests.e2e.verify.test_verify import REPAIR, UNSAMPLED, damage, spans, verify
from tests.support import libnbd
from tests.support.cache_modes import cache_mode, default_cache_only, in_modes  # noqa: F401 (a fixture)
from tests.support.daemon import MIB, ROOT, VolumeSpec
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, judge_over_nbd
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_2, released_tree
from tests.support.small_disk import small_disk

BLOCK = 4096
#: A hole follows the data.
DATA = random.Random(0).randbytes(12 * MIB)
CONTENT = DATA.ljust(SMALL_BYTES, b"\0")
#: Within this time, an idle volume must have digests for all of its data.
COVERED_WITHIN_S = 600
slow = pytest.mark.slow
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def block_at(offset):
    return CONTENT[offset : offset + BLOCK]


def new_ledger():
    return Ledger(SMALL_BYTES // BLOCK, seed=22, initial=lambda n: block_at(n * BLOCK))


def block_of(node, offset):
    with node.backing().open("rb") as image:
        return os.pread(image.fileno(), BLOCK, offset)


def read(node, offset, length=BLOCK):
    with connected(node) as client:
        return client.pread(length, offset)


def write(node, offset, data):
    with connected(node) as client:
        client.pwrite(data, offset)
        client.flush()


def assert_unreadable(node, offset):
    with connected(node) as client, pytest.raises(libnbd.load().Error) as failure:
        client.pread(BLOCK, offset)
    assert failure.value.errnum == errno.EIO


def named(node, *options):
    """Verify, and return the damaged node of each range by its offset."""
    found = verify(node, *options, exit_status=10)
    return {each["offset"]: each["damaged_on"] for each in found["ranges"]}


def uncovered_bytes(node):
    return node.wait_volume(lambda v: v.get("digests"), "is open")["digests"]["uncovered_bytes"]


def wait_covered(*nodes, deadline_s=20):
    """By default, give up before a background pass could begin."""

    def is_covered(volume):
        digests = volume.get("digests") or {}
        return (digests.get("uncovered_bytes"), digests.get("covered_share")) == (0, 1)

    for node in nodes:
        node.wait_volume(is_covered, "is covered", deadline_s=deadline_s)


def wait_cold(*nodes):
    for node in nodes:
        node.wait_volume(lambda v: not v["hot_extents"], "has no intent")


def start_covered(pair):
    pair.start_in_sync(primary=pair.alpha)
    write(pair.alpha, 0, DATA)
    verify(pair.alpha)
    wait_covered(*pair.nodes)


def start_without_peer(node):
    node.peer = None
    node.write_config()
    node.start()
    node.wait_open()
    node.promote()
    write(node, 0, DATA)


def switch(pair, new):
    pair.other(new).ctl_ok("demote", "r0", "--drop-clients")
    new.promote()


def assert_heals_both(pair, offset=UNSAMPLED):
    """Damage a block on each node, and have both named and restored."""
    places = {offset: pair.alpha, offset + 2 * BLOCK: pair.beta}
    before = [block_of(node, at) for at, node in places.items()]
    for at, node in places.items():
        damage(node, at)
    assert named(pair.beta) == {at: node.name for at, node in places.items()}
    verify(pair.alpha, "--heal")
    assert [block_of(node, at) for at, node in places.items()] == before


def test_one_heal_under_writes_restores_a_hundred_blocks_on_both_nodes(small_pair):
    pair, ledger = small_pair, new_ledger()
    start_covered(pair)
    # The client's blocks begin and end inside an extent, among damaged data and a damaged hole.
    region = range(2500, 3500)
    others = [block for block in range(ledger.block_count) if block not in region]
    with LedgerClient(ledger, pair.alpha.uri(), region=region, depth=4, zero_every=9) as client:
        client.wait_acknowledged(50)
        for index, block in enumerate(random.Random(1).sample(others, 100)):
            damage(pair.nodes[index % 2], block * BLOCK + index)
        found = verify(pair.beta, "--heal")
        client.wait_acknowledged(50)
    assert_no_error_reached(client)
    assert (found["ranges"], found["run"]["repaired_bytes"]) == ([], 100 * BLOCK)
    assert_promises_kept(pair, pair.alpha, ledger)
    for node in pair.nodes:
        counts = node.volume()["verify"]["damage"]
        assert [counts[name]["healed_bytes"] for name in ("alpha", "beta")] == [50 * BLOCK] * 2


@slow
def test_a_heal_undoes_no_write_to_the_damaged_blocks(small_pair):
    pair, ledger = small_pair, new_ledger()
    start_covered(pair)
    for number in range(3):
        for index, block in enumerate(random.Random(number).sample(range(3072), 600)):
            damage(pair.nodes[index % 2], block * BLOCK)
        with LedgerClient(ledger, pair.alpha.uri(), seed=number, depth=1, zero_every=9) as client:
            client.wait_acknowledged(1)
            verify(pair.alpha, "--heal")
        assert_no_error_reached(client)
        assert_promises_kept(pair, pair.alpha, ledger)
        verify(pair.alpha)
        wait_covered(*pair.nodes)
    assert pair.alpha.events("DAMAGE_REPEATED") and not pair.alpha.events("DATA_LOST")


@slow
def test_clients_of_both_nodes_read_around_known_damage():
    unchecked = replace(ANY, options=(*ANY.options, 'read_check = "off"'))
    with Pair.make((unchecked,)) as pair:
        start_covered(pair)
        blocks = [
            0,
            MIB - BLOCK,
            13 * MIB,
            *random.Random(1).sample(range(2 * MIB, 12 * MIB, 8192), 97),
        ]
        where = {offset: pair.nodes[index > 50] for index, offset in enumerate(blocks)}
        for offset, node in where.items():
            damage(node, offset + 100)
        assert named(pair.beta) == {offset: node.name for offset, node in where.items()}
        reads = [
            (0, SMALL_BYTES),
            (101, 1),
            (99, BLOCK),
            (MIB - 5000, 3 * MIB + 1),
            (13 * MIB, 512),
        ]
        for primary in pair.nodes:
            switch(pair, primary)
            for node in pair.nodes:
                for offset, length in reads:
                    assert read(node, offset, length) == CONTENT[offset : offset + length]
        assert len(verify(pair.alpha, "--show", exit_status=10)["ranges"]) == 100, "none is healed"


@slow
def test_a_copy_that_skips_holes_gets_a_block_whose_damage_is_a_hole(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    subprocess.run(["fallocate", "--punch-hole", "-o9M", "-l2M", alpha.backing()], check=True)
    assert named(alpha) == {9 * MIB: "alpha"}
    copy = small_pair.folder / "copy"
    subprocess.run(["nbdcopy", alpha.uri(), copy], check=True)
    assert copy.read_bytes() == CONTENT


@slow
@pytest.mark.parametrize("damaged", ["alpha", "beta"])
def test_a_write_to_part_of_a_listed_block_heals_it_first(small_pair, damaged):
    bad = getattr(small_pair, damaged)
    start_covered(small_pair)
    damage(bad, UNSAMPLED)
    assert named(bad) == {UNSAMPLED: damaged}
    write(small_pair.alpha, UNSAMPLED + 512, b"new")
    good = DATA[UNSAMPLED:][:512] + b"new" + DATA[UNSAMPLED + 515 :][: BLOCK - 515]
    assert [block_of(node, UNSAMPLED) for node in small_pair.nodes] == [good] * 2
    verify(bad)


@slow
def test_without_the_peer_only_a_whole_write_replaces_a_listed_block(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    for offset in (UNSAMPLED, UNSAMPLED + 2 * BLOCK):
        damage(alpha, offset)
    assert len(named(alpha)) == 2
    beta.stop()
    alpha.wait_alone()
    with pytest.raises(libnbd.load().Error) as failure:
        write(alpha, UNSAMPLED + 512, b"new")
    assert failure.value.errnum == errno.EIO
    write(alpha, UNSAMPLED + 2 * BLOCK, b"w" * BLOCK)
    write(alpha, UNSAMPLED + 2 * BLOCK, b"new")
    beta.start()
    small_pair.wait_in_sync()
    verify(alpha, "--heal")
    assert read(alpha, UNSAMPLED) == block_at(UNSAMPLED)
    assert read(alpha, UNSAMPLED + 2 * BLOCK) == b"new".ljust(BLOCK, b"w")
    small_pair.assert_copies_equal()


@slow
def test_listed_damage_in_a_sampled_piece_does_not_refute_the_backing(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    wait_cold(alpha, beta)
    damage(beta, MIB)
    assert named(beta) == {MIB: "beta"}
    beta.signal_worker(signal.SIGKILL)
    alpha.wait_volume(lambda _: alpha.events("PEER_DISCONNECTED"), "has lost its peer")
    small_pair.wait_in_sync()
    verify(alpha, "--heal")
    small_pair.assert_copies_equal()


@slow
def test_joined_ranges_keep_their_nodes_and_hide_no_lost_block(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    wait_cold(alpha, beta)
    for node, first, count in ((beta, 0, 1200), (alpha, 1, 100), (alpha, 400, 5)):
        for number in range(count):
            damage(node, 2 * MIB + (first + 2 * number) * BLOCK, os.urandom(BLOCK))
    found, blocks = verify(alpha, exit_status=10), Counter()
    for each in found["ranges"]:
        blocks["lost" if each["lost"] else each["damaged_on"]] += each["differing_bytes"] // BLOCK
    assert blocks == {"beta": 1195, "alpha": 100, "lost": 5}
    assert read(alpha, 2 * MIB, MIB) == DATA[2 * MIB : 3 * MIB]
    assert verify(alpha, "--heal", exit_status=10)["differing_bytes"] == 5 * BLOCK


def test_a_resync_heals_its_source_and_leaves_lost_blocks_out(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    healed, lost = UNSAMPLED, UNSAMPLED + 2 * BLOCK
    damage(alpha, healed)
    damage(alpha, lost)
    damage(beta, lost, b"other")
    assert len(verify(alpha, "--alone", exit_status=10)["ranges"]) == 2
    beta.ctl_ok("resync", "r0", "--full", "--from", "alpha")
    alpha.wait_volume(lambda v: v["verify"]["lost_bytes"] == BLOCK, "lists the loss")
    small_pair.wait_in_sync()
    assert block_of(alpha, healed) == block_of(beta, healed) == block_at(healed)
    assert block_of(beta, lost).startswith(b"other")
    assert_unreadable(alpha, lost)
    write(alpha, lost, DATA[:BLOCK])
    assert read(alpha, lost) == DATA[:BLOCK]
    verify(alpha)


@slow
@in_modes("is_full", ("writeback", False), pytest.param("direct", True, marks=needs_root))
def test_a_damaged_dirty_block_is_lost_and_not_copied(small_pair, is_full):
    """With `is_full`, the target has no room to store the lost block's digest."""
    pair, alpha, beta = small_pair, *small_pair.nodes
    if is_full:
        pair.mounts.enter_context(small_disk(beta.state_dir))
    start_covered(pair)
    beta.stop()
    if is_full:
        (beta.state_dir / "filler").write_bytes(bytes(24 * MIB))
    new, lost = DATA[: 3 * BLOCK], UNSAMPLED + BLOCK
    write(alpha, UNSAMPLED, new)
    verify(alpha, "--alone")
    wait_covered(alpha)
    damage(alpha, lost)
    beta.start()
    pair.wait_in_sync()
    assert [block_of(beta, UNSAMPLED + at) for at in range(0, len(new), BLOCK)] == [
        new[:BLOCK],
        block_at(lost),
        new[2 * BLOCK :],
    ]
    for node in pair.nodes:
        node.wait_volume(lambda v: v["verify"]["lost_bytes"] == BLOCK, "lists the loss")
    assert alpha.events("DATA_LOST")[0]["offset"] == lost
    assert_unreadable(alpha, lost)
    switch(pair, beta)
    assert_unreadable(beta, lost)
    assert spans(verify(beta, "--heal", exit_status=10)) == [(lost, BLOCK)]
    verify(beta, *REPAIR, "beta")
    assert read(beta, lost) == block_at(lost)
    verify(alpha)


@slow
@default_cache_only
def test_a_degraded_node_lists_its_damage_until_the_peer_heals_it(small_pair):
    pair, alpha, beta = small_pair, *small_pair.nodes
    start_covered(pair)
    beta.stop()
    damage(alpha, UNSAMPLED)
    assert named(alpha) == {UNSAMPLED: "alpha"}
    assert_unreadable(alpha, UNSAMPLED)
    beta.start()
    pair.wait_in_sync()
    assert read(alpha, UNSAMPLED) == block_at(UNSAMPLED)
    beta.wait_volume(lambda v: spans(v.get("verify") or {"ranges": []}), "learns of the damage")
    verify(beta, "--heal")
    assert alpha.backing().read_bytes() == CONTENT


@slow
@default_cache_only
def test_a_node_without_a_peer_lists_its_damage(small_pair):
    node = small_pair.alpha
    start_without_peer(node)
    verify(node)
    wait_covered(node)
    damage(node, UNSAMPLED)
    for _ in range(2):
        (found,) = verify(node, "--heal", exit_status=10)["ranges"]
        assert (found["offset"], found["damaged_on"], found["lost"]) == (UNSAMPLED, "alpha", True)
    assert_unreadable(node, UNSAMPLED)
    write(node, UNSAMPLED, DATA[:BLOCK])
    assert read(node, UNSAMPLED) == DATA[:BLOCK]
    verify(node)


@slow
@pytest.mark.timeout(COVERED_WITHIN_S + 120)
@default_cache_only
def test_idle_volumes_get_their_digests_without_a_verify(small_pair):
    """Three pairs wait at once: a new one, a node alone, and a huge volume of an older release."""
    huge_bytes = 3 << 40
    with (
        Pair.make((VolumeSpec("r0", SMALL_BYTES),)) as single,
        Pair.make((VolumeSpec("r0", huge_bytes),)) as upgraded,
    ):
        for node in upgraded.nodes:
            node.root = released_tree(RELEASE_0_2)
        for pair in (upgraded, small_pair):
            pair.start_in_sync(primary=pair.alpha)
            write(pair.alpha, 0, DATA)
        write(upgraded.alpha, huge_bytes - len(DATA), DATA)
        for node in upgraded.nodes:
            node.stop()
            node.root = ROOT
        upgraded.start_in_sync()
        assert uncovered_bytes(upgraded.beta) == huge_bytes
        start_without_peer(single.alpha)
        nodes = (*small_pair.nodes, single.alpha, *upgraded.nodes)
        wait_covered(*nodes, deadline_s=COVERED_WITHIN_S)
        assert not any(node.events("VERIFY_STARTED") for node in nodes)
        assert_heals_both(small_pair)
        assert_heals_both(upgraded, huge_bytes - MIB)
        damage(single.alpha, UNSAMPLED)
        assert named(single.alpha) == {UNSAMPLED: "alpha"}


@slow
@default_cache_only
def test_a_huge_volume_is_healed_block_by_block():
    """One bit of its bitmaps stands for 16 KiB."""
    with Pair.make((VolumeSpec("r0", 4 << 40),)) as pair:
        start_covered(pair)
        write(pair.alpha, (3 << 40) + BLOCK, DATA[:BLOCK])
        assert uncovered_bytes(pair.beta) == 4 * BLOCK
        verify(pair.beta)
        wait_covered(*pair.nodes)
        for offset in (UNSAMPLED + BLOCK, 2 << 40, (3 << 40) + BLOCK):
            assert_heals_both(pair, offset)
        assert (pair.alpha.state_dir / "digests/r0").stat().st_blocks * 512 < 64 << 10


@slow
def test_digests_survive_a_kill_and_a_stop(small_pair):
    pair = small_pair
    start_covered(pair)
    wait_cold(*pair.nodes)
    for end in ("kill", "stop"):
        for node in pair.nodes:
            getattr(node, end)()
        pair.start_in_sync()
        assert [uncovered_bytes(node) for node in pair.nodes] == [0, 0]
        assert_heals_both(pair)


@slow
def test_a_crash_under_writes_and_a_verify_accuses_nothing(small_pair):
    pair, ledger = small_pair, new_ledger()
    start_covered(pair)
    for seed, victims in enumerate(([pair.beta], [pair.alpha], pair.nodes)):
        with LedgerClient(ledger, pair.alpha.uri(), seed=seed, depth=2, zero_every=7) as client:
            client.wait_acknowledged(100)
            verify(pair.alpha, "--background")
            for node in victims:
                node.kill()
        for node in victims:
            node.start()
        pair.wait_in_sync()
        pair.alpha.promote()
        for _ in range(2):  # the first may only end the one that was interrupted
            verify(pair.alpha, "--heal")
        assert_promises_kept(pair, pair.alpha, ledger)
        wait_covered(*pair.nodes)
    assert not any(node.events("DAMAGE_FOUND") for node in pair.nodes)


@slow
def test_trimmed_zeroed_and_new_space_is_not_taken_for_damage():
    with Pair.make((VolumeSpec("r0", SMALL_BYTES + BLOCK),)) as pair:
        start_covered(pair)
        write(pair.alpha, SMALL_BYTES, DATA[:512])
        verify(pair.alpha)
        with connected(pair.alpha) as client:
            client.trim(3 * MIB, MIB + BLOCK)
            client.zero(MIB + 1024, 5 * MIB + 512)
            client.zero(2 * MIB, 13 * MIB)
        pair.alpha.ctl_ok("volume", "grow", "r0", "32M")
        assert_heals_both(pair)
        wait_covered(*pair.nodes)
        for offset in (2 * MIB, SMALL_BYTES, 30 * MIB):
            assert_heals_both(pair, offset)
        pair.assert_copies_equal()


@slow
@default_cache_only
@needs_root
def test_a_full_state_dir_only_delays_the_digests(small_pair):
    pair, alpha, beta = small_pair, *small_pair.nodes
    filler = pair.mounts.enter_context(small_disk(beta.state_dir)) / "filler"
    pair.start_in_sync(primary=alpha)
    filler.write_bytes(bytes(shutil.disk_usage(beta.state_dir).free))
    write(alpha, 0, DATA)
    verify(alpha)
    wait_covered(alpha)
    assert beta.volume()["digests"]["error"] and uncovered_bytes(beta) == len(DATA)
    assert len(beta.events("DIGESTS_NOT_STORED")) == 1
    assert_heals_both(pair)
    filler.unlink()
    verify(alpha)
    wait_covered(beta)
    assert not beta.volume()["digests"]["error"]


@slow
@default_cache_only
def test_a_lost_or_older_or_spoilt_digest_file_accuses_nothing(small_pair):
    pair, alpha, beta = small_pair, *small_pair.nodes
    start_covered(pair)
    path = beta.state_dir / "digests/r0"
    for number, spoil in enumerate(
        (path.write_bytes, lambda _: path.unlink(), lambda _: os.truncate(path, 6000)), 1
    ):
        older = path.read_bytes()
        write(alpha, 0, DATA[number * MIB :])
        verify(alpha)
        beta.stop()
        spoil(older)
        beta.start()
        pair.wait_in_sync()
        assert len(beta.events("DIGESTS_DROPPED")) == min(number, 2)
        verify(beta, "--alone")
        verify(alpha)
        wait_covered(*pair.nodes)
    assert not beta.events("DAMAGE_FOUND")
    assert_heals_both(pair)


@slow
@default_cache_only
@pytest.mark.parametrize("old", ["alpha", "beta"])
def test_beside_a_peer_of_release_0_2_no_write_is_undone_and_its_upgrade_brings_heals(
    small_pair, old
):
    pair, ledger, older = small_pair, new_ledger(), getattr(small_pair, old)
    newer, older.root = pair.other(older), released_tree(RELEASE_0_2)
    pair.start_in_sync(primary=pair.alpha)
    write(pair.alpha, 0, DATA)
    with LedgerClient(ledger, pair.alpha.uri(), region=range(1024), depth=2) as client:
        client.wait_acknowledged(50)
        verify(newer)
        verify(older)
        damage(older, UNSAMPLED)
        assert spans(verify(newer, exit_status=10)) == [(UNSAMPLED, BLOCK)]
        verify(older, *REPAIR, newer.name)
    assert_no_error_reached(client)
    assert_promises_kept(pair, pair.alpha, ledger)
    assert not newer.events("PEER_DISCONNECTED")
    older.stop()
    older.root = ROOT
    older.start()
    pair.wait_in_sync()
    pair.alpha.promote()
    verify(older)
    wait_covered(*pair.nodes)
    assert_heals_both(pair)
    judge_over_nbd(ledger, pair.alpha.uri())
