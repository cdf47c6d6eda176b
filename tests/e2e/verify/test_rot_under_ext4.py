"""Bits flip in a hundred blocks under a mounted ext4, and no program notices."""

import os
import random
from pathlib import Path

import pytest

from tests.e2e.holder.scene import DEADLINE_S, attaching_nodes, wait_ready
from tests.support.attached import BY_FUSE, mount_point
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl, wait_all_up
from tests.support.three_replicas import assert_backings_equal, backings_of, create_three

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BLOCK_BYTES = 4096
FLIPPED_BLOCKS = 100
FILES = {f"file{number}": random.Random(number).randbytes(MIB) for number in range(16)}


def create_pair(nodes):
    ctl(nodes["alpha"], "create", "r0", "64MiB", "--nodes=alpha,beta")
    return wait_ready(nodes["alpha"], nodes["beta"])


def mount_files(node, primary, *options):
    """Mount a new ext4 with `FILES`, and give their blocks digests."""
    directory = mount_point(node)
    wait_for(lambda: node.ctl_ok("snapshot", "list", "r0") or True, DEADLINE_S)
    node.ctl_ok("mount", "r0", str(directory), "--mkfs", "ext4", *BY_FUSE, *options)
    for name, data in FILES.items():
        with (directory / name).open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
    ctl(primary, "verify", "r0")
    return directory


def flip_bits(backing: Path):
    """Flip a bit in so many blocks of the files."""
    blocks = {
        data[at:][:BLOCK_BYTES] for data in FILES.values() for at in range(0, MIB, BLOCK_BYTES)
    }
    image, chance = backing.read_bytes(), random.Random(0)
    starts = range(0, len(image), BLOCK_BYTES)
    places = [at for at in starts if image[at : at + BLOCK_BYTES] in blocks]
    with backing.open("r+b", buffering=0) as file:
        for start in chance.sample(places, FLIPPED_BLOCKS):
            at = start + chance.randrange(BLOCK_BYTES)
            os.pwrite(file.fileno(), bytes([image[at] ^ 1 << chance.randrange(8)]), at)
        os.fsync(file.fileno())


def assert_files_read_back(directory):
    for name, data in FILES.items():
        with (directory / name).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert file.read() == data, name


def assert_rot_is_healed(nodes, primary, mounted_on, replica_count=2):
    directory = mount_point(mounted_on)
    flip_bits(backings_of(nodes, "r0")[primary.name])
    assert_files_read_back(directory)
    mounted_on.ctl_ok("umount", str(directory))
    assert_backings_equal(nodes, "r0", replica_count)


@pytest.fixture
def nodes():
    with attaching_nodes(3) as cluster:
        cluster.start()
        wait_all_up(cluster.all)
        yield cluster


def test_on_the_primary(nodes):
    primary, _secondary = create_pair(nodes)
    mount_files(primary, primary)
    assert_rot_is_healed(nodes, primary, primary)


def test_after_a_failover(nodes):
    former, primary = create_pair(nodes)
    mount_files(nodes["gamma"], former)
    former.wait_volume(lambda v: not v["hot_extents"], "has no intent", deadline_s=120)
    former.kill()
    primary.wait_volume(lambda v: v["serving"], "takes over", deadline_s=DEADLINE_S)
    former.start()
    assert wait_ready(primary, former) == (primary, former)
    assert_rot_is_healed(nodes, primary, nodes["gamma"])


def test_with_three_replicas(nodes):
    primary = create_three(nodes, "r0", size="64MiB").primary
    mount_files(primary, primary)
    assert_rot_is_healed(nodes, primary, primary, 3)


def test_through_a_holder(nodes):
    primary, _secondary = create_pair(nodes)
    mount_files(nodes["gamma"], primary)
    assert_rot_is_healed(nodes, primary, nodes["gamma"])
