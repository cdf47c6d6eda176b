"""Verify, healing, snapshots and growth of a volume with three replicas, on real daemons.

The tests share one cluster. Each has a volume of its own.
"""

import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.snapshots.steps import connected
from tests.e2e.verify.test_checked_reads import punch_hole
from tests.support.daemon import MIB, wait_for
from tests.support.listing import DEADLINE_S, ctl
from tests.support.three_replicas import (
    backings_of,
    create_three,
    judge_three,
    running_nodes,
    wait_three,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BLOCK_BYTES = 4096
DATA = random.Random(0).randbytes(4 * MIB)
FIRST = MIB + 33 * BLOCK_BYTES
SECOND = 3 * MIB + 33 * BLOCK_BYTES


@pytest.fixture(scope="module")
def nodes():
    with running_nodes() as cluster:
        yield cluster.all


def write(node, name, data, offset=0):
    with connected(node, name) as client:
        client.pwrite(data, offset)
        client.flush()


def read(node, export):
    with connected(node, export) as client:
        return bytes(client.pread(len(DATA), 0))


def create_with_digests(nodes, name):
    """Create a volume that holds `DATA`, with its digests on every replica. Return its roles."""
    roles = create_three(nodes, name)
    write(roles.primary, name, DATA)
    ctl(roles.primary, "verify", name)
    return roles


def rot(nodes, name, node, offset):
    with backings_of(nodes, name)[node.name].open("r+b", buffering=0) as backing:
        os.pwrite(backing.fileno(), b"rot", offset)
        os.fsync(backing.fileno())


def assert_all_hold(nodes, name, data):
    judge_three(nodes, name)
    assert all(path.read_bytes() == data for path in backings_of(nodes, name).values())


def test_damage_on_the_follower_and_on_the_primary_is_named_and_healed(nodes):
    primary, secondary, follower = create_with_digests(nodes, "rotten")
    rot(nodes, "rotten", follower, FIRST)
    rot(nodes, "rotten", primary, SECOND)
    found = ctl(secondary, "verify", "rotten", exit_status=10)
    named = {each["offset"]: each["damaged_on"] for each in found["ranges"]}
    assert named == {FIRST: follower.name, SECOND: primary.name}
    healed = ctl(follower, "verify", "rotten", "--heal")
    assert healed["complete"] and healed["run"]["repaired_bytes"] == 2 * BLOCK_BYTES
    assert_all_hold(nodes, "rotten", DATA)


@pytest.mark.parametrize("silent", ["secondary", "follower"])
def test_a_partial_write_hides_no_damage_while_a_read_waits_for_one_of_three(nodes, silent):
    name = f"silent-{silent}"
    roles = create_with_digests(nodes, name)
    frozen, good = getattr(roles, silent), DATA[FIRST : FIRST + BLOCK_BYTES]
    rot(nodes, name, roles.primary, FIRST)
    with connected(roles.primary, name) as reader, ThreadPoolExecutor(1) as pool:
        frozen.freeze()
        try:
            reading = pool.submit(reader.pread, BLOCK_BYTES, FIRST)
            time.sleep(1.5)  # the read is to meet its mismatch before the write comes
            write(roles.primary, name, good[512:1024], FIRST + 512)
            assert reading.result() == good
        finally:
            frozen.thaw()
    assert_all_hold(nodes, name, DATA)


def test_a_rollback_from_another_node_warns_of_what_a_read_has_found(nodes):
    roles = create_with_digests(nodes, "agreed")
    ctl(roles.primary, "snapshot", "create", "agreed", "old")
    for node in roles:
        rot(nodes, "agreed", node, FIRST)
    read(roles.primary, "agreed")
    done = roles.secondary.ctl("snapshot", "rollback", "agreed", "old", "--dry-run")
    assert "replctl verify agreed --heal" in " ".join(done.stderr.split())


def test_the_only_good_copy_on_the_follower_is_named_served_and_heals_the_members(nodes):
    primary, secondary, follower = create_with_digests(nodes, "twice")
    rot(nodes, "twice", primary, FIRST)
    rot(nodes, "twice", secondary, FIRST)
    done = primary.ctl("verify", "twice", deadline_s=DEADLINE_S)
    assert done.returncode == 10
    assert f"Only {follower.name} can have a good copy of 4 KiB." in done.stdout
    assert read(primary, "twice") == DATA
    ctl(primary, "verify", "twice", "--heal")
    assert_all_hold(nodes, "twice", DATA)


def test_a_repair_keeps_the_follower_where_no_digest_decides(nodes):
    primary, secondary, follower = create_three(nodes, "unproven", "digests=false")
    write(primary, "unproven", DATA)
    rot(nodes, "unproven", primary, FIRST)
    rot(nodes, "unproven", secondary, FIRST)
    found = ctl(primary, "verify", "unproven", "--heal", exit_status=10)
    assert [each["damaged_on"] for each in found["ranges"]] == [None]
    ctl(secondary, "verify", "unproven", "--repair", "--from", follower.name, "--confirm=unproven")
    assert_all_hold(nodes, "unproven", DATA)
    for node in (primary, secondary):
        assert ctl(node, "undo", "list", "unproven")["versions"]


def test_the_next_primary_gives_the_follower_the_zeroing_of_a_hole_that_was_damage(nodes):
    primary, secondary, follower = create_three(nodes, "holed", "digests=false")
    write(primary, "holed", DATA)
    for node in nodes:
        node.wait_volume(lambda v: not v["hot_extents"], "has no intent", "holed")
    punch_hole(backings_of(nodes, "holed")[primary.name], FIRST)
    try:
        with connected(primary, "holed") as client:
            follower.freeze()
            client.zero(BLOCK_BYTES, FIRST)
            client.flush()
        ctl(primary, "switch", "holed", f"--to={secondary.name}")
    finally:
        follower.kill()
        follower.start()
    wait_three(nodes, "holed")
    assert_all_hold(nodes, "holed", DATA[:FIRST] + bytes(BLOCK_BYTES) + DATA[FIRST + BLOCK_BYTES :])


def test_a_snapshot_a_rollback_and_a_grow_reach_all_three(nodes):
    primary, _secondary, follower = create_with_digests(nodes, "rolled")
    ctl(primary, "snapshot", "create", "rolled", "monday")
    write(primary, "rolled", bytes(MIB), FIRST)
    for node in nodes:
        assert read(node, "rolled@monday") == DATA
    ctl(follower, "snapshot", "rollback", "rolled", "monday", "--confirm=rolled")
    assert_all_hold(nodes, "rolled", DATA)
    ctl(primary, "volume", "grow", "rolled", "8MiB")
    write(primary, "rolled", DATA, len(DATA))
    assert_all_hold(nodes, "rolled", DATA + DATA)
    assert ctl(follower, "verify", "rolled")["complete"]


def test_a_verify_without_the_follower_does_not_pass_for_a_full_one(nodes):
    primary, _secondary, follower = create_three(nodes, "partial")
    follower.stop()
    try:
        wait_for(
            lambda: not primary.volume("partial")["replicas"]["follower"], DEADLINE_S, "it has left"
        )
        found = ctl(primary, "verify", "partial", exit_status=5)
    finally:
        follower.start()
    assert found["run"]["left_out"] == [follower.name]
    assert not found["complete"] and found["verified_s"] is None
    wait_three(nodes, "partial")
    assert ctl(primary, "verify", "partial")["verified_s"]


def test_a_returning_follower_does_not_make_a_repair_copy_new_damage(nodes):
    primary, secondary, follower = create_with_digests(nodes, "rewound")
    rot(nodes, "rewound", follower, FIRST)
    for block in range(40):
        rot(nodes, "rewound", secondary, SECOND + block * BLOCK_BYTES)  # they keep the repair busy
    ctl(primary, "verify", "rewound", exit_status=10)

    def state():
        return primary.volume("rewound")["verify"]["run"]["state"]

    follower.stop()
    try:
        wait_for(
            lambda: not primary.volume("rewound")["replicas"]["follower"], DEADLINE_S, "it has left"
        )
        rot(nodes, "rewound", primary, FIRST + 100)
        repair = ("--repair", f"--from={primary.name}", "--confirm=rewound", "--rate=8K")
        primary.ctl("verify", "rewound", *repair, "--background", deadline_s=DEADLINE_S)
    finally:
        follower.start()
    wait_three(nodes, "rewound")
    wait_for(lambda: state() != "running", DEADLINE_S, "the repair has ended")
    assert read(primary, "rewound") == DATA


def test_the_past_damage_of_a_former_replica_does_not_displace_listed_damage():
    with running_nodes() as cluster:
        nodes = cluster.all
        primary, secondary, follower = create_with_digests(nodes, "db")
        rot(nodes, "db", primary, FIRST)
        ctl(primary, "verify", "db", exit_status=10)
        found_s = int(time.time())
        wait_for(lambda: time.time() > found_s + 1, what="the next damage is dated later")
        rot(nodes, "db", follower, SECOND)
        only_second = (f"--offset={SECOND}", f"--length={BLOCK_BYTES}")
        primary.ctl("verify", "db", "--heal", *only_second, deadline_s=DEADLINE_S)
        rot(nodes, "db", secondary, SECOND)
        follower.kill()
        assert follower.name not in ctl(primary, "set", "db", "replicas=2")["entry"]["nodes"]
        primary.ctl("verify", "db", *only_second, deadline_s=DEADLINE_S)
        for node in (secondary, primary):
            ranges = ctl(node, "verify", "db", "--show", exit_status=10)["ranges"]
            assert [each["damaged_on"] for each in ranges] == [primary.name, secondary.name]


@pytest.mark.parametrize("keeper", ["secondary", "follower"])
def test_a_snapshot_is_read_from_the_only_node_that_has_saved_the_good_block(nodes, keeper):
    name = f"saved-on-{keeper}"
    roles = create_with_digests(nodes, name)
    ctl(roles.primary, "snapshot", "create", name, "monday")
    for node in nodes:
        if node is not getattr(roles, keeper):
            rot(nodes, name, node, FIRST)
    write(roles.primary, name, bytes(BLOCK_BYTES), FIRST)
    assert read(roles.primary, f"{name}@monday") == DATA
