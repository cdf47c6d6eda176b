"""A quiet simulated volume, on which a directed case causes each fault and each request itself."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace

from repl.core.model.timeouts import Timeouts
from tests.sim.arbiter import Path
from tests.sim.client import Client, Load
from tests.sim.disk import BLOCK_BYTES, Loss
from tests.sim.features import plan_of
from tests.sim.geometry import MIB, Geometry, applied
from tests.sim.ledger import Op, OpKind
from tests.sim.network import Link
from tests.sim.node import Node
from tests.sim.scenario import Scenario
from tests.sim.violation import Rule, Violation

AT = 40 * BLOCK_BYTES


@contextlib.contextmanager
def quiet_scenario(
    features: tuple[str, ...],
    *,
    verbose: bool = False,
    snapshot_bytes: int = 0,
    lease_s: float = 4.0,
) -> Iterator[Scenario]:
    """Yield a scenario with these features and the default timeouts, without clients or faults."""
    geometry = Geometry(size_bytes=2 * MIB)
    drawn = plan_of(2, features)
    policy = replace(drawn.policies[0], lease_s=lease_s, prefer="")
    plan = replace(
        drawn,
        geometry=geometry,
        link=Link(),
        timeouts=Timeouts(),
        clients=0,
        slow=(1.0, 1.0),
        opening=(),
        policies=(policy, policy),
        snapshot_bytes=snapshot_bytes,
    )
    with applied(geometry):
        yield Scenario(plan, verbose=verbose)


class Directed:
    """The steps that all directed cases have in common. The replicas begin in sync."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.world = scenario.world
        self.run = scenario.run
        scenario._begin()
        scenario.prepare_drill()

    def submit(self, node: Node, kind: OpKind = OpKind.WRITE, offset: int = AT) -> Op:
        """Send one request to a node that serves."""
        client = Client(self.world, Load(vanish=0.0))
        client.attach_to(node)
        length = 0 if kind is OpKind.FLUSH else BLOCK_BYTES
        op = Op(self.world.next_version(), kind, offset if length else 0, length, False)
        client.submit(op)
        self.run(0.1)
        self.scenario.clients.append(client)
        return op

    def write(self, node: Node, offset: int = AT) -> None:
        """Write a block as soon as the node serves, and wait for the reply."""
        self.until(lambda: node.serving)
        op = self.submit(node, OpKind.WRITE, offset)
        self.until(lambda: op.acked)

    def flush(self, node: Node) -> None:
        op = self.submit(node, OpKind.FLUSH)
        self.until(lambda: op.acked)

    def until(self, condition: Callable[[], object], seconds: float = 30.0) -> None:
        if not self.world.clock.run_until(self.world.clock.now_s + seconds, condition):
            raise Violation(Rule.CONVERGENCE, f"waited {seconds:g} s in vain")

    def hide_etcd(self, node: Node) -> None:
        self.world.register.set_path(node.name, Path.DOWN)

    def power_off(self, node: Node, loss: Loss = Loss.NONE) -> None:
        self.world.fault(node.name, "loses power")
        node.lose_power(loss, self.world.dice.disks)
