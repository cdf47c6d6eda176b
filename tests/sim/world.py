"""Two nodes, one link, one clock, one ledger: a whole simulated installation and its checkers.

Everything random comes from generators made of one seed, and nothing depends on the order of a set,
so that a seed replays exactly.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial

from repl.core import actions, queries
from repl.core.membership.full_resync import FullResyncMethod
from repl.core.membership.permits import AskOperator, Manual, Provider
from repl.core.membership.promotion import PromoteRequest
from repl.core.model import lineage
from repl.core.model.lineage import Origin
from repl.core.model.outbox import ApplyJob
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase
from repl.core.model.timeouts import Timeouts
from repl.core.model.verdict import Verdict
from repl.core.model.verify_jobs import VerifyJob
from repl.messages.wording import reasons
from tests.sim.arbiter import Register
from tests.sim.cells import Coverage, Event
from tests.sim.clock import Clock
from tests.sim.dice import Dice
from tests.sim.disk import Loss, Operation
from tests.sim.exactness import Exactness
from tests.sim.fencing import Fencing
from tests.sim.forwarding.history import History
from tests.sim.forwarding.link import Dialer
from tests.sim.geometry import Geometry
from tests.sim.ledger import WRITES, Ledger, Op
from tests.sim.lines import Lines
from tests.sim.mover import Mover
from tests.sim.network import Link, Network, Socket
from tests.sim.node import Node
from tests.sim.pacemaker import Pacemaker
from tests.sim.snapshots.checker import Checker as SnapshotChecker
from tests.sim.three.trio import Trio
from tests.sim.violation import Rule, Violation

NODE_IDS = {"alpha": 11, "beta": 22}
THIRD_ID = 17
DIAL_INTERVAL_S = 0.15


class World:
    """The installation. `alpha` dials `beta`, as the lower name does."""

    def __init__(
        self,
        seed: int,
        geometry: Geometry | None = None,
        *,
        link: Link | None = None,
        timeouts: Timeouts | None = None,
        verbose: bool = False,
        swap_ids: bool = False,
        alone_asks: bool = False,
        moves: bool = False,
        three: bool = False,
        is_paced: bool = False,
        is_limited: bool = False,
    ) -> None:
        self.is_paced = is_paced
        self.is_limited = is_limited
        #: The requests that have passed an I/O limit.
        self.limited_requests = 0
        self.names = (*NODE_IDS, "gamma") if moves or three else tuple(NODE_IDS)
        #: Set in a seed with a third node.
        self.mover: Mover | None = None
        #: Set in a seed with three replicas.
        self.trio: Trio | None = None
        self.seed = seed
        self.dice = Dice(seed)
        self.geometry = geometry or Geometry()
        self.timeouts = timeouts or Timeouts()
        self.verbose = verbose
        self.clock = Clock()
        self.network = Network(self.clock, self.dice.link, link or Link())
        self.ledger = Ledger(self.geometry.size_bytes, frozenset(self.names))
        self.lines = Lines(self, self.ledger)
        self.register = Register(self, self.dice.arbiter)
        self.pacemaker = Pacemaker(self, self.dice.arbiter)
        self.fencing = Fencing(self)
        self.exactness = Exactness(self)
        self.history = History()
        #: Set in a seed with snapshots.
        self.snapshots: SnapshotChecker
        #: Set once a node has `export = "any"`.
        self.dialer: Dialer | None = None
        #: False while only the gateways can connect.
        self.may_replicate = True
        #: An operator has paused failover at some time.
        self.was_paused = False
        #: `alone = "ask"` on both nodes, and the generations (by node) that an operator let go on.
        self.alone_asks = alone_asks
        self.continued: set[tuple[str, int]] = set()
        #: Nodes that an operator promised not to promote before the two have met.
        self._sworn: set[str] = set()
        self.log: list[str] = []
        self.coverage = Coverage()
        self.resync_bytes = 0
        self.answered_ops = 0
        #: How often the lanes have done each thing.
        self.lane_counts: Counter[str] = Counter()
        #: Whatever was done to the world from outside, and how much of it to a world in motion.
        self.faults = 0
        self.live_faults = 0
        #: Called after each change of a node's role or phase: aimed faults wait for one.
        self.on_seen: list[Callable[[Node], None]] = []
        #: The same, for whoever does not care which node it was.
        self.on_change: list[Callable[[], None]] = []
        #: The nodes may be given the action `Mark`.
        self.allows_marks = False
        #: Called after each step of a commit that stores a record.
        self.on_record: list[Callable[[], None]] = []
        #: Called after each frame from a peer and each commit, with the node and a description.
        self.on_step: list[Callable[[Node, str], None]] = []
        #: Called with the node that has just acknowledged a request.
        self.on_answer: list[Callable[[Node], None]] = []
        #: Called with the node whose gateway has just received a message, and the message.
        self.on_message: list[Callable[[Node, object], None]] = []
        #: Called with a node whose process is about to take its first turn.
        self.on_start: list[Callable[[Node], None]] = []
        #: Called with a node, and the frames that it is about to apply.
        self.on_apply: list[Callable[[Node, list[ApplyJob]], None]] = [self.exactness.check]
        #: Carries out a node's `Outbox.verify`. Seeds that verify replace it.
        self.on_verify_jobs: Callable[[Node, list[VerifyJob]], None] = _fail_the_disk
        #: A node was frozen, and nothing comes between it and its peer until they have met again.
        self.sheltered = False
        #: Why a person may be needed; empty while the system must get well by itself.
        self.excuses: list[str] = []
        self._version = 0
        self._slow: dict[str, float] = {}
        ids = dict(NODE_IDS)
        if swap_ids:
            ids = {"alpha": ids["beta"], "beta": ids["alpha"]}
        self._names = {number: name for name, number in ids.items()}
        #: All nodes, by name.
        self.every = {
            "alpha": Node(self, "alpha", "beta", ids["alpha"]),
            "beta": Node(self, "beta", "alpha", ids["beta"]),
        }
        if moves:
            self.every["gamma"] = Node(self, "gamma", "alpha", 0)
            self.mover = Mover(self)
        if three:
            self.every["gamma"] = Node(self, "gamma", "alpha", THIRD_ID)
            self._names[THIRD_ID] = "gamma"
            self.trio = Trio(self)
        self.clock.after(DIAL_INTERVAL_S, self._dial)

    # The pair. After a move, `alpha` or `beta` is the node that has taken that place.

    @property
    def nodes(self) -> dict[str, Node]:
        roles = self.mover or self.trio
        return self.every if roles is None else {node.name: node for node in roles.pair}

    @property
    def replicas(self) -> dict[str, Node]:
        """The pair, or all three nodes of a volume with three replicas."""
        return self.nodes if self.trio is None else self.every

    @property
    def alpha(self) -> Node:
        roles = self.mover or self.trio
        return self.every["alpha"] if roles is None else roles.pair[0]

    @property
    def beta(self) -> Node:
        roles = self.mover or self.trio
        return self.every["beta"] if roles is None else roles.pair[1]

    def at(self, place: object) -> Node:
        """Return the node in the place that a plan calls "alpha" or "beta"."""
        return self.beta if place == "beta" else self.alpha

    def is_spare(self, node: Node) -> bool:
        if self.trio is not None:
            return node is self.trio.third
        return self.mover is not None and node is self.mover.spare

    # Small services.

    def random_id(self) -> int:
        return self.dice.ids.getrandbits(62) + 1

    def provider(self) -> Provider:
        """Who gives leave to go on alone, for a process that starts."""
        return AskOperator() if self.alone_asks else Manual()

    def next_version(self) -> int:
        self._version += 1
        return self._version

    def disk_delay_s(self, node: Node) -> float:
        return (0.0002 + self.dice.disks.random() * 0.002) * self.slowness(node)

    def slowness(self, node: Node) -> float:
        return self._slow.get(node.name, 1.0)

    def set_slow(self, node: Node, factor: float) -> None:
        self._slow[node.name] = factor

    def names_of(self, members: Iterable[int]) -> set[str]:
        return {self._names[member] for member in members}

    def say(self, who: str, text: str) -> None:
        self.log.append(f"{self.clock.now_s:10.4f} {who:6} {text}")

    def other(self, node: Node) -> Node:
        return self.every[node.peer]

    @property
    def acked_writes(self) -> int:
        return sum(line.acked_writes for line in self.lines.all)

    @property
    def acked_flushes(self) -> int:
        return sum(line.acked_flushes for line in self.lines.all)

    # Contact.

    def export_any(self, *nodes: Node) -> None:
        """Configure `export = "any"` for the next process of these nodes."""
        self.dialer = self.dialer or Dialer(self)
        for node in nodes:
            node.exports_any = True

    def _dial(self) -> None:
        self.clock.after(DIAL_INTERVAL_S * (0.5 + self.dice.world.random()), self._dial)
        if self.network.cut or self.network.stalled or not self.may_replicate:
            return
        if self.trio is not None:
            for first, second in self.trio.wanted_links():
                self._connect(first, second)
            return
        self._connect(self.alpha, self.beta)
        staying = None if self.mover is None else self.mover.staying
        if staying is not None and staying.running:
            # A connection may also arrive just after the core has ceased to want it.
            is_wanted = self.mover.spare.name in staying.core.query(queries.wanted_peers)
            if is_wanted or self.dice.world.random() < 0.02:
                self._connect(staying, self.mover.spare)

    def _connect(self, first: Node, second: Node) -> None:
        ready = first.running and second.running and not first.stopping and not second.stopping
        ready = ready and not (first.backlog.frozen or second.backlog.frozen)
        ready = ready and self.network.isolated.isdisjoint((first.name, second.name))
        if ready and not first.port_to(second.name).connected:
            ours, theirs = self.network.connect(first.name, second.name)
            # The dialler's side is up at once; the other accepts a little later.
            first.attach(ours, second.name)
            accept = partial(self._accept, second, theirs, first.name)
            self.clock.after(self.network.link.delay_s, accept)

    def _accept(self, node: Node, end: Socket, sender: str) -> None:
        if node.backlog.frozen:
            node.backlog.unless_frozen(lambda: self._accept(node, end, sender))
        elif node.running and not node.stopping and sender in node.linked_names:
            node.attach(end, sender)
        else:
            end.close()

    # Faults.

    def fault(self, who: str, text: str) -> None:
        """Something is done to the world."""
        self.faults += 1
        if self.in_motion:
            self.live_faults += 1
        self.say(who, text)

    @property
    def in_motion(self) -> bool:
        """Whether any node is in the middle of something: a request, a handshake, a copy, a change
        of generation or of role."""
        for node in self.nodes.values():
            if not node.running:
                continue
            volume = node.core
            phase = volume.state.peers[node.peer].phase
            if (
                node.client_port.in_flight
                or volume.state.is_changing_generation
                or volume.state.is_changing_role
                or phase not in (Phase.DOWN, Phase.ESTABLISHED, *_ENDED)
            ):
                return True
        return False

    def power_loss(self, *nodes: Node) -> None:
        choice = self.dice.disks
        for node in nodes:
            loss = choice.choice((Loss.ALL, Loss.SOME, Loss.SOME, Loss.NONE))
            self.say(node.name, f"loses power ({loss.value}: {node.data.unsynced_sectors} sectors)")
            node.lose_power(loss, choice)
            record = node.stored_facts()
            counted_on = record.lineage and self.other(node).node_id in record.generation.members
            counted_on = counted_on or record.move_generation or self.is_spare(node)
            if record.lineage and not (record.clean or record.alone or counted_on):
                self.excuse("it may lack what only the former disk of its peer has")

    def cache_lost(self, node: Node) -> None:
        """What was only in this node's cache may be gone."""
        for line in self.lines.all:
            line.power_lost(node.name)

    def copy_lost(self, node: Node) -> None:
        """What this node holds, its stable storage included, is worth nothing any more."""
        for line in self.lines.all:
            line.copy_lost(node.name)

    def replace_disk(self, node: Node, *, blank: bool, former: VolumeRecord | None = None) -> None:
        """`volume adopt --discard`: fresh metadata with another node id, on a new disk or, unless
        `blank`, on the old one as it is. The snapshots of a `former` record stay."""
        assert not node.running
        if self.mover is not None and node is self.mover.staying:
            self.mover.end()  # its new record would not know the outcome
        other = self.other(node)
        one_line = other.ledger is node.ledger and node.name not in other.ledger.behind
        if one_line and not self.complete(other):
            # What only this copy had is given up by name: the other one is the truth now.
            other.data.sync()
            is_discarded_too = other.name in self.lines.discarded and other.stored_facts().fresh
            self.lines.fork(other, lacks=False, reason="an operator discarded the better copy")
            if is_discarded_too:
                self.lines.discarded.add(other.name)
        if self.trio is not None:
            self.trio.keep_volume_id(node)
        self.new_identity(node, loses_snapshots=former is None)
        if blank:
            node.data.wipe()
            node.data.write(4096, bytes([170]) * 8192)
            node.data.sync()
        node.make_metadata(known_zeroes=False, former=former)
        self.lines.discarded.add(node.name)
        self.copy_lost(node)

    def new_identity(self, node: Node, *, loses_snapshots: bool = True) -> None:
        node.node_id = 1000 + self.next_version()
        if node.snapshots is not None and loses_snapshots:
            self.snapshots.on_loss(node)
        self._names[node.node_id] = node.name

    def process_ended(self, node: Node) -> None:
        self.say(node.name, "process ended")

    def copy_failed(self, node: Node) -> None:
        """The copy of this node can be trusted no more."""
        self.copy_lost(node)
        if not self.complete(self.other(node)):
            self.excuse("the only complete copy failed")
        elif node.core.record.alone:
            self.excuse("the copy with the newest generation failed")

    def excuse(self, reason: str) -> None:
        """From now on a person may be needed."""
        if reason not in self.excuses:
            self.say("world", f"a person may be needed: {reason}")
            self.excuses.append(reason)

    def complete(self, node: Node) -> bool:
        """Whether this node's copy has all that was acknowledged in its line, and says so."""
        source = self.other(node)
        if source.running and source.phase_towards(node) in _MADE_EQUAL:
            # It is inconsistent meanwhile, or will be when what is under way to it arrives.
            return False
        record = node.laws.record if node.running else node.stored_facts()
        failed = node.running and bool(node.core.failed)
        whole = bool(record.lineage) and not record.inconsistent and not failed
        # One that has just started knows it before it has stored it.
        cache_lost = record.cache_lost or (node.running and node.core.record.cache_lost)
        if record.outdated or (cache_lost and not record.alone):
            return False
        return whole and node.name not in node.ledger.behind

    # Judging.

    def peer_error(self, node: Node, text: str) -> None:
        raise Violation(
            Rule.PROTOCOL, f"{node.name}: the protocol broke between honest peers: {text}"
        )

    def seen(self, node: Node) -> None:
        """A node's role or phase changed."""
        if self.is_spare(node):
            return
        if self.established():
            self.exactness.on_in_sync()
        for listener in list(self.on_seen):
            listener(node)
        for look in self.on_change:
            look()

    # covers: drbd/two-primaries-reject
    def check_serves(self, node: Node, op: Op) -> None:
        """The node replies to a request, or performs a read: it must have the right to."""
        if node.laws.record.generation.rollback_to and op.owner is not node.snapshots:
            raise Violation(Rule.ROLLBACK, f"{node.name} serves {op} during a rollback")
        if node.laws.record.generation.standby and op.owner is not node.snapshots:
            raise Violation(Rule.ROLLBACK, f"{node.name} serves {op} from a standby")
        self.check_lone_primary(node, op)
        if self.mover is not None:
            self.mover.check_serves(node, op)
        if self.trio is not None:
            self.trio.check_serves(node, op)
        if node.policy.arbiter_id:
            self.fencing.check_alone(node)
        else:
            self.check_permitted(node)

    def check_lone_primary(self, node: Node, op: Op | None = None) -> None:
        """Nobody else is primary of this line of copies."""
        other = self.other(node)
        if other.ledger is not node.ledger or other.volume is None:
            return  # an operator's doing
        if other.backlog.frozen or other.volume.is_revalidating:
            # It was stopped, and answers nobody before it has met this node again.
            return
        if other.volume.is_primary and node.policy.arbiter_id and other.policy.arbiter_id:
            self.fencing.check_beside_primary(node, op)
        elif other.volume.is_primary:
            text = f"{node.name} answers while {other.name} is primary too"
            raise Violation(Rule.TWO_PRIMARIES, text)

    def is_newest(self, node: Node) -> bool:
        """Whether no replica has acknowledged a write under a generation that this one lacks."""
        known = {entry.id for entry in node.stored_facts().lineage}
        others = (each.stored_facts().lineage for each in self.every.values() if each.started)
        theirs = {entry.id for entries in others for entry in entries}
        return self.lines.answered_under.isdisjoint(theirs - known)

    def superseded(self, node: Node) -> bool:
        """Whether the other node went on from this one's copy while it stood still: it answers
        nobody before they have met, and what it was storing then counts for nothing."""
        if self.trio is not None and (
            self.trio.is_left_behind(node) or self.trio.is_replaced(node)
        ):
            return True
        if node.core.state.is_provisional and not self.is_newest(node):
            return True
        other = self.other(node)
        is_revalidating = node.core.is_revalidating
        if not (is_revalidating or node.policy.arbiter_id) or other.ledger is not node.ledger:
            return False
        theirs = other.stored_facts()
        if not theirs.alone:
            return False
        # With an engine, the other node also takes over from one that runs, but is cut off.
        is_unknown = theirs.generation.id not in {entry.id for entry in node.laws.record.lineage}
        return is_revalidating or (is_unknown and theirs.generation.answered)

    def only_continues(self, node: Node) -> bool:
        """Whether the node's gateway began its generation, and clients were answered meanwhile."""
        return node.gateway_port is not None and _only_continues(node.laws.record.lineage)

    def check_permitted(self, node: Node) -> None:
        """Where leave must be asked for, nobody is answered alone without an operator's word, or
        the peer's own."""
        entries = node.laws.record.lineage
        while node.gateway_port is not None and _only_continues(entries):
            if (node.name, entries[1].id) in self.continued:
                return
            entries = entries[1:]
        if not self.alone_asks or entries[0].origin is not Origin.ALONE or len(entries) < 2:
            return
        if (node.name, entries[1].id) in self.continued:
            return
        permit = entries[0].permit
        unasked = reasons.reason("no-answer-needed", peer=node.peer).why
        if not permit.startswith(node.linked_names) or unasked in permit:
            text = f"{node.name} answers alone: {entries[0].permit!r}"
            raise Violation(Rule.PERMIT, text)

    def became_primary(self, node: Node) -> None:
        """The node serves from now on: what it holds is what was promised."""
        self.say(node.name, "is primary")
        self.fencing.on_primary(node)
        if self.mover is not None:
            self.mover.on_primary(node)
        if self.trio is not None:
            self.trio.on_primary(node)
        if len(node.core.record.lineage) > 1:
            # Whoever promotes a node that is alone already has said that it may go on so.
            self.continued.add((node.name, node.core.record.lineage[1].id))
        if node.core.record.inconsistent:
            text = f"{node.name} became primary with an inconsistent copy"
            raise Violation(Rule.INCONSISTENT, text)
        self.check_lone_primary(node)
        if node.hidden_failure:
            # A sync failed there, and the process died before that was stored: who vouches for the
            # other one's death cannot know that only that one has it all.
            self.cache_lost(self.other(node))
        node.ledger.check(node.data.image, f"{node.name} as new primary")

    def check_answer(self, node: Node, op: Op, members: tuple[int, ...], made: list[Op]) -> None:
        """What was just acknowledged is where the promise says, and `made` is on stable storage."""
        line = op.ledger
        assert line is not None
        for holder in self.every.values():
            if holder.node_id not in members or holder.ledger is not line:
                continue
            what = f"{op} is acknowledged by {node.name}; {holder.name}"
            if op.kind in WRITES and holder.name in op.holders:
                found = holder.data.image[op.offset : op.offset + op.length]
                if found != op.payload:
                    line.check(found, what, op.offset)
            # A member's disk may have been swapped while its answer was on the way.
            for flushed in () if holder.is_tampered and holder is not node else made:
                found = holder.data.durable(flushed.offset, flushed.length)
                line.check(found, f"{what} on stable storage", flushed.offset, durable=True)
            if op.kind in WRITES and self._gives_way(holder, node):
                found = node.data.durable(op.offset, op.length)
                line.check_lasts(op, found, f"{what} gives way; stable storage there")
        if self.trio is not None:
            self.trio.check_follower(node, op, made)
        for listener in self.on_answer:
            listener(node)

    @staticmethod
    def _gives_way(holder: Node, node: Node) -> bool:
        """Whether a member's copy would be overwritten by this node's, or be nowhere, if this one
        lost power now; and this node knew when the turn of its answer began."""
        session = node.core.state.peers[node.peer]
        if holder is node or Phase.ESTABLISHED in (session.phase, node.phase_before):
            return False
        record = holder.laws.record if holder.running else holder.stored_facts()
        if record.inconsistent:
            return True
        hello = session.their_hello
        if session.phase is not Phase.DOWN and hello is not None:
            # What has happened to it since it was met will be known when it is met again.
            return hello.cache_lost
        return record.cache_lost or (holder.without_cache and not holder.running)

    def check_durable(self, *nodes: Node) -> None:
        """What must survive every loss of power is on stable storage on these nodes."""
        for node in nodes:
            if node.stored_facts().fresh:
                continue  # its disk was replaced a moment ago, which the other one has yet to hear
            what = f"{node.name} on stable storage"
            node.ledger.check_written(node.data.durable_sector, what, durable=True)

    def overwritten(self, node: Node) -> None:
        """From now on this node's copy is made like the other's: it must be allowed to vanish."""
        source = self.other(node)
        if source.running and source.phase_towards(node) not in _MADE_EQUAL:
            return  # it has let go of this node meanwhile: nothing will be copied
        if source.hidden_failure and node.laws.record.crashed:
            # Both processes died, and one sync failed unseen: nobody can know which copy is better.
            self.cache_lost(node)
        self.lines.overwritten(node)

    def may_vouch(self, node: Node) -> bool:
        """Whether an operator can say with truth that the other node is stopped and acknowledged
        nothing after contact was lost."""
        other = self.other(node)
        if not node.running or other.ledger is not node.ledger or not self._stands_still(node):
            return False
        if self.mover is not None and not self.mover.may_vouch(node):
            return False
        if self.trio is not None and not self.trio.may_vouch(node):
            return False
        mine, theirs = node.stored_facts(), other.stored_facts()
        if not mine.lineage or not theirs.lineage:
            return not theirs.lineage
        ancestor = lineage.common_ancestor(mine.lineage, theirs.lineage)
        if ancestor is None or ancestor.id != mine.lineage[0].id:
            return False
        # The truth as the clients know it, not as the core marked it.
        return node.name not in node.ledger.behind

    def _stands_still(self, node: Node) -> bool:
        """Whether the other node is down, or frozen where it will do nothing but wait for this
        one, which it can reach."""
        other = self.other(node)
        if not other.running or not other.backlog.frozen:
            return not other.running
        # Alone it waits as long as nobody was answered; the mark of that may be on its way.
        waits = other.core.is_primary and not self.lines.answered_alone(other)
        waits = waits and not self.fencing.has_grant(other)
        # If this disk fails before they have met, the other one finds nobody, and goes on.
        fails = node.data.failing or node.meta.failing
        return (
            self.sheltered
            and waits
            and not fails
            and node.core.state.peers[other.name].phase is Phase.DOWN
            and not other.core.state.is_changing_role
        )

    def primary(self) -> Node | None:
        """A node that serves, if any."""
        for node in self.nodes.values():
            if node.running and node.volume is not None and node.volume.is_primary:
                return node
        return None

    def established(self) -> bool:
        """Whether both copies are in sync, by both sides' word."""
        for node in self.nodes.values():
            if not node.running or node.volume is None:
                return False
            if node.volume.state.peers[node.peer].phase is not Phase.ESTABLISHED:
                return False
        return True

    # covers: drbd/resync-after-primary-crash field/dirty-map-emptied field/asymmetric-handshake
    def check_equal(self) -> None:
        """All is quiet: both copies are the same, and hold what was promised."""
        alpha = self.alpha.data.image
        for node in self.replicas.values():
            image = node.data.image
            for start in range(0, len(alpha), 512) if image != alpha else ():
                if alpha[start : start + 512] != image[start : start + 512]:
                    text = f"the copies differ at byte {start} while all is quiet"
                    raise Violation(Rule.EQUAL, text)
            if node.ledger is not self.alpha.ledger:
                raise Violation(Rule.KEPT, "the copies are in sync, but of two lines")
        self.alpha.ledger.check(alpha, "all is quiet")

    # Operators.

    def let_go_on(
        self, node: Node, answer: Callable[[Verdict], None] = lambda _verdict: None
    ) -> None:
        """`replctl continue`."""
        if not node.running or node.stopping:
            return
        question = node.core.parts.permits.question
        if question is not None:
            self.continued.add((node.name, question.generation_id))
        node.say("continue")
        node.note(Event.CONTINUE)
        node.command(actions.Continue("uid 0"), answer)

    def compare_all(self, node: Node) -> None:
        """`replctl resync --full` on a node whose copy may be the target."""
        core = node.core
        if (
            not node.stopping
            and core.query(queries.judge_full_resync, node.peer) is FullResyncMethod.INVALIDATE
        ):
            self.fault(node.name, "resync --full")
            node.note(Event.COMPARE)
            node.command(
                actions.StartFullResync(node.peer, "uid 0"),
                lambda _verdict: None,
            )

    def claim_given_up(self, node: Node) -> None:
        """A record that may become durable from now on says that nothing of this copy, which was
        one, is to be relied on: the other one has all that it holds, on stable storage."""
        heir = self.other(node)
        if node.laws.record.inconsistent or heir.ledger is not node.ledger:
            return
        if heir.running and heir.core.failed:
            return  # its disk failed with its word that it has everything on its way
        node.ledger.left_to(heir.name, by=node.name)
        self.check_durable(heir)

    def promote(self, node: Node, request: PromoteRequest | None = None) -> list[Verdict]:
        """Ask; the list gets the verdict when there is one."""
        verdicts: list[Verdict] = []
        asked = request or PromoteRequest()
        if asked == PromoteRequest() and self.is_sworn_off(node):
            self.say("operator", f"does not promote {node.name}, as he gave his word")
        elif node.running and not node.stopping:
            words = [
                "--peer-dead" * bool(asked.peer_dead),
                "--lose-data" * asked.lose_data,
                "--accept-half-copied" * asked.accept_half_copied,
            ]
            self.say(node.name, " ".join(["promote", *filter(None, words)]))
            if self.trio is not None:
                asked = self.trio.completed(node, asked)
            node.promote(asked, verdicts.append)
        return verdicts

    def gave_word(self, node: Node) -> None:
        """An operator vouches for this node; one that holds a release must not use it from now on
        before the two have met."""
        if node.started and node.stored_facts().holds_release:
            self._sworn.add(node.name)
        if not node.running and node.is_armed:
            # Only its worker is down. A true `--peer-dead` needs the daemon stopped too.
            node.end_daemon()
        if not node.running and not self.other(node).policy.arbiter_id:
            # The restart rule needs the engine to be switched off only while in sync.
            node.lose_arming()

    def is_sworn_off(self, node: Node) -> bool:
        if node.name in self._sworn and not node.stored_facts().holds_release:
            self._sworn.discard(node.name)
        return node.name in self._sworn


def _only_continues(entries: lineage.Lineage) -> bool:
    """Whether the newest generation is one that a gateway began on a primary that was alone."""
    if len(entries) < 2 or entries[0].origin is not Origin.ALONE:
        return False
    return (entries[0].members, entries[0].permit) == (entries[1].members, entries[1].permit)


#: What a source is in while its target is no whole copy.
_MADE_EQUAL = (Phase.SOURCE_STARTING, Phase.SOURCE, Phase.JOINING)
_ENDED = (Phase.IDLE, Phase.REFUSED, Phase.SPLIT_BRAIN)


def _fail_the_disk(node: Node, _jobs: list[VerifyJob]) -> None:
    """Without damage, a node checks a block only after its whole disk has failed a read."""
    assert Operation.READ in node.data.failing, "a verify job in a seed that has no verify"
    node.later(0.0, lambda: node.disk_failed("read for a verify: the disk said no"))
