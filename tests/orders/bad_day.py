"""A short run with one disaster, after which the operator follows the printed advice.

A volume with a backup schedule first lives for a while, and moves. Then it is deleted by mistake,
or its machines and disks fail together. The advice must end within `STEPS_MAX` steps, at a volume
that serves the newest data that is left, or at a true "no copy is known".
"""

import asyncio
import enum

from repl.messages.steps import Advice
from tests.orders import backups
from tests.orders.actors import Faults
from tests.orders.advice import WAIT_S, Follower
from tests.orders.world import TICK_S, World

NAME = "a"
STEPS_MAX = 5
#: After this long, every report shows what has happened, and a dead node counts as down.
SETTLE_S = 14


class Fate(enum.Enum):
    """What a disaster does to a machine."""

    REBOOTS = "reboots"
    STAYS_OFF = "stays off until the operator starts it"
    UNMOUNTED = "boots without its disks"
    DEAD = "is destroyed"
    DISKS_REPLACED = "gets empty disks"
    FILES_ERASED = "loses its backings"
    STATE_LOST = "loses its state"
    REINSTALLED = "is installed anew"


class BadDay(World):
    node_count = 4
    #: The further settings of the volume.
    settings = ()
    steps_max = STEPS_MAX

    def __init__(self, seed, folder, loop):
        super().__init__(seed, folder, loop)
        self.keep_s = 86400
        self.replace_after_s = 0
        self.forgets = self.creates_degraded = self.drains_busy_nodes = False
        self.has_two_disks = seed % 2 == 0
        self.has_schedule = seed % 5 != 0
        self.backups = backups.Backups(self)
        self._dead = set()
        self._operator = None
        #: The acknowledged writes that the disaster has left in whole files, and in the store.
        self._needed = set()
        self._backed_up = set()

    async def run(self):
        self.boot_nodes(self.node_count)
        self._operator = Follower(self)
        self.faults = Faults(self, lambda: None)
        day = asyncio.create_task(self._day())
        day.add_done_callback(self.on_task_done)
        while not (day.done() or self.failure):
            self.tick()
            self.backups.tick()
            await asyncio.sleep(TICK_S)

    async def _day(self):
        await asyncio.sleep(3)
        schedule = [backups.SETTINGS] if self.has_schedule else []
        await self._operator.create_plain(NAME, "\n".join([*schedule, *self.settings]))
        for _ in range(self.dice.randint(0, 3)):
            await asyncio.sleep(self.dice.uniform(2, 8))
            await self._operator.everyday(NAME)
        await asyncio.sleep(SETTLE_S)
        if not await self._await_primary(WAIT_S):
            self.checks.fail("advice-ends", "the volume does not serve before the disaster")
        elif self.dice.random() < 0.35:
            await self._follow_advice(await self._delete_by_mistake())
        else:
            await self._lose_machines()
            if self._is_all_lost() and self.dice.random() < 0.5:
                await self._begin_blank()
            else:
                await self._follow_advice(None)

    def _primary(self):
        for each in self.replicas():
            is_open = not (each.settings.is_creating or each.gate.is_closing)
            if each.name == NAME and each.can_acknowledge and is_open:
                return each
        return None

    async def _await_primary(self, wait_s):
        for _ in range(wait_s):
            if self._primary() is not None:
                break
            await asyncio.sleep(1)
        return self._primary()

    # The disasters.

    async def _leave_secondary_behind(self):
        primary = self._primary()
        if primary is not None and primary.link is not None and self.dice.random() < 0.5:
            self.note(f"{primary.link} is left behind")
            primary.link.node.crash()
            await asyncio.sleep(self.dice.uniform(5, 12))

    async def _delete_by_mistake(self):
        """Return the answer to the operator's first attempt to undo that."""
        await self._leave_secondary_behind()
        nodes = [each.node for each in self.replicas()]
        if self.dice.random() < 0.6:
            for each in sorted(self.replicas(), key=lambda it: it.is_primary):
                await self._operator.type(f"replctl volume stop {NAME}", each.node.name)
        await self._operator.type(f"replctl delete {NAME}")
        await asyncio.sleep(2)
        if self.dice.random() < 0.5:
            fate = self.dice.choice([Fate.STAYS_OFF, Fate.UNMOUNTED, Fate.DEAD, Fate.STATE_LOST])
            self._strike(self.dice.choice(nodes), fate)
        await asyncio.sleep(SETTLE_S)
        self._take_stock()
        option = self.dice.choice(["", " --lose-data"])
        return await self._operator.type(f"replctl undelete {NAME}{option}")

    async def _lose_machines(self):
        placed = {each.node for each in self.replicas()}
        await self._leave_secondary_behind()
        losses = [Fate.DEAD, Fate.DISKS_REPLACED, Fate.FILES_ERASED, Fate.REINSTALLED]
        for node in self.nodes.values():
            if node in placed:
                self._strike(node, self.dice.choice([*Fate, *losses]))
            elif self.dice.random() < 0.2:
                self._strike(node, self.dice.choice([Fate.STAYS_OFF, Fate.STATE_LOST]))
        await asyncio.sleep(SETTLE_S)
        self._take_stock()

    def _strike(self, node, fate):
        if fate is Fate.STAYS_OFF and sum(each.is_up for each in self.nodes.values()) < 3:
            fate = Fate.REBOOTS  # the operator needs a node to type on
        self.note(f"{node.name} {fate.value}")
        self.seen[fate.name] += 1
        node.crash()
        if fate in (Fate.DEAD, Fate.STATE_LOST, Fate.REINSTALLED):
            node.lose_state()
        if fate in (Fate.DEAD, Fate.DISKS_REPLACED, Fate.FILES_ERASED, Fate.REINSTALLED):
            node.lose_files(keeps_marks=fate is Fate.FILES_ERASED)
        if fate is Fate.REINSTALLED:
            node.mark_disks()
        if fate is Fate.UNMOUNTED:
            node.unmount_disk()
        self.on_files_lost()
        if fate is Fate.DEAD:
            self._dead.add(node.name)
            node.boot = lambda: None
        elif fate is not Fate.STAYS_OFF:
            node.boot()

    def repair(self, name):
        """Start a machine, or mount its disk. Return whether there was such a thing to do."""
        node = self.nodes[name]
        if name in self._dead or (node.is_up and not node.is_unmounted):
            return False
        self.note(f"the operator repairs {name}")
        node.mount_disk()
        node.boot()
        return True

    def _take_stock(self):
        files = [each for each in self.checks.files.values() if each.exists and each.is_whole]
        self._needed = set().union(*(each.writes for each in files)) & self.checks.acknowledged
        self._backed_up = self.backups.writes()

    # What the operator does then.

    async def _follow_advice(self, refusal):
        for steps in range(self.steps_max + 1):
            if await self._await_primary(1 if refusal else SETTLE_S):
                self.seen[f"served after {steps} steps"] += 1
                self._check_served()
                return
            advice = await self._advice(refusal)
            self.note(f"advice: {advice}")
            if str(advice).startswith(f"all that is known to be left of {NAME} is in "):
                self.seen["saved as another volume"] += 1
                self._check_served()
                return
            if str(advice).startswith(f"no copy of {NAME} is "):
                self.seen["no copy"] += 1
                self._check_nothing_left(str(advice))
                return
            if steps < self.steps_max:
                refusal = await self._operator.take_step(advice)
        self.checks.fail("advice-ends", f"after {self.steps_max} steps it is: {advice}")

    def _check_served(self):
        """Check that the newest data is served, by the volume or by one that was saved from it."""
        needed = set() if self._operator.has_guessed else self._needed
        if not self._operator.knows_of_backups:
            needed |= self._backed_up
        served = [each.file.writes for each in self.replicas() if each.can_acknowledge]
        if lacking := sorted(needed.difference(*served)):
            self.checks.fail("newest", f"{NAME} is served without {lacking[0]}")

    def _check_nothing_left(self, advice):
        """A deleted volume has no schedule any more, so its advice can only point to the stores."""
        left = self._needed if "restore --all" in advice else self._needed | self._backed_up
        if left:
            self.checks.fail("newest", f"a copy has {min(left)}, and the advice is: {advice}")

    async def _advice(self, refusal):
        """Return what the last command has advised, or else what `list` does on any node."""
        if refusal is not None and refusal.code != "NODE_LAGS":
            return refusal.advice
        for volume in (await self._operator.listing())["volumes"]:
            if volume["name"] == NAME:
                return Advice.from_json(volume)
        refusal = await self._operator.type(f"replctl undelete {NAME}")
        return refusal.advice if refusal else Advice()

    def _is_all_lost(self):
        return len(self.replicas()) == 2 and not self._needed

    async def _begin_blank(self):
        """Give the data up against all advice. The blank volume must leave the backups alone."""
        replicas = self.replicas()
        self.checks.acknowledged.clear()
        adopt = f"replctl volume adopt {NAME} --lose-data"
        for each in replicas:
            await self._operator.type(f"{adopt} --discard", each.node.name)
        await self._operator.type(adopt, replicas[0].node.name)
        self.seen["blank"] += bool(await self._await_primary(SETTLE_S))
        await asyncio.sleep(5 * backups.TURN_PAUSE_S)
