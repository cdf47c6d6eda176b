"""A storm on small, over-committed disks, which the volumes and other files fill up.

A volume's data grows while all its replicas have space, and a copy waits for space. The operator
types the advice of `list`, and enlarges a filesystem only when that has no command left.
"""

import asyncio
import contextlib
import os
import shlex
import time
from collections import defaultdict
from dataclasses import replace

from repl.api import cluster_commands as orders
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.setup import separation
from repl.config import disk_marks
from repl.disk.replica import reserve
from repl.disk.replica.footprint import Footprint
from repl.disk.replica.sharing import Share
from repl.messages.errors import ReplError
from repl.node.supervisor.catalogue import disks
from tests.orders.actors import SIZE_BYTES, Operator
from tests.orders.checks import Checks
from tests.orders.node import Node
from tests.orders.replica import Replica
from tests.orders.world import NODES, TICK_S, World

BLOCK_BYTES = 4096
DISK_BYTES = 2 * SIZE_BYTES
RATIO = 3.0
#: A node that has run for this long has measured its disk, and the others have read its report.
KNOWN_S = 45.0
NAMES = ("p", "q", "r", "s")


class ThinReplica(Replica):
    @property
    def stored_bytes(self):
        return self.world.stored_bytes[self.settings.backing]

    @property
    def lacking_bytes(self):
        return self.world.data_bytes[self.settings.entry_id] - self.stored_bytes

    def take(self, wanted_bytes):
        self.world.stored_bytes[self.settings.backing] += min(wanted_bytes, self.node.free_bytes)

    def tick(self):
        if self.resync:
            self.take(self.lacking_bytes)
        if self.resync and self.lacking_bytes:
            source, end_s = self.resync
            self.resync = source, max(end_s, time.monotonic() + TICK_S)
        super().tick()

    def last_volume(self):
        status = super().last_volume()
        if self.record is None:
            return status
        usage = dict.fromkeys(("snapshots_bytes", "undo_bytes", "metadata_bytes"), 0)
        usage |= dict.fromkeys(("total_bytes", "backing_bytes"), self.stored_bytes)
        is_full = not self.node.free_bytes and self.stored_bytes < SIZE_BYTES
        return status | {"usage": usage | {"is_device": False}, "disk_full": "full" * is_full}


class ThinNode(Node):
    def __init__(self, world, name, port):
        super().__init__(world, name, port)
        self._config = replace(
            self._config, cluster=replace(self._config.cluster, overcommit=RATIO)
        )
        self.total_bytes = DISK_BYTES
        #: What other programs have taken.
        self.foreign_bytes = 0
        #: Since when it has run with under a twentieth free, and with nothing; or None.
        self.short_since_s = self.full_since_s = None
        self._reserve_bytes = 0

    async def _start(self):
        await super()._start()
        self.usage.measurement_of = self._measurement_of

    def _measurement_of(self, name):
        if name not in self.workers:
            return None
        stored_bytes = self.workers[name].stored_bytes
        return Footprint(stored_bytes, 0, 0, 0, False, written_ns=stored_bytes), Share()

    @property
    def free_bytes(self):
        """The wastebasket takes nothing, because it yields."""
        used_bytes = self.foreign_bytes + reserve.held_bytes(str(self.disk))
        used_bytes += sum(each.stored_bytes for each in self.workers.values())
        return max(0, self.total_bytes - used_bytes)

    def observe(self):
        is_known = self.is_up and self.marked_disks and self.participant.copy.is_fresh
        is_short = is_known and self.free_bytes < self.total_bytes // 20
        is_full = is_known and any(e.last_volume().get("disk_full") for e in self.workers.values())
        self.short_since_s = (self.short_since_s or time.monotonic()) if is_short else None
        self.full_since_s = (self.full_since_s or time.monotonic()) if is_full else None


def has_lasted(since_s):
    return since_s is not None and time.monotonic() - since_s > KNOWN_S


class ThinChecks(Checks):
    def __init__(self, world):
        super().__init__(world)
        self._placed = set()

    def on_entries(self, values):
        super().on_entries(values)
        for entry in (each for each in self.entries.values() if isinstance(each, VolumeEntry)):
            # An undelete brings its data back even if no node is fit for the second replica.
            may_not_fit = entry.revival is not None or entry.lacks_second
            for replica in (each for each in entry.placed if each.id not in self._placed):
                self._placed.add(replica.id)
                if not may_not_fit and has_lasted(self._world.nodes[replica.node].short_since_s):
                    self.fail("space", f"{entry.name} is placed on {replica.node}, which is full")

    def check_warning(self, node):
        if has_lasted(node.full_since_s):
            (disk,) = node.participant.advisor.status()["disks"]
            if not disk["warning"] or disk["warning"]["code"] != "DISK_NEARLY_FULL":
                self.fail("warned", f"writes wait on {node.name}, whose disk is listed as {disk}")


class ThinOperator(Operator):
    def __init__(self, world):
        super().__init__(world)
        self._kinds += [self._create_blank] * 4 + [self._fill, self.follow_warnings]

    async def _create_blank(self, _name):
        await self.create_plain(self._dice.choice(NAMES), "")

    async def _fill(self, _name):
        node = self._world.nodes[self._any_node()]
        self._world.note(f"another program fills the disk of {node.name}")
        node.foreign_bytes += node.free_bytes

    async def follow_warnings(self, _name):
        """Type the first command of each warning, or enlarge that filesystem."""
        for node in (await self.listing())["nodes"]:
            for disk in (each for each in node["disks"] if node["up"] and each["warning"]):
                commands = [each["command"] for each in disk["warning"]["next_steps"]]
                words = shlex.split(next(filter(None, commands), ""))
                with contextlib.suppress(ReplError):
                    if await self._type(words):
                        continue
                if self._world.is_calm:
                    self._world.seen["enlarged"] += 1
                    self._world.nodes[node["name"]].total_bytes += SIZE_BYTES

    async def _type(self, words):
        """Return whether the command has done something."""
        match words:
            case ["replctl", "disk", "release", node, path]:
                reply = await self._run(self._any_node(), orders.DiskRelease(node=node, path=path))
                return reply["released_bytes"] > 0
            case ["replctl", "move", name, "--from", node]:
                self._world.seen["advised move"] += 1
                reply = await self._order(orders.ClusterMove, name=name, leaving=node, waits_s=20)
                return reply["done"]
        assert not words, words
        return False


class FullDisksWorld(World):
    replica_class = ThinReplica
    checks_class = ThinChecks
    operator_class = ThinOperator
    stream = 11 << 40

    def __init__(self, seed, folder, loop):
        super().__init__(seed, folder, loop)
        self.has_two_disks = False
        #: By the id of an entry, and by the path of a backing.
        self.data_bytes = defaultdict(int)
        self.stored_bytes = defaultdict(int)

    def boot_nodes(self, count):
        self.nodes = {n: ThinNode(self, n, 7000 + at) for at, n in enumerate(NODES[:count])}
        for node in self.nodes.values():
            node.boot()

    def tick(self):
        for primary in (each for each in self.replicas() if each.can_acknowledge):
            if not self.is_calm and self.dice.random() < 0.3:
                self._grow(primary)
        for node in self.nodes.values():
            node.observe()
            self.checks.check_warning(node)
        super().tick()

    def _grow(self, primary):
        replicas = [each for each in (primary, primary.link) if each is not None]
        entry_id = primary.settings.entry_id
        wanted_bytes = min(SIZE_BYTES // 16, SIZE_BYTES - self.data_bytes[entry_id])
        self.data_bytes[entry_id] += min(wanted_bytes, *(e.node.free_bytes for e in replicas))
        for each in replicas:
            each.take(each.lacking_bytes)

    async def _await_rest(self):
        for _round in range(12):
            if self.failure or not (found := self._shortage()):
                break
            self.operator.act(self.operator.follow_warnings)
            for _tick in range(int(25 / TICK_S)):
                self.tick()
                await asyncio.sleep(TICK_S)
        else:
            self.checks.fail("advice", found)
        for node in self.nodes.values():  # a rebuild may need what no warning has asked for
            node.total_bytes += 2 * len(self.data_bytes) * SIZE_BYTES
        await super()._await_rest()

    def _shortage(self):
        for node in (each for each in self.nodes.values() if each.is_up):
            for disk in node.participant.advisor.status()["disks"]:
                if disk["warning"]:
                    return f"the advice has not ended this: {disk['warning']['why']}"
        return ""

    def _node_at(self, path):
        return self.nodes[os.path.basename(os.path.dirname(path))]

    def measure_filesystem(self, path, _state_dir):
        node = self._node_at(path)
        return disks.Filesystem(
            1, node.total_bytes - node.foreign_bytes, node.free_bytes, node.total_bytes
        )

    def stand_ins(self):
        keep = reserve.keep

        def keep_and_check(folder, *sizes):
            was_released = disk_marks.is_thin(folder) and not reserve.held_bytes(folder)
            keep(folder, *sizes)
            node = self._node_at(folder)
            if was_released and reserve.held_bytes(folder) and node.free_bytes < DISK_BYTES // 10:
                self.checks.fail("reserve", f"{node.name} takes its reserve back from a full disk")

        yield from super().stand_ins()
        yield disks, "CAPACITY_STEP_BYTES", BLOCK_BYTES
        yield reserve, "_STEP_BYTES", BLOCK_BYTES
        yield reserve, "free_bytes", lambda path: self._node_at(path).free_bytes
        yield reserve, "keep", keep_and_check
        yield separation, "conflicts_on", lambda *_arguments: []
        yield separation, "map_of", lambda _disks, _paths: {}
