"""Cuts the power after every step of a recorded run of two real engines, and judges what is left.

The recording holds, in the order in which they happened: writes to both copies and both metadata
files, the syncs, the frames that left for the peer and the replies that left for the client. The
judge keeps what is durable at each step: a write counts only once a sync that began after it has
ended. Metadata is also judged with any part of what was not synced yet. After each step it asks the
core what two nodes that started again on what is left would do: the copy that wins must hold all
that was promised, and every block in which the two may differ must be copied or compared. A sync
can be taken out of the recording afterwards, which must then be found.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace

from repl.core.model.bitmap import Bitmap
from repl.core.model.outbox import SendJob
from repl.core.model.record import Bitmaps, VolumeRecord
from repl.core.volume import Volume
from repl.core.wire import Type
from repl.disk.replica.metadata.commit import Metadata
from repl.messages.errors import Refused
from tests.disk.replica.metadata_model import copy_maps
from tests.disk.replica.power_loss_disk import PowerLossDisk, Write
from tests.sim.laws import Laws
from tests.sim.meeting import Meeting
from tests.sim.violation import Rule, Violation

BLOCK_BYTES = 4096
#: Draws of what a power cut leaves of unsynced metadata, beside "nothing of it".
DRAWS = 3

#: Blocks, each with a version of its contents.
Blocks = tuple[tuple[int, int], ...]
#: The nodes that lose power. The process ends on both.
Cut = frozenset[str]


@dataclass(frozen=True, slots=True)
class Begun:
    """Blocks that are about to be written to a node's copy, and the versions that they get."""

    node: str
    blocks: Blocks


@dataclass(frozen=True, slots=True)
class Written:
    """The write has returned."""

    node: str
    blocks: Blocks


@dataclass(frozen=True, slots=True)
class SyncBegun:
    node: str
    number: int


@dataclass(frozen=True, slots=True)
class SyncEnded:
    """A sync of the copy; `number` is that of its beginning."""

    node: str
    number: int
    #: What of `tests/syncs.py` it came through: without any one of them it would not have been.
    places: frozenset[str]


@dataclass(frozen=True, slots=True)
class MetaWritten:
    node: str
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class MetaSynced:
    node: str
    places: frozenset[str]


@dataclass(frozen=True, slots=True)
class FrameSent:
    """A frame's header, and its payload if the laws look at it, is on its way to the peer."""

    node: str
    kind: Type
    seq: int
    generation: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class Asked:
    """The client is about to send a request: a change of blocks, or a flush (none)."""

    cookie: int
    blocks: Blocks
    fua: bool


@dataclass(frozen=True, slots=True)
class Replied:
    cookie: int


Event = (
    Begun | Written | SyncBegun | SyncEnded | MetaWritten | MetaSynced | FrameSent | Asked | Replied
)


@dataclass
class Recording:
    """A run: what the metadata files held at its beginning, and what happened then."""

    volume: str
    size_bytes: int
    boot_id: str
    metadata: dict[str, bytes] = field(repr=False)
    events: list[Event] = field(repr=False)

    def syncs(self) -> set[tuple[str, str]]:
        """Node and place in the code of every sync that was recorded."""
        syncs = [event for event in self.events if isinstance(event, SyncEnded | MetaSynced)]
        return {(event.node, place) for event in syncs for place in event.places}

    def without_sync(self, node: str, place: str) -> Recording:
        """The same run as if the sync at that place in the code were not there."""
        kept = [
            event
            for event in self.events
            if not isinstance(event, SyncEnded | MetaSynced)
            or event.node != node
            or place not in event.places
        ]
        return replace(self, events=kept)


@dataclass(frozen=True, slots=True)
class _Stored:
    """What a node would read from its metadata file."""

    record: VolumeRecord
    maps: Bitmaps


@dataclass
class _Disks:
    """One node as the power cut finds it."""

    metadata: PowerLossDisk
    #: What a loss of power leaves for sure; and what the death of the process leaves.
    durable: _Stored
    cached: _Stored
    laws: Laws
    #: By block that was ever written: what is surely there, and what may be there beside it, oldest
    #: first; and what the last write that returned has left.
    synced: dict[int, int] = field(default_factory=dict)
    unsynced: dict[int, list[int]] = field(default_factory=dict)
    written: dict[int, int] = field(default_factory=dict)
    #: What cuts since the last metadata sync left.
    drawn: list[_Stored] = field(default_factory=list)
    #: By a sync's number: what had been written when it began.
    covered: dict[int, dict[int, int]] = field(default_factory=dict)

    def possible(self, block: int, *, lost_power: bool) -> set[int]:
        """The versions of which one is left."""
        later = self.unsynced.get(block, ())
        if lost_power:
            return {self.synced.get(block, 0), *later}
        written = self.written.get(block, 0)
        return {written, *(version for version in later if version > written)}


@dataclass(frozen=True, slots=True)
class _Plot:
    """What the nodes do when they meet after a cut: `blocks` are copied or compared."""

    cut: Cut
    source: str
    rule: str
    blocks: Bitmap

    def __str__(self) -> str:
        losers = " and ".join(sorted(self.cut)) or "no machine"
        return f"if {losers} lost power now: {self.rule}, {self.source} is the source"


class Judge:
    """Walks through a recording; raises `Violation` at the first step that a cut would betray."""

    def __init__(self, recording: Recording, seed: int = 1) -> None:
        self._recording = recording
        self._choice = random.Random(seed)
        self._asked: dict[int, Asked] = {}
        self._acknowledged: dict[int, int] = {}
        #: By a flush's cookie: what had been acknowledged when it was asked for.
        self._owed: dict[int, dict[int, int]] = {}
        self._disks = {node: self._open(node, image) for node, image in recording.metadata.items()}
        #: By who loses power: the versions of blocks that are promised all the same.
        self._promised: dict[Cut, dict[int, int]] = {
            frozenset(cut): {}
            for count in range(len(self._disks) + 1)
            for cut in itertools.combinations(self._disks, count)
        }
        self._plots: list[_Plot] = []

    def _open(self, node: str, image: bytes) -> _Disks:
        disk = PowerLossDisk(image)
        stored = self._load(disk)
        return _Disks(disk, stored, stored, Laws(node, stored.record, stored.maps))

    def _load(self, disk: PowerLossDisk) -> _Stored:
        try:
            loaded = Metadata.load(disk, self._recording.volume)
        except Refused as refused:
            raise Violation(
                Rule.METADATA, f"after a power cut: {refused.what} {refused.why}"
            ) from refused
        return _Stored(loaded.record, loaded.maps)

    def judge(self) -> None:
        """Judge every step."""
        steps: dict[type[Event], Callable[..., None]] = {
            Begun: self._begun,
            Written: self._written,
            SyncBegun: self._sync_begun,
            SyncEnded: self._sync_ended,
            MetaWritten: self._meta_written,
            MetaSynced: self._meta_synced,
            FrameSent: self._frame_sent,
            Asked: self._request,
            Replied: self._replied,
        }
        for event in self._recording.events:
            steps[type(event)](event)

    # The copies.

    def _begun(self, event: Begun) -> None:
        disks = self._disks[event.node]
        for block, version in event.blocks:
            if not disks.durable.maps.intents.any_in(block * BLOCK_BYTES, BLOCK_BYTES):
                raise Violation(
                    Rule.ORDER, f"{event.node}: block {block} is written without a durable intent"
                )
            disks.unsynced.setdefault(block, []).append(version)
        self._check([block for block, _ in event.blocks])

    def _written(self, event: Written) -> None:
        self._disks[event.node].written.update(event.blocks)

    def _sync_begun(self, event: SyncBegun) -> None:
        disks = self._disks[event.node]
        disks.covered[event.number] = dict(disks.written)

    def _sync_ended(self, event: SyncEnded) -> None:
        disks = self._disks[event.node]
        for block, version in disks.covered.pop(event.number).items():
            later = disks.unsynced.get(block, [])
            if version in later:
                disks.synced[block] = version
                del later[: later.index(version) + 1]

    # The metadata.

    def _meta_written(self, event: MetaWritten) -> None:
        disks = self._disks[event.node]
        disks.metadata.pwrite(event.offset, event.data)
        disks.cached = self._load(PowerLossDisk(disks.metadata.image))
        images = {bytes(left.image) for left in self._left_by_a_cut(disks.metadata)}
        drawn = [self._load(PowerLossDisk(image)) for image in images]
        disks.drawn += drawn
        for stored in drawn:
            self._check_lineage(event.node, disks.durable.record, stored.record)
        self._meet(event.node, drawn)

    def _left_by_a_cut(self, disk: PowerLossDisk) -> Iterator[PowerLossDisk]:
        """What may be left of the metadata: any sectors, the last write alone, all but one."""
        for _ in range(DRAWS):
            yield disk.cut_after(len(disk.log), self._choice)
        writes = [operation for operation in disk.log if isinstance(operation, Write)]
        for kept in ([writes[-1]], *(writes[:n] + writes[n + 1 :] for n in range(len(writes)))):
            left = PowerLossDisk(disk.durable)
            for write in kept:
                left.pwrite(write.offset, write.data)
            yield left

    def _meta_synced(self, event: MetaSynced) -> None:
        disks = self._disks[event.node]
        disks.metadata.sync()
        before = disks.durable.record
        disks.durable = disks.cached = self._load(
            disks.metadata.cut_after(len(disks.metadata.log), None)
        )
        record, maps = disks.durable.record, disks.durable.maps
        disks.laws.stored(record)
        # What is durable now needs no log.
        disks.metadata.start_recording()
        self._check_lineage(event.node, before, record)
        drawn, disks.drawn = disks.drawn, []
        for stored in drawn:
            if stored.record == record != before and not _holds(stored.maps, maps):
                raise Violation(
                    Rule.DIRTY, f"{event.node}: a power cut leaves a record without its maps"
                )
        self._meet(event.node, [])

    def _check_lineage(self, node: str, old: VolumeRecord, new: VolumeRecord) -> None:
        known = {entry.id for entry in new.lineage}
        if old.lineage and old.generation.id not in known:
            raise Violation(
                Rule.LINEAGE, f"{node}: a power cut takes generation {old.generation.id:x} away"
            )

    # What follows from it.

    def _meet(self, node: str, drawn: Iterable[_Stored]) -> None:
        """Ask the core what follows from each cut now; `drawn` is what it may leave of this node's
        metadata, beside what is durable."""
        self._plots = []
        for cut in self._promised:
            stored = {
                name: disks.durable if name in cut else disks.cached
                for name, disks in self._disks.items()
            }
            for left in (stored[node], *(drawn if node in cut else ())):
                self._plots.append(self._plot(cut, stored | {node: left}))
        self._check({block for disks in self._disks.values() for block in disks.unsynced})

    def _plot(self, cut: Cut, stored: dict[str, _Stored]) -> _Plot:
        ids = itertools.count(1 << 40)
        volumes = [
            Volume(
                self._recording.volume,
                node,
                left.record,
                copy_maps(left.maps),
                boot_id="after a cut" if node in cut else self._recording.boot_id,
                random_id=lambda: next(ids),
                now_s=0.0,
                wall_clock_s=0,
            )
            for node, left in stored.items()
        ]
        plot = Meeting(*volumes).plot()
        if plot is None:
            losers = " and ".join(sorted(cut)) or "no machine"
            raise Violation(Rule.KEPT, f"if {losers} lost power now, a person would be needed")
        return _Plot(cut, plot.source.node, plot.rule, plot.blocks)

    def _check(self, blocks: Iterable[int]) -> None:
        """Whatever cut comes now: these blocks become equal again, and hold what was promised."""
        for plot in self._plots:
            promised = self._promised[plot.cut]
            for block in blocks:
                left = {
                    node: disks.possible(block, lost_power=node in plot.cut)
                    for node, disks in self._disks.items()
                }
                if min(left[plot.source]) < promised.get(block, 0):
                    raise Violation(Rule.LEDGER, f"{plot}, and may lack block {block}")
                found = set().union(*left.values())
                if len(found) > 1 and not plot.blocks.is_set(block):
                    raise Violation(
                        Rule.DIRTY, f"{plot}: block {block} may hold any of {found}, in no map"
                    )

    # What leaves.

    def _frame_sent(self, event: FrameSent) -> None:
        laws = self._disks[event.node].laws
        laws.sent(SendJob(event.kind, event.seq, 0, 0, event.generation, 0, event.payload))

    def _request(self, event: Asked) -> None:
        self._asked[event.cookie] = event
        self._owed[event.cookie] = {} if event.blocks else dict(self._acknowledged)

    def _replied(self, event: Replied) -> None:
        asked, owed = self._asked.pop(event.cookie), self._owed.pop(event.cookie)
        self._acknowledged.update(asked.blocks)
        if asked.fua:
            owed.update(asked.blocks)
        primaries = [disks for disks in self._disks.values() if disks.durable.record.is_primary]
        if len(primaries) != 1:
            raise Violation(
                Rule.TWO_PRIMARIES,
                f"{asked} is answered; {len(primaries)} nodes are stored as primary",
            )
        record = primaries[0].durable.record
        marked = record.generation.answered or not asked.blocks
        if record.generation.primary != record.node_id or not marked:
            raise Violation(
                Rule.ORDER, f"{asked} is answered under a generation that does not say so"
            )
        holders = {
            node: disks
            for node, disks in self._disks.items()
            if disks.durable.record.node_id in record.generation.members
        }
        for node, disks in holders.items():
            for block, version in asked.blocks:
                if disks.written.get(block, 0) < version:
                    raise Violation(Rule.LEDGER, f"{asked} is answered and {node} does not have it")
            for block, version in owed.items():
                if disks.synced.get(block, 0) < version:
                    raise Violation(
                        Rule.LEDGER, f"{asked} is answered; {node} may lose block {block}"
                    )
        for cut, promised in self._promised.items():
            kept = asked.blocks if holders.keys() - cut else ()
            for block, version in (*owed.items(), *kept):
                promised[block] = max(version, promised.get(block, 0))
        self._check([block for block, _ in (*asked.blocks, *owed.items())])


def _holds(found: Bitmaps, promised: Bitmaps) -> bool:
    """Whether every bit of the promised dirty and remaining maps is in those that were found."""
    pairs = [(found.remaining, promised.remaining)]
    pairs += [(found.dirty[peer], promised.dirty[peer]) for peer in promised.dirty]
    return all(ours.copy().merge(theirs) == 0 for ours, theirs in pairs)
