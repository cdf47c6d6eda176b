"""The simulated Pacemaker: fencing, stop notifications, notes, and a manager that promotes.

It is careless where the real one can be. It promotes a node whose peer runs, as it does with
fencing switched off. It reports a fencing late, even after the fenced node has come back. It never
reports a stop that did not happen. A node reaches it by the same `Path` as it would reach etcd.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import PACEMAKER, PacemakerRequest, PacemakerView
from repl.core.model.verdict import Verdict
from tests.sim.arbiter import Path

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

ROUND_S = 0.25
#: How often the agent repeats a promotion that was refused for the moment.
RETRY_S = 0.1
_TRANSIENT = frozenset({"PROMOTE_HANDSHAKE", "PROMOTE_SETTLING", "VOLUME_BUSY"})


class Pacemaker:
    """The cluster manager of both nodes. It begins to act with the first request."""

    def __init__(self, world: World, choice: random.Random) -> None:
        self._world = world
        self._choice = choice
        self.notes = dict.fromkeys(world.names, "")
        #: By node: its stops that the peer can read, and the fencings that have not ended.
        self.stops = dict.fromkeys(world.names, 0)
        self._fencings = dict.fromkeys(world.names, 0)
        #: Whether it promotes and notices stops. Off, as in maintenance mode, a script does that.
        self.is_managing = True
        #: Whether the power switch works.
        self.can_fence = True
        #: Nodes whose daemon has ended, and has not been reported.
        self._unreported: set[str] = set()
        self._is_running = False

    # What the daemons do.

    def request(self, node: Node, request: PacemakerRequest) -> None:
        """Publish the note, fence if asked to, and carry a view back to the same process."""
        path, incarnation = self._world.register.paths[node.name], node.incarnation
        if not self._is_running:
            self._is_running = True
            self._manage()

        def arrive() -> None:
            if node.incarnation != incarnation:
                return
            view = PacemakerView(request.number, error="not connected")
            if path is not Path.DOWN:
                view = self._serve(node, request)
            node.later(self._delay_s(path), lambda: node.core.pacemaker_done(view))

        if path is not Path.SILENT:
            self._world.clock.after(self._delay_s(path), arrive)

    def _serve(self, node: Node, request: PacemakerRequest) -> PacemakerView:
        peer = request.peer
        if self.notes[node.name] != request.note:
            self.notes[node.name] = request.note
            self._world.say("crm", f"{node.name} notes {request.note!r}")
        is_joined = self._world.register.paths[peer] in (Path.UP, Path.SLOW)
        if request.fence and self.can_fence and not self._fencings[peer]:
            self.fence(self._world.every[peer], self._choice.choice((0.1, 0.1, 2.0, 6.0)))
        note = self.notes[peer] if is_joined else ""
        return PacemakerView(request.number, self.stops[peer], bool(self._fencings[peer]), note)

    def _delay_s(self, path: Path) -> float:
        return self._choice.uniform(0.01, 1.5 if path is Path.SLOW else 0.05)

    def on_daemon_ended(self, node: Node) -> None:
        """The node's volume has stopped. Its note may stay, as it does if only the daemon died."""
        self._unreported.add(node.name)

    def on_daemon_started(self, node: Node) -> None:
        """A stop that was not reported by now never is."""
        self._unreported.discard(node.name)

    # Fencing.

    def fence(self, node: Node, reported_after_s: float) -> None:
        """Cut the node's power now, and report the success after that time."""
        name = node.name
        self._world.say("crm", f"fences {name}")
        self._fencings[name] += 1
        self._world.clock.after(0.0, lambda: self._cut_power(node, reported_after_s))

    def _cut_power(self, node: Node, reported_after_s: float) -> None:
        name = node.name
        self._world.power_loss(node)
        self.notes[name] = ""
        self._unreported.discard(name)

        def report() -> None:
            self._fencings[name] -= 1
            self.report_stop(node)

        self._world.clock.after(reported_after_s, report)

    def report_stop(self, node: Node) -> None:
        """Let the peer read that the node was stopped."""
        self._world.say("crm", f"reports that {node.name} was stopped")
        self._unreported.discard(node.name)
        self.stops[node.name] += 1

    # The manager.

    def _manage(self) -> None:
        world = self._world
        world.clock.after(ROUND_S, self._manage)
        if not self.is_managing:
            return
        for name in sorted(self._unreported):
            self.report_stop(world.every[name])
        if world.primary() is None:
            scores = {node.name: _score(node) for node in world.nodes.values()}
            best = max(scores.values())
            name = self._choice.choice([name for name in scores if scores[name] == best])
            if best and not world.nodes[name].unanswered:
                self.promote(world.nodes[name])

    def promote(self, node: Node, attempts: int = 1) -> list[Verdict]:
        """Run the agent's promotion. The list gets the last verdict."""
        verdicts: list[Verdict] = []

        def answered(verdict: Verdict) -> None:
            nonlocal attempts
            attempts -= 1
            if verdict.code in _TRANSIENT and attempts:
                self._world.clock.after(RETRY_S, attempt)
            else:
                verdicts.append(verdict)

        def attempt() -> None:
            if node.running and not (node.stopping or self._world.is_sworn_off(node)):
                node.promote(PromoteRequest(), answered)

        attempt()
        return verdicts


def _score(node: Node) -> int:
    if not node.running or node.stopping or node.backlog.frozen or node.policy.engine != PACEMAKER:
        return 0
    failover = node.core.parts.failover
    return (failover.score() or 0) if failover is not None else 0
