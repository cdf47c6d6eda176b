"""No dirty bit is lost: what differs between the copies is what their next meeting would look at.

At random moments, at changes of state, when a write is answered while a member is not settled, and
whenever the nodes are apart, it is asked: if both processes died now (or one or both machines lost
power), restarted and met, which blocks would be compared or copied, and which copy would win? Every
block that differs must be among them, and the winner must hold what was promised. The answer comes
from the core itself (`meeting.py`); nothing of the world is changed.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from repl.core.handshake.decision import SOURCE_ACTIONS, TARGET_ACTIONS, Action, decide
from repl.core.handshake.hello import Hello
from repl.core.model.bitmap import Bitmap
from repl.core.model.lineage import Origin
from repl.core.model.states import Phase
from repl.core.volume import Volume
from repl.core.wire import PeerError
from repl.disk.replica.metadata.commit import Metadata
from repl.messages.errors import ReplError
from tests.sim.disk import SECTOR_BYTES, Loss
from tests.sim.disk_work import judge_backing
from tests.sim.meeting import Meeting
from tests.sim.node import TEAR, VOLUME, Node
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.world import World

#: Mean virtual time between two questions, for a volume of this size; rarer for larger ones.
INTERVAL_S = 1.5
INTERVAL_SIZE_BYTES = 4 << 20
#: A long seed asks so much more rarely while nothing is under way.
IDLE_FACTOR = 6
#: How often a change of state is a reason to ask.
AT_CHANGES = 0.06
#: The same for a step of a commit that stores a record.
AT_RECORDS = 0.05
#: Each answer is a reason while a member is brought up, and so long afterwards (virtual time).
AFTER_S = 0.05
_BROUGHT_UP = frozenset({Phase.SOURCE, Phase.JOINING})
#: Which machines lose power, as opposed to only their processes.
_CUTS: tuple[frozenset[str], ...] = (
    frozenset(),
    frozenset({"alpha"}),
    frozenset({"beta"}),
    frozenset({"alpha", "beta"}),
)
_COMPARED_BYTES = 64 << 10


@dataclass(slots=True)
class Side:
    """One node as it would be, or is, when it meets the other."""

    node: Node
    volume: Volume
    #: Sectors that would hold something else than the disk shows now.
    lost: dict[int, bytes] = field(default_factory=dict)

    @property
    def hello(self) -> Hello:
        return self.volume.parts.sessions[self.node.peer]._build_hello()

    def hello_to(self, other: Side, **changes: bool) -> Hello:
        return replace(self.volume.parts.sessions[other.node.name]._build_hello(), **changes)

    def read(self, offset: int, length: int) -> bytearray:
        return _read(self.node, self.lost, offset, length)

    def sector(self, place: int) -> bytes | bytearray:
        return self.lost.get(place) or self.node.data.image[place : place + SECTOR_BYTES]


def _read(node: Node, lost: dict[int, bytes], offset: int, length: int) -> bytearray:
    found = node.data.image[offset : offset + length]
    for place in range(offset, offset + length, SECTOR_BYTES):
        sector = lost.get(place)
        if sector is not None:
            found[place - offset : place - offset + SECTOR_BYTES] = sector
    return found


class Cover:
    """Asks the question for one world."""

    def __init__(self, world: World, *, is_sparing: bool = False) -> None:
        self._world = world
        self._is_sparing = is_sparing
        self._choice = world.dice.world
        self._ids = random.Random(1)
        # A stream of its own: how often is asked changes nothing of what happens.
        self._answers = random.Random(2)
        self._brought_up_s = -1.0
        self.asked = 0

    def start(self) -> None:
        """Ask from now on, at random moments and at changes of state."""
        self._later()
        self._world.on_change.append(lambda: self._perhaps(AT_CHANGES))
        self._world.on_record.append(lambda: self._perhaps(AT_RECORDS))
        self._world.on_answer.append(self._answered)

    def _later(self) -> None:
        scale = max(1.0, self._world.geometry.size_bytes / INTERVAL_SIZE_BYTES)
        scale *= 1 if self._world.in_motion or not self._is_sparing else IDLE_FACTOR
        delay_s = INTERVAL_S * scale * 2 * self._choice.random()
        self._world.clock.after(delay_s, self._again)

    def _again(self) -> None:
        self._later()
        self.ask()

    def _perhaps(self, often: float) -> None:
        if self._choice.random() < often:
            self._world.clock.after(0.0, self.ask)

    def _answered(self, node: Node) -> None:
        """What a member that is not settled holds may not count, so this answer may rest on one."""
        session, now_s = node.core.state.peers[node.peer], self._world.clock.now_s
        if session.is_member and session.phase in _BROUGHT_UP:
            self._brought_up_s = now_s
        elif now_s - self._brought_up_s > AFTER_S:
            return
        # Answers of one instant are asked about one by one, since each question draws anew who
        # loses power, and what: to ask once would find less, and spare one per cent of the time.
        self._world.clock.after(0.0, lambda: self.ask(self._answers))

    def ask(self, choice: random.Random | None = None) -> None:
        """If both died now: does the next meeting make them one?"""
        if any(node.is_tampered for node in self._world.nodes.values()):
            return  # only the other node's memory may know what that backing lacks
        if self._is_swapping():
            return
        self.asked += 1
        choice = choice or self._choice
        names = dict(zip(("alpha", "beta"), self._world.nodes, strict=True))
        cut = frozenset(names[place] for place in choice.choice(_CUTS))
        alpha, beta = (
            self.restarted(node, node.name in cut, choice) for node in self._world.nodes.values()
        )
        if not _are_a_pair(alpha, beta):
            return
        when = f"if {' and '.join(sorted(cut)) or 'no machine'} lost power now"
        try:
            plot = Meeting(alpha.volume, beta.volume).plot()
        except PeerError as error:
            raise Violation(Rule.PROTOCOL, f"{when}: {error}") from error
        if plot is None:
            return
        source, target = (alpha, beta) if plot.source is alpha.volume else (beta, alpha)
        when = f"{when}: {plot.rule}"
        self.check_blocks(plot.blocks, source, target, when)
        self._check_winner(source, target, when, cut)

    def check_apart(self) -> None:
        """The nodes are apart: would the next meeting, as they are, make them one?"""
        if self._is_swapping():
            return
        alpha, beta = (self._present(node) for node in self._world.nodes.values())
        if alpha is None or beta is None or not _are_a_pair(alpha, beta):
            return
        sizes = [(each.volume.size_bytes, each.volume.record.size_bytes) for each in (alpha, beta)]
        if len({*sizes[0], *sizes[1]}) > 1:
            return  # one grows first, which only `ask` can follow
        decision = decide(alpha.hello, beta.hello)
        if decision.action in SOURCE_ACTIONS:
            source, target = alpha, beta
        elif decision.action in TARGET_ACTIONS:
            source, target = beta, alpha
        else:
            return
        when = f"apart: {decision.rule}"
        if decision.action not in (Action.FULL_SOURCE, Action.FULL_TARGET):
            maps = target.volume.maps
            blocks = maps.remaining.copy()
            blocks.merge(maps.dirty[source.node.name])
            blocks.merge(source.volume.maps.dirty[target.node.name])
            # An eager primary that has crashed keeps its intents there, and may be the source.
            blocks.merge(source.volume.maps.remaining)
            for side in (source, target):
                if not (source.hello.is_exact or target.hello.is_exact):
                    side.volume.state.intents.mark_suspects_in(blocks)
                for write in side.volume.parts.writes._applying.values():
                    # It waits for room here, and will be carried out or become a suspect.
                    blocks.mark(write.offset, write.length)
                for offset, length in side.node.journaled():
                    # The core marks it before anything else, and so before the meeting.
                    blocks.mark(offset, length)
            self.check_blocks(blocks, source, target, when)
        self._check_winner(source, target, when, frozenset())

    def _is_swapping(self) -> bool:
        """Whether it depends on the newcomer which two nodes would meet."""
        node = None if self._world.mover is None else self._world.mover.staying
        if node is None:
            return False
        records = [node.laws.record, node.core.record] if node.running else [node.stored_facts()]
        return any(record.move_generation for record in records)

    # The two sides.

    def _present(self, node: Node) -> Side | None:
        """The node as it is: running without contact, or down."""
        if not node.running:
            return self.restarted(node, False, self._choice)
        phase = node.core.state.peers[node.peer].phase
        if phase is not Phase.DOWN or node.core.failed or node.core.state.is_changing_generation:
            return None
        return Side(node, node.core)

    def restarted(self, node: Node, loses_power: bool, choice: random.Random) -> Side:
        """The node as it would be after a crash and a restart now."""
        meta, lost = node.meta.copy(), {}
        if loses_power:
            for place, sector in node.meta.losses(Loss.SOME, choice, tear=TEAR):
                meta.image[place : place + SECTOR_BYTES] = sector
            lost = dict(node.data.losses(Loss.SOME, choice))
        try:
            loaded = Metadata.load(meta, VOLUME)
        except ReplError as error:
            text = f"{node.name}, if it crashed now: {error.lines()}"
            raise Violation(Rule.METADATA, text) from error
        boot = node.boot_number + loses_power
        trust = judge_backing(node, loaded, lambda at, length: _read(node, lost, at, length))
        volume = node.open(loaded, boot, lambda: self._ids.getrandbits(62) + 1, trust)
        return Side(node, volume, lost)

    # What must be so.

    def check_blocks(self, blocks: Bitmap, source: Side, target: Side, when: str) -> None:
        """Raise a `Violation` if a block differs that `blocks` lacks."""
        shift, size_bytes = blocks.block_shift, blocks.size_bytes
        for block in self._differing(source, target, shift):
            if not blocks.is_set(block):
                start = block << shift
                length = min(1 << shift, size_bytes - start)
                if source.read(start, length) != target.read(start, length):
                    raise Violation(
                        Rule.DIRTY,
                        f"{when}: byte {start} differs between {source.node.name} (source) and "
                        f"{target.node.name}, and no map says so",
                    )

    def _differing(self, one: Side, other: Side, shift: int) -> Iterable[int]:
        """Blocks that differ on the disks, or may by what would be lost."""
        mine, theirs = one.node.data.image, other.node.data.image
        found = {place >> shift for place in (*one.lost, *other.lost)}
        if mine != theirs:
            for start in range(0, len(mine), _COMPARED_BYTES):
                end = min(start + _COMPARED_BYTES, len(mine))
                if mine[start:end] != theirs[start:end]:
                    found.update(
                        place >> shift
                        for place in range(start, end, 4096)
                        if mine[place : place + 4096] != theirs[place : place + 4096]
                    )
        return sorted(found)

    def _check_winner(self, source: Side, target: Side, when: str, cut: frozenset[str]) -> None:
        """What the source holds is what both will hold: it must have what was promised."""
        line = source.node.ledger
        if target.node.ledger is not line or _begins_a_line(source):
            return
        if source.volume.state.is_provisional and not self._world.is_newest(source.node):
            return  # the former member has taken over, and neither of these two will serve
        spared = [name for name in self._world.nodes if name not in cut]
        unknown = _hides_a_failure(source.node) and target.volume.record.crashed
        durable = unknown or not line.kept_by(spared)
        line.check_written(source.sector, f"{when}: {source.node.name} would win", durable=durable)


def _are_a_pair(one: Side, other: Side) -> bool:
    """Whether each has the other as its peer. With three replicas that need not be so."""
    peers = (one.volume.peer_names, other.volume.peer_names)
    is_mutual = peers == ((other.node.name,), (one.node.name,))
    return is_mutual and not (one.volume.record.is_follower or other.volume.record.is_follower)


def _hides_a_failure(node: Node) -> bool:
    """Whether a sync failed there, and the process died, or would now, before that was stored."""
    if node.running and node.core.failed and not node.laws.record.inconsistent:
        return True
    return node.hidden_failure


def _begins_a_line(side: Side) -> bool:
    """Whether a word that gives up data is stored there, and nobody has heard of that yet."""
    node, entries = side.node, side.volume.record.lineage
    if node.request is None or not entries or entries[0].primary != node.node_id:
        return False
    stored = entries[0].origin in (Origin.DATA_LOST, Origin.PEER_DEAD)
    wrong = node.request.lose_data or not node.vouched_truly
    return stored and wrong and entries[0].id != node.laws.record.generation.id
