"""Each node builds a clone from its own snapshot: real daemons, on real XFS, btrfs and ext4."""

import contextlib
import itertools
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from nbdserver.linux.fallocate import punch_hole
from repl.disk.replica.seed import is_seed_file
from tests.e2e.snapshots import steps
from tests.support import seeding, stepping
from tests.support.daemon import MIB, wait_for
from tests.support.listing import (
    DEADLINE_S,
    ctl,
    error_of,
    listed,
    wait_all_up,
    wait_healthy,
    wait_listed,
)
from tests.support.nodes import Nodes
from tests.support.own_filesystem import OwnFilesystem
from tests.support.released import RELEASE_0_5, released_tree
from tests.support.small_disk import needs_loop
from tests.support.three_replicas import wait_three

pytestmark = needs_loop
slow = pytest.mark.slow

BLOCK = 4096
SIZE_BYTES = 32 * MIB
DATA_BYTES = 16 * MIB
DISK_BYTES = 1024 * MIB
EACH_KIND = pytest.mark.parametrize("kind", ["xfs", "btrfs", "ext4"])


@contextlib.contextmanager
def cluster(folder, kind, count=2, prepare=lambda _nodes: None, disk_bytes=DISK_BYTES):
    """Yield nodes with disks of their own. `db` on alpha and beta has data, and holes behind it."""
    with contextlib.ExitStack() as stack:
        disks = [
            stack.enter_context(OwnFilesystem.make(folder / f"disk{at}", disk_bytes, kind=kind))
            for at in range(count)
        ]
        nodes = stack.enter_context(Nodes.make(count, lease_s=2))
        for node, disk in zip(nodes, disks, strict=True):
            node.disk_folder = disk.mount
            node.disk = disk
            node.write_config()
        prepare(nodes)
        nodes.start()
        wait_all_up(nodes.all)
        ctl(nodes["alpha"], "create", "db", str(SIZE_BYTES), "--nodes=alpha,beta")
        steps.write(nodes["alpha"], (0, DATA_BYTES), volume="db")
        yield nodes
        for node in nodes:
            assert "Traceback" not in node.log_text(), node.log_tail()


def take(nodes, name="then"):
    """Take a snapshot of `db`, and return its content."""
    ctl(nodes["alpha"], "snapshot", "create", "db", name)
    return steps.read(nodes["alpha"], f"db@{name}")


def backing(nodes, volume, node):
    return Path(listed(nodes["alpha"], volume)["backings"][node.name])


def assert_each_replica_has(nodes, volume, content):
    entry = wait_healthy(nodes["alpha"], volume)
    primary = nodes[entry["primary"]]
    primary.wait_volume(lambda v: not v.get("is_creating"), "admits clients", volume)
    assert steps.read(primary, volume) == content
    for node, path in entry["backings"].items():
        assert Path(path).read_bytes() == content, f"the replica on {node} differs"


def seed_files(nodes):
    folders = [each for node in nodes for each in (node.backings, node.state_dir / "digests")]
    paths = (path for folder in folders for path in folder.glob(".*"))
    return [path for path in paths if is_seed_file(path.name) or path.name.startswith(".seed-")]


def is_local(node):
    return "CLONE_NOT_LOCAL" not in node.log_text()


def free_bytes(node):
    os.sync()
    found = os.statvfs(node.backings)
    return found.f_bavail * found.f_frsize


def rot(nodes, node, offset):
    with backing(nodes, "db", node).open("r+b") as file:
        file.seek(offset)
        file.write(b"rot")
        os.fsync(file.fileno())


def store_digests(nodes):
    ctl(nodes["alpha"], "verify", "db")
    for node in nodes:
        node.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered", "db")


@contextlib.contextmanager
def writing(node, volume):
    """Write and trim all over a volume meanwhile."""
    is_over = threading.Event()

    def write():
        with steps.connected(node, volume) as handle:
            while not is_over.is_set():
                offset = random.randrange(SIZE_BYTES // BLOCK - 16) * BLOCK
                if random.random() < 0.2:
                    handle.trim(16 * BLOCK, offset)
                else:
                    handle.pwrite(random.randbytes(BLOCK), offset)

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            yield
        finally:
            is_over.set()
        writer.result()


@pytest.mark.parametrize(
    "kind", ["xfs", pytest.param("btrfs", marks=slow), pytest.param("ext4", marks=slow)]
)
def test_a_clone_is_exact_beside_a_writer_and_outlives_its_source(tmp_path, kind):
    with cluster(tmp_path, kind) as nodes:
        alpha, beta = nodes
        content = take(nodes)
        steps.write(alpha, (MIB, MIB), (20 * MIB, MIB), volume="db")
        with writing(alpha, "db"):
            ctl(alpha, "clone", "db@then", "new")
        assert is_local(alpha) and is_local(beta)
        assert alpha.volume("new")["seed_id"] == beta.volume("new")["seed_id"]
        ctl(alpha, "delete", "db", "--purge", "--confirm=db")
        assert_each_replica_has(nodes, "new", content)
        assert not seed_files(nodes)


@slow
@pytest.mark.parametrize("kind", ["xfs", "btrfs"])
def test_a_clone_takes_no_space_and_leaves_its_source_alone(tmp_path, kind):
    with cluster(tmp_path, kind) as nodes:
        content = steps.read(nodes["alpha"], "db")
        before = [free_bytes(node) for node in nodes]
        ctl(nodes["beta"], "clone", "db", "new")
        for node, then in zip(nodes, before, strict=True):
            assert then - free_bytes(node) < DATA_BYTES / 8
        steps.write(nodes[listed(nodes["alpha"], "new")["primary"]], (0, MIB), volume="new")
        assert_each_replica_has(nodes, "db", content)


@slow
def test_a_preallocated_clone_shares_nothing(tmp_path):
    with cluster(tmp_path, "xfs") as nodes:
        alpha = nodes["alpha"]
        ctl(alpha, "clone", "db", "new", "preallocate=true")
        alpha.disk.fill()
        content = steps.write(alpha, (0, DATA_BYTES), volume="new")
        assert listed(alpha, "new")["primary"] == "alpha"
        assert_each_replica_has(nodes, "new", content)


@slow
@EACH_KIND
def test_a_larger_copy_of_a_volume_that_has_grown_ends_with_zeroes(tmp_path, kind):
    with cluster(tmp_path, kind) as nodes:
        alpha = nodes["alpha"]
        odd_bytes = SIZE_BYTES + 3 * BLOCK
        ctl(alpha, "grow", "db", str(odd_bytes))
        steps.write(alpha, (odd_bytes - 8 * BLOCK, 8 * BLOCK), volume="db")
        content = take(nodes)
        ctl(alpha, "grow", "db", str(2 * SIZE_BYTES))
        steps.write(alpha, (SIZE_BYTES, MIB), volume="db")
        ctl(alpha, "create", "new", str(3 * SIZE_BYTES), "--from=db@then")
        assert is_local(alpha)
        assert_each_replica_has(nodes, "new", content.ljust(3 * SIZE_BYTES, b"\0"))


@slow
def test_a_clone_goes_to_the_nodes_of_its_source_although_another_has_more_space(tmp_path):
    with cluster(tmp_path, "xfs", 3) as nodes:
        assert ctl(nodes["gamma"], "clone", "db", "new")["entry"]["nodes"] == ["alpha", "beta"]


@slow
@pytest.mark.parametrize("words", [["--nodes=alpha,gamma"], ["replicas=3"]], ids=["pair", "three"])
def test_a_node_without_the_source_gets_the_data_from_its_peer(tmp_path, words):
    with cluster(tmp_path, "xfs", 3) as nodes:
        content = take(nodes)
        ctl(nodes["alpha"], "clone", "db@then", "new", *words)
        assert is_local(nodes["alpha"])
        assert_each_replica_has(nodes, "new", content)


@slow
def test_a_clone_can_start_on_one_replica(tmp_path):
    with cluster(tmp_path, "xfs") as nodes:
        alpha, beta = nodes
        content = take(nodes)
        beta.kill()
        ctl(alpha, "create", "new", "--from=db@then", "--allow-degraded")
        assert steps.read(alpha, "new") == content
        beta.start()
        assert_each_replica_has(nodes, "new", content)


@slow
@pytest.mark.parametrize("old", ["alpha", "beta"])
def test_a_clone_beside_release_0_5_is_copied_as_there(tmp_path, old):
    def prepare(nodes):
        nodes[old].root = released_tree(RELEASE_0_5)

    with cluster(tmp_path, "xfs", prepare=prepare) as nodes:
        content = take(nodes)
        for node in nodes:
            ctl(node, "clone", "db@then", f"by-{node.name}")
            assert_each_replica_has(nodes, f"by-{node.name}", content)


@slow
@pytest.mark.parametrize("kind", ["xfs", "ext4"])
def test_ten_clones_at_once_all_succeed(tmp_path, kind):
    with cluster(tmp_path, kind) as nodes:
        content = steps.read(nodes["alpha"], "db")
        names = [f"guest{number}" for number in range(10)]
        with ThreadPoolExecutor(len(names)) as threads:
            asked = itertools.cycle(nodes)
            list(threads.map(lambda node, name: ctl(node, "clone", "db", name), asked, names))
        assert all(map(is_local, nodes))
        for name in names:
            assert_each_replica_has(nodes, name, content)


@slow
@pytest.mark.parametrize("victim", ["alpha", "beta"])
@pytest.mark.parametrize("kind", ["xfs", "ext4"])
def test_listed_damage_of_the_source_reaches_no_clone(tmp_path, kind, victim):
    with cluster(tmp_path, kind) as nodes:
        store_digests(nodes)
        content = take(nodes)
        rot(nodes, nodes[victim], 5 * BLOCK)
        ctl(nodes["alpha"], "verify", "db", exit_status=10)
        ctl(nodes["alpha"], "clone", "db@then", "new")
        assert not is_local(nodes[victim])
        assert_each_replica_has(nodes, "new", content)


@slow
@pytest.mark.parametrize("victim", ["alpha", "beta"])
def test_a_local_copy_finds_damage_that_no_node_knew_of(tmp_path, victim):
    with cluster(tmp_path, "ext4") as nodes:
        store_digests(nodes)
        content = take(nodes)
        rot(nodes, nodes[victim], 5 * BLOCK)
        ctl(nodes["alpha"], "clone", "db@then", "new")
        assert not is_local(nodes[victim])
        assert_each_replica_has(nodes, "new", content)


@slow
def test_the_only_seed_gets_its_damaged_blocks_from_the_source(tmp_path):
    with cluster(tmp_path, "xfs", 3) as nodes:
        alpha = nodes["alpha"]
        with steps.connected(alpha, "db") as handle:
            handle.trim(MIB, 3 * MIB)
        ctl(alpha, "verify", "db")
        alpha.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered", "db")
        content = take(nodes)
        for offset in (3 * MIB + 33 * BLOCK, 7 * MIB + 33 * BLOCK):  # in the hole, and in data
            rot(nodes, alpha, offset)
        ctl(alpha, "clone", "db@then", "new", "--nodes=alpha,gamma")
        assert is_local(alpha)
        ctl(alpha, "delete", "db", "--purge", "--confirm=db")
        assert_each_replica_has(nodes, "new", content)
        alpha.wait_volume(lambda v: not v["verify"]["differing_bytes"], "lists no damage", "new")
        wait_for(
            lambda: not ctl(alpha, "snapshot", "list", "new")["snapshots"], what="none is left"
        )


@slow
def test_a_clone_without_digests_gets_no_damage_that_those_of_its_source_show(tmp_path):
    with cluster(tmp_path, "xfs") as nodes:
        store_digests(nodes)
        content = take(nodes)
        rot(nodes, nodes["alpha"], 7 * MIB + 33 * BLOCK)
        ctl(nodes["alpha"], "clone", "db@then", "new", "digests=false")
        assert_each_replica_has(nodes, "new", content)


@slow
def test_a_clone_with_two_replicas_gets_a_block_that_only_the_third_has_intact(tmp_path):
    with cluster(tmp_path, "xfs", 3) as nodes:
        alpha = nodes["alpha"]
        ctl(alpha, "set", "db", "replicas=3")
        wait_three(nodes, "db")
        store_digests(nodes)
        content = take(nodes)
        for name in ("alpha", "beta"):
            rot(nodes, nodes[name], 7 * MIB + 33 * BLOCK)
        ctl(alpha, "clone", "db@then", "new", "--nodes=alpha,beta", "replicas=2")
        assert_each_replica_has(nodes, "new", content)


def overcommit(nodes):
    for node in nodes:
        node.cluster = (*node.cluster, "overcommit = 100")
        node.write_config()


def grow_past_1_tib(nodes):
    """Grow `db`, and store the digests of its former range."""
    ctl(nodes["alpha"], "resize", "db", "1025GiB")
    for node in nodes:
        node.wait_volume(lambda v: v["size_bytes"] == 1025 << 30, "has grown", "db")
    ctl(nodes["alpha"], "verify", "db", f"--length={SIZE_BYTES + MIB}")
    for node in nodes:
        node.wait_volume(lambda v: not v["digests"]["uncovered_bytes"], "is covered", "db")


@slow
def test_a_clone_gets_no_damage_beside_a_block_saved_before_its_source_passed_1_tib(tmp_path):
    with cluster(tmp_path, "xfs", prepare=overcommit, disk_bytes=32 * DISK_BYTES) as nodes:
        alpha = nodes["alpha"]
        content = take(nodes)
        offset = 7 * MIB + 33 * BLOCK
        steps.write(alpha, (offset - BLOCK, BLOCK), volume="db")
        grow_past_1_tib(nodes)
        rot(nodes, alpha, offset)
        ctl(alpha, "create", "new", "1025GiB", "--from=db@then")
        with steps.connected(nodes[wait_healthy(alpha, "new")["primary"]], "new") as handle:
            assert handle.pread(BLOCK, offset) == content[offset : offset + BLOCK]


@slow
def test_a_clone_of_a_changed_volume_above_1_tib_takes_no_space(tmp_path):
    with cluster(tmp_path, "xfs", prepare=overcommit, disk_bytes=32 * DISK_BYTES) as nodes:
        alpha = nodes["alpha"]
        grow_past_1_tib(nodes)
        ctl(alpha, "snapshot", "create", "db", "then")
        with steps.connected(alpha, "db") as handle:
            handle.pwrite(b"x" * BLOCK, 7 * MIB)
            handle.flush()
        ctl(alpha, "clone", "db@then", "new")
        for node in nodes:
            assert node.volume("new")["usage"]["shared_bytes"] > DATA_BYTES / 2


@slow
def test_a_clone_above_1_tib_gets_no_damage_whose_digest_its_larger_bits_drop(tmp_path):
    with cluster(tmp_path, "xfs", prepare=overcommit, disk_bytes=16 * DISK_BYTES) as nodes:
        alpha = nodes["alpha"]
        store_digests(nodes)
        content = take(nodes)
        offset = 7 * MIB + 33 * BLOCK
        steps.write(alpha, (offset - BLOCK, BLOCK), volume="db")
        rot(nodes, alpha, offset)
        ctl(alpha, "create", "new", "1025GiB", "--from=db@then")
        with steps.connected(nodes[wait_healthy(alpha, "new")["primary"]], "new") as handle:
            assert handle.pread(BLOCK, offset) == content[offset : offset + BLOCK]


@slow
def test_a_local_copy_does_not_take_a_damaged_hole_for_zeroes(tmp_path):
    with cluster(tmp_path, "ext4") as nodes:
        store_digests(nodes)
        content = take(nodes)
        with backing(nodes, "db", nodes["beta"]).open("r+b") as file:
            assert punch_hole(file.fileno(), 0, DATA_BYTES)
        ctl(nodes["alpha"], "clone", "db@then", "new")
        assert_each_replica_has(nodes, "new", content)


@slow
def test_a_source_that_hangs_on_one_node_does_not_hold_the_clone_up(tmp_path):
    with cluster(tmp_path, "ext4", prepare=lambda nodes: seeding.let_halt(nodes["beta"])) as nodes:
        content = take(nodes)
        (nodes["beta"].folder / "hangs").write_text("copy")
        ctl(nodes["alpha"], "clone", "db@then", "new")
        assert_each_replica_has(nodes, "new", content)
        assert not seed_files(nodes)


@slow
@pytest.mark.parametrize("step", ["begin", "finish"])
def test_a_clone_onto_a_disk_that_hangs_is_undone(tmp_path, step):
    with cluster(tmp_path, "ext4", prepare=lambda nodes: seeding.let_halt(nodes["beta"])) as nodes:
        take(nodes)
        (nodes["beta"].folder / "hangs").write_text(step)
        assert error_of(nodes["alpha"], "clone", "db@then", "new")["code"] == "DISK_UNUSABLE"
        assert "new" not in listed(nodes["alpha"])


@slow
@pytest.mark.parametrize(("victim", "late"), [("alpha", "beta"), ("beta", "alpha")])
def test_a_clone_whose_disk_fails_before_its_first_generation_is_undone(tmp_path, victim, late):
    with cluster(tmp_path, "xfs", prepare=lambda nodes: seeding.let_halt(nodes[late])) as nodes:
        take(nodes)
        with ThreadPoolExecutor(1) as thread:
            stepping.arm(nodes[late].folder, 2)
            words = ("clone", "db@then", "new", "--nodes=alpha,beta")
            refusal = thread.submit(error_of, nodes[victim], *words)
            wait_for(lambda: stepping.halted_at(nodes[late].folder) == "begin")
            nodes[victim].wait_open("new")
            nodes[victim].disk.fail()
            nodes[late].thaw()
            assert refusal.result()["code"] == "DISK_UNUSABLE"
        assert "new" not in listed(nodes[late])


@contextlib.contextmanager
def waiting_to_copy(node):
    """Let the node's seeds wait before their data. Yield a wait until one does."""
    (node.folder / "waits").write_text("copy")
    try:
        yield lambda: wait_for((node.folder / "waiting").exists)
    finally:
        (node.folder / "waits").unlink()


@slow
def test_a_drain_moves_the_source_only_after_its_clone_is_made(tmp_path):
    with cluster(tmp_path, "ext4", 3, lambda nodes: seeding.let_halt(nodes["alpha"])) as nodes:
        alpha = nodes["alpha"]
        content = take(nodes)
        with waiting_to_copy(alpha) as wait_until_it_waits:
            ctl(alpha, "clone", "db@then", "new", "--background")
            wait_until_it_waits()
            assert alpha.ctl("node", "drain", "alpha", "--replicas", "--timeout=10").returncode
            assert "alpha" in listed(alpha, "db")["nodes"]
        for name in ("db", "new"):
            wait_listed(alpha, name, lambda each: "alpha" not in each["nodes"], DEADLINE_S)
            assert_each_replica_has(nodes, name, content)


@slow
def test_a_clone_whose_source_has_left_its_node_is_undone(tmp_path):
    with cluster(tmp_path, "ext4", 3, lambda nodes: seeding.let_halt(nodes["beta"])) as nodes:
        alpha, beta, gamma = nodes
        take(nodes)
        words = ("clone", "db@then", "new", "--nodes=beta,gamma")
        with waiting_to_copy(beta) as wait_until_it_waits:
            ctl(alpha, "resync", "db", "pause")
            ctl(alpha, "move", "db", "--from=beta", "--background")
            ctl(alpha, *words, "--background")
            wait_until_it_waits()
            ctl(alpha, "resync", "db", "resume")
            beta.wait_logged("CLONE_NOT_LOCAL")
        wait_listed(gamma, "new", lambda each: "replctl delete new" in each["next"])
        assert error_of(alpha, *words[:3])["code"] == "SNAPSHOT_FAILED"
        assert "new" not in listed(alpha)


@slow
def test_a_clone_that_does_not_fit_is_undone(tmp_path):
    with cluster(tmp_path, "ext4", prepare=lambda nodes: seeding.let_halt(nodes["beta"])) as nodes:
        alpha, beta = nodes
        take(nodes)
        with ThreadPoolExecutor(1) as thread:
            stepping.arm(beta.folder, 2)
            refusal = thread.submit(error_of, alpha, "clone", "db@then", "new")
            wait_for(lambda: stepping.halted_at(beta.folder) == "begin")
            beta.disk.fill()
            beta.thaw()
            assert "No space left" in refusal.result()["why"]
        wait_for(lambda: "new" not in listed(alpha) and not seed_files(nodes))


@slow
def test_a_third_replica_whose_seed_fails_after_the_creation_follows_when_it_has_space(tmp_path):
    with cluster(tmp_path, "ext4", 3, lambda nodes: seeding.let_halt(nodes["gamma"])) as nodes:
        alpha, _beta, gamma = nodes
        ctl(alpha, "set", "db", "replicas=3")
        content = take(nodes)
        stepping.arm(gamma.folder, 2)
        words = ["replicas=3", "--nodes=alpha,beta,gamma", "--allow-degraded", "--background"]
        ctl(alpha, "create", "new", "--from=db@then", *words)
        wait_for(lambda: stepping.halted_at(gamma.folder) == "begin")
        wait_for(lambda: not listed(alpha, "new")["is_creating"])
        gamma.disk.fill()
        gamma.thaw()
        wait_for(lambda: not seed_files([gamma]))
        gamma.disk.make_room()
        gamma.wait_volume(lambda v: v.get("volume_id"), "has joined", "new")
        assert_each_replica_has(nodes, "new", content)


@slow
def test_deleting_an_unfinished_clone_removes_its_seed(tmp_path):
    with cluster(tmp_path, "ext4", prepare=lambda nodes: seeding.let_halt(nodes["beta"])) as nodes:
        alpha, beta = nodes
        take(nodes)
        stepping.arm(beta.folder, 3)
        ctl(alpha, "clone", "db@then", "new", "--background")
        wait_for(lambda: stepping.halted_at(beta.folder) == "copy")
        beta.kill()
        assert seed_files([beta])
        ctl(alpha, "delete", "new", "--purge", "--confirm=new", "--background")
        beta.start()
        wait_for(lambda: not seed_files(nodes), deadline_s=DEADLINE_S)


@slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("victim", ["alpha", "beta"])
@EACH_KIND
def test_a_crash_at_each_step_of_a_clone_leaves_the_right_data(tmp_path, kind, victim):
    with cluster(tmp_path, kind, prepare=lambda nodes: seeding.let_halt(nodes[victim])) as nodes:
        node = nodes[victim]
        other = next(each for each in nodes if each is not node)
        content = take(nodes)
        steps.write(nodes["alpha"], (MIB, BLOCK), volume="db")
        crashes = []
        for count in itertools.count(1):
            name = f"new{count}"
            stepping.arm(node.folder, count)
            ctl(other, "clone", "db@then", name, "--nodes=alpha,beta", "--background")
            wait_for(
                lambda name=name: stepping.halted_at(node.folder) or is_done(other, name),
                deadline_s=DEADLINE_S,
            )
            stepping.disarm(node.folder)
            if not (step := stepping.halted_at(node.folder)):
                break
            crashes.append(step)
            node.kill()
            node.start()
            assert_each_replica_has(nodes, name, content)
            wait_healthy(other, "db")
            ctl(other, "delete", name, "--purge", f"--confirm={name}")
        assert {"begin", "copy" if kind == "ext4" else "restore", "finish", "install"} <= {*crashes}
        assert not seed_files(nodes)


def is_done(node, name):
    volume = listed(node, name)
    return volume is not None and not volume["is_creating"] and volume["in_sync"]
