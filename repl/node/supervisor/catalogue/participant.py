"""This node's part in the cluster: it follows the catalogue, reports, and rebuilds replicas.

Two loops run. One talks to etcd and may wait for it. The other works on this node, and never does.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from repl.api.problems import problem_status
from repl.api.progress_file import ProgressFile
from repl.api.schema import (
    GroupStatus,
    ListedDisk,
    NodeClusterStatus,
    ReplicaChange,
    VolumeStatus,
    VoterStatus,
    conform,
)
from repl.api.status import problem_code
from repl.cluster.catalogue.model import forgetting, groups, standbys, usage
from repl.cluster.catalogue.model.entries import NodeEntry, PlacedReplica, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    ClusterView,
    DiskReport,
    FileVolume,
    NodeReport,
    ReplicaReport,
    UsedPath,
)
from repl.cluster.catalogue.model.wastebasket import HealthProof, is_purged
from repl.cluster.catalogue.placement import degraded, handovers, rebuilding, third_replica
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.cluster.catalogue.recovery import recovery
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests import orders
from repl.cluster.catalogue.views import overview, redundancy
from repl.cluster.etcd.catalogue import EtcdCatalogue
from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import EtcdClient
from repl.config import disk_marks
from repl.messages import units
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor import file_work
from repl.node.supervisor.attachment_status import holds_on
from repl.node.supervisor.backups.deletion_marks import DeletionMarker
from repl.node.supervisor.catalogue import addresses, reporting, thin_disks, waits
from repl.node.supervisor.catalogue.copy import Copy, random_id
from repl.node.supervisor.catalogue.disks import Contents, Disks
from repl.node.supervisor.catalogue.duties import SWITCHES, Duties, Run
from repl.node.supervisor.catalogue.inquiry import Inquiry
from repl.node.supervisor.catalogue.loads import Loads
from repl.node.supervisor.catalogue.reconciler import Reconciler
from repl.node.supervisor.catalogue.watch import Watch
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.wastebasket.keeper import Surroundings, Wastebasket
from repl.node.tasks import Tasks, set_within

POLL_PAUSE_S: Final = 0.5
HEARTBEAT_S: Final = 2.0
#: The pause between two looks at the volumes: at rest, and for `BUSY_S` after a change.
IDLE_PAUSE_S: Final = 2.0
BUSY_PAUSE_S: Final = 0.1
BUSY_S: Final = 8.0
MEASURE_PAUSE_S: Final = 10.0
FORGET_PAUSE_S: Final = 5.0
#: How long a command that can do without etcd waits for it.
REFRESH_TIMEOUT_S: Final = 2.0
LOOK_TIMEOUT_S: Final = 0.5


class Participant:
    """This node's part in the cluster's catalogue.

    `complete` adds the supervisor's part to a worker's status. Call `load`, `open`, `close`.
    """

    def __init__(
        self,
        reloader: Reloader,
        volumes: SupervisedVolumes,
        complete: Callable[[VolumeStatus], VolumeStatus],
        run: Run,
        inquiry: Inquiry,
    ) -> None:
        self._reloader, self._volumes, self._complete = reloader, volumes, complete
        self.node = reloader.config.node.name
        #: Runs a command on a volume, on whichever node has that.
        self.run = run
        self.inquiry = inquiry
        #: The supervisor sets these: the node's worst finding apart from volumes, and the voters.
        self.own_problem: Callable[[], Trouble | None] = lambda: None
        self.voters: Callable[[], list[VoterStatus]] = list
        #: The supervisor sets this too: what to do if etcd cannot be used, or "".
        self.etcd_remedy: Callable[[], Steps] = str
        #: And this: by node with several addresses, one at which it has just answered.
        self.answering: Callable[[], dict[str, str]] = dict
        #: Takes the catalogue's address of this node. Returns whether this machine is the node.
        self.check_listing: Callable[[str], Awaitable[bool]] = _accept_listing
        self._has_looked = asyncio.Event()
        self._woken, self._has_news = asyncio.Event(), asyncio.Event()
        self._busy_until_s = 0.0
        self.wastebasket = wastebasket = Wastebasket(
            Surroundings(
                config=lambda: reloader.config,
                catalogue=lambda: self.copy.catalogue if self._reconciler.is_informed else None,
                refresh=self.try_refresh,
                held=lambda: map(self._reconciler.replica_of, self._reconciler.held.values()),
                prove=self._prove,
                emit=volumes.emit,
                on_change=self._on_wastebasket_change,
                sharing=volumes.usage.sharing,
            )
        )
        self._reconciler: Reconciler = Reconciler(reloader, volumes, wastebasket, self._wake)
        self.copy: Copy = self._reconciler.copy
        self._duties = Duties(
            self._reconciler, reloader, volumes, wastebasket, inquiry, run, self._wake
        )
        self.deletion_marker = DeletionMarker(lambda: reloader.config, self.copy.view, volumes.emit)
        self._tasks = Tasks()
        #: By volume: what was seen of it over time, and what holds its move or rebuild up.
        self._watches: defaultdict[str, Watch] = defaultdict(Watch)
        self._rebuild_troubles: dict[str, Trouble] = {}
        #: The primaries for which `rebuilding` may have work, as of the last look.
        self._primaries: dict[str, Primary] = {}
        self._disks = Disks()
        self._disk_reports: tuple[DiskReport, ...] = ()
        self._loads = Loads()
        self._overcommitted_paths: dict[str, bool] = {}
        self._files: dict[str, FileVolume] = {}
        self._paths: tuple[UsedPath, ...] = ()
        #: By `snapshot_dir` of any volume: why this node cannot use it, or "".
        self._dir_problems: dict[str, str] = {}
        self._measure_now = asyncio.Event()
        #: Each is set when a measurement has ended that began after it was added.
        self._awaited_measurements: list[asyncio.Event] = []
        #: The backings that were missing when their replicas were opened, and exist now.
        self._returned: set[str] = set()
        #: Whether the last exchange with etcd has read the other nodes' reports.
        self._has_reports = False
        #: The report that etcd was last given, its version, and the time of the last heartbeat.
        self._published: tuple[NodeReport, str, float] = (NodeReport(), "", 0.0)
        #: When a report was last written only because the replicas' usage had changed.
        self._usage_published_s = -math.inf
        self._forget_s = 0.0
        reloader.follow(lambda _config: self._measure_now.set())
        volumes.usage.sharing.watchers.append(self._measure_now.set)
        reloader.check = lambda old, new: addresses.check_reload(old, new, self.copy.catalogue)

    async def load(self) -> None:
        """Declare the volumes of the stored catalogue. It needs no etcd."""
        await self._reconciler.load()

    def open(self, client: EtcdClient) -> None:
        self.copy.connect(EtcdCatalogue(client, self._reloader.config.failover.prefix))
        self._tasks.start(self._measure(), "measure the free space for replicas", essential=True)
        self._tasks.start(self._follow(), "follow the catalogue", essential=True)
        self._tasks.start(self._talk(), "read the catalogue", essential=True)
        self._tasks.start(self.wastebasket.tend(), "tend the wastebasket", essential=True)
        self.deletion_marker.open()

    async def close(self) -> None:
        await self._tasks.close()
        await self.deletion_marker.close()
        await self._disks.close()
        await self._duties.close()
        await self._reconciler.close()

    def _wake(self) -> None:
        self._woken.set()

    def _on_wastebasket_change(self) -> None:
        if self.wastebasket.reports() != self.copy.own_report.wastebasket:
            self._busy_until_s = time.monotonic() + BUSY_S
            self._measure_now.set()
            self._wake()

    async def try_refresh(self, *, with_reports: bool = True) -> str:
        """Read the cluster again. If etcd does not answer soon, return why."""
        with contextlib.suppress(ReplError, TimeoutError):
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                await self.copy.refresh(with_reports=with_reports)
                return ""
        return self.copy.error or "etcd does not answer"

    async def look_again(self) -> None:
        """Bring this node's own report up to date, unless that takes long."""
        self._has_looked.clear()
        self._wake()
        await set_within(self._has_looked, LOOK_TIMEOUT_S)

    async def fresh_report(self, name: str) -> NodeReport:
        """Look at the disks and the wastebasket, and return the report with only this volume."""
        if (worker := self._volumes.workers.get(name)) is not None:
            await worker.ask_volume()
        measured = asyncio.Event()
        self._awaited_measurements.append(measured)
        self._measure_now.set()
        if not await set_within(measured, MEASURE_PAUSE_S):
            what = f"{self.node} cannot tell what it has of {name}."
            raise Refused(what, "a disk does not answer", "replctl list", code="DISK_UNUSABLE")
        await self.wastebasket.inventory(name)  # it scans the disks
        self._look()
        report = self.copy.own_report
        entry = self.copy.catalogue.named(name)
        origin = entry.origin if entry is not None else 0  # that volume may have had another name
        names = {name, *(each.name for each in entry.former_names)} if entry else {name}
        kept = [e for e in report.wastebasket if e.kept.name in names or e.kept.entry_id == origin]
        return replace(
            report,
            replicas={key: each for key, each in report.replicas.items() if key in names},
            wastebasket=tuple(kept),
        )

    def known_advice(self, name: str) -> recovery.Recovery | None:
        """Return the cluster's advice for a replica of this node, by the reports at hand."""
        held = self._reconciler.held.get(name)
        if held is None or not self._may_need_recovery(name):
            return None
        if not (held.restored_backup or (self._has_reports and self.copy.is_fresh)):
            return None
        view = self.copy.view()
        return recovery.advise(view, view.catalogue.current(held))

    async def advice(self, name: str) -> recovery.Recovery | None:
        """Read the cluster, and return its advice for a volume; None without etcd."""
        if await self.try_refresh():
            return None
        view = self.copy.view()
        entry = view.catalogue.named(name)
        return None if entry is None else recovery.advise(view, entry)

    def _may_need_recovery(self, name: str) -> bool:
        report = self.copy.own_report.replicas.get(name)
        is_served = report is not None and (report.is_serving or report.is_peer_primary)
        return not is_served or bool(self._reconciler.held[name].restored_backup)

    async def _prove(self, volume: VolumeEntry) -> HealthProof | Trouble:
        """Ask what a volume holds now. The primary's state is read last, so it is the freshest."""
        source = live.source_of(await self.inquiry.answers(volume))
        listing = await self.inquiry.snapshots(volume, source) if source else None
        return live.proof_of(volume, await self.inquiry.answers(volume), listing)

    def locate(self, name: str) -> tuple[str, ...]:
        """Return the other nodes that have a volume, the serving one first."""
        view = self.copy.view()
        if (entry := view.catalogue.named(name)) is None:
            return ()

        def rank(node: str) -> tuple[bool, bool]:
            report = view.reports[node].replicas.get(name) if view.is_up(node) else None
            return not (report and report.is_serving), node not in entry.nodes or report is None

        return tuple(sorted((r.node for r in entry.placed if r.node != self.node), key=rank))

    def require_volume(self, name: str) -> None:
        """Raise NoSuchThing if etcd has lately shown that no node has a volume of this name."""
        view = self.copy.view()
        if self.copy.is_fresh and not orders.in_files(view, name):
            orders.find(view, name)

    def is_newcomer(self, name: str) -> bool:
        """Return whether a move is bringing this volume here."""
        entry = self._reconciler.held.get(name)
        return bool(entry and entry.move and entry.move.newcomer.node == self.node)

    def with_advice(self, status: VolumeStatus) -> VolumeStatus:
        """Return the status of a catalogue's volume, with its group and advice on its move."""
        name = status["name"]
        move = entry.move if (entry := self._reconciler.held.get(name)) else None
        successor = move.newcomer.node if move and move.leaving == self.node else ""
        if entry is not None and (change := redundancy.change_of(entry)):
            status = status | {"replica_change": conform(ReplicaChange, change)}
        catalogue = self.copy.catalogue
        if entry is not None and (group := groups.to_json(catalogue, catalogue.current(entry))):
            status = status | {"group": conform(GroupStatus, group)}
        if (watch := self._watches.get(name)) and watch.obstacles:
            status = waits.with_obstacles(status, watch.obstacles)
        if entry is not None and status.get("disk_full"):
            folder = self._reconciler.replica_of(entry).folder
            disk = next((each for each in self._disk_reports if each.path == folder), None)
            if disk is not None and disk.is_thin and disk.warning is None:
                self._measure_now.set()
            status = thin_disks.with_way_out(status, disk)
        return reporting.with_move_advice(
            status, node=self.node, is_newcomer=self.is_newcomer(name), successor=successor
        )

    def with_waits(self, status: VolumeStatus) -> VolumeStatus:
        """Add what holds up a volume's move or handover. The node's report has that already."""
        name = status["name"]
        status = waits.with_blocked_handover(status, self._duties.troubles.get(name))
        if not (self.is_newcomer(name) and self.copy.is_fresh):
            return status
        entry = self._reconciler.held[name]
        return waits.with_waiting_move(status, self.copy.view(), entry, self.node)

    async def try_again(self, names: Collection[str]) -> None:
        """Give the blocked work on these volumes a new start. Return once the report says so."""
        if await self.try_refresh():
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                while not self._reconciler.is_settled:  # the order may have cancelled that work
                    await asyncio.sleep(BUSY_PAUSE_S / 2)
                for name in self._watches.keys() & names:
                    self._duties.try_again(name)
                    self._rebuild_troubles.pop(name, None)
                    self._watches[name].try_again()
                self._busy_until_s = time.monotonic() + BUSY_S
                self._look()
                while self._published[0] != self.copy.own_report:
                    await asyncio.sleep(BUSY_PAUSE_S / 2)

    def status(self) -> NodeClusterStatus:
        """Return `cluster` of the node's status."""
        holds = holds_on(Path(self._reloader.config.node.control).parent)
        troubles = self._troubles(self.copy.own_report) + [
            Trouble(
                "ATTACH_FROZEN",
                f"the device of {each['volume']} on this node is out of service: {each['frozen']}",
                f"replctl status {each['volume']}",
            )
            for each in holds
            if each["frozen"]
        ]
        view = self.copy.view()
        return {
            "state": view.state_of(self.node).value,
            "problems": [problem_status(each.code, each.why, each.advice) for each in troubles],
            "holds": holds,
            "disks": [conform(ListedDisk, each) for each in overview.of_disks(view, self.node)],
        }

    def _troubles(self, report: NodeReport) -> list[Trouble]:
        found = [*self._reconciler.troubles.values(), *self._rebuild_troubles.values()]
        found += [t for n, t in self._duties.troubles.items() if n in self._duties.failed_switches]
        found += [k.trouble for k in report.wastebasket if k.trouble and k.trouble.is_final]
        if not (self._reconciler.is_informed and self.copy.is_fresh):
            found.append(self._etcd_trouble())
        return [*self._address_troubles(), *found, *report.troubles]

    def _address_troubles(self) -> list[Trouble]:
        owners = addresses.taken(self._reloader.config, self.copy.catalogue)
        return addresses.troubles_of(self.node, owners)

    def _etcd_trouble(self) -> Trouble:
        if self._reconciler.is_informed:
            effect = "this node cannot use etcd, so its copy of the catalogue may be outdated"
        else:
            effect = "this node has not read the catalogue, so it may lack volumes"
        why = f"{effect}: {self.copy.error or 'etcd does not answer'}"
        next_step = self.etcd_remedy() or "replctl failover status"
        return Trouble("CATALOGUE_UNAVAILABLE", why, next_step)

    def view_with_own_node(self) -> ClusterView:
        """Return the cluster with this node, which etcd cannot list before it has a majority."""
        view = self.copy.view()
        if self.node in view.catalogue.nodes:
            return view
        return replace(view, catalogue=view.catalogue.merged([self._own_entry(view)]))

    def node_addresses(self) -> list[str]:
        """Return the addresses of the nodes in this node's copy of the catalogue."""
        return [each.address for each in self.copy.catalogue.nodes.values()]

    # This node.

    async def _measure(self) -> None:
        """Keep what needs a disk current. A disk that hangs holds up only this task."""
        while True:
            self._measure_now.clear()
            awaited = self._awaited_measurements
            self._awaited_measurements = []
            config, reconciler = self._reloader.config, self._reconciler
            assert config.cluster is not None
            replicas = {name: reconciler.replica_of(each) for name, each in reconciler.held.items()}
            files = [each.backing for each in replicas.values() if not each.is_device]
            missing = self._missing_backings()
            with contextlib.suppress(OSError):
                if missing or self._returned:
                    self._returned = await file_work.run(reporting.existing, missing)
                self._files = await file_work.run(reporting.file_volumes, config)
                self._paths = await file_work.run(reporting.used_paths, config)
                if (folders := self._snapshot_dirs()) or self._dir_problems:
                    self._dir_problems = await file_work.run(reporting.dir_problems, folders)
            contents = Contents(
                files,
                self._verified(),
                self.wastebasket.spare_bytes(),
                self._volumes.usage.sharing.shares,
                self._sufficient_disks(),
            )
            disks = await self._disks.measure(config, contents)
            await self._take_disks(disks, replicas)
            self._wake()
            for each in awaited:
                each.set()
            is_lacking = any(self._dir_problems.values()) or any(
                d.trouble or d.warning for d in self._disk_reports
            )
            pause_s = IDLE_PAUSE_S if is_lacking or missing else MEASURE_PAUSE_S
            await set_within(self._measure_now, pause_s)

    async def _take_disks(
        self, disks: tuple[DiskReport, ...], replicas: dict[str, PlacedReplica]
    ) -> None:
        """Make these measurements the node's own, with what over-commit adds to them."""
        if not any(each.is_thin for each in disks):
            self._overcommitted_paths = {}
            self._disk_reports = disks
            return
        with contextlib.suppress(OSError):  # the next measurement tries again
            config = self._reloader.config
            self._overcommitted_paths = await thin_disks.paths_of(config, self._snapshot_dirs())
        loads = thin_disks.loads_of(self._loads, self._volumes, replicas)
        self._disk_reports = thin_disks.with_warnings(self.copy.view(), self.node, disks, loads)

    async def release_reserve(self, path: str, by: str) -> int:
        """Free the reserve of one of this node's disks, and return its size. Raises ReplError."""
        freed_bytes = await thin_disks.release(self._reloader.config, self._disk_reports, path)
        if freed_bytes:
            text = f"{by} released {units.format_size(freed_bytes)} of {path} on {self.node}"
            self._volumes.emit("", "RESERVE_RELEASED", text, path=path, by=by)
            self._busy_until_s = time.monotonic() + BUSY_S
            self._measure_now.set()
        return freed_bytes

    def _sufficient_disks(self) -> list[str]:
        """Return the disks whose replicas are known to fit even when they are full."""
        view = self.copy.view()
        if not self._reconciler.is_informed or self.node not in view.reports:
            return []
        usable = (each for each in view.reports[self.node].disks if each.trouble is None)
        return [each.path for each in usable if not view.is_overcommitted(self.node, each)]

    def _missing_backings(self) -> list[str]:
        return [
            self._volumes[name].settings.backing
            for name, worker in self._volumes.workers.items()
            if problem_code(worker.last_volume()) == "BACKING_MISSING"
        ]

    def _verified(self) -> list[str]:
        """Return the backings that their workers have identified, and that have data."""
        statuses = {name: worker.last_volume() for name, worker in self._volumes.workers.items()}
        names = [n for n, each in statuses.items() if each.get("lineage") and not each["problem"]]
        return [self._volumes[name].settings.backing for name in names]

    async def mark_disk(self, path: str, by: str) -> bool:
        """Mark one of this node's disks. Return whether it lacked its mark. Raises ReplError."""
        config, what = self._reloader.config, f"{path} on {self.node} is not registered."
        assert config.cluster is not None
        if path not in config.cluster.disks:
            advice: Steps = Step("add it, then", "replctl config reload", node=self.node)
            raise NoSuchThing(what, "it is not in [cluster] backings", advice, code="NO_SUCH_DISK")
        place = config.node.state_dir, self.node, path
        try:
            async with asyncio.timeout(MEASURE_PAUSE_S):
                if (await file_work.run(disk_marks.check, *place))[0] == disk_marks.OK:
                    return False
                await file_work.run(disk_marks.mark, *place)
        except OSError as error:
            why, advice = (
                error.strerror or "it does not answer",
                "mount it, then repeat the command",
            )
            raise Refused(what, why, advice, code="DISK_UNUSABLE") from None
        self._volumes.emit(
            "", "DISK_MARKED", f"{by} marked {path} on {self.node}", path=path, by=by
        )
        self._busy_until_s = time.monotonic() + BUSY_S
        self._measure_now.set()
        return True

    def _snapshot_dirs(self) -> set[str]:
        volumes = self.copy.catalogue.volumes.values()
        return {each.settings.get("snapshot_dir", "") for each in volumes} - {""}

    async def _follow(self) -> None:
        while True:
            self._woken.clear()
            before, was_settled = self._reconciler.held, self._reconciler.is_settled
            await self._reconciler.step()
            if not was_settled:
                self.wastebasket.on_new_catalogue()
            if self._reconciler.held != before:
                self._measure_now.set()
            if self._reconciler.held != before or self._duties.running:
                self._busy_until_s = time.monotonic() + BUSY_S
            self._look()
            self._has_looked.set()
            is_busy = time.monotonic() < self._busy_until_s
            await asyncio.sleep(BUSY_PAUSE_S / 2)
            await set_within(self._woken, BUSY_PAUSE_S / 2 if is_busy else IDLE_PAUSE_S)

    def _look(self) -> None:
        """Make this node's report, and begin the duties that it shows."""
        view, reconciler = self.copy.view(), self._reconciler
        replicas, self._primaries = {}, {}
        if not self._snapshot_dirs() <= self._dir_problems.keys():
            self._measure_now.set()
        for name, worker in self._volumes.workers.items():
            entry = reconciler.held.get(name) if reconciler.is_running(name) else None
            status = self._complete(worker.last_volume())
            replicas[name] = report = self._report_of(status, entry)
            if entry is not None and reconciler.is_doomed(entry):
                continue
            self._duties.look_after(entry, status, handovers.due(view, entry, self.node, report))
            if entry is not None:
                self._watches[name].observe(view, entry, status, report)
                self._duties.return_if_due(view, entry, status, self._watches[name].homing)
            if entry is not None and report.is_serving:
                self._primaries[name] = self._as_primary(status, report)
        for name in reconciler.held.keys() - replicas.keys():
            replica_id = reconciler.replica_of(reconciler.held[name]).id
            trouble, held = reconciler.troubles.get(name), reconciler.held[name]
            if not (is_doomed := reconciler.is_doomed(held)):
                self._duties.relocate_if_due(held)
            replicas[name] = ReplicaReport(
                name,
                replica_id,
                counter=0 if is_doomed or not trouble else held.counter,
                sentence="it is retired" if is_doomed else "it has not started",
                is_closed=bool(trouble and trouble.is_final),
                trouble=trouble,
                is_blocked=self._watches[name].has_lasted(f"closed {held.counter}"),
            )
            seeding = reconciler.seeds.of(reconciler.replica_of(held))
            if seeding is not None and not (trouble or is_doomed):
                replicas[name] = reporting.of_seeding(held, replica_id, seeding.percent)
        for name in self._watches.keys() - replicas.keys():
            del self._watches[name]
        self._rebuild_troubles = {
            n: each for n, each in self._rebuild_troubles.items() if n in self._primaries
        }
        own = view.catalogue.nodes.get(self.node)
        unreadable = [
            Trouble("CATALOGUE_DAMAGED", f"the entry {key} is ignored: {why}", "upgrade this node")
            for key, why in list(self.copy.etcd.unreadable.items())[:1]
        ]
        disks = self._disk_reports
        unusable = [d.trouble for d in disks if d.trouble and not view.drain_of(self.node, d.path)]
        own_report = replace(
            reporting.accepting(self._reloader.config),
            disks=disks,
            missing_dirs=tuple(sorted(path for path, why in self._dir_problems.items() if why)),
            counter=own.counter if own else 0,
            replicas=replicas,
            files={n: each for n, each in self._files.items() if not reconciler.is_running(n)},
            paths=self._paths,
            overcommitted_paths=self._overcommitted_paths,
            troubles=(*unreadable, *unusable),
            problem=next(iter(self._address_troubles()), None) or self.own_problem(),
            wastebasket=self.wastebasket.reports(),
            stored_digest=reconciler.stored_digest,
            state_id=reconciler.state_id,
        )
        self.copy.own_report = reporting.with_one_disk(view, self.node, own_report)
        if self.copy.own_report != self._published[0] and time.monotonic() < self._busy_until_s:
            self._has_news.set()

    def _report_of(self, status: VolumeStatus, entry: VolumeEntry | None) -> ReplicaReport:
        name, reconciler = status["name"], self._reconciler
        report = reporting.of_status(status, self.node, entry)
        is_adopted_next = entry is not None and reconciler.replica_of(entry).is_device
        if is_adopted_next and report.trouble and report.trouble.code == "BACKING_UNKNOWN":
            report = replace(report, trouble=replace(report.trouble, is_final=False))
        if problem_code(status) == "BACKING_MISSING":
            is_back = self._volumes[name].settings.backing in self._returned
            report = replace(report, is_backing_back=is_back)
        is_revived = entry is not None and entry.revival and entry.revival.node == self.node
        if is_revived and status.get("volume_id") == "":
            why = f"{self.node} no longer has the replica that was to become {name}"
            advice = f"delete {name}, and undelete another replica:  replctl list --deleted"
            report = replace(report, trouble=Trouble("NOT_KEPT", why, advice, is_final=True))
        if entry is not None and status.get("volume_id") == "":
            lost = degraded.lost_creation(entry, self.node, reconciler.state_id)
            report = replace(report, trouble=lost or report.trouble)
        if entry is not None and entry.creation is not None and name in self._duties.running:
            run = Path(self._reloader.config.node.control).parent
            if (percent := ProgressFile(run, name).read()) is not None:
                report = replace(report, percent=percent)
        folder = entry.settings.get("snapshot_dir", "") if entry is not None else ""
        if problem := self._dir_problems.get(folder):
            why, advice = f"the snapshot_dir of {name} is missing", f"on {self.node}, {problem}"
            report = replace(report, trouble=Trouble("SETTING_REFUSED", why, advice, is_final=True))
        is_checked = entry is not None and (not folder or problem is not None)
        found = (self._duties.troubles, reconciler.troubles, self._rebuild_troubles)
        trouble = next((each[name] for each in found if name in each), None)
        is_switching = self._duties.running.get(name) in SWITCHES
        is_unserved = not (report.is_serving or report.is_peer_primary or is_switching)
        hindrances = {"trouble": trouble, "unserved": is_unserved, "unarmed": report.unarmed_why}
        hindrance = next((key for key, each in hindrances.items() if each), "")
        has_lasted = self._watches[name].has_lasted(hindrance)
        return replace(
            report,
            is_switching=is_switching,
            is_blocked=has_lasted or name in self._duties.failed_switches,
            replica_id=0 if entry is None else reconciler.replica_of(entry).id,
            counter=reconciler.counters.get(name, 0) if is_checked else 0,
            pending=self._reloader.pending_keys(name),
            trouble=trouble or report.trouble,
        )

    def _as_primary(self, status: VolumeStatus, report: ReplicaReport) -> Primary:
        name, cluster = status["name"], self._reloader.config.cluster
        assert cluster is not None
        throttle = status.get("resync_order")
        outcome = self._volumes[name].lifecycle.services.trial_outcome
        trial = outcome if isinstance(outcome, bool) else _trouble_of(outcome, self.node)
        return Primary(
            self.node,
            report,
            generations=reporting.generations_of(status),
            peer=self._watches[name].peer,
            is_degraded=reporting.is_degraded(status),
            replace_after_s=cluster.replace_after_s,
            is_solitary=status.get("is_solitary", False),
            trial=trial,
            move=self._watches[name].move,
            is_resync_paused=bool(throttle and throttle["paused"]),
            absences=self._watches[name].absences,
            unstable_s={each["node"]: each["unusable_s"] for each in status.get("dropouts", ())},
            standby=standbys.of_status(status.get("standby")),
            forks=self._volumes[name].lifecycle.services.group.unrecorded_forks(),
        )

    # etcd.

    async def _talk(self) -> None:
        while True:
            self._has_news.clear()
            with contextlib.suppress(ReplError, EtcdError):  # the status and commands tell of it
                await self._exchange()
            await set_within(self._has_news, POLL_PAUSE_S)

    async def _exchange(self) -> None:
        copy, was_fresh = self.copy, self.copy.is_fresh
        # An idle node reads no reports, unless its status needs them for the advice.
        needs_reports = any(map(self._may_need_recovery, self._reconciler.held))
        needs_reports |= any(each.is_thin and each.warning for each in self._disk_reports)
        view = await copy.refresh(with_reports=needs_reports)
        self._has_reports = needs_reports
        if not was_fresh:
            self._wake()
        listed = view.catalogue.nodes.get(self.node)
        if listed is not None and not await self.check_listing(listed.address):
            return
        entry = self._own_entry(view)
        if entry != listed and addresses.may_enter(self._reloader.config, view.catalogue):
            await copy.change(self._own_entry)
        if entry.counter:
            await self._publish()
        for volume in view.catalogue.live:
            if any(each.replica.node == self.node for each in volume.retired):
                await self._forget_retired(volume)
        due = [name for name in self._primaries if self._may_need_rebuilding(view, name)]
        self._rebuild_troubles = {
            name: each for name, each in self._rebuild_troubles.items() if name in due
        }
        for name in self._watches.keys() - due:
            self._watches[name].obstacles = {}
        if due:
            view = await copy.refresh(with_reports=True)
        for name in due:
            await self._advance_rebuilding(view, name)
            await self._publish()
        if forgetting.is_in_charge(view.catalogue, self.node):
            await self._forget_deleted()

    async def _forget_deleted(self) -> None:
        if self.copy.etcd.forgotten:
            await self.copy.erase_forgotten()
        elif time.monotonic() >= self._forget_s:
            self._forget_s = time.monotonic() + FORGET_PAUSE_S
            if forgetting.may_be_due(self.copy.catalogue):
                await self.copy.move_horizon()

    def _own_entry(self, view: ClusterView) -> NodeEntry:
        config = self._reloader.config
        assert config.cluster is not None
        entry = view.catalogue.nodes.get(self.node) or NodeEntry(self.node, "")
        address = str(config.main_address)
        if entry.counter and entry.address != address and self._is_name_taken():
            return entry
        several = tuple(map(str, config.node.addresses))
        return replace(entry, address=address, addresses=several, zone=config.cluster.zone)

    def _is_name_taken(self) -> bool:
        """Return whether another running machine has this name, so that neither fights for it."""
        return bool(self._published[1]) and not self.copy.etcd.has_report(
            self.node, self._published[1]
        )

    async def _publish(self) -> None:
        etcd, report = self.copy.etcd, self.copy.own_report
        last, version, published_s = self._published
        if report == NodeReport():
            return
        is_lost = etcd.polled_s > published_s and not etcd.has_report(self.node, version)
        is_current = report == last and not is_lost
        if is_current and time.monotonic() - published_s < HEARTBEAT_S:
            return
        if is_current and self._take_usage_turn(last, report):
            is_current = False
        if is_current and await etcd.beat(self.node):
            report = last  # etcd keeps the usage that it has
        else:
            version = secrets.token_hex(4)
            await etcd.publish(self.node, version, report)
        self._published = report, version, time.monotonic()

    def _take_usage_turn(self, last: NodeReport, report: NodeReport) -> bool:
        """Return whether to write a report for its usage alone. If so, begin the next pause."""
        now_s = time.monotonic()
        if usage.is_change_due(last, report, now_s - self._usage_published_s):
            self._usage_published_s = now_s
            return True
        return usage.has_become_known_or_unknown(last, report)

    async def _forget_retired(self, volume: VolumeEntry) -> None:
        """Take this node's retired replicas out of an entry once they are put away."""
        reconciler = self._reconciler

        def without(view: ClusterView) -> VolumeEntry | None:
            entry = view.catalogue.current(volume)
            held = reconciler.held_of(entry)
            if not reconciler.is_settled:
                return None
            held_id = reconciler.replica_of(held).id if held else 0
            kept = {each.kept.id: each.kept for each in self.wastebasket.reports()}
            # The entry carries an order to erase one until that is done.
            ordered = [each.id for each in kept.values() if is_purged(each, view.catalogue)]
            left = [
                each
                for each in entry.retired
                if each.replica.node != self.node or each.replica.id in (held_id, *ordered)
            ]
            return None if len(left) == len(entry.retired) else replace(entry, retired=tuple(left))

        if without(self.copy.view()) is not None:
            await self.copy.change(without)

    def _may_need_rebuilding(self, view: ClusterView, name: str) -> bool:
        """Return whether `rebuilding.decide` may have work for a volume that this node serves.

        It has none for a volume at rest, so an idle node reads no reports.
        """
        entry, report = self._entry_of(view, name), self._primaries[name].report
        return entry is not None and (
            not report.is_in_sync
            or bool(entry.move or entry.relocation or entry.trial or entry.revival)
            or entry.lacks_second
            or entry.standby != self._primaries[name].standby
            or bool(self._primaries[name].forks)
            or third_replica.has_work(entry, report)
            or bool(rebuilding.too_unstable(view, entry, self._primaries[name]))
            or any(each.is_replacement for each in entry.setbacks)
            or report.size_bytes > entry.size_bytes
            or any(view.is_unwanted(each) for each in entry.replicas)
        )

    def _entry_of(self, view: ClusterView, name: str) -> VolumeEntry | None:
        held = self._reconciler.held.get(name)
        entry = None if held is None else view.catalogue.volumes.get(held.id)
        # A replica that has yet to follow a rename runs with an outdated entry.
        return entry if entry is not None and entry.name == name else None

    def _decide(self, view: ClusterView, name: str, primary: Primary | None) -> VolumeEntry | None:
        entry = self._entry_of(view, name)
        if entry is None or primary is None or not primary.report.is_serving:
            return None
        decide = third_replica.decide if entry.has_three else rebuilding.decide
        decided = decide(view, entry, primary, random_id)
        moves = rebuilding.unstable_moves(view, entry, primary, random_id)
        self._watches[name].obstacles = {
            node: each for node, each in moves.items() if isinstance(each, Trouble)
        }
        self._rebuild_troubles.pop(name, None)
        if not isinstance(decided, Trouble):
            return decided
        self._rebuild_troubles[name] = decided
        return None

    async def _advance_rebuilding(self, view: ClusterView, name: str) -> None:
        if self._decide(view, name, self._primaries.get(name)) is None:
            return
        # The worker answers after it has taken the settings, so it speaks of this very entry.
        held, counter = self._reconciler.held[name], self._reconciler.counters.get(name)
        answer = await self._volumes.workers[name].ask_volume()
        if not self._reconciler.is_running(name) or counter != self._reconciler.counters.get(name):
            return
        status = self._complete(answer)
        primary = self._as_primary(status, self._report_of(status, held))
        new = await self.copy.change(partial(self._decide, name=name, primary=primary))
        if new is not None:
            self._tell(held, new)

    def _tell(self, old: VolumeEntry, new: VolumeEntry) -> None:
        name, move = new.name, new.move or old.move
        if (local := new.relocation) is not None and old.relocation is None:
            node, code = (
                local.leaving,
                "REPLICA_REBUILDING" if local.is_replacement else "MOVE_STARTED",
            )
            text = f"the replica on {node} is built anew in {local.newcomer.folder}"
            self._volumes.emit(name, code, text, leaving=node, to=node)
        if move is None or (old.move is not None and new.move is not None):
            return
        leaving, to = move.leaving, move.newcomer.node
        if new.move is not None and move.is_replacement:
            code, text = "REPLICA_REBUILDING", f"the replica on {leaving} is rebuilt on {to}"
        elif new.move is not None:
            code, text = "MOVE_STARTED", f"the replica on {leaving} moves to {to}"
        elif to in new.nodes:
            code, text = "MOVE_FINISHED", f"{to} has the replica that was on {leaving}"
        else:
            code, text = "MOVE_CANCELLED", f"the move from {leaving} to {to} is cancelled"
        self._volumes.emit(name, code, text, leaving=leaving, to=to)


async def _accept_listing(_address: str) -> bool:
    return True


def _trouble_of(error: ReplError, node: str) -> Trouble:
    why = f"{error.what.rstrip('.')}: {error.why}"[:1000]
    advice = error.advice if len(str(error.advice)) <= 1000 else Advice("replctl status")
    return Trouble(error.code, why, advice.on(node))
