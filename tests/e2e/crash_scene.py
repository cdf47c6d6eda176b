"""A pair with cold data that crashes under scattered writes, and the judge of what is left.

The cold data lies in extents of its own, so that only wide intents cover it. Damage goes into the
middle of those extents. No write begins there, so no sample of the backing meets it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Collection, Container, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.judging import assert_no_error_reached
from tests.support.daemon import MIB, CommandFailed, Json, Node, VolumeSpec, wait_for
from tests.support.etcd import Voters, pause_failover, wait_ready
from tests.support.failing_disk import FailingDisk
from tests.support.ledger import INITIAL, Ledger
from tests.support.pair import Pair, is_in_sync
from tests.support.rebooting import give_own_boot_ids
from tests.support.scatter import ScatteringClient, client_of, judge_blocks, judge_written
from tests.support.small_disk import loop_device_on
from tests.support.sparse import BLOCK_BYTES, differing, read_blocks, write_blocks

#: More than the 256 MiB of intents from which a comparison counts as long.
SIZE_BYTES = 400 * MIB
EXTENT_BLOCKS = MIB // BLOCK_BYTES
COLD_EXTENTS = 9
LEASE_S = 1.0
WATCH_PAUSE_S = 0.02


@dataclass
class Scene:
    """A running pair in which alpha is primary, and the book of its volume. Made by `make`."""

    pair: Pair
    ledger: Ledger
    has_etcd: bool
    is_wide: bool
    #: By node name: the file that holds the replica, whatever lies between it and the node.
    images: dict[str, Path] = field(default_factory=dict)
    disks: dict[str, FailingDisk] = field(default_factory=dict)
    #: The first block of each cold extent.
    cold: list[int] = field(default_factory=list)

    @classmethod
    @contextlib.contextmanager
    def make(
        cls,
        size_bytes: int = SIZE_BYTES,
        *,
        failing: Collection[str] = (),
        on_loop: Collection[str] = (),
        etcd: bool = False,
        wide: bool = True,
    ) -> Iterator[Scene]:
        """Start the pair. `failing` names nodes on a `FailingDisk`, `on_loop` on a loop device.

        With `etcd`, failover is paused, so that a crashed primary is back in time on any machine.
        """
        volume = VolumeSpec("r0", size_bytes, (f"wide_intents = {str(wide).lower()}",))
        with contextlib.ExitStack() as stack:
            voters = stack.enter_context(Voters.make()) if etcd else None
            pair = stack.enter_context(Pair.make((volume,)))
            give_own_boot_ids(pair)
            scene = cls(pair, Ledger(size_bytes // BLOCK_BYTES, seed=22), etcd, wide)
            for node in pair.nodes:
                scene._give_disk(node, node.name in failing, node.name in on_loop)
            if voters is not None:
                voters.serve(pair, LEASE_S)
            scene._start(on_loop)
            yield scene

    @property
    def size_bytes(self) -> int:
        return self.ledger.block_count * BLOCK_BYTES

    def _give_disk(self, node: Node, is_failing: bool, is_on_loop: bool) -> None:
        image, mounts = node.backing(), self.pair.mounts
        if is_failing:
            disk = mounts.enter_context(FailingDisk.make(node.folder / "disk"))
            self.disks[node.name], node.disk_folder = disk, disk.mount
            image = disk.shown / image.name
            node.write_config()
        elif is_on_loop:
            image = node.folder / "image"
            write_blocks(image, self.size_bytes, {})
            node.backing().symlink_to(mounts.enter_context(loop_device_on(image)))
        self.images[node.name] = image

    def _start(self, on_loop: Collection[str]) -> None:
        pair = self.pair
        pair.start()
        for name in on_loop:
            (node := getattr(pair, name)).wait_closed()
            pair.other(node).wait_open()
            node.ctl_ok("volume", "adopt", "r0")
        pair.wait_in_sync()
        if self.has_etcd:
            if wait_ready(pair) is pair.beta:
                pair.beta.ctl_ok("switch", "r0")
            assert wait_ready(pair) is pair.alpha
            pause_failover(pair.alpha)
        else:
            pair.alpha.promote()
        pair.wait_in_sync()

    # Data.

    def write_cold(self, extents: int = COLD_EXTENTS) -> None:
        """Fill evenly spread extents, flush them, and wait until their intents are clear."""
        stride = self.ledger.block_count // EXTENT_BLOCKS // (extents + 1)
        self.cold = [(index * stride + 3) * EXTENT_BLOCKS for index in range(extents)]
        with client_of(self.pair.alpha) as client:
            for first in self.cold:
                version = self.ledger.begin(first, EXTENT_BLOCKS)
                client.pwrite(self.ledger.payload(version), first * BLOCK_BYTES)
                self.ledger.acknowledge(version)
            client.flush()
        for node in self.pair.nodes:
            node.wait_volume(lambda v: not v["intent_bytes"], "has no intents")

    @property
    def cold_blocks(self) -> set[int]:
        return {first + index for first in self.cold for index in range(EXTENT_BLOCKS)}

    @contextlib.contextmanager
    def scattering(self, spared: Container[int] | None = None) -> Iterator[None]:
        """Mark the volume by scattered writes beside the cold data, which go on in the block."""
        spared = self.cold_blocks if spared is None else spared
        with ScatteringClient(self.ledger, self.pair.alpha, spared) as client:
            marked_bytes = client.wait_all_marked()
            assert not self.is_wide or marked_bytes > self.size_bytes * 3 // 4, "nothing widened"
            yield
        assert_no_error_reached(client)

    @property
    def scattered_bytes(self) -> int:
        """The size of all blocks that were written, except for the cold ones."""
        return len(self.ledger.blocks_written_since(INITIAL) - self.cold_blocks) * BLOCK_BYTES

    def blocks(self, node: Node) -> dict[int, bytes]:
        return read_blocks(self.images[node.name])

    # Faults.

    def flip_bits(self, node: Node) -> list[int]:
        """Flip a bit in one block of each cold extent; return the blocks."""
        numbers = [first + EXTENT_BLOCKS // 2 for first in self.cold]
        with self.images[node.name].open("r+b", buffering=0) as image:
            for offset in (number * BLOCK_BYTES + 100 for number in numbers):
                (byte,) = os.pread(image.fileno(), 1, offset)
                os.pwrite(image.fileno(), bytes([byte ^ 1]), offset)
            os.fsync(image.fileno())
        return numbers

    def spoil_sector(self, node: Node) -> int:
        """Make one sector of cold data unreadable; return its block."""
        number = self.cold[1] + EXTENT_BLOCKS // 2
        self.disks[node.name].spoil(range(number * BLOCK_BYTES + 512, number * BLOCK_BYTES + 1024))
        return number

    def crash(self, node: Node, what: str) -> None:
        """Kill the node's "worker", "daemon" or "machine". Return when its peer has noticed."""
        survivor = self.pair.other(node)
        losses = len(survivor.events("PEER_DISCONNECTED"))
        if what == "worker":
            killed = node.signal_worker(signal.SIGKILL)
            node.wait_volume(lambda v: v["worker_pid"] != killed, "has lost its worker")
        else:
            {"daemon": node.kill, "machine": node.kill_machine}[what]()
        wait_for(lambda: len(survivor.events("PEER_DISCONNECTED")) > losses, what="a loss")

    def crash_both(self) -> None:
        """Kill both machines before either can react to the other's end."""
        for node in self.pair.nodes:
            node.freeze()
        for node in self.pair.nodes:
            node.kill_machine()

    def restart(self) -> None:
        """Start the nodes that do not run."""
        dead = [node for node in self.pair.nodes if node.process is None]
        for node in dead:
            node.start(wait=False)
        for node in dead:
            node.wait_answering()

    # The judge.

    def wait_recovered(self) -> None:
        """Wait until alpha serves and both are in sync. Fail at once if a node gives up."""
        pair = self.pair

        def outcome() -> list[str] | bool:
            volumes = [node.volume() for node in pair.nodes]
            failures = [
                f"{node.name}: {volume['problem'] or volume['why']}"
                for node, volume in zip(pair.nodes, volumes, strict=True)
                if is_refused(volume) or volume["disk_state"] == "failed"
            ]
            assert failures or volumes[0]["serving"], volumes
            return failures or all(map(is_open_and_in_sync, volumes))

        failures = wait_for(outcome, what="alpha serves, and the nodes are in sync")
        assert failures is True, failures

    def judge(self, node: Node) -> None:
        """Assert that the node's replica holds every acknowledged write, and nothing else."""
        judge_blocks(self.ledger, self.blocks(node), f"the replica of {node.name}")

    def differing(self) -> list[int]:
        return differing(*map(self.blocks, self.pair.nodes))

    def assert_whole(self, primary: Node) -> None:
        """Judge both replicas and the export."""
        for node in self.pair.nodes:
            self.judge(node)
        assert self.differing() == []
        judge_written(self.ledger, primary)


def is_refused(volume: Json) -> bool:
    return (volume["problem"] or {}).get("code") == "BACKING_FOREIGN"


def is_open_and_in_sync(volume: Json) -> bool:
    return not volume["problem"] and is_in_sync(volume)


@contextlib.contextmanager
def watching_disk_state(node: Node) -> Iterator[set[str]]:
    """Yield a set that collects every disk state which the node shows meanwhile."""
    seen: set[str] = set()
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(WATCH_PAUSE_S):
            with contextlib.suppress(CommandFailed):
                seen.add(node.volume()["disk_state"])

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield seen
    finally:
        ended.set()
        thread.join()
