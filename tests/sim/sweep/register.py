"""A simulated arbiter whose requests are steps of the sweep, and whose updates can land late."""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.model.failover import RegisterRequest, RegisterResult
from tests.sim.arbiter import Register

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

#: A late update lands after this time, unless another update comes first.
LATE_S = 6.0

Update = tuple["Node", RegisterRequest]


class SweptRegister(Register):
    def __init__(self, world: World) -> None:
        super().__init__(world, world.dice.arbiter)
        #: The updates that are on their way to the register.
        self.under_way: list[Update] = []
        self._timing_out: list[Update] = []
        self._late: list[Update] = []

    def delay_updates(self) -> None:
        """Let the updates under way time out, and land at the worst moment.

        That is between the read and the swap of the next update.
        """
        self._timing_out = list(self.under_way)
        self._world.clock.after(LATE_S, self._land_late)

    def request(self, node: Node, request: RegisterRequest) -> None:
        if request.value is not None:
            self.under_way.append((node, request))
            node.step("sends an update to etcd")
        super().request(node, request)

    def _apply(self, node: Node, request: RegisterRequest) -> RegisterResult:
        if request.value is None:
            return super()._apply(node, request)
        update = (node, request)
        self.under_way.remove(update)
        if update in self._timing_out:
            self._timing_out.remove(update)
            self._late.append(update)
            return RegisterResult(request.number, error="timed out")
        self._land_late()
        node.step("has its update applied by etcd")
        return super()._apply(node, request)

    def _land_late(self) -> None:
        while self._late:
            super()._apply(*self._late.pop(0))

    def _deliver(self, node: Node, request: RegisterRequest, result: RegisterResult) -> None:
        if node.name not in self._world.network.isolated:
            node.step("reads etcd" if request.value is None else "gets the result of its update")
            super()._deliver(node, request, result)
