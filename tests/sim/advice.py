"""An operator who types the commands of the steps that the nodes advise, and a checker of those.

The operator knows only what a person on the site would: which machines are off, and which disks
are gone. That decides the conditions in the steps' words. Among the ways that remain, a harmless
one comes first, and any other is as likely as the next.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from repl.core import actions, queries
from repl.core.handshake.decision import Action
from repl.core.membership.full_resync import FullResyncMethod
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.verdict import Verdict, granted
from repl.messages.steps import Advice, Step
from tests.sim.node import Node
from tests.sim.splits import is_unheard
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.world import World

#: How long a node must have given the same advice before the operator takes it.
PATIENCE_S = 6.0
#: A command has its verdict within this time, also a forced promotion that etcd does not record.
_COMMAND_S = 15.0
#: The worker repeats a command that is refused with one of these.
_TRANSIENT = ("PROMOTE_HANDSHAKE", "PROMOTE_SETTLING", "VOLUME_BUSY")
_REPEAT_S = 0.1
#: The time between two commands.
_TYPING_S = 0.5
#: A step that begins so belongs to the one before it. Any other begins another way.
_GOES_ON = re.compile(r"(then|and|once)\b")
#: A step with these words precedes each of the following ways, on that way's node.
_IF_PRIMARY = "if its node is primary"
_IF_GONE = re.compile(r"if (?:both )?(\w+)(?: and (\w+))? (?:is|are) (?:stopped|gone for good)")

Way = list[Step]
Command = Callable[[Node, list[str]], list[Verdict]]


def advice_of(node: Node) -> Advice:
    """Return the next steps in the node's status."""
    return Advice.from_json(node.core.status()).on(node.name)


def ways_of(advice: Advice) -> list[Way]:
    """Return the alternatives of an advice, each with its steps in their order."""
    ways: list[Way] = []
    for step in advice:
        if ways and _GOES_ON.match(step.words):
            ways[-1].append(step)
        else:
            ways.append([step])
    return ways


class AdvisedOperator:
    """Takes the advice of one world's nodes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._choice = random.Random(f"advice {world.seed}")
        self.checker = SplitChecker(world)
        #: The commands that were typed, with their nodes.
        self.typed: list[tuple[str, str]] = []
        #: By node: the commands that it advises, and since when.
        self._seen: dict[str, tuple[list[tuple[str, str]], float]] = {}
        self._looked_s = 0.0
        self._commands: dict[str, Command] = {
            "promote": self._promote,
            "demote": self._demote,
            "continue": self._continue,
            "failover pause": self._switch_failover,
            "failover resume": self._switch_failover,
            "splitbrain show": self._choose_replica,
            "splitbrain resolve": self._resolve,
            "volume adopt": self._adopt,
            "resync": self._resync,
        }

    def follow(self, nodes: Iterable[Node], *, may_lose_data: bool = True) -> None:
        """Read the status of these nodes, and take one way that has been advised for a while."""
        self.checker.check()
        if self._world.clock.now_s - self._looked_s > PATIENCE_S:
            self._seen.clear()
        self._looked_s = self._world.clock.now_s
        ways = [way for node in nodes for way in self._lasting_ways(node)]
        harmless = [way for way in ways if not any(step.loses for step in way)]
        if open_ways := harmless or (ways if may_lose_data else []):
            self.take(self._choice.choice(open_ways))

    def _lasting_ways(self, node: Node) -> list[Way]:
        if not node.running or node.stopping:
            self._seen.pop(node.name, None)
            return []
        now_s = self._world.clock.now_s
        ways = self.open_ways(advice_of(node), node)
        commands = [(step.node, step.command) for way in ways for step in way]
        if node.name not in self._seen or self._seen[node.name][0] != commands:
            self._seen[node.name] = (commands, now_s)
        return ways if now_s - self._seen[node.name][1] >= PATIENCE_S else []

    def open_ways(self, advice: Advice, node: Node) -> list[Way]:
        """Return the ways that change something, and whose conditions are true."""
        # Where a step leaves the machine to the operator, the advising one is as good as any.
        steps = (Step(s.words, s.command, s.node or node.name, loses=s.loses) for s in advice)
        ways = self._with_demotions(ways_of(Advice(*steps)))
        return [
            way for way in ways if any(map(self._command_of, way)) and all(map(self._is_true, way))
        ]

    def _with_demotions(self, ways: list[Way]) -> list[Way]:
        """Put a demotion that the advice mentions once before each later way on a primary."""
        demotion = None
        result = []
        for way in ways:
            if way[0].words == _IF_PRIMARY:
                demotion = way[0]
            elif demotion is not None and _is_primary(self._world.every[way[0].node]):
                result.append([Step(demotion.words, demotion.command, way[0].node), *way])
            else:
                result.append(way)
        return result

    def _is_true(self, step: Step) -> bool:
        every, words = self._world.every, step.words
        if "if none is left" in words:
            return not any(map(_is_consistent, self._world.replicas.values()))
        match = _IF_GONE.search(words)
        named = [every[name] for name in match.groups() if name in every] if match else []
        return all(not node.running or node.core.record.fresh for node in named)

    def _command_of(self, step: Step) -> Command | None:
        words = step.command.split()
        if words[1:2] == ["resync"] and "--full" not in words:
            return None
        return self._commands.get(" ".join(words[1:3])) or self._commands.get("".join(words[1:2]))

    def take(self, way: Way, *, heeds_refusals: bool = True) -> None:
        """Type the commands of a way. If one is refused, take the way that the refusal advises."""
        self._seen.clear()
        for step in way:
            node = self._world.every[step.node]
            verdict = self._type(node, step)
            self._world.clock.run_until(self._world.clock.now_s + _TYPING_S)
            if verdict is None:
                return
            if verdict.ok:
                continue
            node.say(f"refuses: {verdict.reason}")
            ways = self.open_ways(verdict.advice, node) if node.running else []
            if ways and heeds_refusals:
                self.take(ways[0], heeds_refusals=False)
            return

    def _type(self, node: Node, step: Step) -> Verdict | None:
        """Return the verdict of the step's command, or None if the node gives none."""
        command = self._command_of(step)
        if command is None:
            return granted()
        clock = self._world.clock
        self._world.say("operator", f"on {node.name}: {step.command}")
        self.typed.append((node.name, step.command))
        until_s = clock.now_s + self._world.timeouts.peer_timeout_s
        while node.running and not node.stopping:
            verdicts = command(node, step.command.split())
            clock.run_until(clock.now_s + _COMMAND_S, verdicts.__len__)
            if not verdicts:
                return None
            if verdicts[0].code not in _TRANSIENT or clock.now_s > until_s:
                return verdicts[0]
            clock.run_until(clock.now_s + _REPEAT_S)
        return None

    # The commands, as the worker carries them out. Each list gets the verdict.

    def _promote(self, node: Node, words: list[str]) -> list[Verdict]:
        request = PromoteRequest(
            peer_dead=_value_of("--peer-dead", words),
            lose_data="--lose-data" in words,
            accept_half_copied="--accept-half-copied" in words,
        )
        self.checker.on_promotion(node)
        return self._world.promote(node, request)

    def _demote(self, node: Node, _words: list[str]) -> list[Verdict]:
        verdicts: list[Verdict] = []
        node.demote(verdicts.append)
        return verdicts

    def _continue(self, node: Node, _words: list[str]) -> list[Verdict]:
        verdicts: list[Verdict] = []
        self._world.let_go_on(node, verdicts.append)
        return verdicts

    def _switch_failover(self, node: Node, words: list[str]) -> list[Verdict]:
        self._world.was_paused = True
        verdicts: list[Verdict] = []
        # The way goes on even if etcd cannot store this.
        node.pause_failover("pause" in words, lambda _verdict: verdicts.append(granted()))
        return verdicts

    def _choose_replica(self, node: Node, _words: list[str]) -> list[Verdict]:
        """`splitbrain show` ends with one `resolve` for each of the sides that it shows."""
        shown = node.core.query(queries.split_brain)
        if not shown["split_brain"]:
            return [granted()]
        for each in (node, self._world.other(node)):
            if each.running and self._world.other(each).running and is_unheard(self._world, each):
                text = f"{each.name} is kept, and never tells the other side so"
                raise Violation(Rule.CONVERGENCE, text)
        return self._resolve(node, ["--keep", self._choice.choice(shown["sides"])["node"]])

    def _resolve(self, node: Node, words: list[str]) -> list[Verdict]:
        return self._world.lines.resolve(node, self._world.every[_value_of("--keep", words)])

    def _adopt(self, node: Node, words: list[str]) -> list[Verdict]:
        verdicts: list[Verdict] = []
        if "--discard" not in words:
            node.adopt(verdicts.append)
            return verdicts
        verdict = node.core.query(queries.judge_discard)
        is_forced = "--lose-data" in words
        if not verdict.ok and not (is_forced and verdict.code == "ADOPT_LAST_COPY"):
            return [verdict]
        has_primary = node.core.state.peers[node.peer].status.role == "primary"
        awaits_third = is_forced and self._world.trio is not None and not has_primary
        if node.core.query(queries.handover_peer) and not awaits_third:
            self._world.compare_all(node)
            return [granted()]
        node.say("its copy is discarded by an operator")
        node.discard()
        if awaits_third:
            node.discarded_id = 0
        return _reopened(node)

    def _resync(self, node: Node, words: list[str]) -> list[Verdict]:
        source = _value_of("--from", words)
        method = node.core.query(queries.judge_full_resync, source)
        if isinstance(method, Verdict):
            return [method]
        if method is FullResyncMethod.INVALIDATE:
            verdicts: list[Verdict] = []
            node.command(actions.StartFullResync(source, "uid 0"), verdicts.append)
            return verdicts
        node.say("its copy is reset by resync --full")
        record = node.core.record
        node.discard(former=record if record.snapshots_id else None)
        return _reopened(node)


def _reopened(node: Node) -> list[Verdict]:
    if not node.running:
        node.start()
    return [granted()]


def _value_of(option: str, words: list[str]) -> str:
    return words[words.index(option) + 1] if option in words else ""


def _is_primary(node: Node) -> bool:
    return node.running and node.core.status()["role"] == "primary"


def _is_consistent(node: Node) -> bool:
    return node.running and not (node.core.record.fresh or node.core.record.inconsistent)


@dataclass(frozen=True, slots=True)
class _Promotion:
    """An advised promotion, and the replicas that were within reach and not in conflict with it."""

    node: Node
    node_id: int
    reachable: dict[str, int]
    faults: int


class SplitChecker:
    """An advised promotion makes no split-brain with a node that the promoted one could reach."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._promotions: list[_Promotion] = []

    def on_promotion(self, node: Node) -> None:
        world = self._world
        reachable = {
            other.name: other.node_id
            for other in world.replicas.values()
            if other is not node and self._can_meet(node, other) and not _conflict(node, other)
        }
        # Those have not split from this node so far. If they do now, this promotion is the cause.
        for earlier in self._promotions:
            earlier.reachable.pop(node.name, None)
        self._promotions.append(_Promotion(node, node.node_id, reachable, world.faults))

    def _can_meet(self, node: Node, other: Node) -> bool:
        world = self._world
        is_parted = world.trio is not None and {node.name, other.name} in world.trio.parted
        return other.running and not (is_parted or world.network.cut or world.network.stalled)

    def forget(self) -> None:
        """An operator acts without advice, so a later split-brain may have another cause."""
        self._promotions.clear()

    def check(self) -> None:
        """Raise `Violation` if such a split-brain has been found, and no fault has come between."""
        world = self._world
        self._promotions = [each for each in self._promotions if each.faults == world.faults]
        for each in self._promotions:
            for name, node_id in each.reachable.items():
                other = world.every[name]
                are_same = (each.node.node_id, other.node_id) == (each.node_id, node_id)
                if are_same and Action.SPLIT_BRAIN in _conflict(each.node, other):
                    text = f"the advised promotion of {each.node.name} has split it from {name}"
                    raise Violation(Rule.ADVICE, text)


def _conflict(one: Node, other: Node) -> set[Action]:
    """Return the outcomes of the two nodes' last handshakes that need an operator."""
    decisions = [
        peer.decision
        for node, name in ((one, other.name), (other, one.name))
        if node.running
        for peer in node.core.state.others()
        if peer.name == name and peer.decision is not None
    ]
    return {each.action for each in decisions} & {Action.SPLIT_BRAIN, Action.REFUSE}
