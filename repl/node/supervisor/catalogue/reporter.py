"""A look at this node's volumes: it makes the node's report, and begins the duties that are due."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from pathlib import Path

from repl.api.progress_file import ProgressFile
from repl.api.schema import (
    VolumeStatus,
)
from repl.api.status import problem_code
from repl.cluster.catalogue.model import standbys
from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    ClusterView,
    Health,
    NodeReport,
    ReplicaReport,
)
from repl.cluster.catalogue.placement import degraded, handovers
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.messages.errors import ReplError
from repl.messages.steps import Advice
from repl.node.supervisor.catalogue import addresses, replica_report, reporting
from repl.node.supervisor.catalogue.duties import SWITCHES, Duties
from repl.node.supervisor.catalogue.host import Host
from repl.node.supervisor.catalogue.reconciler import Reconciler
from repl.node.supervisor.catalogue.storage import Measured
from repl.node.supervisor.catalogue.watch import Watch
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.wastebasket.keeper import Wastebasket


class Reporter:
    """Makes `Copy.own_report`, and keeps what it has seen of each volume over time."""

    def __init__(
        self,
        reloader: Reloader,
        volumes: SupervisedVolumes,
        reconciler: Reconciler,
        wastebasket: Wastebasket,
        duties: Duties,
        measured: Measured,
        host: Host,
    ) -> None:
        self._node = reloader.config.node.name
        self._reloader = reloader
        self._volumes = volumes
        self._reconciler = reconciler
        self._copy = reconciler.copy
        self._wastebasket = wastebasket
        self._duties = duties
        self._measured = measured
        self._host = host
        self.watches: defaultdict[str, Watch] = defaultdict(Watch)
        #: The primaries for which `rebuilding` may have work, as of the last look.
        self.primaries: dict[str, Primary] = {}

    def look(self) -> None:
        """Make this node's report, and begin the duties that it shows."""
        view = self._copy.view()
        self.primaries = {}
        replicas = {
            name: self._look_at_running(view, name, worker.last_volume())
            for name, worker in self._volumes.workers.items()
        }
        for name in self._reconciler.held.keys() - replicas.keys():
            replicas[name] = self._look_at_unstarted(name)
        for name in self.watches.keys() - replicas.keys():
            del self.watches[name]
        for name in self.watches.keys() - self.primaries.keys():
            self.watches[name].rebuild_trouble = None
        report = self._node_report(view, replicas)
        self._copy.own_report = reporting.with_one_disk(view, self._node, report)

    def primary_of(self, answer: VolumeStatus, entry: VolumeEntry) -> Primary:
        """Return what `rebuilding` is to know of a status that a worker has just given."""
        status = self._host.complete(answer)
        return self._as_primary(status, self._report_of(status, entry))

    def _look_at_running(self, view: ClusterView, name: str, last: VolumeStatus) -> ReplicaReport:
        reconciler = self._reconciler
        entry = reconciler.held.get(name) if reconciler.is_running(name) else None
        status = self._host.complete(last)
        report = self._report_of(status, entry)
        if entry is not None and (reconciler.is_doomed(entry) or reconciler.is_superseded(name)):
            return report
        self._duties.look_after(entry, status, handovers.due(view, entry, self._node, report))
        if entry is not None:
            self.watches[name].observe(view, entry, status, report)
            self._duties.return_if_due(view, entry, status, self.watches[name].homing)
            if report.is_serving:
                self.primaries[name] = self._as_primary(status, report)
        return report

    def _look_at_unstarted(self, name: str) -> ReplicaReport:
        reconciler = self._reconciler
        held = reconciler.held[name]
        replica = reconciler.replica_of(held)
        trouble = reconciler.troubles.get(name)
        is_doomed = reconciler.is_doomed(held)
        if not is_doomed:
            self._duties.relocate_if_due(held)
        is_blocked = self.watches[name].has_lasted(f"closed {held.counter}")
        seeding = reconciler.seeds.of(replica)
        if seeding is not None and not (trouble or is_doomed):
            return replica_report.of_seeding(held, replica.id, seeding.percent)
        return ReplicaReport(
            name,
            replica.id,
            counter=0 if is_doomed or not trouble else held.counter,
            health=Health(sentence="it is retired" if is_doomed else "it has not started"),
            is_closed=bool(trouble and trouble.is_final),
            trouble=trouble,
            is_blocked=is_blocked,
        )

    def _node_report(self, view: ClusterView, replicas: dict[str, ReplicaReport]) -> NodeReport:
        config = self._reloader.config
        reconciler = self._reconciler
        measured = self._measured
        own = view.catalogue.nodes.get(self._node)
        unreadable = [
            Trouble("CATALOGUE_DAMAGED", f"the entry {key} is ignored: {why}", "upgrade this node")
            for key, why in list(self._copy.etcd.unreadable.items())[:1]
        ]
        unusable = [
            each.trouble
            for each in measured.disks
            if each.trouble and not view.drain_of(self._node, each.path)
        ]
        clashes = addresses.troubles_of(self._node, addresses.taken(config, self._copy.catalogue))
        return replace(
            reporting.accepting(config),
            disks=measured.disks,
            missing_dirs=measured.missing_dirs,
            counter=own.counter if own else 0,
            replicas=replicas,
            files={n: each for n, each in measured.files.items() if not reconciler.is_running(n)},
            paths=measured.paths,
            overcommitted_paths=measured.overcommitted_paths,
            troubles=(*unreadable, *unusable),
            problem=next(iter(clashes), None) or self._host.own_problem(),
            wastebasket=self._wastebasket.reports(),
            stored_digest=reconciler.stored_digest,
            state_id=reconciler.state_id,
        )

    def _report_of(self, status: VolumeStatus, entry: VolumeEntry | None) -> ReplicaReport:
        """Return a replica's report: what its status gives, and what only this node knows."""
        name = status["name"]
        report = replica_report.of_status(status, self._node, entry)
        if entry is not None:
            report = self._with_entry(report, status, entry)
        if problem_code(status) == "BACKING_MISSING":
            is_back = self._volumes[name].settings.backing in self._measured.returned
            report = replace(report, is_backing_back=is_back)
        trouble = (
            self._duties.troubles.get(name)
            or self._reconciler.troubles.get(name)
            or self.watches[name].rebuild_trouble
        )
        is_switching = self._duties.running.get(name) in SWITCHES
        has_lasted = self.watches[name].has_lasted(_hindrance_of(report, trouble, is_switching))
        return replace(
            report,
            is_switching=is_switching,
            is_blocked=has_lasted or name in self._duties.failed_switches,
            pending=self._reloader.pending_keys(name),
            trouble=trouble or report.trouble,
        )

    def _with_entry(
        self, report: ReplicaReport, status: VolumeStatus, entry: VolumeEntry
    ) -> ReplicaReport:
        """Add what only a volume of the catalogue reports."""
        name = report.name
        if entry.creation is not None and name in self._duties.running:
            run = Path(self._reloader.config.node.control).parent
            if (percent := ProgressFile(run, name).read()) is not None:
                report = replace(report, copying=replace(report.copying, percent=percent))
        folder = entry.settings.get("snapshot_dir", "")
        is_checked = not folder or folder in self._measured.dir_problems
        return replace(
            report,
            replica_id=self._reconciler.replica_of(entry).id,
            counter=self._reconciler.counters.get(name, 0) if is_checked else 0,
            trouble=self._trouble_under(entry, status, report.trouble),
        )

    def _trouble_under(
        self, entry: VolumeEntry, status: VolumeStatus, own: Trouble | None
    ) -> Trouble | None:
        """Return what is wrong with a replica, given its entry. `own` is from its status alone."""
        name = status["name"]
        if problem := self._measured.dir_problems.get(entry.settings.get("snapshot_dir", "")):
            why = f"the snapshot_dir of {name} is missing"
            return Trouble("SETTING_REFUSED", why, f"on {self._node}, {problem}", is_final=True)
        if status.get("volume_id") == "":
            if lost := degraded.lost_creation(entry, self._node, self._reconciler.state_id):
                return lost
            if entry.revival and entry.revival.node == self._node:
                why = f"{self._node} no longer has the replica that was to become {name}"
                advice = f"delete {name}, and undelete another replica:  replctl list --deleted"
                return Trouble("NOT_KEPT", why, advice, is_final=True)
        is_adopted_next = self._reconciler.replica_of(entry).is_device
        if is_adopted_next and own and own.code == "BACKING_UNKNOWN":
            return replace(own, is_final=False)
        return own

    def _as_primary(self, status: VolumeStatus, report: ReplicaReport) -> Primary:
        watch = self.watches[status["name"]]
        services = self._volumes[status["name"]].lifecycle.services
        cluster = self._reloader.config.cluster
        assert cluster is not None
        throttle = status.get("resync_order")
        outcome = services.trial_outcome
        trial = outcome if isinstance(outcome, bool) else _trouble_of(outcome, self._node)
        lacking = replica_report.lacking_nodes(status, self._node)
        if watch.lacks_snapshot:
            lacking += (self._node,)
        return Primary(
            self._node,
            report,
            generations=reporting.generations_of(status),
            peer=watch.peer,
            is_degraded=reporting.is_degraded(status),
            replace_after_s=cluster.replace_after_s,
            is_solitary=status.get("is_solitary", False),
            trial=trial,
            move=watch.move,
            is_resync_paused=bool(throttle and throttle["paused"]),
            absences=watch.absences,
            unstable_s={each["node"]: each["unusable_s"] for each in status.get("dropouts", ())},
            standby=standbys.of_status(status.get("standby")),
            forks=services.group.unrecorded_forks(),
            damaged=replica_report.damaged_nodes(status),
            lacking=lacking,
            lacks_beside_damage=watch.lacks_beside_damage,
            has_lost_snapshot=replica_report.has_lost_snapshot(status),
        )


def _hindrance_of(report: ReplicaReport, trouble: Trouble | None, is_switching: bool) -> str:
    """Return what holds a volume up, for `Watch.has_lasted`."""
    if trouble:
        return "trouble"
    if not (report.is_serving or report.is_peer_primary or is_switching):
        return "unserved"
    return "unarmed" if report.takeover.unarmed_why else ""


def _trouble_of(error: ReplError, node: str) -> Trouble:
    why = f"{error.what.rstrip('.')}: {error.why}"[:1000]
    advice = error.advice if len(str(error.advice)) <= 1000 else Advice("replctl status")
    return Trouble(error.code, why, advice.on(node))
