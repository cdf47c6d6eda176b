"""A storm in which the operator also imports images and clones volumes, and is often interrupted.

An interrupted restore is not rolled back here. So only the catalogue's rules keep a half-written
volume from its clients. A clone's seeds are real files, and may be slow, refused or not fit.
"""

import asyncio
import secrets
import time

from repl.api import cluster_commands as orders
from repl.api import commands
from repl.api.images import with_check_value
from repl.api.jobs import CopySnapshot
from repl.cluster.catalogue.placement import clones
from repl.core.handshake import decision
from repl.disk.replica import seed
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.node.supervisor.catalogue import reconciler
from repl.node.supervisor.services import host_jobs
from repl.node.supervisor.snapshots import temporaries
from tests.orders.actors import SIZE_BYTES, Operator
from tests.orders.checks import Checks, Write
from tests.orders.node import Node
from tests.orders.replica import Replica, random_id
from tests.orders.runtime import ORDER, require_alive, step_done
from tests.orders.world import NODES, World

NAMES = ("b", "i", "j")
PIECES = 4
#: A slow seed outlasts the time for which a request to create a volume holds here.
SLOW_SEED_S = 70
CREATION_VALID_S = 50
_OF_REPLICA = commands.RestoreBegin | commands.SnapshotCreate


class ImageReplica(Replica):
    """A replica with restores and snapshots. All replicas of a volume have the same snapshots."""

    #: The restore that is under way, or 0.
    ticket = 0

    def __init__(self, node, settings):
        #: By backing: a seed that is being built, and when it will be done.
        self._seeds = {}
        super().__init__(node, settings)

    def close(self):
        for unfinished, _end_s in self._seeds.values():
            unfinished._close()  # as in a crash, its file stays
        self._seeds = {}
        super().close()

    def tick(self):
        super().tick()
        if not self.can_acknowledge:
            self.ticket = 0

    def last_volume(self):
        status = super().last_volume()
        if self.record is None:
            return status
        if self.record.seed_id and not self.record.fresh:
            status["seed_id"] = f"{self.record.seed_id:016x}"
        if self._awaits_choice():
            status["peers"][0] |= {"phase": "idle", "last_handshake": {"rule": "both-fresh"}}
        summary = {"count": len(self._snapshots()), "newest_s": self.world.snapshots_taken}
        summary |= {"used_bytes": 0, "fetching": None, "damaged": 0, "lacking_here": 0}
        summary["lacking_there"] = 0
        summary["rollback"] = {"restoring": True, "problem": None} if self.ticket else None
        return status | {"serving": self.is_primary and not self.ticket, "snapshots": summary}

    def _awaits_choice(self):
        other = self._reach(self.peer_name)
        return (
            other and decision.decide(self._hello(other), other._hello(self)).rule == "both-fresh"
        )

    def _has_copied_to(self, target):
        is_done = super()._has_copied_to(target)
        if target.record.inconsistent:
            target._commit(target.record.forget_seed())
        return is_done

    async def _seed(self, command):
        """Do what the source's worker does for one request."""
        await self.ask_volume()
        if self.problem is not None:
            raise self.problem
        await asyncio.sleep(1)
        require_alive()
        world = self.world
        is_held = any(each["id"] == command.snapshot_id for each in self._snapshots())
        if command.cancels or not is_held:
            if command.backing in self._seeds:
                self._seeds.pop(command.backing)[0].abandon()
            if command.cancels:
                return {"done": False, "percent": 0}
            raise Refused("It has no such snapshot.", code="SNAPSHOT_FAILED")
        if command.backing not in self._seeds:
            if not world.is_calm and world.dice.random() < 0.25:
                code = world.dice.choice(["SNAPSHOT_FAILED"] * 4 + ["DISK_UNUSABLE"])
                raise Refused("It gives no seed.", code=code)
            end_s = time.monotonic() + world.dice.choice(world.seed_times_s)
            begin = (self.node.state_dir, command.backing, command.size_bytes)
            self._seeds[command.backing] = self._on_disk(seed.begin, *begin), end_s
            step_done()
        new, end_s = self._seeds[command.backing]
        if time.monotonic() < end_s:
            return {"done": False, "percent": 50}
        del self._seeds[command.backing]
        file = world.file_at(f"/proc/self/fd/{new.fileno()}")
        file.writes = set(world.content_of(world.checks.volume_with(command.backing)))
        self._on_disk(new.finish, int(command.snapshot_id, 16), undo=new.abandon)
        world.seen["seed"] += 1
        step_done()
        return {"done": True, "percent": 100}

    @staticmethod
    def _on_disk(call, *arguments, undo=lambda: None):
        try:
            return call(*arguments)
        except OSError as error:
            undo()
            raise Refused("It cannot be written.", str(error), code="DISK_UNUSABLE") from error

    def _snapshots(self):
        listed = {"kind": "operator", "size_bytes": SIZE_BYTES, "freed_bytes": 0, "damaged": False}
        listed["nodes"] = [self.node.name, self.peer_name]
        held = self.world.snapshots.get(self.settings.entry_id, {})
        return [listed | {"name": name, "id": found} for name, found in held.items()]

    async def run(self, command, _caller_fd=None):
        if isinstance(command, commands.SnapshotSeed):
            return await self._seed(command)
        work = {
            commands.RestoreBegin: self._begin_restore,
            commands.RestoreWrite: self._require_restore,
            commands.RestoreFinish: self._finish_restore,
            commands.SnapshotCreate: self._take_snapshot,
            commands.SnapshotDelete: self._delete_snapshot,
        }.get(type(command))
        if work is not None:
            await self.ask_volume()
            return work(command) or {}
        reply = await super().run(command)
        if isinstance(command, commands.SnapshotList):
            reply["summary"]["rollback"] = {"restoring": True} if self.ticket else None
        return reply

    def _begin_restore(self, _command):
        if not self.can_acknowledge or self.ticket:
            raise Refused("It cannot be restored.", code="VOLUME_BUSY")
        self.ticket = random_id()
        return {"ticket": self.ticket, "export": ""}

    def _require_restore(self, command):
        if not (self.can_acknowledge and self.ticket == command.ticket):
            raise Refused("It is not being restored.", code="RESTORE_INTERRUPTED")

    def _finish_restore(self, command):
        self._require_restore(command)
        self.ticket = 0

    def _take_snapshot(self, command):
        held = self.world.snapshots.setdefault(self.settings.entry_id, {})
        held[command.name] = f"{random_id():016x}"
        self.world.snapshots_taken += 1

    def _delete_snapshot(self, command):
        held = self.world.snapshots.get(self.settings.entry_id, {})
        if command.name not in held:
            raise NoSuchThing("There is no such snapshot.", code="NO_SUCH_SNAPSHOT")
        self.world.checks.on_snapshot_deleted(held.pop(command.name))


class ImageNode(Node):
    async def _start(self):
        await super()._start()
        sweeper = temporaries.TemporarySnapshots(self.workers, self.workers.get)
        copy = self.participant.copy
        sweeper.may_be_copied = lambda snapshot_id: temporaries.may_be_copied(copy, snapshot_id)
        await sweeper.follow()

    async def run_here(self, command, name="", _caller_fd=None):
        if isinstance(command, _OF_REPLICA):
            return await self._worker(name).run(command)
        return await super().run_here(command, name)


class ImageOperator(Operator):
    def __init__(self, world):
        super().__init__(world)
        self._kinds += [self._import] * 4 + [self._clone] * 4

    async def _import(self, _name):
        """Take the steps of `replctl create --from FILE`. It may be ended or killed at any."""
        dice, node = self._dice, self._any_node()
        arguments = {"name": dice.choice(NAMES), "size_bytes": SIZE_BYTES, "image": "/image"}
        arguments["allow_degraded"] = dice.random() < 0.2
        created = await self._order(orders.ClusterCreate, on=node, waits_s=40, **arguments)
        volume = {"name": arguments["name"], "id": created["entry"]["id"]}
        ORDER.set(None)
        try:
            if created["done"] and await self._write_image(node, volume):
                return
        except ReplError as error:
            self._world.note(f"the import of {volume['name']} fails: {error.code}: {error.why}")
        if dice.random() < 0.5:
            await self._order(orders.ImageAbandon, on=node, waits_s=0, **volume)
        else:
            self._world.seen["killed import"] += 1

    async def _write_image(self, node, volume):
        world, entry_id = self._world, int(volume["id"], 16)
        image = world.checks.images[entry_id] = world.new_writes(entry_id, PIECES)
        opened = await self._run(node, orders.ImageOpen(**volume))
        replica = world.nodes[opened["node"]].workers.get(volume["name"])
        if replica is None:
            return False
        try:
            for write in image:
                await asyncio.sleep(self._dice.choice([0.5, 0.5, 3, 25]))
                is_taken = replica.can_acknowledge and replica.ticket == opened["ticket"]
                if not is_taken or self._dice.random() < 0.1:
                    return False
                replica.write(write)
            ending = {"node": opened["node"], "ticket": opened["ticket"]}
            await self._order(orders.ImageFinish, on=node, **volume, **ending)
        finally:
            if replica.ticket == opened["ticket"]:  # its connection ends
                replica.ticket = 0
        return True

    async def _clone(self, name):
        """Take the steps of `replctl clone`, and never delete the snapshot."""
        stem = f"temporary-clone-{secrets.token_hex(8)}"
        for replica in self._world.replicas():
            if replica.name == name and replica.is_primary and not replica.settings.is_creating:
                snapshot = with_check_value(stem, f"{replica.record.volume_id:016x}")
                node = replica.node.name
                source = f"{name}@{snapshot}"
                await self._run(node, commands.SnapshotCreate(name=snapshot), name)
                new = self._dice.choice(["k", "l"])
                await self._order(orders.ClusterCreate, on=node, name=new, source=source)
                return

    async def _repeat(self, name):
        """`replctl` repeats no single step of an import, and no request with an old snapshot."""
        self._given = [
            (kind, arguments)
            for kind, arguments in self._given
            if kind not in (orders.ImageFinish, orders.ImageAbandon) and "source" not in arguments
        ]
        await super()._repeat(name)


class ImageChecks(Checks):
    def __init__(self, world):
        super().__init__(world)
        #: By volume id: the writes of its image.
        self.images = {}

    def _latest(self, entry_id):
        copies = (each for each in self.entries.values() if each.id == entry_id)
        return max(copies, key=lambda each: (each.is_deleted, each.counter))

    def volume_with(self, backing):
        """Return the id of the volume that has a replica with this backing."""
        entries = self.entries.values()
        return next(e.id for e in entries for each in e.replicas if each.backing == backing)

    def on_made_alone(self, replica):
        entry = self._latest(replica.settings.entry_id)
        if not entry.source_id or entry.lacks_second:
            super().on_made_alone(replica)
            return
        self._world.seen["seeds differ"] += 1
        if replica.node.name != self._copies_of(replica)[0].nodes[0]:
            self.fail("created-once", f"{replica} makes the data, and is not the first replica")

    def on_client(self, replica):
        super().on_client(replica)
        entry_id = replica.settings.entry_id
        if self._latest(entry_id).source:
            self._world.seen["client of a copy"] += 1
            is_whole = entry_id in self.images and {*self.images[entry_id]} <= replica.file.writes
            if not (is_whole or entry_id in self._world.wiped_since):
                self.fail("whole", f"{replica} has a client, and lacks a part of its source")

    def on_snapshot_deleted(self, snapshot_id):
        self._world.seen["temporary snapshot deleted"] += 1
        for entry in map(self._latest, {entry_id for entry_id, _nonce in self.entries}):
            is_known = entry.id not in self._world.wiped_since
            if is_known and entry.creation and entry.creation.source_id == snapshot_id:
                self.fail("source", f"the snapshot that {entry.name} copies is deleted")


class ImagesWorld(World):
    replica_class = ImageReplica
    checks_class = ImageChecks
    operator_class = ImageOperator
    stream = 3 << 40
    seed_times_s = (0, 0, 5, SLOW_SEED_S)

    def __init__(self, seed, folder, loop):
        super().__init__(seed, folder, loop)
        #: By volume id, then by name: the id of each snapshot.
        self.snapshots = {}
        self.snapshots_taken = 0

    def boot_nodes(self, count):
        self.nodes = {
            name: ImageNode(self, name, 7000 + at) for at, name in enumerate(NODES[:count])
        }
        for node in self.nodes.values():
            node.boot()

    def new_writes(self, entry_id, count):
        self._written += count
        return [Write(self._written - back, entry_id) for back in range(count)]

    def content_of(self, entry_id):
        """Return the writes that a clone must begin with."""
        if entry_id not in self.checks.images:
            self.checks.images[entry_id] = self.new_writes(entry_id, PIECES)
        return self.checks.images[entry_id]

    def _copy_snapshot(self, site, job):
        node = next(each for each in self.nodes.values() if each.site is site)
        replica = node.workers.get(job.volume)
        if replica is None or not replica.can_acknowledge:
            raise Refused("It is not copied.", code="RESTORE_INTERRUPTED")
        for write in self.content_of(replica.settings.entry_id):
            replica.write(write)

    def judge(self, catalogue, entry, shown):
        replicas = [each for each in self.replicas() if each.settings.entry_id == entry.id]
        if any(each.is_primary for each in replicas):
            if entry.awaited_image:
                return "removed", f"the unfinished import {entry.name} stays: {shown['why']}"
            copied = {each.creation.source_id for each in catalogue.live if each.creation}
            if left := set(self.snapshots.get(entry.id, {}).values()) - copied:
                return "removed", f"the temporary snapshot {min(left)} of {entry.name} stays"
        wanted = {each.backing for volume in catalogue.live for each in volume.placed}
        for disk in (disk for node in self.nodes.values() for disk in node.disks):
            for path in disk.glob(".*.seed"):
                if str(disk / path.name[1:].removesuffix(".seed")) not in wanted:
                    return "removed", f"the seed {path} stays"
        return super().judge(catalogue, entry, shown)

    def stand_ins(self):
        async def run_job(site, job):
            # A copy may outlast the time for which a temporary snapshot is spared.
            is_long = isinstance(job, CopySnapshot) and self.dice.random() < 0.5
            await asyncio.sleep(60 if is_long else self.dice.uniform(0.2, 2))
            if isinstance(job, CopySnapshot):
                self._copy_snapshot(site, job)
            return {}

        yield from super().stand_ins()
        yield host_jobs, "run", run_job
        yield temporaries, "GRACE_S", 30
        yield reconciler, "CREATION_VALID_S", CREATION_VALID_S
        yield clones, "CREATION_VALID_S", CREATION_VALID_S
        yield clones, "RENEW_AFTER_S", 5
