"""A tired operator, and the faults. Neither ever accepts a loss of data for a volume in use."""

import asyncio
import contextlib
import itertools
import os
import re
import time

from repl.api import cluster_commands as orders
from repl.api.commands import Adopt, Promote
from repl.cluster.catalogue.model.entries import NodeState
from repl.messages.errors import ReplError
from tests.orders.checks import Order
from tests.orders.replica import TYPO
from tests.orders.runtime import ORDER

NAMES = ("a", "b")
SIZE_BYTES = 1 << 20
#: After these errors, the order is or may be recorded, as their texts say.
NO_REFUSALS = {"ORDER_UNCERTAIN", "NODE_SILENT", "MOVE_FAILED", "SERVICE_REJECTED", "SERVICES_KEPT"}
_MARK = re.compile(r"replctl disk mark (\w+) (\S+)")
_ADOPT = re.compile(r"replctl volume adopt (\w+)((?: --[\w-]+(?: \w(?=\W|$))?)*)")


class Operator:
    def __init__(self, world):
        self._world, self._dice = world, world.dice
        self._given = []
        self._tasks = set()
        #: The rows that `list --deleted` has shown, also long ago.
        self._rows = []
        #: The first volume is never deleted, so that it meets many faults.
        self._spares_one = self._dice.random() < 0.6
        # Each seed has its own habits, so that rare sequences are common in some.
        kinds = [self._create, self._create, self._delete, self._undelete, self._set, self._move]
        kinds += [self._node, self._repeat, self._follow, self._guess, self._reuse, self._former]
        kinds += [self._purge_listed, self._undelete_listed]
        kinds += [self._disk] * 2 * world.has_two_disks
        kinds += [self._stray, self._reuse] * world.forgets
        self._kinds = [self._create, *(each for each in kinds if self._dice.random() < 0.7)]
        self._kinds += [self._create_degraded] * 2 * world.creates_degraded

    def act(self, kind=None):
        """Begin a command, beside those that still run."""
        task = asyncio.create_task(self._act(kind or self._dice.choice(self._kinds)))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(self._world.on_task_done)

    def start(self):
        self.act(lambda _name: self._create(NAMES[0]))

    def drain(self, node):
        self.act(lambda _name: self._order(orders.NodeDrain, node=node))

    def react(self):
        if self._follow in self._kinds:
            self.act(self._follow)

    async def _act(self, kind):
        with contextlib.suppress(ReplError):
            await kind(self._dice.choice(NAMES))

    def _any_node(self):
        nodes = self._world.nodes
        return self._dice.choice([name for name in nodes if nodes[name].is_up] or list(nodes))

    async def _run(self, node, command, volume=""):
        return await self._world.nodes[node].serve(lambda it: it.run_here(command, volume))

    async def _order(self, kind, *, waits_s=None, on="", **arguments):
        """Give an order as `replctl` does, and stop waiting at some point. Return the reply."""
        world = self._world
        node = on or self._any_node()
        waits_s = self._dice.choice([0, 5, 40]) if waits_s is None else waits_s
        order = Order(kind(**arguments, wait_s=min(1, waits_s)), time.monotonic())
        self._given.append((kind, arguments))
        ORDER.set(order)
        world.note(f"on {node}: {kind.verb} {arguments}")
        try:
            reply = await self._run(node, order.command)
        except ReplError as error:
            world.note(f"{kind.verb} {arguments.get('name')}: {error.code}: {error.why}")
            world.seen[f"{kind.verb}: {error.code}"] += 1
            order.is_refused = error.code not in NO_REFUSALS and "meanwhile" not in error.what
            order.is_uncertain = error.code == "ORDER_UNCERTAIN"
            world.checks.check_refusal(order)
            raise
        finally:
            world.checks.on_order(kind)
        world.seen[kind.verb] += reply["changed"]
        notes = reply.get("notes", [])
        found = reply.get("id") or reply.get("entry", {}).get("id")
        if found and kind is not orders.ClusterUndelete:  # the wait is for this very volume
            arguments = arguments | {"id": found}
        while not reply["done"] and time.monotonic() < order.began_s + waits_s:
            if all(each["is_stuck"] for each in reply["waiting"]):
                break
            reply = await self._run(node, kind(**arguments, wait_s=1, only_wait=True))
        if reply["done"]:
            world.checks.check_success(order.command, reply)
        return reply | {"notes": notes}

    async def listing(self):
        return await self._run(self._any_node(), orders.ClusterList())

    async def create_plain(self, name, settings):
        """Create a volume without services, and wait until it is served."""
        arguments = {"name": name, "size_bytes": SIZE_BYTES, "settings": settings}
        await self._order(orders.ClusterCreate, waits_s=60, **arguments)

    async def everyday(self, name):
        """Move a replica or tidy the wastebasket, and wait for the end."""
        kinds = [self._move_and_wait, self._move_and_wait, self._purge_listed]
        with contextlib.suppress(ReplError):
            await self._dice.choice(kinds)(name)

    async def _move_and_wait(self, name):
        """Move a replica to another node or disk. The node that gets it may die meanwhile."""
        (volume,) = (await self.listing())["volumes"]
        node = self._world.nodes[self._dice.choice(volume["nodes"])]
        arguments = {"name": name, "leaving": node.name}
        disks = [str(each) for each in node.disks if str(each) not in volume["backings"][node.name]]
        if disks and self._dice.random() < 0.6:
            arguments |= {"to": node.name, "disk": disks[0]}
        if self._dice.random() < 0.4:
            self._world.faults.strike_copy()
        await self._order(orders.ClusterMove, waits_s=90, **arguments)

    async def _any_row(self):
        """Return a row of `list --deleted`, and either of its ids. (None, "") without one."""
        self._rows = [*self._rows[-3:], *(await self.listing())["deleted"]]
        if not self._rows:
            return None, ""
        row = self._dice.choice(self._rows)
        return row, row[self._dice.choice(["id", "copy_id"])]

    async def _purge_listed(self, _name):
        row, listed_id = await self._any_row()
        if row is None:
            return
        if listed_id == row["copy_id"] and os.path.exists(row["backing"]):
            self._world.checks.erased |= self._world.file_at(row["backing"]).writes
        await self._order(orders.ClusterDelete, name=row["name"], id=listed_id, purge=True)

    async def _undelete_listed(self, _name):
        row, listed_id = await self._any_row()
        if row is None:
            return
        arguments = {"name": row["name"], "new_name": self._dice.choice(["", "c", "d"])}
        arguments |= self._dice.choice([{"id": listed_id}, {"node": row["node"]}])
        await self._order(orders.ClusterUndelete, lose_data=self._dice.random() < 0.6, **arguments)

    async def _create(self, name, **options):
        has_services = name == NAMES[0] or self._world.seed % 2
        await self._order(
            orders.ClusterCreate,
            name=name,
            size_bytes=SIZE_BYTES,
            filesystem="ext4" if has_services else "",
            settings=f"start+=mount:{self._world.folder}/mnt/{name}" if has_services else "",
            **options,
        )

    async def _create_degraded(self, _name):
        """Create a volume on a node that has just died, and sometimes forget the option."""
        world, taken = self._world, {each["name"] for each in (await self.listing())["volumes"]}
        if free := [each for each in (*NAMES, "e", "f", "g") if each not in taken]:
            first, second = self._dice.sample(sorted(world.nodes), 2)
            world.faults.strike_creation(free[0], world.nodes[first], world.nodes[second])
            await asyncio.sleep(self._dice.choice([0, 12]))
            options = {"allow_degraded": self._dice.random() < 0.8, "nodes": f"{second},{first}"}
            await self._create(free[0], **options)

    async def _delete(self, name, **options):
        purge, name = self._dice.random() < 0.2, NAMES[1] if self._spares_one else name
        await self._order(orders.ClusterDelete, name=name, purge=purge, **options)

    async def _reuse(self, name):
        await self._delete(name, waits_s=0)
        await self._create(name)

    async def _undelete(self, name):
        name = self._dice.choice(
            [each["name"] for each in (await self.listing())["deleted"]] or [name]
        )
        new_name, loses = self._dice.choice(["", "", "c", "d"]), self._dice.random() < 0.3
        await self._order(orders.ClusterUndelete, name=name, new_name=new_name, lose_data=loses)

    async def _former(self, name):
        for each in (await self.listing())["deleted"]:
            if each["name"] == name and each["cause"] != "deleted":
                self._world.checks.given_up.add(int(each["id"], 16))
                if each["id"].startswith("00000000"):  # no entry names that file
                    self._world.checks.given_up |= self._world.volumes_in(each["backing"])
                arguments = {"id": each["id"], "former_on": each["node"]}
                await self._order(orders.ClusterDelete, name=name, **arguments)
                return

    async def _stray(self, _name):
        for each in (await self.listing())["strays"]:
            self._world.seen["stray"] += 1
            await self._order(orders.ClusterDelete, name=each["name"], id=each["id"])

    async def _set(self, name):
        change = self._dice.choice([f"start+={TYPO}", "snapshots.daily=3", "snapshots.daily=2"])
        await self._order(orders.ClusterSet, name=name, settings=change)

    async def _move(self, name):
        if self._dice.random() < 0.25:
            await self._order(orders.ClusterMove, name=name, cancel=True)
        for volume in (await self.listing())["volumes"]:
            if volume["name"] == name:
                leaving = self._dice.choice(volume["nodes"])
                await self._order(orders.ClusterMove, name=name, leaving=leaving)

    async def _node(self, _name):
        kind = self._dice.choice([orders.NodeDrain, orders.NodeRemove, *[orders.NodeResume] * 3])
        more = {"replicas": self._dice.random() < 0.5} if kind is orders.NodeDrain else {}
        idle = [
            each["name"] for each in (await self.listing())["nodes"] if each["state"] != "active"
        ]
        nodes = idle if idle and kind is orders.NodeResume else sorted(self._world.nodes)
        await self._order(kind, node=self._dice.choice(nodes), **more)

    async def _disk(self, name):
        node = self._world.nodes[self._dice.choice(sorted(self._world.nodes))]
        place = {"node": node.name, "path": str(self._dice.choice(node.disks))}
        if (roll := self._dice.random()) < 0.3:
            await self._order(orders.DiskDrain, in_place=roll < 0.2, **place)
        elif roll < 0.7:
            await self._order(orders.DiskResume, **place)
        else:
            await self._order(
                orders.ClusterMove, name=name, leaving=node.name, to=node.name, disk=place["path"]
            )

    async def _repeat(self, _name):
        if self._given:
            kind, arguments = self._dice.choice(self._given[-4:])
            if not arguments.get("former_on"):
                await self._order(kind, **arguments)

    async def _guess(self, name):
        """Try a command from the time of pairs, on any node."""
        command = self._dice.choice([Adopt(), Adopt(discard=True), Promote()])
        await self._on_replica(self._any_node(), name, command)

    def _has_removed_replica(self, node, name):
        participant = self._world.nodes[node].participant
        if participant is None or (entry := participant.copy.catalogue.named(name)) is None:
            return False
        view = participant.copy.view()
        return any(view.state_of(each) is NodeState.REMOVED for each in entry.nodes)

    async def _on_replica(self, node, name, command):
        is_adoption = isinstance(command, Adopt) and not command.discard
        if is_adoption and self._has_removed_replica(node, name):
            return  # that gives up the data of a node which this operator may still resume
        self._world.note(f"on {node}: {command.verb} {name} {vars(command)}")
        try:
            await self._run(node, command, name)
        except ReplError as error:
            self._world.seen[f"{command.verb}: {error.code}"] += 1
            raise
        self._world.seen[command.verb] += 1

    async def _follow(self, _name):
        """Run each `adopt` and each `disk mark` that `list` or a node's status advises."""
        listing = await self.listing()
        for disk in (disk for node in listing["nodes"] for disk in node["disks"]):
            for node, path in _MARK.findall(disk["next"]):
                with contextlib.suppress(ReplError):
                    await self._order(orders.DiskMark, node=node, path=path, waits_s=0)
        texts = [("", each["next"]) for each in listing["volumes"]]
        for node, name in [(each.node, each.name) for each in self._world.replicas()]:
            with contextlib.suppress(ReplError):
                status = await node.serve(lambda it, name=name: it.volume_here(name))
                texts.append((node.name, status["next"]))
        for place, text in texts:
            node = place or text.removeprefix("on ").partition(":")[0]
            for volume, options in _ADOPT.findall(text) if node in self._world.nodes else ():
                if "--lose-data" not in options:
                    with contextlib.suppress(ReplError):
                        await self._on_replica(node, volume, Adopt(discard="--discard" in options))


class Faults:
    def __init__(self, world, on_fault):
        self._world, self._dice, self._on_fault = world, world.dice, on_fault
        self._backups = []
        kinds = [self._crash, self._step, self._strike_work, self._reinstall, self._unmount]
        kinds += [self._outage, self._restore, self._lose_answers, self._busy, self._lack_room]
        kinds += [self._lose_volume, self._cut_off]
        chosen = [self._crash, *(each for each in kinds if self._dice.random() < 0.6)]
        if world.drains_busy_nodes:
            chosen.append(self._busy)
        self._kinds = itertools.cycle(self._dice.sample(chosen, len(chosen)))

    def act(self):
        self._backups.append(self._world.etcd.backup())
        kind, node = next(self._kinds), self._dice.choice(sorted(self._world.nodes))
        self._world.seen[kind.__name__.strip("_")] += 1
        kind(self._world.nodes[node])

    def _later(self, work, *choices_s):
        asyncio.get_running_loop().call_later(self._dice.choice(choices_s), work)

    def _crash(self, node, why="dies", down_s=(1, 5, 20, 45, 90)):
        self._world.note(f"{node.name} {why}")
        node.crash()
        self._later(node.boot, *down_s)
        self._later(self._on_fault, 8, 15)

    def _step(self, _node):
        for node in self._world.nodes.values():
            if node.process is not None and self._dice.random() < 0.5:
                node.process.fuse = self._dice.randint(1, 8)

    def _strike_work(self, _node, tries=100):
        """Kill the next primary that is amid a creation or a move."""
        for each in self._world.replicas():
            settings = each.settings
            if each.is_primary and (settings.is_creating or settings.newcomer):
                self._later(lambda node=each.node: self._crash(node, "dies at work"), 0, 1, 2)
                return
        if tries and not self._world.is_calm:
            self._later(lambda: self._strike_work(None, tries - 1), 0.5)

    def strike_copy(self, tries=60):
        """Kill the next node that is amid the copy to a new replica."""
        for each in self._world.replicas():
            if each.resync is not None:
                self._crash(each.node, "dies amid a copy", down_s=[20])
                return
        if tries:
            self._later(lambda: self.strike_copy(tries - 1), 0.5)

    def strike_creation(self, name, first, second):
        """Kill the second node. Perhaps let the order return later, to a first that is blank."""
        self._crash(second, "dies before a creation", down_s=(2, 14, 25, 80))
        if self._dice.random() < 0.3:
            self._bring_order_back(name, first, None)

    def _bring_order_back(self, name, node, backup, tries=100):
        world, replica = self._world, node.workers.get(name)
        if replica and replica.settings.is_creating:
            backup = backup or world.etcd.backup()
        elif backup and replica and replica.link and replica.file.writes:
            for each in world.nodes.values():
                self._crash(each, "loses power", down_s=[1 if each is node else 20])
            self._reinstall(node, ["state", "disk"])
            node.mark_disks()
            world.etcd.restore(backup)
            world.seen["order returns"] += 1
            return
        if tries and not world.is_calm:
            self._later(lambda: self._bring_order_back(name, node, backup, tries - 1), 0.5)

    def _reinstall(self, node, losses=None):
        losses = losses or self._dice.choice([["state"], ["disk"], ["state", "disk"]])
        self._crash(node, f"loses its {' and '.join(losses)}")
        for each in losses:
            getattr(node, f"lose_{each}")()
        self._world.on_files_lost()

    def _lose_volume(self, _node):
        """Keep a replica's node down for long. Meanwhile, destroy the volume's current replicas."""
        if linked := [each for each in self._world.replicas() if each.link is not None]:
            first = self._dice.choice(linked)
            self._crash(first.node, "dies for long", down_s=[70])
            self._later(lambda: self._destroy(first.name), 45, 60)
        elif not self._world.is_calm:
            self._later(lambda: self._lose_volume(None), 3)

    def _destroy(self, name):
        for node in [each.node for each in self._world.replicas() if each.name == name]:
            self._reinstall(node, ["state", "disk"])

    def _cut_off(self, node):
        """It still reaches the other nodes."""
        self._world.note(f"{node.name} loses etcd")
        self._world.etcd.cut_off.add(node.name)
        self._later(lambda: self._world.etcd.cut_off.discard(node.name), 5, 9, 30)

    def _unmount(self, node):
        self._crash(node, "loses the mount of its disk")
        node.unmount_disk()
        self._later(node.mount_disk, 10, 60)

    def _outage(self, _node):
        etcd = self._world.etcd
        self._world.note("etcd is down")
        etcd.is_up = False
        self._later(lambda: setattr(etcd, "is_up", True), 2, 15, 30)

    def _restore(self, _node):
        backup = self._dice.choice([({}, 1), *self._dice.choices(self._backups, k=2)])
        self._world.note(f"etcd is restored to revision {backup[1]}")
        self._world.etcd.restore(backup)

    def _lose_answers(self, _node):
        etcd = self._world.etcd
        etcd.loss_rate = 0.4
        self._later(lambda: setattr(etcd, "loss_rate", 0.0), 20)

    def _busy(self, _node):
        for each in self._world.replicas():
            if each.services.state == "running" and not (
                each.services.holds or each.gate.is_closing
            ):
                each.services.is_busy = True
                self._later(lambda it=each.services: setattr(it, "is_busy", False), 20, 60)
                if self._world.drains_busy_nodes:
                    self._world.operator.drain(each.node.name)

    def _lack_room(self, node):
        if node.is_up:
            self._world.note(f"{node.name} lacks room")
            self._world.has_lacked_room = True
            work = node.participant.wastebasket.make_room(str(node.folder), 1 << 62, "x")
            node.process.start(work).add_done_callback(self._world.on_task_done)
