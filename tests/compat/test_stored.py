"""Metadata that the last release wrote opens whole, and daemons serve the volume from it."""

import gzip
import itertools
import json
import os
import random
from dataclasses import replace

import pytest

from repl.core.model.outbox import Commit
from repl.store.backing import TAG_ATTRIBUTE
from repl.store.metadata.commit import Metadata
from repl.store.metadata.dump import dump_json
from repl.store.metadata.format import Sample, Samples
from repl.store.metadata.record_json import to_json
from repl.store.open import open_store
from tests.compat.make_stored import SIZE_BYTES, STORED, write
from tests.store.power_loss_disk import PowerLossDisk
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.libnbd import load
from tests.support.pair import Pair
from tests.support.released import released_tree

#: State → the first offsets of alpha's intents, and of its dirty bitmap for beta.
STATES = {
    "clean": ([], []),
    "crashed": ([0, 6 * MIB], []),
    "peer_behind": ([], [MIB, 7 * MIB]),
    "split_brain": ([], [MIB, 4 * MIB]),
}


def stored(state, name):
    return gzip.decompress((STORED / state / f"{name}.gz").read_bytes())


def restore(state, node):
    """Put a node's stored files in place; return what the release read from them."""
    dump = json.loads((STORED / state / f"{node.name}.json").read_text())
    (node.state_dir / "volumes").mkdir(parents=True)
    (node.state_dir / "volumes" / "r0.meta").write_bytes(stored(state, f"{node.name}.meta"))
    node.backing().write_bytes(stored(state, f"{node.name}.img"))
    os.setxattr(node.backing(), TAG_ATTRIBUTE, dump["stamp"]["tag"].encode())
    return dump


def exported(node):
    handle = load().NBD()
    handle.connect_uri(node.uri())
    data = handle.pread(SIZE_BYTES, 0)
    handle.shutdown()
    return data


def contains(found, expected):
    """Whether `found` has every field of `expected`: later versions may add fields."""
    if isinstance(expected, dict):
        return all(key in found and contains(found[key], expected[key]) for key in expected)
    if isinstance(expected, list):
        return len(found) == len(expected) and all(map(contains, found, expected))
    return found == expected


def marked(bitmap, offsets):
    return all(bitmap.any_in(offset, 1) for offset in offsets)


@pytest.fixture
def pair():
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        yield pair


@pytest.mark.parametrize("state", STATES)
def test_record_and_bitmaps_are_read_as_the_release_read_them(pair, state):
    for node in pair.nodes:
        expected = restore(state, node)
        found = dump_json(str(node.state_dir), "r0")
        assert contains(found, expected), (found, expected)
        peer = pair.other(node).name
        store = open_store(
            str(node.state_dir), "r0", SIZE_BYTES, str(node.backing()), (peer,), lambda: 1
        )
        store.close()
        assert store.reports == []
        assert contains(to_json(store.record), expected["facts"])
        assert store.maps.intents.set_bytes == expected["maps"]["intents"]["set_bytes"]
        assert store.maps.dirty[peer].set_bytes == expected["dirty"][peer]["set_bytes"]
        if node is pair.alpha:
            intents, dirty = STATES[state]
            assert marked(store.maps.intents, intents) and marked(store.maps.dirty[peer], dirty)


def serve_from_alpha(pair):
    pair.wait_in_sync()
    wait_for(
        lambda: pair.alpha.volume()["serving"] or pair.alpha.ctl_ok("promote", "r0") is not None,
        what="alpha serves",
    )
    pair.alpha.wait_primary()


@pytest.mark.parametrize(
    "state",
    [
        "peer_behind",
        *(pytest.param(s, marks=pytest.mark.slow) for s in STATES if s != "peer_behind"),
    ],
)
def test_daemons_serve_the_stored_volume(pair, state):
    for node in pair.nodes:
        restore(state, node)
    pair.start()
    if state == "split_brain":
        for node in pair.nodes:
            node.wait_volume(lambda v: v["peers"][0]["connection_state"] == "split-brain", "split")
        pair.beta.ctl_ok("splitbrain", "resolve", "r0", "--keep", "alpha", "--confirm", "r0")
    serve_from_alpha(pair)
    assert exported(pair.alpha) == stored(state, "alpha.img")
    write(pair.alpha, "after the upgrade", 0, 5 * MIB)
    pair.assert_copies_equal()
    assert all("METADATA_DAMAGED" not in node.log_text() for node in pair.nodes)


@pytest.mark.parametrize("state", STATES)
def test_a_power_loss_during_the_migration_leaves_the_old_record_or_the_new(state):
    disk = PowerLossDisk(stored(state, "alpha.meta"))
    before = Metadata.load(disk, "r0")
    record = replace(before.record, clean=False, boot_id="after the upgrade")
    samples = Samples((Sample(0, 1),))
    before.metadata.carry_out(before.metadata.prepare(Commit(1, record), samples))
    outcomes = set()
    for steps, seed in itertools.product(range(len(disk.log) + 1), range(8)):
        after = Metadata.load(disk.cut_after(steps, random.Random(seed)), "r0")
        outcomes.add((after.record, after.metadata.samples))
        assert list(after.maps.intents.runs()) == list(before.maps.intents.runs())
        assert list(after.maps.dirty["beta"].runs()) == list(before.maps.dirty["beta"].runs())
    assert outcomes == {(before.record, Samples()), (record, samples)}


@pytest.mark.slow
def test_the_release_refuses_migrated_metadata_and_leaves_it_alone(pair):
    node = pair.alpha
    restore("clean", node)
    node.start()
    node.wait_open()
    assert node.stop() == 0
    metadata = node.state_dir / "volumes" / "r0.meta"
    migrated = metadata.read_bytes()
    node.root = released_tree()
    node.start()
    assert node.wait_closed()["problem"]["code"] == "METADATA_FORMAT"
    assert metadata.read_bytes() == migrated
