"""Building a seed from a simulated node's snapshot, and the checker of the seed rule.

The builder is that of a reflink: it takes the backing's blocks unchecked, and then those of the
deltas. The rule and the copy of the digests are the real ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from repl.core.model.coverage import STORED_BYTES, Coverage
from repl.core.model.differences import overlapping
from repl.core.model.snapshot_index import Snapshot
from repl.disk.delta import chain
from repl.disk.replica.digests import FIRST_SERIAL, DigestFile, Expected, stored_digests_of
from repl.disk.replica.inherited_digests import DigestCopy
from tests.sim.actions import action
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.snapshots.memory_folder import MemoryPlace
from tests.sim.snapshots.seeds import can_be_told
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

PIECES = 8
DIGESTS_ID = 99


class Builder:
    """One seed of a snapshot, `extra_bytes` larger than it. It ends with the node's process."""

    def __init__(self, node: Node, snapshot: Snapshot, pause_s: float, extra_bytes: int) -> None:
        self._node = node
        self._snapshot = snapshot
        self._pause_s = pause_s
        self._area = node.snapshots.jobs.area
        self._is_tampered = False
        #: False if the node's start must have noticed any tampering with its backing.
        self.excuses_tampering = True
        self.has_ended = False
        self.is_finished = False
        self.data = bytearray(snapshot.size_bytes + extra_bytes)
        #: The inherited digests of the whole seed.
        self.digests: Expected | None = None
        self._steps = self._build()
        node.later(0.0, self._step)

    def _step(self) -> None:
        self._is_tampered |= self._node.is_tampered and self.excuses_tampering
        try:
            next(self._steps)
        except (StopIteration, OSError):
            self.has_ended = True
        else:
            self._node.later(self._pause_s, self._step)

    @property
    def _is_refused(self) -> bool:
        refusal = self._node.core.snapshots.seed_refusal(self._snapshot.id)
        if refusal is not None:
            self._node.say(f"gives no seed of {self._snapshot.name}: {refusal.why}")
        return refusal is not None

    def _build(self) -> Iterator[None]:
        if self._is_refused:
            return
        if self._node.core.coverage.is_on:
            yield from self._inherit_digests()
        size_bytes = self._snapshot.size_bytes
        piece_bytes = -(-size_bytes // PIECES // BLOCK_BYTES) * BLOCK_BYTES
        for offset in range(0, size_bytes, piece_bytes):
            length = min(piece_bytes, size_bytes - offset)
            self._share(offset, length)
            yield
            if not self._overlay(offset, length):
                return
        if not self._is_refused:
            self._node.say(f"has built a seed of {self._snapshot.name}")
            self.is_finished = True
            self._check()

    def _inherit_digests(self) -> Iterator[None]:
        core = self._node.core
        file = DigestFile(MemoryPlace().create(0), "seed")
        watch = core.verification.watch_changes()
        copy = DigestCopy(core.coverage, watch, self._snapshot, len(self.data))
        yield
        try:
            copy.copy(self._area, work_of(self._node).digests, file, DIGESTS_ID)
        except OSError:
            copy.end_watch()
            raise
        yield
        copy.end_watch()
        if (result := copy.result()) is not None:
            if not file.open(DIGESTS_ID, FIRST_SERIAL):
                raise Violation(Rule.COVERED, "the digest file of a seed does not open")
            coverage = Coverage(result.uncovered, result.tabled, DIGESTS_ID)
            self.digests = file.expected(coverage.cover(0, len(self.data)))

    def _share(self, offset: int, length: int) -> None:
        node = self._node
        span = slice(offset, offset + length)
        has_flaws = node.digests is not None
        self.data[span] = (
            disk_of(node).shown(offset, length) if has_flaws else node.data.image[span]
        )

    def _overlay(self, offset: int, length: int) -> bool:
        """Take a piece's saved blocks. Return False if the seed must be given up."""
        view = self._area.view
        if self._area.is_void or view.index.find(self._snapshot.id) is None:
            # The real builder gives up. This one leaves that to the rule, unless a fetch has
            # brought the snapshot back.
            is_held = self._node.core.snapshots.index.find(self._snapshot.id) is not None
            return not (is_held or self._is_refused)
        found = view.look_up(self._snapshot.id, offset // BLOCK_BYTES, -(-length // BLOCK_BYTES))
        for index, delta, entries in chain.runs(found):
            if delta is not None:
                start = offset + index * BLOCK_BYTES
                saved = b"".join(delta.read(entries))[: offset + length - start]
                self.data[start : start + len(saved)] = saved
        return True

    # The checker.

    def _check(self) -> None:
        """The seed is the snapshot, but for damage of which its node knows nothing."""
        world = self._node.world
        if self._is_tampered or world.snapshots.is_unknown(self._snapshot.id):
            return  # the content was changed behind every check
        right = world.snapshots.truth[self._snapshot.id].ljust(len(self.data), b"\0")
        ambiguous = {block for node in world.every.values() for block in node.ambiguous}
        for block in range(0, len(right), BLOCK_BYTES):
            if block not in ambiguous:
                self._check_content(block, right[block : block + BLOCK_BYTES])
                self._check_digest(block, right[block : block + BLOCK_BYTES])

    def _check_content(self, block: int, right: bytes) -> None:
        node = self._node
        if self.data[block : block + BLOCK_BYTES] == right:
            return
        is_listed = bool(overlapping(node.core.damaged, block, block + BLOCK_BYTES))
        for start in range(0, len(right), SECTOR_BYTES):
            place = block + start
            sector = bytes(self.data[place : place + SECTOR_BYTES])
            is_flaw = node.digests is not None and disk_of(node).find(place, sector) is not None
            if sector != right[start : start + SECTOR_BYTES] and (is_listed or not is_flaw):
                text = (
                    f"{node.name} gives a seed of {self._snapshot.name} with a wrong byte {place}"
                )
                raise Violation(Rule.SEED, text)

    def _check_digest(self, block: int, right: bytes) -> None:
        number = block // BLOCK_BYTES
        if self.digests is None or not self.digests.valid >> number & 1:
            return
        digest = self.digests.digests[number * STORED_BYTES : (number + 1) * STORED_BYTES]
        checker = work_of(self._node).checker
        if digest != stored_digests_of(right) and not checker.is_tolerated(block, digest):
            text = f"a seed on {self._node.name} inherits a wrong digest of byte {block}"
            raise Violation(Rule.STALE_DIGEST, text)


def _draw_build(choice):
    return choice.random(), choice.choice((0.001, 0.03, 0.3)), choice.choice((0, 0, 512, 1 << 20))


@action("build-seed", _draw_build, own_seeds=True)
def build_seed(scenario: Scenario, _node: Node, values) -> None:
    """Each replica that holds some snapshot begins to build a seed of it."""
    share, pause_s, extra_bytes = values
    for node in filter(can_be_told, scenario.world.replicas.values()):
        if named := [each for each in node.core.snapshots.index.snapshots if each.name]:
            Builder(node, named[int(share * len(named))], pause_s, extra_bytes)
