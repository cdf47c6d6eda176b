"""A member of three replicas dies while a move fills its newcomer.

The replica that was leaving must be a member again long before that copy could end, with no
command. When the dead node has returned, the move must end by itself.
"""

import asyncio

from repl.api import cluster_commands as orders
from tests.orders.bad_day import NAME, SETTLE_S
from tests.orders.three_bad_day import ForcedReplica, ThreeBadDay

#: The copy to a blank replica takes this long, and any other resync a few seconds.
FILLING_S = 100
RETURN_S = 40
MOVE_S = 2 * FILLING_S


class SlowlyFilledReplica(ForcedReplica):
    def _has_copied_to(self, target):
        is_newcomer = target.record.fresh and target.node.name == self.world.newcomer
        self.copy_range_s = (FILLING_S, FILLING_S) if is_newcomer else ForcedReplica.copy_range_s
        return super()._has_copied_to(target)


class InterruptedMove(ThreeBadDay):
    replica_class = SlowlyFilledReplica
    stream = 9 << 40
    node_count = 4

    def __init__(self, seed, folder, loop):
        super().__init__(seed, folder, loop)
        self.replace_after_s = 0
        self.newcomer = ""

    async def _day(self):
        await asyncio.sleep(3)
        await self._operator.create_plain(NAME, "replicas=3")
        await self._expect(lambda names: len(names) == 3, RETURN_S, "has no three replicas")
        placed = self._in_sync()
        leaving = self.dice.choice(sorted(placed))
        (self.newcomer,) = self.nodes.keys() - placed
        await self._operator._order(orders.ClusterMove, name=NAME, leaving=leaving, waits_s=0)
        staying = placed - {leaving}
        await self._expect(lambda names: names == staying, RETURN_S, f"keeps {leaving}")
        await asyncio.sleep(self.dice.uniform(0, SETTLE_S))
        lost = self.dice.choice(sorted(staying))
        self.note(f"{lost} dies during the copy")
        self.nodes[lost].crash()
        await self._expect(lambda names: names == placed - {lost}, RETURN_S, "stays on one copy")
        await asyncio.sleep(self.dice.uniform(0, RETURN_S))
        self.nodes[lost].boot()
        moved = staying | {self.newcomer}
        await self._expect(lambda names: names == moved, MOVE_S, "does not end its move")

    def _in_sync(self):
        primary = self._primary()
        return {each.node.name for each in primary.in_sync} if primary else set()

    async def _expect(self, is_right, wait_s, otherwise):
        for _ in range(wait_s):
            if is_right(self._in_sync()):
                return
            await asyncio.sleep(1)
        self.checks.fail("redundant", f"{NAME} {otherwise}: {await self._advice(None)}")
