"""What the cluster adds to the status of this node and of its volumes."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from repl.api.problems import problem_status
from repl.api.schema import (
    GroupStatus,
    ListedDisk,
    NodeClusterStatus,
    ReplicaChange,
    VolumeStatus,
    conform,
)
from repl.cluster.catalogue.model import groups
from repl.cluster.catalogue.model.entries import Trouble
from repl.cluster.catalogue.model.reports import (
    ClusterView,
    NodeReport,
)
from repl.cluster.catalogue.recovery import recovery
from repl.cluster.catalogue.views import overview, redundancy
from repl.node.supervisor.attachment_status import holds_on, snapshot_devices_on
from repl.node.supervisor.catalogue import addresses, namesakes, reporting, thin_disks, waits
from repl.node.supervisor.catalogue.duties import Duties
from repl.node.supervisor.catalogue.host import Host
from repl.node.supervisor.catalogue.pace import Pace
from repl.node.supervisor.catalogue.reconciler import Reconciler
from repl.node.supervisor.catalogue.storage import Measured
from repl.node.supervisor.catalogue.watch import Watch
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.workers.worker_process import WorkerProcess


class Advisor:
    """Words what the other parts have found, and reads the reports that its advice needs."""

    def __init__(
        self,
        reloader: Reloader,
        reconciler: Reconciler,
        duties: Duties,
        measured: Measured,
        watches: Mapping[str, Watch],
        pace: Pace,
        host: Host,
        workers: Mapping[str, WorkerProcess],
    ) -> None:
        self._node = reloader.config.node.name
        self._reloader = reloader
        self._reconciler = reconciler
        self._copy = reconciler.copy
        self._duties = duties
        self._measured = measured
        self._watches = watches
        self._pace = pace
        self._host = host
        self._workers = workers
        #: Whether the last exchange with etcd has read the other nodes' reports.
        self._has_reports = False

    async def refresh(self) -> ClusterView:
        """Read the catalogue, and the reports only if the status needs them. Raises Refused."""
        needs_reports = any(map(self._may_need_recovery, self._reconciler.held))
        needs_reports |= any(each.is_thin and each.warning for each in self._measured.disks)
        statuses = (each.last_volume() for each in self._workers.values())
        needs_reports |= any(map(namesakes.refused_peers, statuses))
        view = await self._copy.refresh(with_reports=needs_reports)
        self._has_reports = needs_reports
        return view

    # A volume that no node serves.

    def known_advice(self, name: str) -> recovery.Recovery | None:
        """Return the cluster's advice for a replica of this node, by the reports at hand."""
        held = self._reconciler.held.get(name)
        if held is None or not self._may_need_recovery(name):
            return None
        if not (held.restored_backup or (self._has_reports and self._copy.is_fresh)):
            return None
        view = self._copy.view()
        return recovery.advise(view, view.catalogue.current(held))

    async def advice(self, name: str) -> recovery.Recovery | None:
        """Read the cluster, and return its advice for a volume; None without etcd."""
        if await self._copy.try_refresh():
            return None
        view = self._copy.view()
        entry = view.catalogue.named(name)
        return None if entry is None else recovery.advise(view, entry)

    def _may_need_recovery(self, name: str) -> bool:
        report = self._copy.own_report.replicas.get(name)
        is_served = report is not None and (report.is_serving or report.is_peer_primary)
        return not is_served or bool(self._reconciler.held[name].restored_backup)

    # A volume's status.

    def is_newcomer(self, name: str) -> bool:
        """Return whether a move is bringing this volume here."""
        entry = self._reconciler.held.get(name)
        return bool(entry and entry.move and entry.move.newcomer.node == self._node)

    def with_advice(self, status: VolumeStatus) -> VolumeStatus:
        """Return the status of a catalogue's volume, with its group and advice on its move."""
        name = status["name"]
        if self._reconciler.is_superseded(name):
            return self._as_former(status)
        move = entry.move if (entry := self._reconciler.held.get(name)) else None
        successor = move.newcomer.node if move and move.leaving == self._node else ""
        if entry is not None and (change := redundancy.change_of(entry)):
            status = status | {"replica_change": conform(ReplicaChange, change)}
        catalogue = self._copy.catalogue
        if entry is not None and (group := groups.to_json(catalogue, catalogue.current(entry))):
            status = status | {"group": conform(GroupStatus, group)}
        if (watch := self._watches.get(name)) and watch.obstacles:
            status = waits.with_obstacles(status, watch.obstacles)
        if entry is not None and status.get("disk_full"):
            folder = self._reconciler.replica_of(entry).folder
            disk = next((each for each in self._measured.disks if each.path == folder), None)
            if disk is not None and disk.is_thin and disk.warning is None:
                self._pace.measure_soon()
            status = thin_disks.with_way_out(status, disk)
        if entry is not None and namesakes.refused_peers(status):
            view = self._copy.view() if self._has_reports and self._copy.is_fresh else None
            status = namesakes.beside_former(status, catalogue.current(entry), view)
        return reporting.with_move_advice(
            status, node=self._node, is_newcomer=self.is_newcomer(name), successor=successor
        )

    def _as_former(self, status: VolumeStatus) -> VolumeStatus:
        name = status["name"]
        entry = self._copy.catalogue.volumes.get(self._reconciler.held[name].id)
        devices = snapshot_devices_on(Path(self._reloader.config.node.control).parent)
        trouble = self._reconciler.troubles.get(name)
        problem = namesakes.problem_of(status, entry, self._node, devices, trouble)
        return namesakes.as_former(status, problem)

    def with_waits(self, status: VolumeStatus) -> VolumeStatus:
        """Add what holds up a volume's move or handover. The node's report has that already."""
        name = status["name"]
        status = waits.with_blocked_handover(status, self._duties.troubles.get(name))
        if not (self.is_newcomer(name) and self._copy.is_fresh):
            return status
        entry = self._reconciler.held[name]
        return waits.with_waiting_move(status, self._copy.view(), entry, self._node)

    # The node's status.

    def status(self) -> NodeClusterStatus:
        """Return `cluster` of the node's status."""
        holds = holds_on(Path(self._reloader.config.node.control).parent)
        troubles = self._troubles(self._copy.own_report) + [
            Trouble(
                "ATTACH_FROZEN",
                f"the device of {each['volume']} on this node is out of service: {each['frozen']}",
                f"replctl status {each['volume']}",
            )
            for each in holds
            if each["frozen"]
        ]
        view = self._copy.view()
        return {
            "state": view.state_of(self._node).value,
            "problems": [problem_status(each.code, each.why, each.advice) for each in troubles],
            "holds": holds,
            "disks": [conform(ListedDisk, each) for each in overview.of_disks(view, self._node)],
        }

    def _troubles(self, report: NodeReport) -> list[Trouble]:
        # The status of a former volume tells what uses it, and which volume that is.
        found = [
            trouble
            for name, trouble in self._reconciler.troubles.items()
            if not (trouble.code == "VOLUME_IN_USE" and self._reconciler.is_superseded(name))
        ]
        found += [each.rebuild_trouble for each in self._watches.values() if each.rebuild_trouble]
        found += [t for n, t in self._duties.troubles.items() if n in self._duties.failed_switches]
        found += [k.trouble for k in report.wastebasket if k.trouble and k.trouble.is_final]
        if not (self._reconciler.is_informed and self._copy.is_fresh):
            found.append(self._etcd_trouble())
        owners = addresses.taken(self._reloader.config, self._copy.catalogue)
        return [*addresses.troubles_of(self._node, owners), *found, *report.troubles]

    def _etcd_trouble(self) -> Trouble:
        if self._reconciler.is_informed:
            effect = "this node cannot use etcd, so its copy of the catalogue may be outdated"
        else:
            effect = "this node has not read the catalogue, so it may lack volumes"
        why = f"{effect}: {self._copy.error or 'etcd does not answer'}"
        next_step = self._host.etcd_remedy() or "replctl failover status"
        return Trouble("CATALOGUE_UNAVAILABLE", why, next_step)
