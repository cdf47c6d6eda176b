"""A simulated node's side of fitness: the samples of its disks, its probes and its supervisor."""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.model.fitness import Ailment, Probe, Withdrawal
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
        #: Its disk is over-committed. Its disk has too little space to take over.
        self.is_thin = self.is_short = False
        #: For how long this process has run with `is_short`.
        self.short_s = 0.0
        #: The blocks that reads heal in the next tick.
        self.healed_blocks = 0
        #: Whether its supervisor acts on a corrupting disk, which it does not in a calm.
        self._is_corrupting = False
        #: For how long this process has known of that, and whether it has been secondary since.
        self.corrupting_s = 0.0
        self._has_left = False
        #: What the core had before its last tick.
        self._withdrawal: Withdrawal | None = None
        self._was_only_full = False
        #: For how long this process has run while something of its disks was held.
        self._held_s = 0.0

    def heal(self) -> None:
        self.delay_s = 0.0
        self.is_supervisor_stopped = self.has_failed_service = self.fails_probes = False
        self.is_thin = self.is_short = False
        self._is_corrupting = False
        self.healed_blocks = 0

    def on_started(self) -> None:
        self.corrupting_s = 0.0
        self._has_left = False
        self._held_s, self.is_supervisor_stopped = 0.0, False
        self.short_s = 0.0

    def on_released(self) -> None:
        self._held_s = 0.0

    def tick(self) -> None:
        """Do what the data path and the supervisor do before a tick of the core."""
        node, core = self._node, self._node.core
        if not core.state.is_watched:
            return
        self._held_s += core.tick_s if node.held & {"commits", "syncs", "transfers"} else 0.0
        node.work.watch(core)
        self._check_withdrawal()
        self._was_only_full = self._is_only_full
        self.short_s = self.short_s + core.tick_s if self.is_short else 0.0
        core.fitness.watch_space(is_thin=self.is_thin, has_free_space=not self.is_short)
        self._count_heals()
        if self.is_supervisor_stopped:
            return
        self._leave_corrupting_disk()
        core.fitness.set_ailments([SERVICE_FAILED] if self.has_failed_service else [])
        is_starved = self.is_thin and self._is_only_full
        has_cause = self.has_failed_service or is_starved
        if has_cause and core.parts.fitness.giving_way.is_due and not node.unanswered:
            node.say("its supervisor hands the volume over")
            if self._is_only_full:
                self._check_heir()
            node.world.clock.after(0.0, self._hand_over)

    def _hand_over(self) -> None:
        node = self._node
        if node.running and not node.stopping:
            node.demote(lambda _verdict: None, hand_over_by="a failed service")

    def _count_heals(self) -> None:
        core = self._node.core
        self._is_corrupting |= bool(self.healed_blocks)
        core.verification.state.reads.healed_blocks += self.healed_blocks
        self.healed_blocks = 0
        if core.parts.fitness.state.corrupts_data:
            self.corrupting_s += core.tick_s
            self._has_left |= not core.state.is_primary

    def _leave_corrupting_disk(self) -> None:
        """Switch as if all clients were services, which stop. Other clients would prevent it."""
        node = self._node
        is_ready = self._is_corrupting and not node.unanswered
        if is_ready and node.core.parts.fitness.corruption.is_switch_due:
            node.say("its supervisor switches")
            self._check_switch()
            node.world.clock.after(0.0, self._hand_over)

    def _check_switch(self) -> None:
        """Judge the core's wish to leave a corrupting disk, by what this node can know."""
        node, state = self._node, self._node.core.state
        limit_s = node.core.timeouts.peer_timeout_s + NOTICE_S
        others = [each for each in node.world.nodes.values() if each is not node]
        mistakes = {
            "for the second time": self._has_left,
            "although etcd does not decide": node.policy.engine != "etcd",
            "by a withdrawal": state.full or state.health.disk_trouble,
            "to another": all(each.health.corrupting_s > limit_s for each in others),
        }
        for mistake in filter(mistakes.get, mistakes):
            raise Violation(Rule.FITNESS, f"{node.name} leaves a corrupting disk {mistake}")

    @property
    def _is_only_full(self) -> bool:
        state = self._node.core.state
        return bool(state.full) and not state.health.disk_trouble

    def _check_withdrawal(self) -> None:
        """Judge a withdrawal that the core has decided on in its last tick."""
        state = self._node.core.parts.fitness.state
        known = self._withdrawal
        self._withdrawal = state.withdrawal
        if state.withdrawal is None or state.withdrawal is known:
            return
        if not state.withdrawal.by.startswith("the unfit disk"):
            return
        if not self._was_only_full or state.disk_trouble:
            return
        if state.is_thin:
            raise Violation(Rule.FITNESS, f"{self._node.name} withdraws from a full thin disk")
        self._check_heir()

    def _check_heir(self) -> None:
        """A full primary hands over only to a peer with free space, as far as it can know."""
        node = self._node
        limit_s = node.core.timeouts.peer_timeout_s + NOTICE_S
        others = [each.health for each in node.world.nodes.values() if each is not node]
        if all(each.is_short and each.short_s > limit_s for each in others):
            raise Violation(Rule.FITNESS, f"{node.name} hands over, and no peer has free space")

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
