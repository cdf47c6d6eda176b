"""A storm in which most volumes have three replicas, and the operator changes that number."""

import asyncio

from repl.api import cluster_commands as orders
from tests.orders import three_checks
from tests.orders.actors import Faults, Operator
from tests.orders.three_replica import ThreeReplica
from tests.orders.world import World


class ThreeOperator(Operator):
    def __init__(self, world):
        super().__init__(world)
        self._spares_one = True

    def act(self, kind=None):
        """Beside each random request, make one about a volume that exists."""
        super().act(kind)
        names = sorted({each.name for each in self._world.replicas()})
        if kind is None and names:
            own = self._dice.choice(
                [self._count, self._count, self._move, self._drain_for_a_reboot]
            )
            name = self._dice.choice(names)
            super().act(lambda _name: own(name))

    async def _order(self, kind, **arguments):
        is_open = kind is orders.ClusterCreate and "replicas=" not in arguments["settings"]
        if is_open:
            count = self._dice.choice([2, 3, 3, 3])
            arguments["settings"] = f"{arguments['settings']}\nreplicas={count}".lstrip()
        if kind is orders.ClusterMove and self._dice.random() < 0.4:
            self._world.faults.strike_change()
        return await super()._order(kind, **arguments)

    async def _count(self, name):
        count = self._dice.choice([2, 3, 3])
        roll = self._dice.random()
        if roll < 0.3:
            self._world.faults.strike_change()
        elif roll < 0.7 and count == 2:
            self._world.faults.kill_one_of_three()
            await asyncio.sleep(self._dice.choice([0, 6, 12]))
        await self._order(orders.ClusterSet, name=name, settings=f"replicas={count}")

    async def _drain_for_a_reboot(self, _name):
        nodes = sorted(each.node.name for each in self._world.replicas())
        node = self._dice.choice(nodes or sorted(self._world.nodes))
        await self._order(orders.NodeDrain, node=node, waits_s=40)
        await self._order(orders.NodeResume, node=node)


class ThreeFaults(Faults):
    def strike_change(self, tries=100):
        """Kill a member as soon as a primary has been told to drop its follower, or just before."""
        is_early = self._dice.random() < 0.02
        for each in self._world.replicas():
            is_due = is_early or each.named_follower not in each.settings.others
            if each.follower and each.link and is_due:
                victim = self._dice.choice([each, each.link, each.link])
                self._crash(victim.node, "dies amid a change")
                return
        if tries and not self._world.is_calm:
            self._later(lambda: self.strike_change(tries - 1), 0.2)

    def _node_of_three(self):
        """Return a node of a volume that has all three replicas in sync, or None."""
        found = [r.node for each in self._world.replicas() if each.follower for r in each.in_sync]
        return self._dice.choice(found) if found else None

    def kill_one_of_three(self):
        if (node := self._node_of_three()) is not None:
            self._crash(node, down_s=(20, 45))

    def destroy_one_of_three(self):
        if (node := self._node_of_three()) is not None:
            self._reinstall(node, ["disk"])

    def act(self):
        if self._dice.random() < 0.3:
            self.destroy_one_of_three()
        else:
            super().act()


class ThreeWorld(World):
    replica_class = ThreeReplica
    checks_class = three_checks.ThreeChecks
    operator_class = ThreeOperator
    faults_class = ThreeFaults
    stream = 3 << 40
    storm_s = 120

    def __init__(self, seed, folder, loop):
        super().__init__(seed, folder, loop)
        #: By node id: the node on which that replica has run.
        self.names = {}

    async def _await_rest(self):
        """Lose one more disk, whose replica no request of the operator removes by chance."""
        self.faults.destroy_one_of_three()
        await super()._await_rest()

    def judge(self, catalogue, entry, shown):
        if entry.has_three:
            return three_checks.judge(self, catalogue, entry, shown)
        return super().judge(catalogue, entry, shown)
