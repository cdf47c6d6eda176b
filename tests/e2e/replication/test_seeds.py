"""Real daemons whose replicas begin as seeds, on each kind of filesystem.

The tests make the seeds themselves, from a former volume of the pair and its digests.
"""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from repl.disk.replica import digests, seed
from repl.disk.replica.inherited_digests import InheritedDigests
from repl.disk.replica.metadata import file as metafile
from repl.disk.replica.metadata.commit import Metadata
from repl.system.extents import extents_in, is_trusted_to_share, share_range
from repl.system.files import opened
from tests.e2e.verify.test_damage import read, wait_covered, write
from tests.e2e.verify.test_verify import UNSAMPLED, verify
from tests.support.daemon import MIB, Json, Node, VolumeSpec
from tests.support.own_filesystem import OwnFilesystem
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_5, released_tree

SIZE_BYTES = 32 * MIB
DATA = random.Random(0).randbytes(12 * MIB)
CONTENT = DATA.ljust(SIZE_BYTES, b"\0")
SNAPSHOT_ID = 0x5EED
REPORTED_ID = f"{SNAPSHOT_ID:016x}"
FIEMAP_EXTENT_SHARED = 0x2000
slow = pytest.mark.slow
pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
on_each_filesystem = pytest.mark.parametrize(
    "pair",
    ["xfs", pytest.param("btrfs", marks=slow), pytest.param("ext4", marks=slow)],
    indirect=True,
)


@pytest.fixture
def pair(request: pytest.FixtureRequest) -> Iterator[Pair]:
    """A stopped pair without a replica of r0. Each node has a template with `CONTENT`."""
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        for node in pair.nodes:
            kind = getattr(request, "param", "xfs")
            made = OwnFilesystem.make(pair.folder / f"{node.name}-disk", 320 * MIB, kind=kind)
            node.disk_folder = pair.mounts.enter_context(made).mount
            node.write_config()
        pair.start_in_sync(primary=pair.alpha)
        write(pair.alpha, 0, DATA)
        verify(pair.alpha)
        wait_covered(*pair.nodes)
        for node in pair.nodes:
            node.stop()
            node.backing().rename(template_of(node))
            shutil.move(node.state_dir, node.folder / "template-state")
            node.state_dir.mkdir()
        yield pair


def template_of(node: Node) -> Path:
    return node.backing().with_name("template")


def give_seed(node: Node, snapshot_id: int = SNAPSHOT_ID) -> None:
    new = seed.begin(str(node.state_dir), str(node.backing()), SIZE_BYTES)
    with opened(template_of(node)) as template:
        if is_trusted_to_share(template):
            share_range(template, new.fileno(), 0, SIZE_BYTES)
        else:
            os.pwrite(new.fileno(), os.pread(template, len(DATA), 0), 0)
    state_dir = str(node.folder / "template-state")
    file = metafile.open_for_reading(metafile.metadata_path(state_dir, "r0"))
    loaded = Metadata.load(file, "r0")
    file.close()
    source = digests.in_state_dir(state_dir, "r0")
    assert source.open(loaded.record.digests_id, loaded.record.digests_serial)
    new.digest_file.copy_tables(source, loaded.record.digests_id, loaded.maps.tabled.runs(), 99)
    new.finish(snapshot_id, InheritedDigests(99, loaded.maps.uncovered, loaded.maps.tabled))


def start_seeded(pair: Pair) -> None:
    for node in pair.nodes:
        give_seed(node)
    pair.start_in_sync()


def rot(node: Node) -> None:
    with opened(template_of(node), os.O_RDWR) as template:
        os.pwrite(template, b"rot", UNSAMPLED)


def rule_of(volume: Json) -> str:
    return (volume["peers"][0].get("last_handshake") or {}).get("rule", "")


def wait_verified(node: Node) -> Json:
    def is_verified(volume: Json) -> bool:
        return bool((volume.get("verify") or {}).get("verified_s"))

    return node.wait_volume(is_verified, "is verified")["verify"]


def adopt_when_waiting(pair: Pair, node: Node) -> None:
    pair.start()
    for each in pair.nodes:
        each.wait_volume(lambda volume: rule_of(volume) == "both-fresh", "waits")
    node.ctl_ok("volume", "adopt", "r0")
    pair.wait_in_sync()


def unshared_bytes(node: Node) -> int:
    with opened(node.backing()) as backing:
        found = extents_in(backing, 0, SIZE_BYTES, 1000)
    return sum(each.length for each in found if not each.flags & FIEMAP_EXTENT_SHARED)


@slow
@on_each_filesystem
def test_equal_seeds_are_in_sync_without_a_transfer(pair):
    start_seeded(pair)
    for node in pair.nodes:
        volume = node.volume()
        assert (rule_of(volume), volume["seed_id"]) == ("both-seeded", REPORTED_ID)
        assert volume["peers"][0]["resync_sent_bytes_total"] == 0
    pair.beta.promote()
    assert read(pair.beta, 0, len(DATA)) == DATA


@on_each_filesystem
def test_the_first_verify_heals_a_source_that_had_rotted_on_one_node(pair):
    rot(pair.alpha)
    start_seeded(pair)
    found = wait_verified(pair.beta)
    assert (found["damage"]["alpha"]["healed_bytes"], found["differing_bytes"]) == (4096, 0)
    assert pair.alpha.backing().read_bytes() == CONTENT


@slow
def test_rot_that_both_sources_share_is_reported_as_lost(pair):
    for node in pair.nodes:
        rot(node)
    start_seeded(pair)
    assert wait_verified(pair.alpha)["lost_bytes"] == 4096


@slow
def test_the_report_and_the_digests_outlive_a_crash_of_both_nodes(pair):
    start_seeded(pair)
    for node in pair.nodes:
        node.kill()
    pair.start_in_sync()
    wait_verified(pair.alpha)
    assert [node.volume()["seed_id"] for node in pair.nodes] == [REPORTED_ID] * 2
    assert not any(node.events("DIGESTS_DROPPED") for node in pair.nodes)


@slow
@pytest.mark.parametrize("pair", ["xfs", "btrfs"], indirect=True)
def test_a_seeded_target_gets_only_digests_and_keeps_its_shared_blocks(pair):
    give_seed(pair.alpha)
    give_seed(pair.beta, SNAPSHOT_ID + 1)
    adopt_when_waiting(pair, pair.alpha)
    assert pair.alpha.peer_of()["resync_sent_bytes_total"] < len(DATA) // 100
    assert unshared_bytes(pair.beta) == 0
    assert [node.volume().get("seed_id") for node in pair.nodes] == [REPORTED_ID, None]


@slow
def test_an_adopted_seed_fills_a_blank_peer(pair):
    give_seed(pair.alpha)
    adopt_when_waiting(pair, pair.alpha)
    assert pair.beta.backing().read_bytes() == CONTENT


@slow
def test_a_seed_that_a_blank_replica_has_overwritten_reports_nothing(pair):
    give_seed(pair.beta)
    adopt_when_waiting(pair, pair.alpha)
    assert pair.beta.backing().read_bytes() == bytes(SIZE_BYTES)
    assert not any("seed_id" in node.volume() for node in pair.nodes)


@slow
def test_a_seed_waits_beside_release_0_5_and_fills_it_once_adopted(pair):
    pair.beta.root = released_tree(RELEASE_0_5)
    give_seed(pair.alpha)
    adopt_when_waiting(pair, pair.alpha)
    assert pair.beta.backing().read_bytes() == CONTENT


@slow
def test_a_seed_without_a_peer_gets_its_first_generation(pair):
    node = pair.alpha
    node.peer = None
    node.write_config()
    give_seed(node)
    node.start()
    assert node.wait_volume(lambda volume: "seed_id" in volume, "is created")["volume_id"]


@slow
@pytest.mark.parametrize("pair", ["ext4"], indirect=True)
def test_a_preallocated_seed_reserves_its_holes_and_keeps_its_data(pair):
    for node in pair.nodes:
        node.volumes = (VolumeSpec("r0", SIZE_BYTES, ("preallocate = true",)),)
        node.write_config()
    start_seeded(pair)
    assert pair.alpha.backing().stat().st_blocks * 512 >= SIZE_BYTES
    assert pair.alpha.backing().read_bytes() == CONTENT
