"""A replica that fails keeps its snapshots, and they feed nothing until they are verified."""

import contextlib
import os
import re
import subprocess

import pytest

from repl.api.commands import SnapshotList, SnapshotRollback
from tests.e2e.disks.test_failed_disk import POOL_BYTES, SIZE_BYTES, overcommitted_disk
from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.listing import code_of, ctl
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_5, released_tree
from tests.support.three_replicas import create_three, judge_three, running_nodes

slow = pytest.mark.slow
#: A step of the way back, and its node.
STEP = re.compile(r"on (\w+):  replctl ((?:promote|resync) \S+(?: --[\w-]+(?: (?!--)\w+)?)*)")


def suspect_on(node, volume="r0"):
    listed = steps.run(node, SnapshotList(), volume)["snapshots"]
    return {each["name"]: each.get("suspect_on") for each in listed}


def wait_verified(nodes, volume="r0"):
    names = sorted(node.name for node in nodes)
    primary = next(node for node in nodes if node.volume(volume)["role"] == "primary")
    wait_for(lambda: steps.holders(primary, volume) == {"old": names}, what="each node holds it")
    for node in nodes:
        wait_for(lambda: suspect_on(node, volume) == {"old": []}, what="verified")  # noqa: B023


def wait_failed(node, volume="r0"):
    node.wait_volume(lambda v: v["disk_state"] == "failed", "has failed", volume)


def steps_in(advice):
    """Return (node, arguments) for each promotion and resync."""
    return [(name, command.split()) for name, command in STEP.findall(advice)]


def advised_steps(node):
    return steps_in(node.volume("r0")["next"])


def follow(nodes, advised, volume="r0"):
    """Run each step. A resync is refused until its node has met the new primary."""
    by_name = {node.name: node for node in nodes}
    for name, arguments in advised:
        confirmation = ("--confirm", volume) if arguments[0] == "resync" else ()

        def is_done(name=name, words=(*arguments, *confirmation)):
            result = by_name[name].ctl(*words)
            assert result.returncode == 0, result.stderr
            return True

        wait_for(is_done, what=f"{name} runs {arguments}")


def fail(backings, nodes, volume="r0"):
    """Fail replicas at once, by cutting off the unused end of each backing for a while."""
    sizes = {path: path.stat().st_size for path in backings}
    for node in nodes:
        node.freeze()
    for path, size_bytes in sizes.items():
        os.truncate(path, size_bytes - 4096)
    for node in nodes:
        node.thaw()
    for node in nodes:
        wait_failed(node, volume)
    for path, size_bytes in sizes.items():
        os.truncate(path, size_bytes)


def restart(*nodes):
    for node in nodes:
        node.stop()
    for node in nodes:
        node.start()


@contextlib.contextmanager
def pair_on_thin_pools():
    with Pair.make((VolumeSpec(size_bytes=SIZE_BYTES),)) as pair:
        for node in pair.nodes:
            node.disk_folder = node.folder / "disk"
            pair.mounts.enter_context(overcommitted_disk(node.folder / "pool", node.disk_folder))
            # The filesystem's own tables are in the pool, so only data finds it full.
            subprocess.run(["fallocate", "-l", str(MIB), node.folder / "pool/disk"], check=True)
            node.write_config()
        pair.start_in_sync(primary=pair.alpha)
        yield pair


def enlarge_pool(node):
    """Also mount the filesystem again. Until then, ext4 cannot read where its writes failed."""
    pool = node.folder / "pool"
    subprocess.run(["mount", "-o", f"remount,size={4 * POOL_BYTES}", pool], check=True)
    # Another test's mount namespace may keep the filesystem alive, with its failed pages.
    # Mounting the same image would then give that filesystem again, so this mounts a copy.
    subprocess.run(["mount", "-o", "remount,ro", node.disk_folder], check=True)
    subprocess.run(["umount", node.disk_folder], check=True)
    subprocess.run(["cp", pool / "disk", pool / "copy"], check=True)
    subprocess.run(["mount", "-o", "loop", pool / "copy", node.disk_folder], check=True)


@pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists("/dev/loop-control"), reason="needs root and loop"
)
def test_the_advice_brings_back_a_pair_whose_pools_filled_with_its_snapshots(monkeypatch):
    monkeypatch.setenv("REPL_TEST_CACHE", "writeback")
    with pair_on_thin_pools() as pair:
        # With so many extents, the backing's extent tree has a block in the pool too.
        scattered = [(at, 4096) for at in range(5 * MIB, SIZE_BYTES, 2 * MIB)]
        content = steps.write(pair.alpha, (0, 4 * MIB), *scattered)
        steps.create(pair.alpha, "old")
        write = f"write -P 7 {2 * MIB} {SIZE_BYTES - 2 * MIB}"
        subprocess.run(["qemu-io", "-f", "raw", "-c", write, "-c", "flush", pair.alpha.uri()])
        for node in pair.nodes:
            wait_failed(node)
            assert not node.events("SNAPSHOTS_LOST")
            assert node.name in suspect_on(node)["old"]
        advised = advised_steps(pair.alpha)
        assert advised_steps(pair.beta) == advised
        for node in pair.nodes:
            node.stop()
            enlarge_pool(node)
        pair.start()
        for node in pair.nodes:
            node.wait_volume(lambda v: v["peers"][0].get("phase") == "refused", "is refused")
            assert advised_steps(node) == advised

        follow(pair.nodes, advised)

        pair.wait_in_sync()
        wait_verified(pair.nodes)
        steps.assert_on_both(pair, {"old": content})
        steps.roll_back(pair.alpha, "old")
        assert steps.read(pair.alpha, "r0") == content
        pair.assert_copies_equal()


@slow
def test_a_good_copy_replaces_one_that_the_failed_disk_has_changed(served):
    alpha, beta = served.nodes
    content = steps.write(alpha, (0, MIB))
    steps.create(alpha, "old")
    with steps.connected(beta, "r0@old") as reader:
        fail([beta.backing()], [beta])
        # This client has not asked for a suspect copy.
        with pytest.raises(libnbd.load().Error):
            reader.pread(4096, 0)
    with beta.backing().open("r+b") as backing:
        backing.write(b"decay")
    restart(beta)
    served.wait_in_sync()
    wait_verified(served.nodes)
    steps.assert_on_both(served, {"old": content})


@slow
def test_the_only_copy_stays_beside_release_0_5_and_feeds_nothing(tmp_path):
    with Pair.make((VolumeSpec("r0", steps.SIZE_BYTES),)) as pair:
        alpha, beta = pair.nodes
        beta.root = released_tree(RELEASE_0_5)
        pair.start_in_sync(primary=alpha)
        content = steps.write(alpha, (0, MIB))
        steps.create(alpha, "old")
        fail([node.backing() for node in pair.nodes], pair.nodes)
        advised = advised_steps(alpha)
        restart(*pair.nodes)
        follow(pair.nodes, advised)
        pair.wait_in_sync()
        restart(alpha)
        pair.wait_in_sync()
        alpha.promote()

        wait_for(lambda: beta.events("SNAPSHOT_MISSED"), what="the old release asks in vain")
        assert steps.holders(alpha) == suspect_on(alpha) == {"old": ["alpha"]}
        assert steps.code_of(alpha, SnapshotRollback(name="old")) == "SNAPSHOT_FAILED"
        assert alpha.ctl("export", "r0@old", str(tmp_path / "old.raw")).returncode
        assert steps.read(alpha, "r0@old") == content
        assert [each["cause"] for each in alpha.volume("r0")["findings"]] == ["snapshots"]
        steps.delete(alpha, "old")
        alpha.wait_volume(lambda v: not v["findings"], "is OK")


@slow
def test_the_advice_brings_back_three_failed_replicas_with_their_snapshots():
    with running_nodes() as cluster:
        nodes = create_three(cluster, "db")
        content = steps.write(nodes.primary, (0, MIB), volume="db")
        steps.create(nodes.primary, "old", "db")
        fail([next(node.backings.glob("db.*")) for node in nodes], nodes, "db")

        def whole_advice():
            advice = ctl(nodes.primary, "list", "db")["volumes"][0]["next"]
            assert advice.count("replctl volume start") == 3
            return steps_in(advice)

        advised = wait_for(whole_advice, what="each failure is reported")
        assert [arguments[0] for _node, arguments in advised] == ["promote", "resync", "resync"]
        for node in nodes:
            node.ctl_ok("volume", "stop", "db")
        for node in nodes:
            node.ctl_ok("volume", "start", "db")

        follow(nodes, advised[:1], "db")
        assert code_of(cluster[advised[0][0]], "clone", "db@old", "copy") == "SNAPSHOT_FAILED"
        follow(nodes, advised[1:], "db")

        judge_three(nodes, "db")
        wait_verified(nodes, "db")
        assert [steps.read(node, "db@old") for node in nodes] == [content] * 3
