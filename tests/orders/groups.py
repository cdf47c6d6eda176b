"""The storm of requests, faults and renames, in which the services of volumes mount others.

The requests, and `Group` which decides on each start, are the shipped ones. A hold is correct by
construction: the world has one holder for each volume.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import dataclass, replace

from repl.api import cluster_commands as orders
from repl.api.commands import Mark, ServicesStart, ServicesStop
from repl.api.placeholders import error_status
from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.config.services import other_mounts
from repl.core.model.lineage import Origin
from repl.messages.errors import Refused, ReplError
from tests.orders.actors import NAMES, SIZE_BYTES
from tests.orders.renames import RenameChecks, RenameWorld, RenamingOperator
from tests.orders.replica import TYPO, Replica, Services
from tests.orders.runtime import ORDER

#: The volumes that begin without services. The storm's other requests also use the first.
PLAIN = (NAMES[1], "c", "d")
GUEST = "hypervisor"


@dataclass
class Hold:
    node: str
    since_s: float
    #: None for a guest.
    services: GroupServices | None = None


class GroupServices(Services):
    def __init__(self, replica: GroupReplica) -> None:
        super().__init__(replica)
        self._world = replica.world
        self.error: ReplError | None = None
        #: By name: the id of each volume that they have mounted.
        self.mounted: dict[str, int] = {}
        self._starting: asyncio.Task[None] | None = None

    @property
    def state(self) -> str:
        if self.group.names and self.are_due and not self.has_started:
            return "waiting" if self.error else "starting"
        return super().state

    @property
    def trial_outcome(self) -> ReplError | bool:
        settings = self._replica.settings
        # Until the next tick, the error is that of the previous list.
        if self.group.mounts != other_mounts(settings.start):
            return False
        if settings.former_start is not None and self.error:
            return self.error
        return super().trial_outcome

    def tick(self) -> None:
        if (mounts := other_mounts(self._replica.settings.start)) != self.group.mounts:
            self.group.mounts, self.error = mounts, None
        if not self._replica.is_primary:
            self.group.forget_forks()
        if not (self.are_due and self.group.names):
            self.error = None
        has_all = list(self.mounted) == self.group.names
        if not (has_all and all(map(self._holds, self.mounted.values()))):
            self.started_s = None
            self.is_busy = False
            self.release()
        if not (self.group.names and self.are_due):
            super().tick()
        elif not self.has_started and (self._starting is None or self._starting.done()):
            self._starting = self._replica.node.process.start(self._start())
            self._starting.add_done_callback(self._world.on_task_done)
        if not self.has_started:
            self.release()

    def _holds(self, volume: int) -> bool:
        return volume in self._world.holds and self._world.holds[volume].services is self

    def release(self) -> None:
        for volume in filter(self._holds, self.mounted.values()):
            del self._world.holds[volume]
        self.mounted = {}

    async def _start(self) -> None:
        try:
            await self.group.await_clearance()
        except ReplError as error:
            self._world.seen["group waits"] += self.error is None
            self.error = error
            await asyncio.sleep(2)
            return
        if not (self.are_due and self._replica.can_acknowledge):
            return
        self.mounted = {name: self.group.entry_of(name).id for name in self.group.names}
        for volume in self.mounted.values():
            self._world.checks.on_mount(self._replica, volume)
            self._world.holds[volume] = Hold(self._replica.node.name, time.monotonic(), self)
        self.error = None
        self.started_s = time.monotonic()

    async def start(self) -> None:
        await super().start()
        await self.group.accept_present_data()
        self._world.note(f"{self._replica} accepts its volumes")
        self._world.checks.forced.discard(self._entry_id())


class GroupReplica(Replica):
    def __init__(self, node, settings) -> None:
        super().__init__(node, settings)
        self.services = GroupServices(self)
        self._is_overwriting = False

    def last_volume(self):
        status = super().last_volume()
        if self.record is None:
            return status
        hold = self.world.holds.get(self.settings.entry_id)
        overwrite_id = self.record.generation.overwrite_id if self.record.lineage else 0
        if self.services.error is not None:
            status["services"]["error"] = error_status(self.services.error)
        return status | {
            "line": {"id": f"{self.record.line.id:016x}", "parent": "", "root": ""},
            "overwrite_id": f"{overwrite_id:016x}" if overwrite_id else "",
            "holder": hold and {"node": hold.node, "number": 1},
        }

    def fork(self) -> None:
        """Do what a forced promotion does to a group, without the loss of writes."""
        self._new_generation(self.link, origin=Origin.PEER_DEAD)
        self._end_use()

    def roll_back(self) -> None:
        """Do what a rollback does to a group. It tells neither etcd nor another volume."""
        self._mark()
        self._end_use()

    def _mark(self) -> None:
        self._is_overwriting = True
        self._new_generation(*filter(None, [self.link]))
        self._is_overwriting = False

    async def run(self, command, _caller_fd=None):
        if not isinstance(command, Mark):
            return await super().run(command)
        if not self.can_acknowledge:
            raise Refused("It is not marked.", code="NOT_PRIMARY")
        self._mark()
        return {}

    def _with_marks(self, generation):
        inherited = self.record.generation.overwrite_id if self.record.lineage else 0
        overwrite_id = generation.id if self._is_overwriting else inherited
        return replace(super()._with_marks(generation), overwrite_id=overwrite_id)

    def _end_use(self) -> None:
        self.world.holds.pop(self.settings.entry_id, None)
        self.services.started_s = None
        self.services.is_busy = False


class GroupOperator(RenamingOperator):
    def start(self) -> None:
        super().start()
        for name in PLAIN:
            self.act(lambda _name, name=name: self.create_plain(name, ""))

    def act(self, kind=None) -> None:
        """Beside each random request, make one that concerns groups."""
        super().act(kind)
        if kind is None:
            own = [self._add, self._add, self._race, self._race, self._take_out, self._new_leader]
            own += [self._maintain, self._force, self._force, self._guest]
            super().act(self._dice.choice(own))

    def _entry(self, other: str) -> str:
        directory = f"{self._world.folder}/mnt/{next(self._mounts)}"
        return f'start+={{ service = "mount:{directory}", volume = "{other}" }}'

    def _names(self) -> list[str]:
        names = sorted({*PLAIN, *(each.name for each in self._world.replicas())})
        return self._dice.sample(names, 3)

    async def _mount(self, leader: str, other: str) -> None:
        await self._order(orders.ClusterSet, name=leader, settings=self._entry(other))

    async def _add(self, name: str) -> None:
        await self._mount(name, self._names()[0])

    async def _new_leader(self, name: str) -> None:
        await self.create_plain(self._dice.choice([name, "e"]), self._entry(self._names()[0]))

    async def _race(self, _name: str) -> None:
        leader, other, third = self._names()
        self.act(lambda _name: self._mount(leader, other))
        await self._contradict(leader, other, third)

    async def _contradict(self, leader: str, other: str, third: str) -> None:
        requests = [
            lambda: self._mount(third, other),
            lambda: self._mount(other, leader),
            lambda: self._order(orders.ClusterDelete, name=other),
            lambda: self._order(orders.ClusterRename, name=other, new_name="f"),
        ]
        await self._dice.choice(requests)()
        await self._order(orders.ClusterCreate, name=other, size_bytes=SIZE_BYTES, settings="")

    def _any_leader(self) -> GroupReplica:
        found = [each for each in self._world.replicas() if each.services.mounted]
        if not found:
            raise ReplError("No group runs.")
        return self._dice.choice(found)

    async def _take_out(self, _name: str) -> None:
        """Take a mount out, perhaps beside a service that fails."""
        leader = self._any_leader()
        for each in [each for each in leader.settings.start if each.volume][:1]:
            settings = f"start-={each.name}" + self._dice.choice(["", f"\nstart+={TYPO}"])
            await self._order(orders.ClusterSet, name=leader.name, settings=settings, waits_s=0)
            await self._contradict(leader.name, each.volume, self._names()[0])

    async def _maintain(self, _name: str) -> None:
        """Stop the services, so that only the catalogue protects their volumes."""
        leader = self._any_leader()
        other = next(iter(leader.services.mounted))
        await self._run(leader.node.name, ServicesStop(), leader.name)
        await asyncio.sleep(1)
        with contextlib.suppress(ReplError):
            await self._contradict(leader.name, other, self._names()[0])
        await self._run(leader.node.name, ServicesStart(), leader.name)

    async def _force(self, _name: str) -> None:
        leader = self._any_leader()
        volume = self._dice.choice([leader.settings.entry_id, *leader.services.mounted.values()])
        primary = self._world.primary_of(volume)
        if primary is None or primary.link is None or primary.settings.newcomer:
            return
        change = self._dice.choice([primary.fork, primary.roll_back])
        self._world.note(f"{primary} goes back in time: {change.__name__}")
        self._world.checks.on_forced(leader)
        change()
        await asyncio.sleep(self._dice.choice([5, 30]))
        if (found := self._world.primary_of(leader.settings.entry_id)) is not None:
            await self._run(found.node.name, ServicesStart(), found.name)

    async def _guest(self, name: str) -> None:
        """Give a free volume to a guest for a while, and name it in a request by mistake."""
        world = self._world
        taken = world.checks.ever_mounted | world.holds.keys()
        free = [e for e in world.replicas() if e.can_acknowledge and not e.settings.start]
        for each in [e for e in free if e.settings.entry_id not in taken and not e.gate.is_closing][
            :1
        ]:
            volume = each.settings.entry_id
            world.holds[volume] = hold = Hold(GUEST, time.monotonic())
            await asyncio.sleep(0.5)
            self.act(lambda _name, other=each.name: self._mount(name, other))
            await asyncio.sleep(10)
            if world.holds.get(volume) is hold:
                del world.holds[volume]


def _mounts(entry: VolumeEntry) -> set[str]:
    """Read the names from the settings, and not from the claims that the product derives."""
    services = [*entry.settings.get("start", ()), *(entry.trial.former if entry.trial else ())]
    return {each["volume"] for each in services if isinstance(each, dict)}


def _tables(entry: VolumeEntry) -> list[dict[str, str]]:
    return [each for each in entry.settings.get("start", ()) if isinstance(each, dict)]


def _contradictions(entries: list[VolumeEntry]) -> set[tuple[int, str, str]]:
    live = [each for each in entries if not each.is_deleted]
    found = set()
    for leader in live:
        for name in _mounts(leader):
            named = [each for each in live if each.name == name]
            if not named:
                found.add((leader.id, name, "is deleted or renamed"))
            elif all(each.settings.get("start") for each in named):
                found.add((leader.id, name, "has services"))
            if any(name in _mounts(each) for each in live if each is not leader):
                found.add((leader.id, name, "has two leaders"))
    return found


class GroupChecks(RenameChecks):
    def __init__(self, world: GroupsWorld) -> None:
        super().__init__(world)
        self.ever_mounted: set[int] = set()
        #: The leaders whose services must wait for an operator.
        self.forced: set[int] = set()

    def on_entries(self, values) -> None:
        known = set(self.entries)
        super().on_entries(values)
        for key in self.entries.keys() - known:
            self._check_write(self.entries[key])

    def _check_write(self, entry: VolumeEntry) -> None:
        before = self._world.entries_before_write()
        after = before | {entry.id: entry}
        # A restored etcd can bring two histories together. The services must then wait.
        if not _contradictions(list(before.values())):
            for _leader, name, why in _contradictions(list(after.values())):
                self.fail("group", f"{name} is mounted, and {why} after a write of {entry.name}")
        old = {each.id for each in before[entry.id].mounted} if entry.id in before else set()
        new = {each.id for each in entry.mounted}
        self.ever_mounted |= new
        if entry.id in before and entry.rejection and not before[entry.id].rejection:
            self._check_failure(before[entry.id], entry)
        if entry.id not in before or entry.settings != before[entry.id].settings:
            self.forced.discard(entry.id)
        for volume in new - old:
            self._world.seen["grouped"] += 1
            hold = self._world.holds.get(volume)
            if hold and hold.node == GUEST and hold.since_s < ORDER.get().began_s:
                self.fail("guest", f"{entry.name} is to mount the disk of a guest")

    def _check_failure(self, old: VolumeEntry, new: VolumeEntry) -> None:
        """Check the write with which a primary has recorded that changed services have failed."""
        is_next = new.counter == old.counter + 1
        if is_next and _tables(old) != _tables(new):
            self.fail("final", f"{new.name} has got other volumes without an operator")

    def on_forced(self, leader: GroupReplica) -> None:
        if leader.settings.former_start is None:
            self._world.seen["forced"] += 1
            self.forced.add(leader.settings.entry_id)

    def on_mount(self, leader: GroupReplica, volume: int) -> None:
        self._world.seen["mounted"] += 1
        self._world.note(f"{leader} mounts {volume:x}")
        leader_id = leader.settings.entry_id
        hold = self._world.holds.get(volume)
        if hold and (hold.services is None or hold.services._entry_id() != leader_id):
            self.fail("guest", f"{leader} takes a volume from its user on {hold.node}")
        if leader_id in self.forced - self._world.wiped_since:
            self.fail("forced", f"{leader} starts its services on a volume that went back in time")


class GroupsWorld(RenameWorld):
    replica_class = GroupReplica
    checks_class = GroupChecks
    operator_class = GroupOperator
    stream = 11 << 32

    def __init__(self, seed, folder, loop) -> None:
        super().__init__(seed, folder, loop)
        #: By the id of a volume's entry.
        self.holds: dict[int, Hold] = {}

    def primary_of(self, volume: int) -> GroupReplica | None:
        serving = (each for each in self.replicas() if each.can_acknowledge)
        return next((each for each in serving if each.settings.entry_id == volume), None)

    def entries_before_write(self) -> dict[int, VolumeEntry]:
        values = self.etcd.before_write
        texts = (text for key, (text, _revision) in values.items() if "/entries/volumes/" in key)
        return {each.id: each for each in (encoding.decode(VolumeEntry, it) for it in texts)}

    def tick(self) -> None:
        for hold in list(self.holds.values()):
            if hold.services and not hold.services._replica.is_primary:
                hold.services.release()
        super().tick()

    def judge(self, catalogue, entry, shown):
        """Also demand that the services run, or that the listing gives a true reason why not."""
        primary = self.primary_of(entry.id)
        if primary and _mounts(entry) and primary.services.state not in ("running", "held"):
            is_whole = all(self.primary_of(each.id) for each in entry.mounted)
            error = primary.services.error
            needs_operator = error and "services start" in str(error.advice)
            if is_whole and not (needs_operator or _contradictions(catalogue.live)):
                return "service", f"the services of {primary} do not run: {shown['why']}"
            if shown["level"] == "ok" or not shown["next"]:
                return "explained", f"the services of {primary} wait, and it is listed as {shown}"
        return super().judge(catalogue, entry, shown)
