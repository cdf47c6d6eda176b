"""A simulated node's side of fitness: the samples of its disks, its probes and its supervisor."""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.model.fitness import Ailment, Probe
from repl.messages.steps import Advice
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node

#: What a node may need to notice that a disk is stuck, beyond the timeout and a probe's interval.
NOTICE_S = 1.0
SERVICE_FAILED = Ailment("SERVICE_FAILED", "a simulated service has failed", Advice())


class Health:
    """What ails one machine, and the part of its daemon that reports that to the core."""

    def __init__(self, node: Node) -> None:
        self._node = node
        #: Each transfer and sync of the backing takes this much longer.
        self.delay_s = 0.0
        self.is_supervisor_stopped = False
        self.has_failed_service = False
        self.fails_probes = False
        #: For how long this process has run while something of its disks was held.
        self._held_s = 0.0

    def heal(self) -> None:
        self.delay_s = 0.0
        self.is_supervisor_stopped = self.has_failed_service = self.fails_probes = False

    def on_started(self) -> None:
        self._held_s, self.is_supervisor_stopped = 0.0, False

    def on_released(self) -> None:
        self._held_s = 0.0

    def tick(self) -> None:
        """Do what the data path and the supervisor do before a tick of the core."""
        node, core = self._node, self._node.core
        if not core.state.is_watched:
            return
        self._held_s += core.tick_s if node.held & {"commits", "syncs", "transfers"} else 0.0
        node.work.watch(core)
        if self.is_supervisor_stopped:
            return
        core.fitness.set_ailments([SERVICE_FAILED] if self.has_failed_service else [])
        if self.has_failed_service and core.parts.fitness.giving_way.is_due and not node.unanswered:
            node.say("its supervisor hands the volume over")
            node.world.clock.after(0.0, self._hand_over)

    def _hand_over(self) -> None:
        node = self._node
        if node.running and not node.stopping:
            node.demote(lambda _verdict: None, hand_over_by="a failed service")

    def probe(self, probe: Probe) -> None:
        """Carry out a probe, which waits for whatever is held."""
        node = self._node
        kinds = ["commits", "transfers", *(["syncs"] if probe.syncs else [])]

        def step() -> None:
            if kinds:
                node.unless_held(kinds.pop(0), step)
            else:
                node.core.fitness.probe_done("the disk said no" if self.fails_probes else "")

        node.later(self.delay_s + node.world.disk_delay_s(node), step)

    def check_claim(self) -> None:
        """The node writes a claim: its disks must not have hung for longer than it may take."""
        node, timeout_s = self._node, self._node.core.timeouts.disk_timeout_s
        if node.core.parts.failover._forcing.is_under_way:
            return  # the claim records an operator's promotion
        is_noticed = self._held_s > 2 * timeout_s + NOTICE_S + 2 * self.delay_s
        if timeout_s and is_noticed and node.is_waiting_for_disk:
            raise Violation(Rule.FITNESS, f"{node.name} claims, and its disk is stuck")
