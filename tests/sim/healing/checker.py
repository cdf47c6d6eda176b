"""The checkers of stored digests. They judge by the images and the flaws of all disks.

A flaw is **guarded** while its block has had a valid digest of the right content ever since it was
planted. The promises hold for those. An *exposed* flaw may spread, and may get a digest.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from repl.core.model.coverage import LOSS_MARK, STORED_BYTES
from repl.core.model.differences import Differences, Span, overlapping
from repl.core.model.outbox import WriteKind
from repl.core.model.read_check import ReadCheck
from repl.core.model.states import Phase
from repl.core.model.verify_jobs import Fetched, StoreDigests
from repl.core.model.verify_results import Results, RunState
from repl.core.model.write import Write
from repl.core.verify.requests import can_condemn
from repl.disk.replica.digests import Expected, stored_digests_of
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.healing.condemned import CondemnedBlocks
from tests.sim.healing.disk import TAG_AT, TAGS_MAX, Flaw, FlawedDisk, block_of
from tests.sim.healing.under_intents import UnderIntents
from tests.sim.healing.work import KEEPS, OLDER, DigestWork
from tests.sim.verifying.damage import targets_of
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.ledger import Op
    from tests.sim.node import Node
    from tests.sim.world import World

#: No block of the bitmaps is larger.
_WIDEST_BYTES = 64 << 10
_ZEROES = bytes(SECTOR_BYTES)


def disk_of(node: Node) -> FlawedDisk:
    return cast(FlawedDisk, node.data)


def work_of(node: Node) -> DigestWork:
    assert node.digests is not None
    return node.digests


def _in_file(node: Node, offset: int, length: int) -> Expected:
    """Return the valid digests of a range, without the marks of condemned blocks."""
    cover = replace(node.core.coverage.cover(offset, length), condemned=())
    return work_of(node).digests.expected(cover)


def blocks_in(ranges: Differences) -> set[int]:
    return {at for start, end, _ in ranges for at in range(start, end, BLOCK_BYTES)}


def _may_be_spared(source: Node) -> set[int]:
    """Return the listed blocks, except those that are damaged only on another replica."""
    core = source.core
    elsewhere = blocks_in(core.verification.results.damaged) - blocks_in(core.damaged)
    return blocks_in(core.state.listed) - elsewhere


def _blocks_of(spans: list[Span]) -> list[int]:
    return [at for offset, length in spans for at in range(offset, offset + length, BLOCK_BYTES)]


def _write_over(node: Node, place: int) -> Write | None:
    writes = node.core.parts.writes.in_flight.values()
    over = (each for each in writes if each.offset <= place < each.offset + each.length)
    # A trim may skip a part of its range.
    return next((each for each in over if each.kind is not WriteKind.TRIM), None)


class Checker:
    """The damage of one world. It gives each node a `FlawedDisk` and their `DigestWork`."""

    def __init__(self, world: World, modes: tuple[str, ...], read_check: str = "off") -> None:
        self._world = world
        #: How often each situation has come about.
        self.reached: Counter[str] = Counter()
        self._under_intents = UnderIntents(self.reached)
        self._condemned = CondemnedBlocks(self.reached)
        #: By node: the blocks that have ever been wrong or unreadable there.
        self._spoiled: dict[str, set[int]] = {name: set() for name in world.every}
        #: By block: the digests that it has had with an exposed flaw.
        self._tolerated: dict[int, set[bytes]] = {}
        #: The blocks that a resync's source has found damaged, and that it may leave out.
        self._left_out: defaultdict[str, set[int]] = defaultdict(set)
        #: The first and last blocks of the rejected writes that `DigestWork` has forced through.
        self.forced_blocks: set[int] = set()
        #: The blocks that a rollback could not bring back.
        self._unrestored: set[int] = set()
        #: Spared blocks whose replicas differ by a write that need not last. Neither is wrong.
        self._ambiguous: set[int] = set()
        #: The nodes whose digest file has had a fault.
        self._file_faults: set[str] = set()
        #: An operator has chosen a replica, which may be the damaged one.
        self.has_chosen = False
        #: The snapshots that existed at the last such choice.
        self._cut_before_choice: frozenset[int] = frozenset()
        self._results: dict[str, Results] = {}
        self._accused: set[tuple[int, int]] = set()
        self._healing_runs: set[int] = set()
        #: The blocks that were listed when the last resync began.
        self._spared: defaultdict[str, set[int]] = defaultdict(set)
        self._looked: dict[str, tuple[int, ...]] = {}
        #: By node: the flaws that it listed when it last had no commit to make.
        self._proven: dict[str, dict[int, Flaw]] = {}
        #: Each node's incarnation and `listed_flaws` after its last turn.
        self._listed: dict[str, tuple[int, dict[int, Flaw]]] = {}
        #: By node: the size of its map's blocks, and the flaws near a block without a digest.
        self._near_uncovered: dict[str, tuple[int, set[int]]] = {}
        self._phases: dict[tuple[str, str], Phase] = {}
        #: By place: the last request for a part of its block, since its flaw was listed.
        self._partial: dict[int, Op] = {}
        known: dict[int, list[Flaw]] = {}
        if world.trio is not None:
            # No release without digests can hold one of three replicas.
            modes = tuple(KEEPS if mode == OLDER else mode for mode in modes)
        for node, mode in zip(world.every.values(), (*modes, KEEPS), strict=False):
            disk = node.data = FlawedDisk(node.data.size_bytes)
            disk.known, disk.on_change = known, lambda at, node=node: self._on_change(node, at)
            node.digests = DigestWork(node, self, mode, ReadCheck(read_check))
        world.on_start.append(lambda node: work_of(node).on_start())
        world.on_start.append(self._condemned.on_start)
        world.on_start.append(self._note_unrestored)
        world.on_verify_jobs = lambda node, jobs: work_of(node).jobs.carry_out(jobs)

    def others_of(self, node: Node) -> list[Node]:
        """Return the nodes of the other replicas."""
        if self._world.trio is None:
            return [self._world.other(node)]
        return [each for each in self._world.every.values() if each is not node]

    def _partners_of(self, node: Node) -> list[Node]:
        """Return `others_of`, without a replica that the settings of this node have removed."""
        if self._world.trio is None:
            return self.others_of(node)
        return [self._world.every[peer.name] for peer in node.core.state.others()]

    def _is_newcomer(self, node: Node) -> bool:
        return self._world.trio is None and self._world.is_spare(node)

    def _resync_to(self, target: Node) -> str:
        """Return the key of a resync in `_left_out` and `_spared`. A pair has one at a time."""
        return "" if self._world.trio is None else target.name

    def is_shared(self, node: Node, block: int) -> bool:
        """Whether all replicas show the same content."""
        shown = disk_of(node).shown(block, BLOCK_BYTES)
        return all(disk_of(e).shown(block, BLOCK_BYTES) == shown for e in self._partners_of(node))

    def _flaw_elsewhere(self, node: Node, place: int, sector: bytes) -> Flaw | None:
        """Return the flaw that another replica shows as this sector."""
        found = (disk_of(each).find(place, sector) for each in self.others_of(node))
        return next(filter(None, found), None)

    # Faults.

    def plant(self, node: Node, place: int, pattern: int) -> Flaw | None:
        """Flip a bit of a sector of a running node, unless the sector is being changed."""
        disk, block = disk_of(node), block_of(place)
        sector = disk.image[place : place + SECTOR_BYTES]
        is_crowded = len(disk.known.get(place, ())) >= TAGS_MAX // 2
        if place in disk._unsynced or place in disk.flaws or sector[TAG_AT] or is_crowded:
            return None
        sector[TAG_AT + 1 + pattern // 8 % 500] ^= 1 << pattern % 8
        is_guarded = self.stored(node, block) == self._right(node, block)
        is_guarded = is_guarded and block not in self._tolerated and block not in self._ambiguous
        flaw = Flaw(bytes(sector), self._world.clock.wall_clock_s, not is_guarded)
        disk.plant(place, flaw)
        self._spoiled[node.name].add(block)
        node.say(f"byte {place} is flipped, {'under' if is_guarded else 'without'} a digest")
        return flaw

    def spoil(self, node: Node, place: int) -> None:
        """Make a sector unreadable."""
        node.say(f"byte {place} is unreadable")
        node.data.allocated[place // BLOCK_BYTES] = 1
        disk_of(node).bad.add(place)
        self._spoiled[node.name].add(block_of(place))

    def on_choice(self) -> None:
        """An operator orders a repair. A snapshot that is cut during it may get either content."""
        self.has_chosen = True
        if self._world.alpha.snapshots is not None:
            self._cut_before_choice = frozenset(self._world.snapshots.truth)

    def on_file_fault(self, node: Node) -> None:
        self._file_faults.add(node.name)
        for flaw in disk_of(node).flaws.values():
            flaw.is_exposed = True

    def on_tampered(self, node: Node) -> None:
        """The backing was changed behind its digests."""
        self.on_file_fault(node)
        self._spoiled[node.name].update(range(0, node.data.size_bytes, BLOCK_BYTES))

    def has_had_damage(self, node: Node) -> bool:
        return bool(self._spoiled[node.name] or self._tolerated or self._ambiguous)

    def is_tolerated(self, block: int, digest: bytes) -> bool:
        """Whether a block may have this digest, although it is not that of the right content."""
        return digest in self._tolerated.get(block, ()) or block in self._ambiguous

    def spoiled_on(self, node: Node) -> set[int]:
        return self._spoiled[node.name]

    def may_show(self, snapshot_id: int, place: int, sector: bytes | bytearray) -> bool:
        """Whether a snapshot may have this wrong sector, because no digest has told of it."""
        return any(
            flaw.shown == sector and flaw.is_exposed and snapshot_id not in flaw.good_in
            for flaw in disk_of(self._world.alpha).known.get(place, ())
        )

    def on_file_lost(self, node: Node) -> None:
        self.reached["file lost"] += 1
        if node.name not in self._file_faults:
            raise Violation(Rule.COVERED, f"{node.name} drops its digest file without a cause")

    # The digests.

    def _length(self, node: Node, block: int) -> int:
        return min(BLOCK_BYTES, node.core.coverage.uncovered.size_bytes - block)

    def _right(self, node: Node, block: int) -> bytes:
        return stored_digests_of(node.data.image[block : block + self._length(node, block)])

    def stored(self, node: Node, block: int) -> bytes:
        """Return a block's valid digest, or b""."""
        coverage, length = node.core.coverage, self._length(node, block)
        if not coverage.is_on or length <= 0:
            return b""
        expected = _in_file(node, block, length)
        return expected.digests if expected.valid else b""

    def _on_change(self, node: Node, place: int) -> None:
        if not (node.running and node.core.coverage.is_on) or work_of(node).is_repairing:
            return
        self._under_intents.on_change(node, block_of(place))
        is_journaled = any(at <= place < at + length for at, length in node.journaled())
        if not (is_journaled or node.core.coverage.uncovered.any_in(place, SECTOR_BYTES)):
            raise Violation(Rule.STALE_DIGEST, f"{node.name} changes the covered byte {place}")

    def check_digests(self, node: Node) -> None:
        """Each valid digest is that of its block's right content."""
        coverage = node.core.coverage
        if not coverage.is_on or node.core.failed or node.is_tampered:
            return
        size_bytes = coverage.uncovered.size_bytes
        expected = _in_file(node, 0, size_bytes)
        for block in _blocks_of(expected.damaged(bytes(node.data.image[:size_bytes]))):
            stored = expected.digests[block // BLOCK_BYTES * STORED_BYTES :][:STORED_BYTES]
            if not (self.is_tolerated(block, stored) or self._awaits_copy(node, block, stored)):
                text = f"the digest of byte {block} on {node.name} is not that of its content"
                raise Violation(Rule.STALE_DIGEST, text)

    def _awaits_copy(self, node: Node, block: int, digest: bytes) -> bool:
        """Whether a newcomer's block is blank, has the digest of that, and is yet to be copied.

        `_even_out_zeroes` changes the right content of such a block before the copy reaches it.
        """
        if not (self._is_newcomer(node) and node.core.maps.remaining.any_in(block, 1)):
            return False
        zeroes = bytes(self._length(node, block))
        is_blank = disk_of(node).shown(block, len(zeroes)) == zeroes
        return is_blank and digest == stored_digests_of(zeroes)

    def on_read(self, node: Node, offset: int, length: int) -> None:
        """A check reads a range, and may take digests of it."""
        disk = disk_of(node)
        for place, flaw in disk.in_range(offset, length).items():
            block = block_of(place)
            flaw.was_shared |= self.is_shared(node, block)
            is_chosen = self.has_chosen and any(
                disk_of(other).in_range(block, BLOCK_BYTES) for other in self.others_of(node)
            )
            if flaw.is_exposed or is_chosen:
                shown = disk.shown(block, self._length(node, block))
                self._tolerated.setdefault(block, set()).add(stored_digests_of(shown))

    def on_storing(self, node: Node, job: StoreDigests) -> None:
        """A guarded flaw gets no digest, unless an operator accepts it."""
        disk = disk_of(node)
        self.reached["stored alone"] += not node.core.state.peers[node.peer].connected
        is_source = bool(targets_of(node))
        for entry in job.entries:
            self._under_intents.on_storing(node, _blocks_of(entry.spans))
            for block in _blocks_of(entry.spans):
                flaws = disk.in_range(block, BLOCK_BYTES).values()
                at = (block - entry.offer.offset) // BLOCK_BYTES * STORED_BYTES
                digest = entry.offer.digests[at : at + STORED_BYTES]
                is_left_out = block in self._left_out[self._resync_to(node)] and not is_source
                is_behind = node.core.record.inconsistent or is_left_out
                if not entry.offer.digest and (is_behind or self._marks_loss(node, block, digest)):
                    self._on_adopted(node, block, digest)
                if not flaws or digest != stored_digests_of(
                    disk.shown(block, self._length(node, block))
                ):
                    continue
                if digest not in self._tolerated.get(block, ()) and block not in self._ambiguous:
                    raise Violation(Rule.LAUNDERED, f"{node.name} accepts the damaged byte {block}")
                for flaw in flaws:
                    flaw.is_exposed = True

    def _marks_loss(self, node: Node, block: int, digest: bytes) -> bool:
        """Whether `digest` marks an unreadable block that has none, while no peer is in sync.

        A mend may do that before the resync meets the block. The mark must fit neither zeroes nor
        the peer's older data, or those would pass for an acknowledged write.
        Beside a peer that cannot condemn, a condemned block can also get the mark later.
        """
        length = self._length(node, block)
        older = [disk_of(each).shown(block, length) for each in self.others_of(node)]
        if digest in map(stored_digests_of, (*older, bytes(length))):
            return False
        if digest == LOSS_MARK and not all(map(can_condemn, node.core.state.peers.values())):
            running = [each for each in (node, *self.others_of(node)) if each.running]
            if any(each.core.coverage.condemned.within(block, length) for each in running):
                return True
        is_alone = not all(each.is_established for each in node.core.state.others())
        is_unreadable = bool(disk_of(node).bad_in(block, BLOCK_BYTES))
        return is_alone and is_unreadable and not self.stored(node, block)

    def _on_adopted(self, node: Node, block: int, digest: bytes) -> None:
        """A resync's target takes the digest of the content that it should have."""
        if digest != self._right(node, block):
            self._tolerated.setdefault(block, set()).add(digest)

    # Copies.

    def on_repair(self, node: Node, place: int, sector: bytes, *, is_chosen: bool) -> bytes:
        """A heal, a mend or an operator's repair writes a sector. Return what reaches the disk."""
        self._condemned.on_repair(node, block_of(place))
        disk, block = disk_of(node), block_of(place)
        if not is_chosen:
            self._check_accused(node, block, "a heal")
        if sector == disk.image[place : place + SECTOR_BYTES]:
            self.reached["source healed" if targets_of(node) else "healed"] += place in disk.flaws
            self.reached["mended"] += place in disk.bad
            return sector
        if (flaw := self._flaw_elsewhere(node, place, sector)) is not None:
            # A primary of release 0.2 asks for no stored digest before it mends its own sector.
            is_chosen |= self.has_chosen and bool(disk.bad_in(block, BLOCK_BYTES))
            if not (flaw.is_exposed or is_chosen) and work_of(node).mode != OLDER:
                raise Violation(Rule.SPREAD, f"{node.name} is given the damaged byte {place}")
            self._on_overruled(node, block, flaw)
            self._condemned.on_given_flaw(node, block)
            flaw.is_exposed = True
            self._spoiled[node.name].add(block)
            return disk.tagged(place, flaw)
        # Only a resync's target may supply other data: it can lack writes that need not last.
        if all(sector != each.data.image[place:][:SECTOR_BYTES] for each in targets_of(node)):
            raise Violation(Rule.REPAIR, f"{node.name}: a repair undoes a write at {place}")
        try:
            node.ledger.check(sector, f"the repair on {node.name}", place)
        except Violation as lost:
            raise Violation(Rule.REPAIR, f"a repair undoes a write: {lost}") from lost
        return sector

    def _on_overruled(self, node: Node, block: int, flaw: Flaw) -> None:
        """An operator keeps proven damage instead of a good block. The snapshots keep that one."""
        is_sound = not self._file_faults and block not in self._spoiled[node.name]
        is_sound &= all(work_of(each).mode == KEEPS for each in self._world.replicas.values())
        if is_sound and node.snapshots is not None and not flaw.is_exposed:
            self.reached["overruled"] += 1
            flaw.good_in = self._cut_before_choice

    def on_chunk_damaged(self, source: Node, target: Node, spans: list[Span]) -> None:
        for block in _blocks_of(spans):
            self._check_accused(source, block, "a resync")
            if self._is_newcomer(target):
                # It gets zeroes and lists them, even if the lost block was zeroes too.
                self._spoiled[target.name].add(block)
                self._even_out_spared(source, target, block)
                continue
            self._left_out[self._resync_to(target)].add(block)
            span = slice(block, block + BLOCK_BYTES)
            is_different = target.data.image[span] != source.data.image[span]
            if is_different or self._may_be_unrestored(source, block):
                self._spoiled[target.name].add(block)

    def _may_be_unrestored(self, node: Node, block: int) -> bool:
        """Whether a rollback may have lost a block. An equal copy of it is wrong too."""
        is_condemned = bool(node.core.coverage.condemned.within(block, 1))
        return is_condemned and block in self._unrestored

    def _note_unrestored(self, node: Node) -> None:
        """From now on, record the blocks that a node's rollbacks find spoiled."""
        verification = node.core.verification
        condemn = verification.condemn_unrestored

        def note(spans: list[Span], then: Callable[[], None]) -> None:
            self._unrestored.update(_blocks_of(spans))
            condemn(spans, then)

        verification.condemn_unrestored = note

    def _even_out_spared(self, source: Node, newcomer: Node, block: int) -> None:
        """Turn what a newcomer keeps in place of an unreadable block into flaws, if it is wrong."""
        resync = getattr(source.core.state.extra, "source", None)
        mine, theirs = disk_of(source), disk_of(newcomer)
        if resync is None or block not in resync._spared or not mine.bad_in(block, BLOCK_BYTES):
            return
        for place in range(block, block + self._length(source, block), SECTOR_BYTES):
            right = bytes(mine.image[place : place + SECTOR_BYTES])
            if right != theirs.image[place : place + SECTOR_BYTES]:
                shown = bytes(theirs.shown(place, SECTOR_BYTES))
                theirs.overwrite_durably(place, right)
                theirs.plant(place, Flaw(shown, self._world.clock.wall_clock_s, True))
                theirs.allocated[place // BLOCK_BYTES] = 1
                newcomer.evened_out.add(block)

    def _check_not_zeroed(self, source: Node, newcomer: Node, offset: int, length: int) -> None:
        """A newcomer gets no zeroes in place of a good copy that the source's digest proves."""
        mine, theirs = disk_of(source), disk_of(newcomer)
        for block in range(offset, offset + length, BLOCK_BYTES):
            size = self._length(source, block)
            right = mine.image[block : block + size]
            is_good = theirs.shown(block, size) == right and not theirs.bad_in(block, size)
            if is_good and any(right) and self.stored(source, block) == self._right(source, block):
                raise Violation(Rule.SPREAD, f"{newcomer.name} gets zeroes for its good {block}")

    def on_sent(self, source: Node, target: Node, offset: int, data: bytes) -> bytes:
        """A resync sends data. Return it with a tag in place of each flaw."""
        disk, sent = disk_of(source), bytearray(data)
        if self._is_newcomer(target) and not any(data):
            self._check_not_zeroed(source, target, offset, len(data))
            self._note_zeroed(disk, offset, len(data))
        for place in [at for at in disk.known if offset <= at < offset + len(data)]:
            part = slice(place - offset, place - offset + SECTOR_BYTES)
            flaw = disk.find(place, data[part])
            if flaw is not None and data[part] != disk.image[place : place + SECTOR_BYTES]:
                if not flaw.is_exposed:
                    raise Violation(Rule.SPREAD, f"{source.name} sends the damaged byte {place}")
                self._spoiled[target.name].add(block_of(place))
                sent[part] = disk.tagged(place, flaw)
        return bytes(sent)

    def _note_zeroed(self, disk: FlawedDisk, offset: int, length: int) -> None:
        """The zeroes that a newcomer gets in place of a lost block are flaws."""
        for place in range(offset, offset + length, SECTOR_BYTES):
            if any(disk.image[place : place + SECTOR_BYTES]) and not disk.find(place, _ZEROES):
                flaw = Flaw(_ZEROES, self._world.clock.wall_clock_s, True)
                disk.known.setdefault(place, []).append(flaw)

    def check_copy(self, source: Node, newcomer: Node) -> None:
        """A newcomer has no damage that its source has ceased to have, unless that is listed."""
        for place, flaw in disk_of(newcomer).flaws.items():
            is_shared = disk_of(source).shown(place, SECTOR_BYTES) == flaw.shown
            if not (is_shared or overlapping(source.core.state.listed, place, place + 1)):
                raise Violation(Rule.SPREAD, f"{newcomer.name} joins with damage at {place}")

    def _even_out(self, source: Node, target: Node) -> None:
        """At the end of a resync, turn what it has left different on the target into flaws."""
        writes = source.core.parts.writes
        left_out = self._left_out[self._resync_to(target)]
        (peer,) = (each for each in source.core.state.others() if each.name == target.name)
        mine, theirs = disk_of(source), disk_of(target)
        flawed = {block_of(place) for place in (*mine.flaws, *theirs.flaws)}
        shift = source.core.maps.remaining.block_shift
        spared = {
            at
            for block in self._spared[self._resync_to(target)]
            for at in range(block >> shift << shift, (block >> shift) + 1 << shift, BLOCK_BYTES)
        }
        for block in sorted(left_out | flawed | spared):
            end = min(block + BLOCK_BYTES, source.core.size_bytes)
            for place in range(block, end, SECTOR_BYTES):
                right = bytes(mine.image[place : place + SECTOR_BYTES])
                is_written = any(
                    each.offset <= place < each.offset + each.length
                    for each in writes.in_flight.values()
                ) or any(at <= place < at + n for _, at, n in peer.recent)
                if is_written or right == theirs.image[place : place + SECTOR_BYTES]:
                    continue
                shown = bytes(theirs.shown(place, SECTOR_BYTES))
                if block in left_out:
                    self.reached["left out"] += 1
                elif shown != mine.shown(place, SECTOR_BYTES):
                    if block not in spared:
                        continue  # the other checkers report it
                    if not target.is_tampered:  # the block stays listed, whatever it holds
                        source.ledger.check(theirs.image[place:][:SECTOR_BYTES], "spared", place)
                    self._ambiguous.add(block)
                    target.ambiguous.add(block)
                elif shown == right and self._has_seen_rollback(source):
                    self._on_flaw_made_right(target, place, right)
                self._check_not_current(target, block)
                theirs.overwrite_durably(place, right)
                if shown != right:
                    theirs.plant(place, Flaw(shown, self._world.clock.wall_clock_s, True))
                theirs.allocated[place // BLOCK_BYTES] = 1
                target.evened_out.add(block)
                self._spoiled[target.name].add(block)
        left_out.clear()

    def _has_seen_rollback(self, node: Node) -> bool:
        return node.snapshots is not None and self._world.snapshots.has_marked

    def _on_flaw_made_right(self, target: Node, place: int, right: bytes) -> None:
        """A rollback has written the very damage that the target has, so no resync copies it.

        The target's digest and its newcomer rightly keep the content from before the damage.
        """
        block, mover = block_of(place), self._world.mover
        self._ambiguous.add(block)
        target.ambiguous.add(block)
        if mover is not None and mover.staying is target and place < mover.spare.data.size_bytes:
            disk_of(mover.spare).overwrite_durably(place, right)
            mover.spare.evened_out.add(block)
            mover.spare.ambiguous.add(block)

    def _even_out_made_right(self, newcomer: Node) -> None:
        """Drop a newcomer's flaws that a rollback has made the right content. No copy does."""
        source, theirs = self._world.mover.staying, disk_of(newcomer)
        if source is None or not self._has_seen_rollback(source):
            return
        for place, flaw in list(theirs.flaws.items()):
            is_right = flaw.shown == disk_of(source).image[place : place + SECTOR_BYTES]
            if flaw.is_exposed and is_right:
                theirs.overwrite_durably(place, flaw.shown)
                self._ambiguous.add(block_of(place))
                newcomer.evened_out.add(block_of(place))

    def _even_out_zeroes(self, newcomer: Node) -> None:
        """Give a blank newcomer the source's flaws that show zeroes. Its copy skips those."""
        source = self._world.mover.staying
        if source is None or newcomer.core.state.peers[newcomer.peer].phase is not Phase.TARGET:
            return
        mine, theirs = disk_of(source), disk_of(newcomer)
        zeroes = bytes(SECTOR_BYTES)
        for place, flaw in mine.flaws.items():
            span = slice(place, place + SECTOR_BYTES)
            is_blank = theirs.image[span] == zeroes and place not in theirs.flaws
            if flaw.is_exposed and flaw.shown == zeroes and is_blank:
                theirs.overwrite_durably(place, bytes(mine.image[span]))
                theirs.plant(place, Flaw(zeroes, self._world.clock.wall_clock_s, True))
                block = block_of(place)
                newcomer.evened_out.add(block)
                self._spoiled[newcomer.name].add(block)
                is_listed = block in blocks_in(source.core.verification.results.lost)
                must_have_digest = is_listed and source.core.coverage.is_on
                if not (must_have_digest or self.stored(source, block)):
                    # The source cannot tell this hole from data, so the blank block stays covered.
                    blank = stored_digests_of(bytes(self._length(source, block)))
                    self._tolerated.setdefault(block, set()).add(blank)

    def _check_not_current(self, target: Node, block: int) -> None:
        """No stored digest calls the old content of a block that was left out right."""
        is_left_out = block in self._left_out[self._resync_to(target)]
        if not is_left_out or not target.running or target.core.record.crashed:
            return
        if work_of(target).mode == OLDER or target.stored().maps.uncovered.any_in(block, 1):
            return
        shown = disk_of(target).shown(block, self._length(target, block))
        if self.stored(target, block) == stored_digests_of(shown):
            text = f"{target.name} lacks byte {block}, and a digest calls its old content right"
            raise Violation(Rule.STALE_DIGEST, text)

    # Clients.

    def on_fetched(self, node: Node, fetched: Fetched) -> None:
        """What the peer supplies is current, and only a damaged block is lost."""
        for block in _blocks_of(fetched.lost):
            self.reached["read lost"] += 1
            self._check_accused(node, block, "a read")
        for offset, data in fetched.patches:
            self.reached["read from the peer"] += 1
            for start in range(0, len(data), SECTOR_BYTES):
                place, sector = offset + start, data[start : start + SECTOR_BYTES]
                if sector == node.data.image[place : place + SECTOR_BYTES]:
                    continue
                if (flaw := self._flaw_elsewhere(node, place, sector)) is None:
                    node.ledger.check(sector, f"what {node.peer} supplies", place)
                elif not flaw.is_exposed and work_of(node).mode != OLDER:  # it asks for no digest
                    raise Violation(Rule.READ_DAMAGE, f"{node.peer} supplies damage at {place}")

    def on_given_up(self, node: Node) -> None:
        """A bad sector fails a replica only for a member that takes over, or on a dying disk."""
        state = node.core.state
        is_steady = node.core.serving and not (
            node.core.verification.state.sectors.is_exhausted or node.held
        )
        if is_steady and not (state.members() or state.peers[node.peer].connected):
            raise Violation(Rule.BAD_SECTOR, f"{node.name} gives up the only replica for a sector")

    def on_unprovable(self, node: Node) -> None:
        """A node that keeps a digest for each block can prove that one is lost."""
        is_coarse = node.core.coverage.uncovered.block_shift > 12
        if work_of(node).mode == KEEPS and not (is_coarse or node.name in self._file_faults):
            raise Violation(Rule.BAD_SECTOR, f"{node.name} gives up its replica for a lost sector")

    def listed_flaws(self, node: Node) -> dict[int, Flaw]:
        """Return the flaws in the ranges that a node lists as its own damage."""
        listed, flaws = node.core.damaged, disk_of(node).flaws
        return {at: flaw for at, flaw in flaws.items() if overlapping(listed, at, at + 1)}

    def on_request(self, node: Node, op: Op) -> None:
        end = op.offset + op.length
        for place in self.listed_flaws(node):
            start, stop = block_of(place), block_of(place) + self._length(node, block_of(place))
            if op.offset < stop and start < end and (start < op.offset or end < stop):
                self._partial[place] = op
                self.reached["partial request"] += 1

    def _check_partial(self, node: Node, place: int) -> None:
        """No write to a part of a listed block takes the digest from its flaw."""
        is_same = self.is_shared(node, block_of(place))
        is_begun = self._partial.get(place) in node.core.parts.writes.in_flight
        if is_begun and not is_same and place in self.listed_flaws(node):
            raise Violation(Rule.LAUNDERED, f"{self._partial[place]} keeps the damage at {place}")

    def on_client_read(self, node: Node, op: Op, listed: dict[int, Flaw], fetched: Fetched) -> None:
        """A client reads no guarded flaw that was listed when its read began."""
        for place, flaw in disk_of(node).in_range(op.offset, op.length).items():
            is_patched = any(at <= place < at + len(data) for at, data in fetched.patches)
            is_same = self.is_shared(node, block_of(place))
            if listed.get(place) is flaw and not (flaw.is_exposed or is_patched or is_same):
                raise Violation(Rule.READ_DAMAGE, f"{op} on {node.name} returns damage at {place}")

    # After each turn.

    def look(self, node: Node) -> None:
        core, coverage = node.core, node.core.coverage
        uncovered, before = coverage.uncovered, self._looked.get(node.name)
        whole = (node.incarnation, coverage.digests_id, uncovered.size_bytes)
        self._looked[node.name] = (*whole, uncovered.count)
        is_new = before is None or before[:3] != whole
        if is_new or uncovered.count < before[3]:
            self.check_digests(node)
            self._under_intents.look(node, is_new=is_new)
        self._expose_joined(node)
        self._condemned.look(node, may_release=lambda block: self._may_release(node, block))
        for place, flaw in disk_of(node).flaws.items():
            is_kept = is_new and before is not None and before[1] and self._keeps_all(node)
            if is_kept and not flaw.is_exposed and before[1] != coverage.digests_id:
                raise Violation(Rule.COVERED, f"{node.name} drops all digests without a cause")
            if is_new and not self.stored(node, block_of(place)):
                if before is not None and before[1] == coverage.digests_id:
                    has_restarted = before[0] != node.incarnation
                    self._check_proof(node, place, flaw, has_restarted=has_restarted)
                flaw.is_exposed = True  # a loss of power can also tear a table
            elif not flaw.is_exposed and (not coverage.is_on or uncovered.any_in(place, 1)):
                flaw.is_exposed = True
                flaw.exposed_by = _write_over(node, place)
                self._check_uncovered(node, place)
                self._check_partial(node, place)
        self._check_still_listed(node)
        if core.state.commits.idle:
            # A block that is only condemned has no guard, because it needs no digest.
            flaws = self.listed_flaws(node).items()
            listed = core.state.listed
            self._proven[node.name] = {at: e for at, e in flaws if overlapping(listed, at, at + 1)}
        if self._is_newcomer(node):
            self._even_out_zeroes(node)
            self._even_out_made_right(node)
            return
        for peer in core.state.others():
            target = self._world.every[peer.name]
            resync = self._resync_to(target)
            if peer.phase is not self._phases.get((node.name, resync)):
                self._phases[node.name, resync] = peer.phase
                if peer.phase is Phase.SOURCE:
                    self._spared[resync] = _may_be_spared(node)
                elif peer.phase is Phase.JOINING:
                    self._even_out(node, target)
        results = core.verification.results
        if results is not self._results.get(node.name):
            self._results[node.name] = results
            self._check_results(node, results)

    def _check_still_listed(self, node: Node) -> None:
        """The listing rule: a flaw that a digest proves stays listed for as long as it is there."""
        incarnation, before = self._listed.get(node.name, (0, {}))
        listed = self.listed_flaws(node)
        self._listed[node.name] = node.incarnation, listed
        for place, flaw in before.items() if incarnation == node.incarnation else ():
            is_proven = disk_of(node).flaws.get(place) is flaw and not flaw.is_exposed
            if is_proven and place not in listed and not self._may_release(node, block_of(place)):
                raise Violation(Rule.READ_DAMAGE, f"{node.name} unlists the damage at {place}")

    def _may_release(self, node: Node, block: int) -> bool:
        """Whether a wrong block may cease to be condemned, although no write has changed it."""
        record = node.core.record
        is_target = record.fresh or record.inconsistent or node.core.verification.digests.is_target
        return is_target or self.has_chosen or node.is_tampered or block in self._ambiguous

    def _expose_joined(self, node: Node) -> None:
        """A grow can enlarge the map's blocks, and so join a flaw's bit with one that is set."""
        uncovered, flaws = node.core.coverage.uncovered, disk_of(node).flaws
        shift, near = self._near_uncovered.get(node.name, (uncovered.block_shift, set()))
        if uncovered.block_shift > shift:
            for place in near & flaws.keys():
                flaws[place].is_exposed |= uncovered.any_in(place, 1)
        near = {at for at in flaws if uncovered.any_in(at - at % _WIDEST_BYTES, _WIDEST_BYTES)}
        self._near_uncovered[node.name] = uncovered.block_shift, near

    def _check_proof(self, node: Node, place: int, flaw: Flaw, *, has_restarted: bool) -> None:
        """Listed damage that no write has touched keeps its digest through a crash or a grow."""
        was_listed = self._proven.get(node.name, {}).get(place) is flaw and not flaw.is_exposed
        if not (was_listed and node.core.coverage.uncovered.any_in(place, 1)):
            return
        if has_restarted:
            raise Violation(Rule.COVERED, f"{node.name} has lost the proof for byte {place}")
        self._check_uncovered(node, place)

    def _keeps_all(self, node: Node) -> bool:
        """Whether a node has no reason to drop all digests at its start."""
        record = node.core.record
        has_cause = record.fresh or record.inconsistent or node.name in self._file_faults
        return not has_cause and node.core.state.peers[node.peer].phase is Phase.DOWN

    def _check_uncovered(self, node: Node, place: int) -> None:
        """A guarded flaw loses its digest only to a write, a resync or a fault."""
        first = (place - place % _WIDEST_BYTES) // BLOCK_BYTES
        near = range(first, first + _WIDEST_BYTES // BLOCK_BYTES)
        is_target = node.phase_before is Phase.TARGET
        is_target |= node.core.state.peers[node.peer].phase is Phase.TARGET
        has_cause = is_target or self.has_chosen or node.name in self._file_faults
        has_cause |= any(work_of(each).mode != KEEPS for each in self._world.replicas.values())
        if not has_cause and self._world.exactness.written.isdisjoint(near):
            raise Violation(Rule.COVERED, f"{node.name} drops the digest of byte {place}")

    def may_be_damaged(self, node: Node, block: int) -> bool:
        """Whether damage was ever put into a block, or has been copied there."""
        is_doubtful = block in self._ambiguous or block in self._tolerated
        return is_doubtful or block in self._spoiled[node.name]

    def _check_accused(self, node: Node, block: int, by: str) -> None:
        if not self.may_be_damaged(node, block):
            raise Violation(Rule.ACCUSED, f"{by} accuses {node.name} at byte {block}")

    def _is_behind(self, accused: Node, block: int, lister: Node) -> bool:
        """Whether a replica that a list names lacks the content of its source.

        A target can learn of a lost block before its own resync meets it: through an urgent heal
        on the source, or through the resync of another target.
        """
        span = slice(block, block + BLOCK_BYTES)
        source = lister
        if accused is lister and lister.peer in self._world.every:
            source = self._world.every[lister.peer]
            if block not in self._spoiled[source.name] or not lister.core.record.inconsistent:
                return False
        return accused.data.image[span] != source.data.image[span]

    def _is_unprovable(self, target: Node, block: int) -> bool:
        """Whether a resync is to copy a block that its source cannot read, and has no digest of.

        Nothing then shows that the target's copy is current, even if it is.
        """
        for source in self.others_of(target):
            if source.running and target in targets_of(source):
                (link,) = (it for it in source.core.state.others() if it.name == target.name)
                if link.source is None or link.source.target_has(block, BLOCK_BYTES):
                    return False
                is_unreadable = bool(disk_of(source).bad_in(block, BLOCK_BYTES))
                is_condemned = bool(source.core.coverage.condemned.within(block, 1))
                return is_unreadable and is_condemned and not self.stored(source, block)
        return False

    def _check_results(self, node: Node, results: Results) -> None:
        for each in self._world.replicas.values():
            for block in blocks_in(results.damage_of(each.node_id).ranges):
                if (each.node_id, block) not in self._accused:
                    self._accused.add((each.node_id, block))
                    self.reached["listed"] += 1
                    if self._is_behind(each, block, node) or self._is_unprovable(each, block):
                        self._spoiled[each.name].add(block)  # a resync leaves it out
                    self._check_accused(each, block, f"the list of {node.name}")
        run = results.run
        is_heal = run is not None and run.heals and not run.alone_id
        if is_heal and run.state is RunState.FINISHED and run.id not in self._healing_runs:
            self._healing_runs.add(run.id)
            self._check_healed(node, results)

    def _check_healed(self, leader: Node, results: Results) -> None:
        """A finished heal leaves no guarded flaw whose block was always good on another node."""
        run = results.run
        nodes = list(self._world.replicas.values())
        absent = set(run.left_out)
        if self._world.trio is not None:
            # The volume may have shrunk to a pair.
            absent |= {e.name for e in self.others_of(leader) if e not in self._partners_of(leader)}
        nodes = [each for each in nodes if each.name not in absent]
        if any(work_of(node).mode == OLDER for node in nodes):
            return
        self.reached["heals"] += 1
        for node in nodes:
            for place, flaw in disk_of(node).in_range(run.start, run.end - run.start).items():
                is_due = not flaw.is_exposed and flaw.planted_s < run.started_s
                others = [each for each in self.others_of(node) if each.name not in absent]
                if is_due and any(block_of(place) not in self._spoiled[e.name] for e in others):
                    text = f"byte {place} of {node.name} is still damaged after {run}"
                    raise Violation(Rule.UNHEALED, text)
