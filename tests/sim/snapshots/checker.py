"""The checkers of snapshots: their content, their change maps, their life, and rollbacks."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

from repl.core.model.snapshot_index import IMAGE, ROLLBACK, Snapshot
from repl.core.model.states import Task
from repl.disk.delta.format import Damaged
from repl.disk.replica.snapshots import checking, reading, records
from repl.messages.events import Note
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from repl.disk.replica.snapshots.area import Area
    from tests.sim.healing.checker import Checker as DigestChecker
    from tests.sim.node import Node
    from tests.sim.world import World


class Checker:
    def __init__(self, world: World, digests: DigestChecker | None) -> None:
        self._world, self._digests = world, digests
        #: The volume at each cut, by the snapshot's id.
        self.truth: dict[int, bytes] = {}
        self._named: dict[str, Snapshot] = {}
        #: The snapshots that lack a write which was acknowledged before their cut.
        self._stale: set[int] = set()
        #: By name: those whose command has succeeded, and those whose deletion has.
        self.taken: dict[str, int] = {}
        self.deleted: dict[str, int] = {}
        self._doomed: set[str] = set()
        #: The nodes that have a cause to give up snapshots, and those whose files were changed.
        self.excused: set[str] = set()
        self.rotten: set[str] = set()
        #: The nodes on which an area has met a sector of the backing that cannot be read.
        self.unreadable: set[str] = set()
        #: The nodes whose backing was changed behind their back.
        self.tampered: set[str] = set()
        #: The nodes whose backing has changed after their replica's failure was stored.
        self.decayed: set[str] = set()
        #: The snapshots that a tampered node has cut by itself. Nothing says what they hold.
        self._unknown: set[int] = set()
        #: The node of each image of a resync target.
        self._images: dict[int, Node] = {}
        self._target: dict[str, int] = {}
        #: The snapshots that restores have taken, and that no operator has rolled back to.
        self._undos: set[int] = set()
        #: The names of the snapshots that prove a restore.
        self.proofs: set[str] = set()
        #: Whether a node has stored the mark of a rollback.
        self.has_marked = False
        #: How many snapshots were read and compared, and how many rollbacks have ended.
        self.compared = self.rolled_back = 0

    # What happens.

    def on_cut(self, node: Node, snapshot: Snapshot) -> None:
        """A node is about to store a snapshot. Both nodes must have the same data then."""
        image = bytes(node.data.image[: snapshot.size_bytes])
        if node.is_tampered or node.hidden_failure:
            self._unknown.add(snapshot.id)
        if snapshot.id in self.truth:
            self._compare(image, snapshot, f"{node.name} cuts")
            return
        self.truth[snapshot.id], self._named[snapshot.name] = image, snapshot
        if snapshot.kind == IMAGE:
            self._images[snapshot.id] = node
        if snapshot.kind == ROLLBACK and node.core.snapshots.restore.id:
            self._undos.add(snapshot.id)
        if snapshot.name in self.proofs:
            self._check_lasting(node, snapshot)
        if not node.ledger.allows(node.data.image):
            self._stale.add(snapshot.id)

    def _check_lasting(self, node: Node, proof: Snapshot) -> None:
        """No member that takes over may undo a restore of which there is a proof."""
        # A newcomer may cut first, and it has no generation yet.
        leader = node
        if node.laws.record.fresh:
            running = (each for each in self._world.every.values() if each.volume is not None)
            leader = next((each for each in running if each.core.snapshots.restore.id), None)
        if leader is None:
            return
        members = leader.laws.record.generation.members
        for member in self._world.every.values():
            if member.node_id in members and member.laws.record.generation.rollback_to:
                what = f"{node.name} cuts {proof.name}, and {member.name} would undo that restore"
                raise Violation(Rule.ROLLBACK, what)

    def on_taken(self, name: str, told_id: int) -> None:
        snapshot = self._named[name]
        if told_id != snapshot.id:
            raise Violation(Rule.SNAPSHOT, f"{name} is taken, and its caller gets another id")
        if snapshot.id in self._stale:
            raise Violation(Rule.SNAPSHOT, f"{name} is taken, and lacks an acknowledged write")
        if name not in self._doomed:
            self.taken[name] = snapshot.id

    def on_deleting(self, name: str) -> int:
        """An operator asks for a deletion. Return the snapshot's id if it was confirmed."""
        self._doomed.add(name)
        return self.taken.pop(name, 0)

    def on_note(self, node: Node, note: Note) -> None:
        if note.code in ("SNAPSHOT_GIVEN_UP", "SNAPSHOTS_LOST", "SNAPSHOT_DAMAGED"):
            # A failed replica is no cause to lose a snapshot, only to find damage in it.
            is_sick = note.code == "SNAPSHOT_DAMAGED" and self._may_be_damaged(node)
            if "differs from the copy on" in note.text:
                # Neither of two unverified copies can tell that the damage is the other's.
                is_sick = is_sick or self._may_be_damaged(self._world.other(node))
                is_sick = is_sick or bool(self.decayed)
            if not (is_sick or node.name in self.excused or node.name in self.tampered):
                raise Violation(Rule.SNAPSHOT_KEPT, f"without a cause: {note.text}")
            if note.code != "SNAPSHOT_DAMAGED":
                self.on_loss(node)
        elif note.code == "ROLLBACK_FINISHED":
            self.rolled_back += 1

    def _may_be_damaged(self, node: Node) -> bool:
        if node.name in self.rotten | self.unreadable:
            return True
        return self._digests is not None and self._digests.has_had_damage(node)

    def on_loss(self, node: Node) -> None:
        """A node has lost snapshots, and perhaps the list of the deleted ones. No other has."""
        world = self._world
        self.deleted.clear()
        if world.trio is not None:
            others = [each for each in world.every.values() if each is not node]
        elif world.is_spare(node):
            return
        else:
            others = [world.other(node)]
        kept = {snapshot_id for other in others for snapshot_id in _stored_ids(other)}
        self.taken = {name: number for name, number in self.taken.items() if number in kept}

    def on_stored(self, node: Node, before_id: int) -> None:
        """The node has stored a generation. `before_id` is the mark of the one before."""
        record = node.laws.record
        self.has_marked |= bool(record.generation.rollback_to)
        has_ended = before_id and not record.generation.rollback_to
        is_leading = node.core.is_primary or node.core.state.role_task is Task.PROMOTING
        is_own = is_leading and record.generation.primary == record.node_id
        target_id = record.generation.rollback_to
        if is_own and not before_id and target_id in self._undos:
            what = f"{node.name} stores the mark of a restore, and since its snapshot its data"
            wanted = self.truth[target_id]
            self._compare_with(
                node.data.image[: len(wanted)], wanted, what, Rule.ROLLBACK, target_id
            )
        if has_ended and is_own and not self._target.pop(node.name, 0):
            wanted = node.snapshots.finishing or self.truth[before_id]
            wanted = wanted.ljust(record.size_bytes, b"\0")
            for member in self._world.nodes.values():
                if member.node_id in record.generation.members and not member.hidden_failure:
                    what = f"the rollback has ended, and {member.name} on stable storage"
                    self._compare_with(
                        member.data.durable(0, len(wanted)), wanted, what, Rule.ROLLBACK, before_id
                    )

    def on_rolling_back(self, name: str) -> None:
        if name in self._named:
            self._undos.discard(self._named[name].id)

    def on_abandoning(self, node: Node) -> None:
        self._target[node.name] = 1

    def is_unknown(self, snapshot_id: int) -> bool:
        """Whether a node has cut it whose backing was wrong without a sign."""
        return snapshot_id in self._unknown

    # What must hold at any time.

    def check(self) -> None:
        for node in self._world.every.values():
            if node.running and not (node.data.failing or node.is_tampered):
                area = node.snapshots.jobs.area
                if area is not None and not area.is_void and not node.snapshots.place.failing:
                    self._check_content(node, area)
                    self._check_changes(node, area)

    def _check_content(self, node: Node, area: Area) -> None:
        for snapshot in area.view.index.snapshots:
            what = f"{node.name} reads"
            try:
                found = reading.read(area, snapshot.id, 0, snapshot.size_bytes)
                offset = 0
                while offset < snapshot.size_bytes:
                    for length, is_hole in reading.holes(area, snapshot.id, offset, 1 << 30):
                        if is_hole and found.count(0, offset, offset + length) != length:
                            raise Violation(Rule.SNAPSHOT, f"{what} a hole at {offset} over data")
                        offset += length
            except Damaged as error:
                if not self._may_be_damaged(node):
                    raise Violation(Rule.SNAPSHOT, f"{what} {snapshot.name}: {error}") from error
                node.core.snapshots.on_damage(snapshot.id, str(error))
                continue
            except OSError:
                continue  # a bad sector of the backing
            self.compared += 1
            if self._digests is not None:
                self._correct_what_is_refused(node, area, snapshot, found)
            if node.name in self.decayed and _is_suspect(node, area, snapshot):
                continue
            if node.name not in self.tampered or snapshot.id not in area.view.index.doubted:
                self._compare(found, snapshot, what)

    def _correct_what_is_refused(
        self, node: Node, area: Area, snapshot: Snapshot, found: bytearray
    ) -> None:
        """Read each wrong or flawed block as an export does. It may refuse only a wrong one."""
        wanted = self.truth[snapshot.id]
        blocks = {at - at % BLOCK_BYTES for at in node.data.flaws if at < len(wanted)}
        for at in range(0, len(wanted), BLOCK_BYTES) if found != wanted else ():
            if found[at : at + BLOCK_BYTES] != wanted[at : at + BLOCK_BYTES]:
                blocks.add(at)
        for at in sorted(blocks):
            block = slice(at, at + BLOCK_BYTES)
            covers = node.core.coverage.covers_of_unsaved(at, BLOCK_BYTES)
            checker = checking.Checker(node.snapshots.expected, covers)
            try:
                reading.read(area, snapshot.id, at, BLOCK_BYTES, checker)
            except checking.Contradicted as error:
                is_whole = at + BLOCK_BYTES <= len(wanted) and snapshot.name
                if is_whole and found[block] == wanted[block] and at not in node.ambiguous:
                    text = f"{node.name} has byte {at} of {snapshot.name}, and refuses it"
                    raise Violation(Rule.SNAPSHOT, text) from error
                found[block] = wanted[block]

    def check_serves_image(self, node: Node, whole: bytes) -> None:
        image_id = next(k for k, each in reversed(self._images.items()) if each is node)
        what = f"{node.name} does not serve its old replica, and"
        self._compare_with(node.data.image, whole, what, Rule.ROLLBACK, image_id)

    def _check_changes(self, node: Node, area: Area) -> None:
        marks = sorted((each.snapshot for each in area.view.index.bookmarks), key=lambda e: e.rank)
        for older, newer in {
            *itertools.pairwise(marks),
            *zip(marks[:1], marks[-1:], strict=True),
        }:
            if (changes := reading.changes(area, older.id, newer.id)) is None:
                if node.name not in self.rotten:
                    raise Violation(Rule.CHANGES, f"{node.name} has lost a change map")
                continue
            size_bytes = min(older.size_bytes, newer.size_bytes)
            patched = bytearray(self.truth[older.id][:size_bytes])
            wanted = self.truth[newer.id][:size_bytes]
            for first, end in changes.runs():
                span = slice(first << changes.block_shift, end << changes.block_shift)
                patched[span] = wanted[span]
            what = f"{node.name}: the changes from {older.name!r} to {newer.name!r} give what"
            if older.id not in self._unknown:
                self._compare_with(patched, wanted, what, Rule.CHANGES, newer.id)

    def _compare(self, found: bytes | bytearray, snapshot: Snapshot, what: str) -> None:
        what = f"{what} {snapshot.name or snapshot.kind}, which"
        self._compare_with(found, self.truth[snapshot.id], what, Rule.SNAPSHOT, snapshot.id)

    def _compare_with(
        self, found: bytes | bytearray, wanted: bytes, what: str, rule: Rule, snapshot_id: int
    ) -> None:
        if found == wanted or snapshot_id in self._unknown:
            return
        spared = {block for node in self._world.every.values() for block in node.ambiguous}
        if rule is Rule.ROLLBACK and self._digests and snapshot_id in self._images:
            # No peer has an image, so a block that it has saved as damaged is lost.
            owner = self._images[snapshot_id]
            condemned = owner.core.coverage.condemned
            spared |= {at for at in self._digests.spoiled_on(owner) if condemned.within(at, 1)}
        for at in range(0, len(wanted), BLOCK_BYTES):
            if found[at : at + BLOCK_BYTES] == wanted[at : at + BLOCK_BYTES] or at in spared:
                continue
            for place in range(at, at + BLOCK_BYTES, SECTOR_BYTES):
                sector = found[place : place + SECTOR_BYTES]
                if sector != wanted[place : place + SECTOR_BYTES] and not (
                    self._digests and self._digests.may_show(snapshot_id, place, sector)
                ):
                    raise Violation(rule, f"{what} differs in the sector at {place}")

    # What must hold once all is well.

    def _unverifiable(self, nodes: list[Node]) -> set[int]:
        """Return the snapshots that have only suspect copies, of which no two are connected."""
        copies: dict[int, list[Node]] = {}
        for node in nodes:
            for snapshot in node.core.snapshots.index.snapshots:
                copies.setdefault(snapshot.id, []).append(node)
        return {
            snapshot_id
            for snapshot_id, holders in copies.items()
            if all(each.core.snapshots.is_suspect(snapshot_id) for each in holders)
            if len(holders) == 1 or (len(nodes) > 2 and self._world.primary() not in holders)
        }

    def unsettled(self) -> str:
        """Return what the replicas have yet to do, or ""."""
        world = self._world
        nodes = (world.nodes if world.trio is None else world.every).values()
        held = []
        for node in nodes:
            keeper = node.core.snapshots.keeper
            if keeper.is_busy or keeper.holdings.has_work:
                return f"{node.name} is busy"
            if any(not each.name and each.kind == IMAGE for each in keeper.index.snapshots):
                return f"{node.name} keeps an image"
            held.append({each.id: each.name for each in keeper.index.snapshots})
        # A snapshot that is damaged where it is held cannot be fetched.
        damaged = {each for node in nodes for each in node.core.snapshots.exchange.damaged}
        damaged |= self._unverifiable(list(nodes))
        is_lost = any(node.core.verification.results.lost for node in nodes)
        if all(node.snapshots.bytes_max > 1 << 30 for node in nodes) and not is_lost:
            sound = [{k: name for k, name in each.items() if k not in damaged} for each in held]
            if any(each != sound[0] for each in sound) or "" in sound[0].values():
                return f"the nodes hold {' and '.join(map(str, held))}"
            # A comparison fails on a bad sector that a snapshot shares, until an operator heals it.
            awaits_heal = any(map(_shares_reported_bad_sector, nodes))
            for node in nodes:
                doubted = set(node.core.snapshots.keeper.index.doubted) - damaged
                if doubted and not awaits_heal:
                    return f"{node.name} doubts {sorted(doubted)} for ever"
        for name, snapshot_id in self.taken.items():
            if all(snapshot_id not in each for each in held):
                return f"{name} was taken, and is gone"
        for name, snapshot_id in self.deleted.items():
            if any(snapshot_id in each for each in held):
                return f"{name} was deleted, and is back"
        return ""


def _is_suspect(node: Node, area: Area, snapshot: Snapshot) -> bool:
    return node.core.record.everything_suspect or snapshot.id in area.view.index.suspect


def _shares_reported_bad_sector(node: Node) -> bool:
    """Return whether a snapshot cannot be read in a range that the node reports as damaged."""
    area = node.snapshots.jobs.area
    if area is None or area.is_void:
        return False
    damage = node.core.verification.results.damage_of(node.node_id)
    for snapshot, (start, end, _) in itertools.product(area.view.index.snapshots, damage.ranges):
        try:
            reading.read(area, snapshot.id, start, end - start)
        except checking.Contradicted:
            return True
        except Damaged:
            continue  # its own files are damaged, which is judged separately
    return False


def _stored_ids(node: Node) -> set[int]:
    """Return the snapshots that a node would hold after a start."""
    record, place = node.stored_facts(), node.snapshots.place
    failing, place.failing = place.failing, set()
    try:
        stored = records.read_index(place.find(record.snapshots_id), record.snapshots_id)
    except OSError:
        return set()
    finally:
        place.failing = failing
    return {each.id for each in stored.snapshots}
