"""Metadata and undo files that a release wrote open whole, and daemons serve from them."""

import contextlib
import itertools
import random
from dataclasses import replace

import pytest

from repl.core.model.outbox import Commit
from repl.disk.replica.metadata.commit import Metadata
from repl.disk.replica.metadata.dump import dump_json
from repl.disk.replica.metadata.format import FORMAT_VERSION, Sample, Samples
from repl.disk.replica.metadata.record_json import to_json
from repl.disk.replica.open import open_replica
from tests.compat.make_stored import IN_FLIGHT, write
from tests.compat.stored_files import Stored, metadata_of
from tests.disk.replica.power_loss_disk import PowerLossDisk
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.pair import Pair
from tests.support.rebooting import give_own_boot_ids
from tests.support.released import (
    RELEASE_0_1,
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_4,
    RELEASE_0_5,
    released_tree,
)
from tests.support.scatter import client_of
from tests.support.sparse import BLOCK_BYTES, differing, read_blocks

#: The metadata format of each release.
FORMATS = {RELEASE_0_1: 1, RELEASE_0_2: 3, RELEASE_0_3: 8, RELEASE_0_4: 10, RELEASE_0_5: 13}
_OF_EVERY_RELEASE = {
    "clean": ([], []),
    "crashed": ([0, 6 * MIB], []),
    "peer_behind": ([], [MIB, 7 * MIB]),
    "split_brain": ([], [MIB, 4 * MIB]),
}
WIDE_INTENTS, LONG_RECOVERY = (
    Stored(RELEASE_0_2, state) for state in ("wide_intents", "long_recovery")
)
UNDOS = [
    Stored(release, "undo") for release in (RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5)
]
#: Fixture → some offsets of alpha's intents, and of its dirty bitmap for beta.
FIXTURES = {
    **{
        Stored(release, state): offsets
        for release in FORMATS
        for state, offsets in _OF_EVERY_RELEASE.items()
    },
    WIDE_INTENTS: (IN_FLIGHT, []),
    LONG_RECOVERY: (IN_FLIGHT, []),
    **dict.fromkeys(UNDOS, ([], [])),
}
#: Those that were not closed cleanly, so that it matters whether the machines have rebooted since.
CRASHED = (*(Stored(release, "crashed") for release in FORMATS), WIDE_INTENTS, LONG_RECOVERY)
QUICK = {(Stored(RELEASE_0_1, "peer_behind"), ""), (WIDE_INTENTS, ""), (LONG_RECOVERY, "same boot")}


@contextlib.contextmanager
def restored(stored):
    """Yield a pair that has the stored files, and does not run yet."""
    with Pair.make((VolumeSpec("r0", stored.size_bytes),)) as pair:
        for node in pair.nodes:
            stored.restore(node)
        yield pair


def contains(found, expected):
    """Whether `found` has every field of `expected`: later versions may add fields."""
    if isinstance(expected, dict):
        return all(key in found and contains(found[key], expected[key]) for key in expected)
    if isinstance(expected, list):
        return len(found) == len(expected) and all(map(contains, found, expected))
    return found == expected


def marked(bitmap, offsets):
    return all(bitmap.any_in(offset, 1) for offset in offsets)


@pytest.mark.parametrize("stored", FIXTURES, ids=str)
def test_record_and_bitmaps_are_read_as_the_release_read_them(stored):
    with restored(stored) as pair:
        for node in pair.nodes:
            expected, state_dir = stored.dump(node.name), str(node.state_dir)
            found = dump_json(state_dir, "r0")
            assert contains(found, expected), (found, expected)
            peer, backing = pair.other(node).name, str(node.backing())
            store = open_replica(state_dir, "r0", stored.size_bytes, backing, (peer,), lambda: 1)
            store.close()
            assert store.reports == []
            assert contains(to_json(store.record), expected["facts"])
            assert store.maps.intents.set_bytes == expected["maps"]["intents"]["set_bytes"]
            assert store.maps.remaining.set_bytes == expected["maps"]["remaining"]["set_bytes"]
            assert store.maps.dirty[peer].set_bytes == expected["dirty"][peer]["set_bytes"]
            if node is pair.alpha:
                intents, dirty = FIXTURES[stored]
                assert marked(store.maps.intents, intents) and marked(store.maps.dirty[peer], dirty)


def test_large_fixtures_hold_the_states_of_their_names():
    for name in ("alpha", "beta"):
        assert WIDE_INTENTS.dump(name)["maps"]["intents"]["set_bytes"] == WIDE_INTENTS.size_bytes
    target = LONG_RECOVERY.dump("beta")
    assert target["facts"]["inconsistent"] and target["maps"]["remaining"]["set_bytes"] > 256 * MIB
    for stored in (WIDE_INTENTS, LONG_RECOVERY):
        numbers = differing(stored.blocks("alpha"), stored.blocks("beta"))
        assert [number * BLOCK_BYTES for number in numbers] == list(IN_FLIGHT)


def serve_from_alpha(pair):
    pair.wait_in_sync()
    wait_for(
        lambda: pair.alpha.volume()["serving"] or pair.alpha.ctl_ok("promote", "r0") is not None,
        what="alpha serves",
    )
    pair.alpha.wait_primary()
    pair.wait_in_sync()


@pytest.mark.parametrize(
    ("stored", "boot"),
    [
        pytest.param(
            stored,
            boot,
            id=f"{stored} {boot}".strip(),
            marks=() if (stored, boot) in QUICK else pytest.mark.slow,
        )
        for stored in FIXTURES
        for boot in (("", "same boot") if stored in CRASHED else ("",))
    ],
)
def test_daemons_serve_the_stored_volume(stored, boot):
    with restored(stored) as pair:
        if boot == "same boot":
            give_own_boot_ids(pair)
            for node in pair.nodes:
                node.boot_id = stored.dump(node.name)["facts"]["boot_id"]
        pair.start()
        if stored.state == "split_brain":
            for node in pair.nodes:
                node.wait_volume(
                    lambda v: v["peers"][0]["connection_state"] == "split-brain", "is split"
                )
            pair.beta.ctl_ok("splitbrain", "resolve", "r0", "--keep", "alpha", "--confirm", "r0")
        serve_from_alpha(pair)
        blocks = read_blocks(pair.alpha.backing())
        assert differing(blocks, read_blocks(pair.beta.backing())) == []
        # A write in flight may be kept or lost. In the long recovery, a client has read them.
        optional = IN_FLIGHT if stored == WIDE_INTENTS else ()
        for number in differing(blocks, stored.blocks("alpha")):
            assert number * BLOCK_BYTES in optional and number not in blocks
        with client_of(pair.alpha) as client:
            for number, block in blocks.items():
                assert client.pread(BLOCK_BYTES, number * BLOCK_BYTES) == block
        write(pair.alpha, "after the upgrade", 0, 5 * MIB)
        assert differing(*(read_blocks(node.backing()) for node in pair.nodes)) == []
        assert all("METADATA_DAMAGED" not in node.log_text() for node in pair.nodes)


@pytest.mark.parametrize("stored", UNDOS, ids=str)
def test_stored_undo_version_reads_back_and_stays_whole_under_new_writes(stored):
    with restored(stored) as pair:
        pair.start()
        serve_from_alpha(pair)
        # One range that the undo file has saved, and two that it must save now.
        write(pair.alpha, "after the upgrade", 4 * MIB, 3 * MIB, 2 * MIB)
        image = pair.folder / "discarded.img"
        pair.beta.ctl_ok("undo", "image", "r0", str(image))
        assert image.stat().st_size == stored.size_bytes
        assert differing(read_blocks(image), stored.blocks("discarded")) == []
        assert differing(stored.blocks("beta"), stored.blocks("discarded"))


def bitmaps_of(loaded):
    maps = loaded.maps
    return [list(each.runs()) for each in (maps.intents, maps.remaining, *maps.dirty.values())]


@pytest.mark.parametrize("stored", FIXTURES, ids=str)
def test_a_power_loss_during_the_migration_leaves_the_old_record_or_the_new(stored):
    disk = PowerLossDisk(stored.read("alpha.meta"))
    before = Metadata.load(disk, "r0")
    old = (before.record, before.metadata.samples)
    record = replace(before.record, clean=False, boot_id="after the upgrade")
    samples = Samples((Sample(0, 1),))
    before.metadata.carry_out(before.metadata.prepare(Commit(1, record), samples))
    outcomes = set()
    for steps, seed in itertools.product(range(len(disk.log) + 1), range(8)):
        after = Metadata.load(disk.cut_after(steps, random.Random(seed)), "r0")
        outcomes.add((after.record, after.metadata.samples))
        assert bitmaps_of(after) == bitmaps_of(before)
    assert outcomes == {old, (record, samples)}


@pytest.mark.slow
@pytest.mark.parametrize("release", FORMATS)
def test_a_release_opens_todays_metadata_only_in_its_own_format(release):
    with restored(Stored(release, "clean")) as pair:
        node = pair.alpha
        node.start()
        node.wait_open()
        assert node.stop() == 0
        migrated = metadata_of(node).read_bytes()
        node.root = released_tree(release)
        node.start()
        if FORMATS[release] == FORMAT_VERSION:
            node.wait_open()
        else:
            assert node.wait_closed()["problem"]["code"] == "METADATA_FORMAT"
            assert metadata_of(node).read_bytes() == migrated
