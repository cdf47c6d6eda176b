"""A bad day for a volume with three replicas.

Two or all three of its machines fail together, often after one was left behind. The advice must
lead to the newest data that is left, and then to three replicas in sync.
"""

import asyncio

from repl.api.commands import Promote
from repl.messages.errors import Refused
from tests.orders.bad_day import NAME, SETTLE_S, BadDay, Fate
from tests.orders.three_replica import ThreeReplica

#: How long the volume may take to get its three replicas back.
REBUILD_S = 240
_LOSSES = (Fate.DEAD, Fate.DISKS_REPLACED, Fate.FILES_ERASED, Fate.REINSTALLED)


class ForcedReplica(ThreeReplica):
    """It takes `--peer-dead` as the core does."""

    def _commit(self, record):
        # By that field, the product knows a record of three replicas.
        has_third = len(self.settings.others) == 2
        super()._commit(record.with_peer_name(self.settings.others[0] if has_third else ""))

    @property
    def _other_names(self):
        names = {self.peer_name, self._third_name, *self.members} - {self.node.name, ""}
        return ",".join(sorted(names))

    def _own_advice(self, other):
        advice = super()._own_advice(other)
        one = f"--peer-dead {self.peer_name}"
        return advice.mapped(lambda text: text.replace(one, f"--peer-dead {self._other_names}"))

    def _force(self, command):
        if command.peer_dead and command.peer_dead != self._other_names:
            raise Refused("It must name both other nodes.", code="PROMOTE_NO_EVIDENCE")
        self.world.seen["follower forced" if self.record.is_follower else "member forced"] += 1
        if self.record.is_follower:  # it stays connected to no peer that is not primary
            command = Promote(lose_data=command.lose_data)
        super()._force(command)


class ThreeBadDay(BadDay):
    replica_class = ForcedReplica
    stream = 4 << 40
    node_count = 5
    settings = ("replicas=3",)
    # Each further node may need a step of its own.
    steps_max = BadDay.steps_max + 2

    def __init__(self, seed, folder, loop):
        super().__init__(seed, folder, loop)
        self.replace_after_s = 60
        #: By node id: the node on which that replica has run.
        self.names = {}

    async def _day(self):
        await super()._day()
        if not self.failure and self._primary() is not None:
            await self._await_three_replicas()

    async def _leave_secondary_behind(self):
        """Leave none, one or both of the other replicas behind, one after the other."""
        for _ in range(self.dice.choice([0, 0, 1, 1, 2])):
            primary = self._primary()
            if primary is not None and primary.link is not None:
                victim = self.dice.choice([primary.link, primary.follower or primary.link])
                self.note(f"{victim} is left behind")
                victim.node.crash()
                await asyncio.sleep(self.dice.uniform(5, 12))

    async def _lose_machines(self):
        if self.dice.random() < 0.3:
            await super()._lose_machines()
            return
        # One node is spared, mostly the follower's. It may have been left behind.
        primary = self._primary()
        placed = [each.node for each in self.replicas()]
        spared = (primary.follower or primary).node
        if self.dice.random() < 0.3:
            spared = self.dice.choice(placed)
        await self._leave_secondary_behind()
        for node in placed:
            if node is not spared:
                self._strike(node, self.dice.choice([*Fate, *_LOSSES, *_LOSSES]))
        spared.boot()
        await asyncio.sleep(SETTLE_S)
        self._take_stock()

    async def _advice(self, refusal):
        advice = await super()._advice(refusal)
        # Nothing shows whether a backing without metadata is newer than a replica.
        is_choice = "replctl promote" in str(advice) and "replctl volume adopt" in str(advice)
        self._operator.has_guessed |= is_choice
        return advice

    def _is_all_lost(self):
        return False  # the blank adoption does not depend on the number of replicas

    async def _await_three_replicas(self):
        """Repair or remove each machine, and follow the advice until three replicas are in sync."""
        if len(self.nodes) - len(self._dead) < 3:
            return
        await self._clean_up()
        for _ in range(REBUILD_S // SETTLE_S):
            await asyncio.sleep(SETTLE_S)
            primary = self._primary()
            if primary is not None and len(primary.in_sync) == 3:
                self.seen["three again"] += 1
                return
        self.checks.fail("redundant", f"{NAME} has no three replicas: {await self._advice(None)}")

    async def _clean_up(self):
        for name in self.nodes:
            self.repair(name)
        await asyncio.sleep(SETTLE_S)
        for node in (await self._operator.listing())["nodes"]:
            name = node["name"]
            if name in self._dead:
                await self._operator.type(f"replctl node remove {name} --background")
                continue
            for disk in node["disks"]:
                if disk["state"] != "ok":
                    await self._operator.type(f"replctl disk mark {name} {disk['path']}")
