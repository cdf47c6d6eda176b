"""The people of a simulated world: what they do when it needs them, and only then.

While nothing was forced and no complete copy was lost, they only start processes and promote. After
that (`World.excuses`) they do what the product's own hints say, and both copies must become one
again by it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core import queries
from repl.core.handshake.decision import Action
from repl.core.membership import replacement
from repl.core.membership.full_resync import FullResyncMethod
from repl.core.membership.promotion import PromoteRequest, join_refusal
from repl.core.model.states import Phase
from tests.sim import growth_work
from tests.sim.node import Node
from tests.sim.snapshots import seeds as snapshots
from tests.sim.splits import is_unheard
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.scenario import Scenario

#: How long a state that only a person can end is watched before he acts.
TIMEOUT_S = 4.0
#: A forced promotion that etcd does not record takes effect within this time.
_PROMOTION_S = 15.0

#: Rules of the handshake after which one copy has to be discarded.
_DISCARD = frozenset(
    {
        "split-brain",
        "no-common-contact",
        "unrelated",
        "other-volume",
        "not-a-member",
        "newer-is-inconsistent",
    }
)
#: Rules after which a copy has to be taken as it is.
_AS_IT_IS = frozenset({"both-inconsistent", "fresh-meets-inconsistent"})
_STANDING_STILL = (Phase.IDLE, Phase.REFUSED, Phase.SPLIT_BRAIN)
#: No rule of the handshake: a new copy is filled from one that is known to lack something, and may
#: not join it.
_LACKING = "lacking source"


class Operators:
    """Attends to the nodes of one scenario."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._world = scenario.world
        self._stuck_since_s: float | None = None

    def attend(self) -> None:
        """Nobody serves: vouch for a dead peer where that is true, else try a plain promotion."""
        world, choice = self._world, self._world.dice.world
        for node in world.nodes.values():
            asked = node.volume is not None and node.volume.parts.permits.question is not None
            if asked and choice.random() < 0.5:
                world.let_go_on(node)
        if world.primary() is not None:
            return
        node = choice.choice((world.alpha, world.beta))
        # He vouches for the peer of an incomplete copy in vain: that one is never promoted so.
        vain = node.running and node.core.record.inconsistent
        if (vain or world.may_vouch(node)) and choice.random() < 0.8:
            world.promote(node, PromoteRequest(peer_dead=node.peer))
        else:
            world.promote(node)
        self._scenario.run(choice.random())

    def repair(self) -> None:
        """Mend the disks, restart what failed, start what is down; every second of a calm."""
        for node in [each for each in self._world.every.values() if each.started]:
            node.data.mend()
            node.meta.mend()
            node.fuse = None
            node.dies_after_failure = 0
            node.release()
            node.full = False
            node.health.heal()
            node.backlog.thaw()
            if node.volume is not None and node.volume.failed and not node.stopping:
                node.crash()
            if not node.running:
                node.say("starts")
                node.start()
            growth_work.confirm_if_asked(node)
        if self._world.alpha.snapshots is not None:
            snapshots.mend(self._world)
        nodes = self._world.nodes.values()
        if self._world.excuses or any(map(_awaits_confirmation, nodes)):
            self._resolve()
        if self._world.excuses and self._world.trio is not None:
            self._discard_the_third()
        if self._world.trio is not None and self._world.primary() is None:
            self._promote_a_demoted_survivor()
            self._promote_a_dropped_primary()

    def _promote_a_demoted_survivor(self) -> None:
        """Undo the demotion of the last good replica, if its peer has another node as its own.

        Only a primary resyncs a node that is not its partner in a pair.
        """
        world = self._world
        for node in world.every.values():
            if not (node.running and node.was_demoted and node.core.state.is_sole_survivor):
                continue
            if world.every[node.peer].peer != node.name:
                world.promote(node)

    def _promote_a_dropped_primary(self) -> None:
        """Vouch for the last primary, if the settings have turned its new secondary away from it.

        That secondary has not learnt that it is a member, and takes data only from a primary.
        """
        world = self._world
        if not all(node.running and not node.stopping for node in world.every.values()):
            return
        for node in world.every.values():
            record, peer = node.core.record, world.other(node)
            is_dropped = (peer.name, node.name) in world.trio.dropped_peers
            is_back = node.name in peer.placement.others and peer.peer != node.name
            if not (is_dropped and is_back and peer.core.record.is_follower):
                continue
            if record.lineage and record.generation.members == (node.node_id, peer.node_id):
                world.excuse("the settings dropped the last primary while it was down")
                self._stop_and_vouch(node, peer)
                return

    def _stop_and_vouch(self, node: Node, peer: Node) -> None:
        """Stop the peer, and then promote the node with `--peer-dead`."""
        clock = self._world.clock
        peer.stop()
        clock.run_until(clock.now_s + TIMEOUT_S, lambda: not peer.running)
        clock.run_until(clock.now_s + TIMEOUT_S, lambda: False)  # the peer's lease ends
        self._world.promote(node, PromoteRequest(peer_dead=peer.name))
        clock.run_until(clock.now_s + _PROMOTION_S, lambda: self._world.primary() is not None)

    def _discard_the_third(self) -> None:
        """Overwrite a third replica that a pair in sync does not take."""
        world = self._world
        third = world.trio.third
        kept = world.primary() or next(filter(_is_succeeded, world.nodes.values()), None)
        if kept is None or not third.running or third.stopping:
            return
        state = kept.core.state
        if state.third is None or state.third.name != third.name or not state.established_members():
            return
        decision = state.third.decision
        if decision is None or decision.action not in (Action.REFUSE, Action.SPLIT_BRAIN):
            return
        if third.core.is_primary:
            third.demote(lambda _verdict: None)
        elif not third.core.record.fresh:
            third.say("its copy is discarded by an operator")
            third.discard()

    def _resolve(self) -> None:
        """End what only a person can end, once it has lasted for a while."""
        world = self._world
        rule = self._rule()
        if not rule:
            self._stuck_since_s = None
        elif self._stuck_since_s is None:
            self._stuck_since_s = world.clock.now_s
        elif world.clock.now_s - self._stuck_since_s >= TIMEOUT_S:
            self._stuck_since_s = None
            node = world.dice.world.choice((world.alpha, world.beta))
            self._act(rule, node)

    def _rule(self) -> str:
        """The rule by which both nodes stand still, empty if they do not."""
        rules = []
        nodes = self._world.nodes.values()
        if any(node.running and _takes_nobody_in(node) for node in nodes):
            return _LACKING
        for node in nodes:
            if not node.running or node.stopping:
                return ""
            session = node.core.state.peers[node.peer]
            # Two of three nodes that are no pair end the connection after a refusal.
            is_refused = session.decision is not None and session.decision.action is Action.REFUSE
            is_declined = self._world.trio is not None and is_refused
            if not is_declined and session.phase not in _STANDING_STILL:
                return ""
            rules.append(session.decision.rule if session.decision is not None else "")
        return rules[0]

    def _act(self, rule: str, node: Node) -> None:
        world = self._world
        other = world.other(node)
        if rule == _LACKING:
            if not _takes_nobody_in(node):
                node = other
            world.promote(node, PromoteRequest(lose_data=True))
        elif rule == "both-fresh":
            node.adopt(lambda _verdict: None)
        elif rule == "two-primaries":
            node.demote(lambda _verdict: None)
        elif rule in _AS_IT_IS:
            if node.core.record.fresh:
                node = other
            world.promote(node, PromoteRequest(lose_data=True, accept_half_copied=True))
        elif rule == "newer-is-inconsistent" and world.dice.world.random() < 0.5:
            if node.core.record.inconsistent:
                node = other
            world.promote(node, PromoteRequest(lose_data=True))
        elif rule == "split-brain" and world.dice.world.random() < 0.8:
            self._choose(node)
        elif rule in _DISCARD:
            if other.core.record.fresh or other.core.record.inconsistent:
                node = other
            self._discard(node)

    def _choose(self, keep: Node) -> None:
        """`splitbrain resolve` on either node, after a demotion where that is needed."""
        world = self._world
        for node in world.nodes.values():
            if is_unheard(world, node):
                text = f"{node.name} is kept, and never tells the other side so"
                raise Violation(Rule.CONVERGENCE, text)
        other = world.other(keep)
        if other.core.is_primary:
            other.demote(lambda _verdict: None)
        else:
            orderer = world.dice.world.choice((world.alpha, world.beta))
            world.lines.resolve(orderer, keep)

    def _discard(self, node: Node) -> None:
        """`volume adopt --discard`, after a demotion where that is needed."""
        verdict = node.core.query(queries.judge_discard)
        if verdict.code == "ADOPT_PRIMARY":
            node.demote(lambda _verdict: None)
        elif not verdict.ok:
            node.say(f"its copy is not discarded: {verdict.reason}")
        elif node.core.query(queries.handover_peer):
            self._world.compare_all(node)
        elif _has_snapshots_to_keep(node):
            node.say("its copy is reset by resync --full")
            node.discard(former=node.core.record)
        else:
            node.say("its copy is discarded by an operator")
            node.discard()


def _has_snapshots_to_keep(node: Node) -> bool:
    """Whether a failed replica has snapshots, and `resync --full` would give it new metadata."""
    record = node.core.record
    if not (record.everything_suspect and record.snapshots_id):
        return False
    return node.core.query(queries.judge_full_resync, node.peer) is FullResyncMethod.RESET


def _is_succeeded(node: Node) -> bool:
    """Whether this node stays secondary because an operator has promoted the third replica."""
    third = node.core.state.third if node.running else None
    return third is not None and third.absence.is_successor


def _awaits_confirmation(node: Node) -> bool:
    """Only a disk that was really replaced excuses the wait for an operator."""
    if not node.running or node.peer not in node.world.lines.discarded:
        return False
    return replacement.awaits_confirmation(node.core.state.peers[node.peer])


def _takes_nobody_in(node: Node) -> bool:
    core, session = node.core, node.core.state.peers[node.peer]
    fills = session.phase is Phase.SOURCE and not session.is_member
    barred = fills and not core.is_primary and join_refusal(core.state) is not None
    return barred or replacement.awaits_confirmation(session)
