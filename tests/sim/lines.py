"""Lines of copies: which ledger a copy is judged by once an operator has forced two histories.

There is one line for as long as nobody gives up data. A copy that is promoted by a wrong word, or
as it is, goes on under a ledger of its own, made of what it holds; the other copy keeps the old
one. Judged is what may vanish because of it: a copy's line ends only if it acknowledged nothing
that the other one lacks, or by an operator's order that was not refused, and then with what it had
acknowledged by then and nothing more. A copy whose keeping was confirmed is not given up for the
other one, and the two are never given up both.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from repl.core import actions
from repl.core.model.lineage import Generation, Origin, sole_and_answered
from repl.core.model.record import VolumeRecord
from repl.core.model.verdict import Verdict
from tests.sim.cells import Event
from tests.sim.ledger import Ledger
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

#: Refusals after which an order may have been carried out all the same.
UNSURE = frozenset({"RESOLVE_INTERRUPTED"})


@dataclass(slots=True)
class _Order:
    """One `splitbrain resolve`."""

    keep: str
    kept: Ledger
    given_up: Ledger
    #: What the copy to be given up had acknowledged alone when it was ordered.
    acked_alone: int
    #: The generation in which that copy was still primary then, or 0.
    serving_id: int
    verdict: Verdict | None = None


class Lines:
    """The lines of copies of one world, and the orders that end them."""

    def __init__(self, world: World, first: Ledger) -> None:
        self._world = world
        #: All that ever were; more than one after an operator gave up data.
        self.all = [first]
        self._orders: list[_Order] = []
        #: Nodes whose copy was declared worthless: it may be overwritten whatever it holds.
        self.discarded: set[str] = set()
        self.granted = 0
        #: Generations under which a client got the answer to a write.
        self.answered_under: set[int] = set()
        #: Those that a running node marks as answered because a request waits, and those whose mark
        #: stayed although nobody was told: the process died, or only the client that waited left.
        self._marked_by: dict[str, set[int]] = {}
        self._told_nobody: set[int] = set()
        #: When, by the wall clock, a write was first acknowledged without this node.
        self._behind_since_s: dict[str, int] = {}
        #: By node: the id of the replica that acknowledged that write.
        self._left_behind_by: dict[str, int] = {}
        #: The ids of the replicas that an operator has given up with `volume adopt --discard`.
        self.discarded_ids: set[int] = set()

    # Beginnings.

    def stored(self, node: Node, before: VolumeRecord, after: VolumeRecord) -> None:
        """A commit of the node is durable."""
        if not after.lineage:
            return
        if after.everything_suspect and not before.everything_suspect:
            # By an operator's word nothing in this copy is to be relied on, or its disk failed.
            self._world.copy_lost(node)
        if after.outdated and not before.outdated:
            self._left_behind(node)
            self._extend_orders(node, after.generation.id)
        # One whose mark is stored is not new, nor one that the copy goes back to.
        if after.generation.id not in {entry.id for entry in before.lineage}:
            if len(after.generation.members) > 1:
                # It has everything by then (join rule), even if the other side never hears of that.
                self._behind_since_s.pop(node.name, None)
            self._generation_stored(node, after.generation)
            self._world.fencing.on_generation_stored(node, after)
            if self._world.trio is not None:
                self._world.trio.on_stored(node, before, after)
        if self._world.mover is not None:
            self._world.mover.on_stored(node, before, after)
        self._check_choice(node, before, after)
        self._check_time(node, after)

    def fell_behind(self, name: str, primary: Node) -> None:
        """A write was acknowledged without this node, the first one since it had them all."""
        self._behind_since_s[name] = self._world.clock.wall_clock_s
        self._left_behind_by[name] = primary.node_id

    def _check_time(self, node: Node, record: VolumeRecord) -> None:
        """An operator who knows that the other node did nothing after the time that is shown may
        vouch for it. Only a copy that nobody may promote need not keep to that."""
        barred = record.inconsistent or record.outdated or record.generation.former
        if barred or node.name not in node.ledger.behind or self._world.is_spare(node):
            return
        since_s = self._behind_since_s.get(node.name)
        lost_s = record.peer(node.peer).contact_lost_s
        if since_s is not None and lost_s > since_s and not self._has_met_successor(node, record):
            late_s = lost_s - since_s
            text = f"{node.name} lost contact {late_s} s after a write was acknowledged without it"
            raise Violation(Rule.KEPT, text)

    def _has_met_successor(self, node: Node, record: VolumeRecord) -> bool:
        """Whether the node's time of contact concerns the successor of a discarded replica.

        In a pair, only the discarded replica had the writes that the node lacks. So an operator who
        trusts the later time loses nothing more. A third replica might still have those writes.
        """
        former_id = self._left_behind_by[node.name]
        is_replaced = record.peer(node.peer).node_id != former_id
        return self._world.trio is None and former_id in self.discarded_ids and is_replaced

    def _left_behind(self, node: Node) -> None:
        """It leaves the volume to the other node, which need not be there any more."""
        if not (self._world.is_spare(node) or self._world.complete(self._world.other(node))):
            self._world.excuse("the only complete copy agreed to be left behind")

    def _generation_stored(self, node: Node, generation: Generation) -> None:
        """A copy that an operator promotes goes on as a line of its own, if he gave up data."""
        if generation.origin is Origin.ADOPTED and generation.counter == 1:
            other = self._world.other(node)
            if not other.started or other.stored_facts().fresh:
                node.ledger.lose_history(node.data.image)
            else:
                self.fork(node, lacks=False, reason="an operator declared a copy the one")
        request = self._world.fencing.check_after_outage(node, generation) or node.request
        if generation.primary != node.node_id or request is None:
            return
        if generation.origin is Origin.DATA_LOST and request.lose_data:
            node.request = None
            if node.hidden_failure:
                # A sync failed there, and the process died before that was stored: it cannot know
                # that it lacks what the other one has.
                self._world.cache_lost(self._world.other(node))
            lacks = not node.ledger.allows(node.data.image)
            self.fork(node, lacks=lacks, reason="an operator accepted a loss of data")
        elif generation.origin is Origin.PEER_DEAD and request.peer_dead:
            node.request = None
            if not node.vouched_truly or self._claims(self._world.other(node), generation):
                lacks = node.name in node.ledger.behind
                if not lacks:
                    node.ledger.check(node.data.image, f"{node.name}, promoted by a wrong word")
                self.fork(node, lacks=lacks, reason="an operator vouched and was wrong")

    def _claims(self, other: Node, mine: Generation) -> bool:
        """Whether a node that was rightly vouched for will serve all the same: it was started
        before the word took effect, or died as a lone one with its first answer on its way."""
        if other.running and other.core.is_primary and not other.backlog.frozen:
            return True
        entries = other.stored_facts().lineage if other.started else ()
        return sole_and_answered(entries, other.node_id) and mine.counter <= entries[0].counter

    def answered_alone(self, node: Node) -> bool:
        """Whether a client got an answer while this node was alone in the in-sync set, as it is."""
        entries = node.core.record.lineage
        for age, entry in enumerate(entries):
            if entry.members != (node.node_id,) or entry.counter != entries[0].counter - age:
                return False
            if entry.id in self.answered_under:
                return True
        return False

    def fork(self, node: Node, *, lacks: bool, reason: str) -> None:
        """The copy of this node is a line of its own from now on."""
        node.say("its copy is a line of its own from now on")
        node.ledger = node.ledger.fork(node.name, node.data.image, lacks=lacks)
        self.discarded.discard(node.name)
        self.all.append(node.ledger)
        self._world.excuse(reason)

    def mark_begins(self, node: Node, record: VolumeRecord) -> None:
        """A record is about to be stored; it may say that its generation has answered."""
        if record.lineage and record.generation.answered and node.client_port.in_flight:
            self._marked_by.setdefault(node.name, set()).add(record.generation.id)

    def ended(self, node: Node, *, died: bool) -> None:
        """A process is gone. Only one that died may leave a mark behind that told nobody."""
        marked = self._marked_by.pop(node.name, set())
        if died:
            self._told_nobody |= marked

    def told_nobody(self, node: Node) -> None:
        """The core answers a request, and its client is gone."""
        self._told_nobody.add(node.laws.record.generation.id)

    # Ends.

    def overwritten(self, node: Node) -> None:
        """From now on this node's copy is made like the other's: may its line end?"""
        source = self._world.other(node)
        if node.ledger is not source.ledger:
            self._check_end(node, source)
            node.ledger = source.ledger
            node.ledger.begin_copy(node.name)
            self._behind_since_s.pop(node.name, None)

    def _check_end(self, node: Node, source: Node) -> None:
        if node.ledger.ended:
            return
        if self._is_spared(node, source):
            return
        allowed = node.name in self.discarded or node.ledger.gives_up(source.ledger)
        if not self._ordered(node, source) and not allowed:
            raise Violation(
                Rule.KEPT,
                f"{node.name} is overwritten from {source.name}, but acknowledged "
                f"{node.ledger.acked_writes} writes, and some of its own that nobody gave up",
            )

    def _is_spared(self, node: Node, source: Node) -> bool:
        """Whether a third replica loses nothing by following the source. Its line goes on."""
        world = self._world
        others = (each for each in world.every.values() if each not in (node, source))
        goes_on = any(each.serving and each.ledger is node.ledger for each in others)
        is_third = world.trio is not None or goes_on
        return is_third and node.ledger.has_no_more(node.name, source.ledger)

    def _ordered(self, node: Node, source: Node) -> bool:
        for order in self._orders:
            opposite = order.given_up is source.ledger and node.ledger.comes_from(order.kept)
            if opposite and order.verdict is not None and order.verdict.ok:
                text = f"{node.name} is given up, but {order.keep} was confirmed to be kept"
                raise Violation(Rule.KEPT, text)
        return any(
            order.given_up is node.ledger
            and source.ledger.comes_from(order.kept)
            and order.acked_alone == node.ledger.acked_alone
            and (order.verdict is None or order.verdict.ok or order.verdict.code in UNSURE)
            for order in self._orders
        )

    def _check_choice(self, node: Node, before: VolumeRecord, after: VolumeRecord) -> None:
        """The two sides are never chosen against each other, and never given up both."""
        other = self._world.other(node)
        if not other.incarnation or not other.laws.record.lineage:
            return
        theirs = other.laws.record
        if after.generation.id in theirs.discarded and theirs.generation.id in after.discarded:
            raise Violation(Rule.KEPT, "each copy is chosen against the other")
        went_back = after.generation.id in {entry.id for entry in before.lineage[1:]}
        if before.move_generation and not after.moved_to:
            return  # it gives up only a swap
        if went_back and theirs.inconsistent and not theirs.everything_suspect:
            # One whose disk failed meanwhile was a whole one when the choice was made.
            text = f"{node.name} gives up its own, and the other copy is no whole one"
            raise Violation(Rule.KEPT, text)
        if went_back and node.ledger is not other.ledger and not self._is_spared(node, other):
            self._check_end(node, other)
            node.ledger.ended = True

    def split(self, node: Node) -> None:
        """The handshake says split-brain: only after an operator's word, and both are kept.

        Or if a primary died between the storing of the mark and the answer that it was for, or its
        client left in that moment.
        """
        other = self._world.other(node)
        if node.ledger is not other.ledger:
            return
        mine, theirs = node.core.record.lineage, other.stored_facts().lineage
        known = {entry.id for entry in mine} & {entry.id for entry in theirs}
        for side in (mine, theirs):
            marked = {entry.id for entry in side if entry.answered} - known
            if not marked & self.answered_under and marked <= self._told_nobody:
                self._world.excuse("an answer was on its way when a primary or its client died")
                return
        raise Violation(Rule.KEPT, f"{node.name} says split-brain though nobody forced one")

    # Orders.

    def resolve(self, node: Node, keep: Node) -> list[Verdict]:
        """`replctl splitbrain resolve --keep` on `node`; the list gets the verdict."""
        verdicts: list[Verdict] = []
        if not node.running or node.stopping:
            return verdicts
        other = self._world.other(keep)
        is_serving = other.running and other.core.is_primary
        serving_id = other.core.record.generation.id if is_serving else 0
        order = _Order(keep.name, keep.ledger, other.ledger, other.ledger.acked_alone, serving_id)
        self._orders.append(order)
        node.say(f"splitbrain resolve --keep {keep.name}")
        node.note(Event.RESOLVE)

        def answered(verdict: Verdict) -> None:
            order.verdict = verdict
            verdicts.append(verdict)
            if verdict.ok:
                self.granted += 1
                self._confirmed(order)

        node.command(actions.Resolve(keep.name), answered)
        return verdicts

    def _extend_orders(self, node: Node, generation_id: int) -> None:
        """An order that a demotion has overtaken also gives up the writes until that demotion."""
        for order in self._orders:
            is_open = order.verdict is None and order.given_up is node.ledger
            if is_open and order.serving_id == generation_id and not node.core.is_primary:
                order.acked_alone = node.ledger.acked_alone

    def _confirmed(self, order: _Order) -> None:
        for earlier in self._orders:
            opposite = earlier.kept is order.given_up and earlier.given_up is order.kept
            if opposite and earlier.verdict is not None and earlier.verdict.ok:
                raise Violation(Rule.KEPT, "both copies were confirmed to be kept")
