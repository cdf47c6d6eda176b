"""One or two clusters that share a backup store. The operator waits for each command's end."""

import asyncio
import contextlib
import io
import json
import os
from collections import defaultdict
from functools import partial
from pathlib import Path

from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.jobs import Job
from repl.backup.store.store import Store
from repl.cli.main import main
from repl.messages.errors import ReplError, from_json
from repl.node import job as jobs
from repl.node.supervisor.backups import child
from repl.node.supervisor.catalogue import participant
from repl.node.supervisor.services import host_jobs
from tests.backup import scene
from tests.orders.checks import Checks, Write
from tests.orders.etcd import MemoryEtcd
from tests.orders.names import wiring
from tests.orders.names.habits import Operator
from tests.orders.names.ledger import DAY_S, Ledger
from tests.orders.names.model import LOST, Model, Seen
from tests.orders.names.node import NamedNode
from tests.orders.names.programs import Killed, Program
from tests.orders.names.replica import Area, NamedReplica
from tests.orders.world import TICK_S, World

NODES = {"home": ("n1", "n2", "n3"), "far": ("f1", "f2")}
#: A run ends when so many commands have succeeded, or after so many steps.
SUCCESSES = 30
STEPS_MAX = 100
#: The cluster gets this long to finish what a command has begun.
SETTLING_S = 90
#: Time passes in leaps, after each of which the daemons get some seconds to do what is due.
LEAP_HOURS = 6
AWAKE_S = 2
#: The commands that have --dry-run.
PREVIEWED = ("delete", "set", "move", "backup restore", "backup prune")


class OnlyFiles(Checks):
    """The model and the ledger replace the other checks, which allow no copy of a volume's data."""

    def on_entries(self, values):
        pass

    def on_start(self, node, settings):
        pass

    def on_made_alone(self, replica):
        pass


class NamesWorld(World):
    replica_class = NamedReplica
    checks_class = OnlyFiles
    stream = 9 << 32

    def __init__(self, seed, folder, loop):
        super().__init__(seed, folder, loop)
        self.keep_s = DAY_S
        self.replace_after_s = 0
        self.has_two_disks = False
        self.operator = Operator(self)
        self.clusters = list(NODES)[: 1 + ("standbys" in self.operator.subjects)]
        self.etcds = {each: MemoryEtcd(self.dice, self.checks.on_entries) for each in NODES}
        self.areas = defaultdict(Area)
        self.backend = scene.Memory()
        self.ledger = None
        self.model = None
        self._jobs = 0

    async def run(self):
        store = Store.init(self.backend, None, scene.CHUNK_BYTES)
        self.ledger = Ledger(self, store)
        self.model = Model(self.ledger.backups, self.checks.fail)
        for cluster in self.clusters:
            for name in NODES[cluster]:
                self.nodes[name] = NamedNode(self, name, 7000 + len(self.nodes), cluster)
                self.nodes[name].boot()
        work = asyncio.create_task(self._work())
        work.add_done_callback(self.on_task_done)
        while not (work.done() or self.failure):
            self.tick()
            await asyncio.sleep(TICK_S)

    async def _work(self):
        self.note(f"the subjects are {self.operator.subjects}")
        await asyncio.sleep(3)
        for number in range(STEPS_MAX):
            if self.operator.successes < SUCCESSES:
                await self.operator.step(number)
        await self.pass_hours(49)

    def tick(self):
        for replica in self.replicas():
            replica.tick()
        self.ledger.look()

    # Looking at the clusters.

    def nodes_of(self, cluster):
        return NODES[cluster]

    def node_at(self, path):
        """Return the node that has this socket."""
        return self.nodes[Path(path).parent.name]

    def file_or_none(self, path):
        return self.file_at(path) if os.path.exists(path) else None

    def _entries(self, cluster):
        participants = (self.nodes[name].participant for name in NODES[cluster])
        return next(filter(None, participants)).copy.catalogue.live

    def _replicas_of(self, entry):
        return [each for each in self.replicas() if each.settings.entry_id == entry.id]

    def primary_of(self, key):
        """Return the replica that serves (cluster, name), or would if it were no standby."""
        for each in self.replicas():
            is_open = each.can_acknowledge and not each.settings.is_creating
            if (each.node.cluster, each.name) == key and is_open:
                return each
        return None

    def _observe(self):
        self.ledger.look()
        return {
            (cluster, entry.name): self._seen(cluster, entry)
            for cluster in self.clusters
            for entry in self._entries(cluster)
        }

    def _seen(self, cluster, entry):
        primary = self.primary_of((cluster, entry.name))
        labels = {"owner": entry.owner, "pvc": entry.pvc, "size": entry.size_bytes}
        snapshots = primary.area.snapshots.values() if primary else ()
        return Seen(
            entry_id=entry.id,
            settings=dict(entry.settings) | labels,
            nodes=frozenset(entry.nodes),
            data=frozenset(primary.file.writes) if primary else LOST,
            snapshots={
                each.name: each.writes
                for each in snapshots
                if each.kind == "operator" and not each.name.startswith("temporary-")
            },
            is_standby=bool(primary and primary.followed),
            ids=frozenset({entry.id, entry.volume_id, *(each.id for each in entry.replicas)}),
        )

    async def listing(self, cluster):
        node = self.nodes[NODES[cluster][0]]
        return await node.serve(lambda it: it.run_here(ClusterList()))

    def _unsettled(self):
        """Return what the clusters have yet to do, or ""."""
        if self._jobs:
            return "a job runs"
        live = set()
        for cluster in self.clusters:
            participants = [self.nodes[name].participant for name in NODES[cluster]]
            if not all(each and each.copy.is_fresh for each in participants):
                return f"a node of {cluster} is starting"
            if any(each.copy.catalogue != participants[0].copy.catalogue for each in participants):
                return f"the nodes of {cluster} have different catalogues"
            for entry in self._entries(cluster):
                live |= {(entry.id, entry.name, node) for node in entry.nodes}
                if not self._is_settled(cluster, entry):
                    return f"{entry.name} at {cluster} is not in sync"
        running = {(it.settings.entry_id, it.name, it.node.name) for it in self.replicas()}
        return "" if running == live else f"the replicas {running ^ live} start or stop"

    def _is_settled(self, cluster, entry):
        replicas = self._replicas_of(entry)
        if entry.restored_backup or (replicas and all(each.problem for each in replicas)):
            return True  # it is lost, and waits for the operator
        primary = self.primary_of((cluster, entry.name))
        is_changing = entry.creation or entry.move or entry.revival or entry.lacks_second
        return bool(primary and primary.link) and not (is_changing or primary.restoring)

    async def _settle(self):
        for _tick in range(int(SETTLING_S / TICK_S)):
            if not (why := self._unsettled()):
                return
            await asyncio.sleep(TICK_S)
        self.checks.fail("wait-ends", why)

    # The operator's commands.

    async def type(self, line, waits_max=None):
        """Run a command after its preview, and check it. Return its success and its output.

        waits_max: kill it once it has waited for its daemon so often.
        """
        self.note(f"on {line.node}: replctl {line.text}")
        if line.verb in PREVIEWED:
            await self._preview(line)
        if line.verb == "backup create" and (line.cluster, line.arguments[0]) in self.model.live:
            self.ledger.on_backup_by_hand(self.model.live[line.cluster, line.arguments[0]].ids)
        status, printed = await self._replctl(line.node, line.words, waits_max)
        for each in printed.splitlines():
            self.note(f"    {each}")
        self.note(f"    exit {status}")
        self.seen[f"{line.verb}: exit {status}"] += 1
        await self._settle()
        self.model.on_command(line, status == 0, self._observe())
        return status == 0, printed

    async def _preview(self, line):
        _status, printed = await self._replctl(line.node, [*line.words, "--dry-run", "--json"])
        reply = json.loads(printed[printed.index("{") :])
        if "preview" in reply:
            self.note(f"    preview: { {k: v for k, v in reply['preview'].items() if v} }")
            self.ledger.on_preview(reply["preview"])
        await self._settle()
        self.model.check_unchanged(self._observe(), f"the preview of `{line.text}`")

    async def _replctl(self, node, words, waits_max=None):
        """Return the exit status and the output."""
        program = Program(partial(main, ["--socket", str(self.nodes[node].control), *words]))
        output = io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            try:
                status = await program.run(waits_max)
            except Killed:
                status = "by a kill"
        return status, output.getvalue()

    # What happens without a command.

    def write(self, key):
        primary = self.primary_of(key)
        if primary is not None and not primary.followed:
            self._written += 1
            primary.write(write := Write(self._written, 0))
            self.model.on_write(key, write)
            self.note(f"a client writes {write.number} to {primary}")

    async def pass_hours(self, hours):
        self.note(f"{hours} hours pass")
        for passed in range(0, hours, LEAP_HOURS):
            self._loop.now_s += min(LEAP_HOURS, hours - passed) * 3600
            await asyncio.sleep(AWAKE_S)
            await self._settle()
        self.model.check_unchanged(self._observe(), "time")

    async def reboot(self, name):
        self.note(f"{name} reboots")
        self.nodes[name].crash()
        await asyncio.sleep(self.dice.choice([1, 5]))
        self.nodes[name].boot()
        await self._settle()
        self.model.check_unchanged(self._observe(), f"the reboot of {name}")

    async def lose_replicas(self, key):
        primary = self.primary_of(key)
        self.note(f"{primary} and {primary.link} lose their backings")
        self.seen["lost volume"] += 1
        for replica in (primary, primary.link):
            self.ledger.on_loss(replica.file)
            os.unlink(replica.settings.backing)
            replica.reopen()
        self.model.on_loss(key)
        await asyncio.sleep(5)
        self.model.check_unchanged(self._observe(), "a loss")

    def stand_ins(self):
        async def run_job(control, job):
            *_program, kind, fields = job.command(control)
            program = Program(partial(jobs.perform, Client(str(control)), Job.parse(kind, fields)))
            self._jobs += 1
            try:
                return json.loads(json.dumps(await program.run()))
            except ReplError as error:
                raise from_json(error.to_json()) from None
            finally:
                self._jobs -= 1

        yield from super().stand_ins()
        yield from wiring.stand_ins(self)
        yield (
            participant,
            "BUSY_PAUSE_S",
            participant.POLL_PAUSE_S,
        )  # these looks would take half the time
        yield child, "run", run_job
        yield host_jobs, "run", lambda site, job: run_job(site.run / "repld.sock", job)
