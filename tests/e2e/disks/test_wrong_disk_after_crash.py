"""However much a crash leaves marked, only the right disk passes for the replica."""

from __future__ import annotations

import subprocess

import pytest

from tests.e2e.crash_scene import EXTENT_BLOCKS, SIZE_BYTES, Scene, is_open_and_in_sync, is_refused
from tests.support.daemon import MIB, Node, wait_for
from tests.support.etcd import resume_failover, wait_ready
from tests.support.scatter import client_of, judge_written
from tests.support.small_disk import needs_loop
from tests.support.sparse import BLOCK_BYTES, write_blocks

pytestmark = needs_loop


def case(name, disk, *, size_bytes=SIZE_BYTES, is_slow=True, **options):
    """Return a row: the node that crashes, its kind of disk, and the arguments of `Scene.make`."""
    words = [name, disk, f"{size_bytes // MIB}MiB", *(f"{k}={v}" for k, v in options.items())]
    options |= {"size_bytes": size_bytes, "on_loop": [name] if disk == "device" else []}
    marks = [pytest.mark.slow] if is_slow else []
    return pytest.param(name, options, id="-".join(words), marks=marks)


def reconnect(scene: Scene) -> None:
    """Let the nodes shake hands again, so that neither remembers the cold data as recent."""
    scene.pair.beta.ctl_ok("disconnect", "r0")
    scene.pair.alpha.wait_alone()
    scene.pair.beta.ctl_ok("connect", "r0")
    scene.wait_recovered()


def put_back(scene: Scene, node: Node, blocks: dict[int, bytes]) -> None:
    """Change the content of a dead node's disk in place, so that it keeps its name and its tag."""
    write_blocks(scene.images[node.name], scene.size_bytes, blocks)
    if node.backing().is_block_device():
        subprocess.run(["blockdev", "--flushbufs", node.backing()], check=True)


def wait_verdict(scene: Scene, node: Node) -> str:
    """Wait until the node has "refused" its disk, or either node says that they are "in sync"."""

    def verdict() -> str:
        if is_refused(node.volume()):
            return "refused"
        return "in sync" if any(is_open_and_in_sync(n.volume()) for n in scene.pair.nodes) else ""

    return wait_for(verdict, what=f"{node.name} refuses its disk, or comes into sync")


def promote_beside_a_dead_peer(scene: Scene, node: Node) -> None:
    node.wait_alone()
    if not node.volume()["serving"]:
        node.promote("r0", "--peer-dead", scene.pair.other(node).name)
    node.wait_primary()


@pytest.mark.parametrize(
    ("name", "options"),
    [
        case("beta", "device"),
        case("alpha", "file", is_slow=False),
        case("alpha", "device"),
        case("beta", "file"),
        case("alpha", "device", etcd=True),
        case("alpha", "device", wide=False),
        case("beta", "file", wide=False),
        case("beta", "file", size_bytes=8 << 30),
    ],
)
def test_blank_device_or_older_file_is_refused_or_compared_in_full(name, options):
    with Scene.make(**options) as scene:
        pair = scene.pair
        crashed = getattr(pair, name)
        healthy, older = pair.other(crashed), {}
        if not options["on_loop"]:
            scene.write_cold()
            older = scene.blocks(crashed)
        scene.write_cold()
        reconnect(scene)
        # Narrow intents cover the cold data only if writes land beside it, in the same extents.
        spared = {n for n in scene.cold_blocks if n % EXTENT_BLOCKS < EXTENT_BLOCKS // 2}
        with scene.scattering(spared):
            scene.crash(crashed, "machine")
        put_back(scene, crashed, older)
        scene.restart()

        verdict = wait_verdict(scene, crashed)
        scene.judge(healthy)
        if verdict == "refused":
            promote_beside_a_dead_peer(scene, healthy)
            crashed.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
            wait_for(lambda: is_open_and_in_sync(crashed.volume()), what="the disk is overwritten")
        count = len(scene.differing())
        assert count == 0, f"the nodes say that they are in sync, but {count} blocks differ"

        pair.wait_in_sync()
        if scene.has_etcd:
            resume_failover(healthy)
            wait_ready(pair)
        healthy.kill()
        if not scene.has_etcd:
            promote_beside_a_dead_peer(scene, crashed)
        crashed.wait_primary()
        judge_written(scene.ledger, crashed)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        case("alpha", "device"),
        case("alpha", "device", wide=False),
        case("beta", "file"),
    ],
)
def test_right_disk_is_accepted_after_a_crash_of_its_node_and_of_both(name, options):
    with Scene.make(**options) as scene:
        scene.write_cold()
        for crash in (lambda: scene.crash(getattr(scene.pair, name), "machine"), scene.crash_both):
            # The writes may hit any sampled piece, also those of the cold data.
            with scene.scattering(spared=()):
                crash()
            scene.restart()
            scene.wait_recovered()
            scene.assert_whole(scene.pair.alpha)


@pytest.mark.slow
@pytest.mark.parametrize("names", [["alpha"], ["beta"], ["alpha", "beta"]], ids="-".join)
def test_right_disk_is_accepted_although_it_has_lost_its_unsynced_writes(names):
    # Small, because such a disk copies its whole image at each sync.
    with Scene.make(16 * MIB, failing=names) as scene:
        alpha = scene.pair.alpha
        for disk in scene.disks.values():
            disk.remember_syncs()
        scene.write_cold(extents=4)
        flushed = scene.ledger.last_version
        with scene.scattering(spared=()):
            if len(names) == 2:
                scene.crash_both()
            else:
                scene.crash(getattr(scene.pair, names[0]), "machine")
        for disk in scene.disks.values():
            disk.lose_power()
        scene.restart()
        scene.wait_recovered()
        if len(names) == 1:
            scene.assert_whole(alpha)
            return
        # Both may have lost any write since the flush.
        untouched = scene.cold_blocks - scene.ledger.blocks_written_since(flushed)
        with client_of(alpha) as client:
            served = memoryview(client.pread(scene.size_bytes, 0))
        assert not scene.ledger.judge(
            lambda n: served[n * BLOCK_BYTES :][:BLOCK_BYTES], blocks=untouched
        )
        assert scene.differing() == []
