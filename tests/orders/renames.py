"""The storm of requests and faults, in which volumes are also renamed and their names reused."""

import asyncio
import contextlib
import itertools
from pathlib import Path

from repl.api import cluster_commands as orders
from repl.api.commands import ServicesStart, ServicesStop
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.messages.errors import ReplError
from tests.orders.actors import NAMES, SIZE_BYTES, Operator
from tests.orders.checks import Checks
from tests.orders.runtime import ORDER
from tests.orders.three_checks import ThreeChecks
from tests.orders.three_world import ThreeOperator, ThreeWorld
from tests.orders.world import World

#: The other requests use the first two, so those names keep passing from one volume to another.
NEW_NAMES = (*NAMES, *NAMES, "c", "d")


class RenamingOperator(Operator):
    def __init__(self, world):
        super().__init__(world)
        self._mounts = itertools.count()
        renames = [self._rename, self._rename_amid_crashes, self._rename_and_reuse]
        self._kinds += renames * 2

    async def _create(self, name, **options):
        """Give each volume a mount point of its own, because its name does not stay."""
        if self._dice.random() < 0.5:
            await super()._create(name, **options)
            return
        mount = f"start+=mount:{self._world.folder}/mnt/{next(self._mounts)}"
        settings = self._dice.choice(["", "", mount])
        arguments = {"name": name, "size_bytes": SIZE_BYTES, "settings": settings}
        await self._order(orders.ClusterCreate, **arguments, **options)

    async def _rename(self, _name, before=lambda _volume: None, waits_s=None):
        """Rename any volume, mostly with its services stopped. Return it as it was listed."""
        volumes = (await self.listing())["volumes"]
        if not volumes:
            return None
        volume = self._dice.choice(volumes)
        name = volume["name"]
        primary = volume["primary"]
        stops_services = primary and self._dice.random() < 0.8
        try:
            if stops_services:
                await self._run(primary, ServicesStop(), name)
            before(volume)
            taken = {each["name"] for each in volumes} if self._dice.random() < 0.8 else {name}
            new_name = self._dice.choice([each for each in NEW_NAMES if each not in taken] or ["e"])
            await self._order(orders.ClusterRename, waits_s=waits_s, name=name, new_name=new_name)
        except ReplError:
            if stops_services:
                with contextlib.suppress(ReplError):
                    await self._run(primary, ServicesStart(), name)
            raise
        return volume

    async def _rename_amid_crashes(self, name):
        await self._rename(name, before=self._light_fuses)

    def _light_fuses(self, volume):
        """Let some of the volume's nodes die after one of the steps that a rename takes."""
        for node in map(self._world.nodes.get, volume["nodes"]):
            if node.process is not None and self._dice.random() < 0.6:
                node.process.fuse = self._dice.randint(1, 9)

    async def _rename_and_reuse(self, name):
        """Create a volume with the old name on the same nodes, as early as that is allowed."""
        volume = await self._rename(name, before=self._light_fuses, waits_s=0)
        for _attempt in range(20 if volume else 0):
            try:
                await self._create(volume["name"], nodes=",".join(volume["nodes"][:2]))
                return
            except ReplError as error:
                if error.code != "VOLUME_BUSY":
                    raise
            await asyncio.sleep(0.5)


class RenameChecks(Checks):
    def __init__(self, world):
        super().__init__(world)
        #: The replicas that have been given a snapshot area, by the ids in their metadata.
        self._with_area = set()
        #: Each (volume, node, name) with which a replica has started.
        self._started = set()

    def observe(self):
        super().observe()
        for node in self._world.nodes.values():
            volumes = [each.settings.entry_id for each in node.workers.values()]
            if len(set(volumes)) < len(volumes):
                self.fail("one-name", f"{node.name} runs a volume under two names")
        for replica in self._world.replicas():
            if replica.record is not None:
                self._check_area(replica)

    def _check_area(self, replica):
        """Check that a replica finds its snapshots under its name, where no other purges them."""
        node = replica.node
        replica_id = replica.record.node_id
        area = Path(node.state_dir, "snapshots", f"{replica.name}@{node.name}@{replica_id:016x}")
        if replica_id not in self._with_area:
            self._with_area.add(replica_id)
            area.mkdir(parents=True, exist_ok=True)
        elif not area.is_dir():
            self.fail("files-follow", f"{replica} has left its snapshots under another name")

    def on_start(self, node, settings):
        super().on_start(node, settings)
        self._started.add((settings.entry_id, node.name, settings.name))

    def on_entries(self, values):
        order = ORDER.get()
        known = set(self.entries)
        super().on_entries(values)
        if order is not None and isinstance(order.command, orders.ClusterRename):
            for key in self.entries.keys() - known:
                self._check_unused(self.entries[key], order)

    def _check_unused(self, entry: VolumeEntry, order):
        self._world.seen["renamed"] += 1
        if order.is_uncertain:
            return  # clients are admitted again, and a replica in use follows only afterwards
        for replica in self._world.replicas():
            is_seen = replica.is_primary and replica.primary_s < order.began_s
            if replica.settings.entry_id == entry.id and is_seen and not replica.gate.is_closing:
                self.fail("in-use", f"{replica} admits clients, and is renamed")

    def check_success(self, command, reply):
        super().check_success(command, reply)
        if isinstance(command, orders.ClusterRename):
            entry = reply["entry"]
            for node in entry["backings"]:
                if (int(entry["id"], 16), node, entry["name"]) not in self._started:
                    self.fail("success", f"the rename is done, and {node} has not followed it")


class _Renaming:
    def judge(self, catalogue, entry, shown):
        """Also demand one name on all nodes. A restored etcd can give two volumes the same."""
        has_namesake = any(e.name == entry.name and e.id != entry.id for e in catalogue.live)
        for replica in self.replicas():
            if replica.settings.entry_id == entry.id and replica.name != entry.name:
                if has_namesake:
                    return None
                return "one-name", f"{replica} has not got the name {entry.name}"
        return super().judge(catalogue, entry, shown)


class RenameWorld(_Renaming, World):
    checks_class = RenameChecks
    operator_class = RenamingOperator
    stream = 7 << 32
    storm_s = 120


class _ThreeChecks(RenameChecks, ThreeChecks):
    pass


class _ThreeOperator(RenamingOperator, ThreeOperator):
    pass


class ThreeRenameWorld(_Renaming, ThreeWorld):
    checks_class = _ThreeChecks
    operator_class = _ThreeOperator
    stream = 8 << 32
