"""A cluster with outages, as `GET /v1/cluster` gives it, from the statuses of its replicas."""

import datetime
from dataclasses import replace

from repl.api.schema import ClusterStatus, conform
from repl.api.status import read_volume
from repl.cluster.catalogue.model.entries import Catalogue, NodeEntry, PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport
from repl.cluster.catalogue.views import overview
from repl.health import health
from repl.messages.steps import Advice, Step
from repl.node.supervisor.catalogue import replica_report
from tests.cli import recorded
from tests.support.replica_reports import changed_report

HOSTS = {"alpha": "10.0.0.1", "beta": "10.0.0.2", "witness": "10.0.0.3", "gamma": "10.0.0.4"}
LAST_BEAT_S = datetime.datetime(2026, 11, 22, 9, 6, 41).timestamp()
NOW_S = LAST_BEAT_S + 600
PROBLEM = {"code": "SOME_CODE", "why": "the cause", "next": "the step"}


def blocked(*codes):
    blockers = [PROBLEM | {"code": code} for code in codes]
    return {"failover": {"engine": "etcd", "blockers": blockers}}


def in_sync(name, **changed):
    """Return the status of a primary on beta, whose peer is alpha."""
    return recorded.volume(name, peers=[recorded.peer(name="alpha")]) | changed


def without_alpha(name, **changed):
    away = recorded.peer(name="alpha", connection_state="connecting", replication_state="off")
    start = Step("start repld on alpha", node="alpha")
    advice = Advice(start, f"if it runs:  replctl events {name}")
    fields = in_sync(name, peers=[away], **advice.to_json())
    return fields | blocked("PEER_NOT_IN_SYNC", "VOTER_DOWN") | changed


def report_of(fields, node, replica_id):
    status = read_volume(fields)
    findings = health.of_volume(status)
    status["health"] = health.judge_volume(status, findings).to_json()
    status["findings"] = [each.to_entry() for each in findings]
    return replace(replica_report.of_status(status, node, None), replica_id=replica_id)


def voter(name, is_usable=True, **changed):
    why = "" if is_usable else "Connection refused"
    endpoint = f"https://{HOSTS[name]}:7791"
    fields = {"endpoint": endpoint, "name": name, "usable": is_usable, "is_running": is_usable}
    return fields | {"why": why} | changed


class Scene:
    """Volumes on alpha and beta, with these statuses on beta. Alpha has last reported no fault."""

    def __init__(self, *statuses, off=(), nodes=("alpha", "beta")):
        self.entries = [NodeEntry(name, f"{HOSTS[name]}:7790") for name in nodes]
        self.replicas = {name: {} for name in nodes}
        self.disks = {}
        self.silent_s = {name: 600.0 if name in off else 0.0 for name in nodes}
        self.voters = [voter(name, name not in off) for name in ("alpha", "beta", "witness")]
        for number, status in enumerate(statuses, 1):
            name = status["name"]
            placed = [PlacedReplica(node, number, f"/srv/{name}.img") for node in nodes[:2]]
            self.entries.append(VolumeEntry(number, name, 1 << 30, tuple(placed), {}))
            self.replicas["alpha"][name] = report_of(recorded.secondary(name), "alpha", number)
            self.replicas["beta"][name] = report_of(status, "beta", number)

    def change(self, node, name, **changed):
        self.replicas[node][name] = changed_report(self.replicas[node][name], **changed)

    def reply(self):
        reports = {
            node: NodeReport("0.5.0", replicas=replicas, disks=self.disks.get(node, ()))
            for node, replicas in self.replicas.items()
        }
        view = ClusterView(
            Catalogue().merged(self.entries),
            reports,
            self.silent_s,
            last_beat_s=dict.fromkeys(reports, LAST_BEAT_S),
        )
        return {"node": "beta", "stale": "", "voters": self.voters} | overview.of_cluster(view)

    def cluster(self):
        return conform(ClusterStatus, self.reply())
