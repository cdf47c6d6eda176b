"""One run of the simulation: a seed gives the cluster, the operator's habits and the faults."""

import asyncio
import contextlib
import os
import random
import tempfile
from collections import Counter
from pathlib import Path
from unittest import mock

from repl.cluster.catalogue.model import forgetting
from repl.disk.replica import other_users, sharing, spare_room
from repl.node.supervisor import file_work
from repl.node.supervisor.backups import child
from repl.node.supervisor.catalogue import disks
from repl.node.supervisor.services import host_jobs
from repl.node.supervisor.wastebasket import door, files, keeper
from tests.orders import rest, runtime
from tests.orders.actors import Faults, Operator
from tests.orders.checks import Checks, File, Write
from tests.orders.etcd import MemoryEtcd
from tests.orders.node import Node
from tests.orders.replica import Replica

TICK_S = 0.5
STORM_S = 240
#: After the storm, the last faults end within the first time. The cluster then gets the second.
CALM_S, SETTLING_S = 70, 240
NODES = ("n1", "n2", "n3", "n4", "n5")


class World:
    replica_class = Replica
    checks_class = Checks
    operator_class = Operator
    faults_class = Faults
    #: Added to the seed, so that another kind of world has a random stream of its own.
    stream = 0
    storm_s = STORM_S

    def __init__(self, seed, folder, loop):
        self.seed, self.folder, self._loop = seed, folder, loop
        self.dice = dice = random.Random(seed + self.stream)
        self.trace, self.seen = [], Counter()
        self.failure = None
        self.keep_s = dice.choice([0, 0, 20, 86400, 86400])
        self.replace_after_s = dice.choice([0, 5, 5, 20])
        self.forgets = seed % 2 == 0
        self.has_two_disks = seed % 3 == 0
        self.creates_degraded = seed % 7 == 5
        #: Chance alone seldom drains a node while one of its mounts is busy.
        self.drains_busy_nodes = seed % 10 == 0
        self.has_lacked_room = self.is_calm = False
        #: By generation id: the one member that may continue it.
        self.grants = {}
        #: The volumes that have existed when a fault destroyed files.
        self.wiped_since = set()
        self.checks = self.checks_class(self)
        self.etcd = MemoryEtcd(dice, self.checks.on_entries)
        self.nodes = {}
        self._written = 0

    def note(self, text):
        self.trace.append(f"{self._loop.time() - 1000:7.2f} {text}".replace(str(self.folder), ""))

    def fail(self, error):
        self.note(f"FAILED: {error!r}")
        self.failure = self.failure or error

    def on_task_done(self, task):
        if not task.cancelled() and task.exception() is not None:
            self.fail(task.exception())

    def replicas(self):
        return [each for node in self.nodes.values() for each in node.workers.values()]

    def file_at(self, path):
        inode = os.stat(path).st_ino
        if inode not in self.checks.files:
            self.checks.files[inode] = File(path)
        return self.checks.files[inode]

    def volumes_in(self, path):
        return (
            {each.volume for each in self.file_at(path).writes} if os.path.exists(path) else set()
        )

    def on_files_lost(self):
        self.checks.excuse_losses()
        self.wiped_since |= {entry_id for entry_id, _nonce in self.checks.entries}

    def tick(self):
        for replica in self.replicas():
            replica.tick()
        self.checks.observe()
        self.checks.check_kept()
        self.checks.check_serving()
        self.checks.check_second()
        for replica in self.replicas():
            is_open = not (replica.settings.is_creating or replica.gate.is_closing)
            has_writer = replica.services.has_started or (is_open and not replica.settings.start)
            if replica.can_acknowledge and has_writer and self.dice.random() < 0.3:
                self.checks.on_client(replica)
                self._written += 1
                replica.write(write := Write(self._written, replica.settings.entry_id))
                self.checks.acknowledged.add(write)
                self.seen["write"] += 1

    def boot_nodes(self, count):
        self.nodes = {name: Node(self, name, 7000 + at) for at, name in enumerate(NODES[:count])}
        for node in self.nodes.values():
            node.boot()

    async def run(self):
        self.boot_nodes(self.dice.randint(4, 5))
        self.operator = operator = self.operator_class(self)
        self.faults = faults = self.faults_class(self, operator.react)
        order_rate, fault_rate = self.dice.choice([0.08, 0.2]), self.dice.choice([0.012, 0.03])
        await asyncio.sleep(3)
        operator.start()
        for tick in range(int((self.storm_s + CALM_S) / TICK_S)):
            self.is_calm = tick * TICK_S >= self.storm_s
            if not self.is_calm and self.dice.random() < order_rate:
                operator.act()
            if not self.is_calm and self.dice.random() < fault_rate:
                faults.act()
            self.tick()
            if self.failure:
                return
            await asyncio.sleep(TICK_S)
        self.checks.check_at_rest()
        await self._await_rest()

    async def _await_rest(self):
        until_s = self._loop.time() + SETTLING_S
        while not self.failure and (found := await rest.unfinished(self)):
            if self._loop.time() > until_s:
                self.checks.fail(*found)
            for _tick in range(10):
                self.tick()
                await asyncio.sleep(TICK_S)

    def judge(self, catalogue, entry, shown):
        """Return (rule, why) unless a volume is as it must be once the faults have ended."""
        return rest.judge(self, catalogue, entry, shown)

    async def end(self):
        for node in self.nodes.values():
            node.boot = lambda: None
            node.crash()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        for file in self.checks.files.values():
            os.close(file.fd)

    def stand_ins(self):
        """Yield (owner, name, value) for what would leave this process, or be random."""

        async def run(call, *arguments):
            await asyncio.sleep(self.dice.uniform(0, 0.02))
            runtime.require_alive()
            result = call(*arguments)
            if call.__name__ in ("save", "put_away", "bring_back", "erase"):
                self.checks.check_kept()
                runtime.step_done()
            return result

        async def run_job(_site, _job):
            await asyncio.sleep(self.dice.uniform(0.2, 2))
            return {}

        async def run_store_job(_control, _job):
            return {}

        def stepping(work):
            def step(*arguments):
                work(*arguments)
                runtime.step_done()

            return step

        yield file_work, "run", run
        yield host_jobs, "run", run_job
        yield child, "run", run_store_job
        yield files, "rename", stepping(files.rename)
        yield door, "_unlink", stepping(door._unlink)
        yield files, "boot_id", lambda: "the only boot"
        yield other_users, "writing_process", lambda _path: ""
        yield other_users, "kernel_user", lambda *_layers, **_options: ""
        yield spare_room, "free_bytes", lambda _path: 0
        yield keeper, "FREEING_S", 0
        yield forgetting, "TOMBSTONES_KEPT", 0 if self.forgets else forgetting.TOMBSTONES_KEPT
        yield disks, "measure_filesystem", self.measure_filesystem
        yield sharing, "device_of", lambda _path: 0

    def measure_filesystem(self, path, _state_dir):
        return disks.Filesystem(1 + path.endswith("other"), 1 << 30)


def simulate(seed, mutant=lambda _world: (), kind=World):
    """Run one seed, and return its world. `mutant` yields further stand-ins."""
    loop = runtime.VirtualLoop()
    with tempfile.TemporaryDirectory(prefix="repl-") as folder, contextlib.ExitStack() as stack:
        stack.callback(loop.close)
        world = kind(seed, Path(folder), loop)
        stack.enter_context(runtime.virtual(loop, world.dice))
        for owner, name, value in (*world.stand_ins(), *mutant(world)):
            stack.enter_context(mock.patch.object(owner, name, value))
        loop.set_exception_handler(lambda _loop, found: world.fail(found.get("exception") or found))
        try:
            loop.run_until_complete(world.run())
        finally:
            failure, length = world.failure, len(world.trace)
            loop.run_until_complete(world.end())
            world.failure, world.trace = failure, world.trace[:length]
    return world
