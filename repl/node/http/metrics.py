"""Prometheus metrics, and the HTTP server for `GET /metrics` on `[node] metrics`.

Metrics are built from the status that each worker last pushed, so a scrape never queries or delays
a worker. Names have the prefix `repl_` and use base units. A state is exported as one 0/1 gauge per
possible value, and labels are kept few.

`METRICS` defines every metric. `docs/reference/metrics.md` is generated from it.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Generic, Literal, TypeVar, get_args

from aiohttp import web
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from repl.api import copies
from repl.api.activity import Kind
from repl.api.blockers import blockers_of
from repl.api.replicas import is_follower
from repl.api.schema import (
    BackupStatus,
    CertificateStatus,
    ConfigStatus,
    DamageStatus,
    DigestsStatus,
    EventCounts,
    FailoverStatus,
    ForwardingStatus,
    HistogramStatus,
    HookStatus,
    IoLimitsStatus,
    LaneStatus,
    LatencyStatus,
    ListedDisk,
    NegotiationStatus,
    NodeStatus,
    PeerStatus,
    ReadCheckStatus,
    ServicesStatus,
    SnapshotsStatus,
    SpaceStatus,
    StandbyStatus,
    UndoStatus,
    UsageStatus,
    VerifyStatus,
    VolumeNbdStatus,
    VolumeStatus,
    WatchdogStatus,
    conform,
)
from repl.api.status import corrupting_nodes
from repl.health.features.failover import takes_part
from repl.health.lane import REASONS
from repl.node.http.server import Backend, http_logger
from repl.node.http.web.access import is_loopback_host
from repl.node.http.web.connections import HttpServer

ROLES: Final = ("primary", "secondary")
DISK_STATES: Final = (
    "diskless",
    "failed",
    "inconsistent",
    "outdated",
    "consistent",
    "up-to-date",
)
CONNECTION_STATES: Final = ("disconnected", "connecting", "connected", "split-brain", "refused")
LEVELS: Final = ("ok", "degraded", "critical")
SERVICES_STATES: Final = (
    "stopped",
    "starting",
    "running",
    "stopping",
    "failed",
    "unformatted",
    "held",
    "waiting",
    "none",
)
LANE_STATES: Final = ("on", "off", "unavailable")
ROUTES: Final = ("here", "peer", "waiting")
#: The names of the counters for the ways in which an NBD handshake or connection can end.
HandshakeOutcome = Literal["agreed", "ended", "dropped", "timed_out", "over_limit", "tls_refused"]
ConnectionEnd = Literal[
    "finished",
    "hung_up",
    "violations",
    "stalled",
    "idle",
    "file_failures",
    "abandoned",
    "bugs",
    "over_limit",
]
HANDSHAKE_OUTCOMES: Final[tuple[HandshakeOutcome, ...]] = get_args(HandshakeOutcome)
CONNECTION_ENDS: Final[tuple[ConnectionEnd, ...]] = get_args(ConnectionEnd)
CLOSE_TIMEOUT_S: Final = 1.0
#: How long a rendered page is reused. Workers push their status twice a second, and rendering takes
#: 2 ms of CPU time that could serve clients.
PAGE_S: Final = 0.2

Part = TypeVar("Part")
Labels = tuple[str, ...]
MetricType = Literal["gauge", "counter", "histogram"]


@dataclass(frozen=True, slots=True)
class Buckets:
    """The value of a histogram."""

    bounds_s: list[float]
    histogram: HistogramStatus

    def cumulative(self) -> list[tuple[str, float]]:
        """Return each value of the label `le` with its count."""
        bounds = [*map(floatToGoString, self.bounds_s), "+Inf"]
        return list(zip(bounds, itertools.accumulate(self.histogram["counts"]), strict=True))


Sample = float | Buckets
#: One sample, a sample for each value of an extra label, or None for no sample.
Value = Sample | Mapping[str, Sample] | None


@dataclass(frozen=True, slots=True)
class Definition:
    """One metric. The end of its name decides its type."""

    name: str
    description: str
    labels: Labels
    samples: Callable[[NodeStatus], Iterable[tuple[Labels, Sample]]]

    @property
    def type(self) -> MetricType:
        if self.name.endswith("_duration_seconds"):
            return "histogram"
        return "counter" if self.name.endswith("_total") else "gauge"

    def family(self, status: NodeStatus) -> Metric:
        """Return the metric with its samples."""
        if self.type == "histogram":
            histograms = HistogramMetricFamily(self.name, self.description, labels=self.labels)
            for labels, value in self.samples(status):
                assert isinstance(value, Buckets)
                histograms.add_metric(labels, value.cumulative(), value.histogram["sum_s"])
            return histograms
        kind = CounterMetricFamily if self.type == "counter" else GaugeMetricFamily
        numbers = kind(self.name, self.description, labels=self.labels)
        for labels, value in self.samples(status):
            assert not isinstance(value, Buckets)
            numbers.add_metric(labels, value)
        return numbers


@dataclass(frozen=True)
class Scope(Generic[Part]):
    """The parts of the status that a group of metrics is about, and the labels that name one."""

    labels: Labels
    parts: Callable[[NodeStatus], Iterable[tuple[Labels, Part]]]

    def metric(
        self, name: str, description: str, value: Callable[[Part], Value], by: str = ""
    ) -> Definition:
        """Define a metric with a sample for each part. `by` is the extra label of a mapping."""

        def samples(status: NodeStatus) -> Iterator[tuple[Labels, Sample]]:
            for labels, part in self.parts(status):
                found = value(part)
                if isinstance(found, Mapping):
                    yield from (((*labels, key), number) for key, number in found.items())
                elif found is not None:
                    yield labels, found

        return Definition(name, description, (*self.labels, by) if by else self.labels, samples)


def _of_volumes(part: Callable[[VolumeStatus], Part | None]) -> Scope[Part]:
    """Return the scope of a part that only some volumes have."""
    return Scope(
        ("volume",), lambda s: [((v["name"],), found) for v in s["volumes"] if (found := part(v))]
    )


def _damage_of_replicas(status: NodeStatus) -> Iterator[tuple[Labels, DamageStatus]]:
    """Yield zeroes before the first finding, because `increase` misses a counter's first value."""
    for volume in status["volumes"]:
        if "verify" in volume:
            known = volume["verify"].get("damage", {}) if volume["verify"] else {}
            others = [peer["name"] for peer in copies.links(volume)]
            for node in filter(None, (status["node"], *others, copies.unlinked(volume))):
                yield (volume["name"], node), known.get(node) or _UNDAMAGED


_UNDAMAGED: Final = conform(DamageStatus, {})
_BUILD: Scope[None] = Scope(("build", "version"), lambda s: [((s["build"], s["version"]), None)])
_NODE: Scope[NodeStatus] = Scope((), lambda s: [((), s)])
_EVENTS: Scope[EventCounts] = Scope((), lambda s: [((), s["events"])])
_VOLUME: Scope[VolumeStatus] = _of_volumes(lambda volume: volume)
_PEER: Scope[PeerStatus] = Scope(
    ("volume", "peer"),
    lambda s: [((v["name"], p["name"]), p) for v in s["volumes"] for p in v["peers"]],
)
_LINK: Scope[PeerStatus] = Scope(
    ("volume", "peer"),
    lambda s: [((v["name"], p["name"]), p) for v in s["volumes"] for p in copies.links(v)],
)
# The status of a volume that is not open does not tell two replicas from three.
_OPEN_VOLUME: Scope[VolumeStatus] = _of_volumes(lambda v: v if "replicas" in v else None)
_FAILOVER: Scope[FailoverStatus] = _of_volumes(lambda volume: volume.get("failover"))
_FORWARDING: Scope[ForwardingStatus] = _of_volumes(lambda volume: volume.get("forwarding"))
_IO_LIMITS: Scope[IoLimitsStatus] = _of_volumes(lambda volume: volume.get("io_limits"))
_LANE: Scope[LaneStatus] = _of_volumes(lambda volume: volume.get("lane"))
_LATENCY: Scope[LatencyStatus] = _of_volumes(lambda volume: volume.get("latency"))
_SERVICES: Scope[ServicesStatus] = _of_volumes(lambda volume: volume.get("services"))
_SPACE: Scope[SpaceStatus] = _of_volumes(lambda volume: volume.get("space"))
_SNAPSHOTS: Scope[SnapshotsStatus] = _of_volumes(lambda volume: volume.get("snapshots"))
_BACKUP: Scope[BackupStatus] = _of_volumes(lambda volume: volume.get("backup"))
_STANDBY: Scope[StandbyStatus] = _of_volumes(lambda volume: volume.get("standby"))
_UNDO: Scope[UndoStatus] = _of_volumes(lambda volume: volume.get("undo"))
_DISK: Scope[ListedDisk] = Scope(
    ("disk",),
    lambda s: [
        ((d["path"],), d) for d in (s["cluster"].get("disks", ()) if "cluster" in s else ())
    ],
)
_USAGE: Scope[UsageStatus] = _of_volumes(lambda volume: volume.get("usage"))
_VERIFY: Scope[VerifyStatus] = _of_volumes(lambda volume: volume.get("verify"))
_DAMAGE: Scope[DamageStatus] = Scope(("volume", "replica"), _damage_of_replicas)
_DIGESTS: Scope[DigestsStatus] = _of_volumes(lambda volume: volume.get("digests"))
_READ_CHECK: Scope[ReadCheckStatus] = _of_volumes(lambda volume: volume.get("read_check"))
_OWN_DISK: Scope[bool] = Scope(
    ("volume",),
    lambda s: [((v["name"],), s["node"] in corrupting_nodes(v)) for v in s["volumes"]],
)
# During a renewal, two certificates have the same use and name.
_CERTIFICATE: Scope[CertificateStatus] = Scope(
    ("use", "name", "fingerprint"),
    lambda s: {
        (c["use"], c["name"], c["fingerprint"][:16]): c for c in s.get("certificates", ())
    }.items(),
)
_CONFIG: Scope[ConfigStatus] = Scope((), lambda s: [((), s["config"])] if "config" in s else [])
_HOOK: Scope[HookStatus] = Scope((), lambda s: [((), hook)] if (hook := s.get("hook")) else [])
_WATCHDOG: Scope[WatchdogStatus] = Scope(
    (), lambda s: [((), watchdog)] if (watchdog := s.get("watchdog")) else []
)
# Either set of NBD counters is absent until counting has begun.
_NBD: Scope[NegotiationStatus] = Scope(
    (), lambda s: [((), s["nbd"])] if "accepted" in s["nbd"] else []
)
_VOLUME_NBD: Scope[VolumeNbdStatus] = _of_volumes(lambda volume: volume.get("nbd"))


def _one_of(states: Iterable[str], current: str) -> dict[str, float]:
    return {state: state == current for state in states}


def _health(of: NodeStatus | VolumeStatus) -> Value:
    return _one_of(LEVELS, of["health"]["level"]) if "health" in of else None


def _findings(of: NodeStatus | VolumeStatus, key: Literal["cause", "code"]) -> list[Labels]:
    """Return the level and the cause or code of each finding but the notes, or else `none`."""
    found = [(each["level"], each[key]) for each in of.get("findings", ()) if each["level"] != "ok"]
    return [*dict.fromkeys(found)] or [("ok", "none")]


def _request_durations(latency: LatencyStatus) -> Value:
    kinds: tuple[Kind, ...] = ("read", "write", "flush", "other")
    return {str(kind): Buckets(latency["bounds_s"], latency[kind]) for kind in kinds}


def _verify_remaining_bytes(verify: VerifyStatus) -> float:
    run = verify["run"]
    return run["remaining_bytes"] if run is not None and run["state"] == "running" else 0


def _waiting_clients(volume: VolumeStatus) -> dict[str, float]:
    if (clients := volume.get("waiting_clients")) is None:
        return dict.fromkeys(("device", "held", "retrying", "stalled", "unrouted"), 0)
    return {
        "device": bool(clients["device"]),
        "held": clients["held"],
        "retrying": clients["retrying"],
        "stalled": clients["stalled"],
        "unrouted": clients.get("unrouted", 0),
    }


def _clients_by_route(volume: VolumeStatus) -> dict[str, float]:
    counts: dict[str, float] = dict.fromkeys(ROUTES, 0)
    counts["here"] = volume["clients"]
    if (forwarding := volume.get("forwarding")) is not None:
        routed = volume["clients"] - forwarding["primary_only_clients"]
        counts["here"] -= routed
        counts[forwarding["route"]] += routed
    return counts


METRICS: Final = (
    _BUILD.metric(
        "repl_build_info",
        "Always 1. `build` is `compiled` with the C modules, or `interpreted` without them.",
        lambda _: 1,
    ),
    _NODE.metric("repl_health", "The verdict of `replctl status`.", _health, by="level"),
    _VOLUME.metric("repl_volume_health", "The verdict on one volume.", _health, by="level"),
    Definition(
        "repl_node_finding",
        "1 for each finding apart from the volumes, or for the code `none`.",
        ("level", "code"),
        lambda status: ((labels, 1) for labels in _findings(status, "code")),
    ),
    Definition(
        "repl_volume_finding",
        "1 for each finding about the volume, or for the cause `none`.",
        ("volume", "level", "cause"),
        lambda status: (
            ((volume["name"], *labels), 1)
            for volume in status["volumes"]
            for labels in _findings(volume, "cause")
        ),
    ),
    _VOLUME.metric(
        "repl_volume_role",
        "Role of the volume on this node.",
        lambda volume: _one_of(ROLES, volume["role"]),
        by="role",
    ),
    _VOLUME.metric(
        "repl_volume_disk_state",
        "State of this node's replica.",
        lambda volume: _one_of(DISK_STATES, volume["disk_state"]),
        by="disk_state",
    ),
    _OPEN_VOLUME.metric(
        "repl_volume_replicas_wanted",
        "The number of replicas that the volume is to have. Absent while it is not open.",
        copies.wanted,
    ),
    _OPEN_VOLUME.metric(
        "repl_volume_replicas_in_sync",
        "The number of replicas that have every write. Absent on a node that cannot know it, such "
        "as a disconnected secondary.",
        copies.count_in_sync,
    ),
    _OPEN_VOLUME.metric(
        "repl_volume_follower",
        "1 while this replica is the follower of three, or last was. Its role is `secondary`.",
        is_follower,
    ),
    _VOLUME.metric(
        "repl_volume_size_bytes", "Size of the volume.", lambda volume: volume["size_bytes"]
    ),
    _USAGE.metric(
        "repl_volume_used_bytes",
        "The space that the replica takes on this node: `backing`, `snapshots`, `undo` and "
        "`metadata`. A block device counts whole. Absent while it is unknown.",
        lambda usage: {
            "backing": usage["backing_bytes"],
            "snapshots": usage["snapshots_bytes"],
            "undo": usage["undo_bytes"],
            "metadata": usage["metadata_bytes"],
        },
        by="part",
    ),
    _VOLUME.metric(
        "repl_volume_serving", "1 while the export is served.", lambda volume: volume["serving"]
    ),
    _VOLUME.metric(
        "repl_volume_clients", "Connected NBD clients.", lambda volume: volume["clients"]
    ),
    _LATENCY.metric(
        "repl_volume_request_duration_seconds",
        "Requests of this node's NBD clients, from arrival to reply: `read`, `write`, `flush`, or "
        "`other` such as trims.",
        _request_durations,
        by="op",
    ),
    _LATENCY.metric(
        "repl_volume_peer_duration_seconds",
        "Writes, from being sent to the peer's acknowledgement.",
        lambda latency: Buckets(latency["bounds_s"], latency["peer"]),
    ),
    _LATENCY.metric(
        "repl_volume_sync_duration_seconds",
        "Syncs of this node's backing.",
        lambda latency: Buckets(latency["bounds_s"], latency["sync"]),
    ),
    _DISK.metric(
        "repl_disk_promised_bytes",
        "The sum of the sizes of the catalogue's replicas on the disk's filesystem.",
        lambda disk: disk.get("promised_bytes"),
    ),
    _DISK.metric(
        "repl_disk_capacity_bytes",
        "What those replicas can really take together. The disk is over-committed beyond it.",
        lambda disk: disk.get("capacity_bytes"),
    ),
    _DISK.metric(
        "repl_disk_free_bytes",
        "The filesystem's free space, with what the wastebasket would free.",
        lambda disk: disk.get("free_bytes"),
    ),
    _DISK.metric(
        "repl_disk_size_bytes", "The size of the filesystem.", lambda disk: disk.get("total_bytes")
    ),
    _DISK.metric(
        "repl_disk_reserve_bytes",
        "What `replctl disk release` would free.",
        lambda disk: disk.get("reserve_bytes"),
    ),
    _SPACE.metric(
        "repl_volume_free_bytes",
        "Free space in the filesystem of a backing file. Absent for a block device.",
        lambda space: space["free_bytes"],
    ),
    _SPACE.metric(
        "repl_volume_space_low",
        "1 while the backing file may soon run out of space.",
        lambda space: space["low"],
    ),
    _VOLUME.metric(
        "repl_volume_repaired_sectors_total",
        "Unreadable sectors of 512 bytes that were rewritten from the peer.",
        lambda volume: found["total"] if (found := volume.get("repaired_sectors")) else None,
    ),
    _VERIFY.metric(
        "repl_verify_differing_bytes",
        "Bytes that are known to differ or to be damaged. Absent until a verify or a finding.",
        lambda verify: verify["differing_bytes"],
    ),
    _VERIFY.metric(
        "repl_verify_remaining_bytes",
        "Bytes that the running verify or repair has yet to process; 0 without one.",
        _verify_remaining_bytes,
    ),
    _VERIFY.metric(
        "repl_verify_completed_timestamp_seconds",
        "When the last verify of the whole volume finished.",
        lambda verify: verify["verified_s"],
    ),
    _VERIFY.metric(
        "repl_verify_lost_bytes",
        "Bytes that are damaged on every replica.",
        lambda verify: verify.get("lost_bytes"),
    ),
    _DAMAGE.metric(
        "repl_damage_bytes",
        "Bytes that are damaged now on the node `replica`. Each node reports all replicas.",
        lambda damage: damage["damaged_bytes"],
    ),
    _DAMAGE.metric(
        "repl_damage_found_bytes_total",
        "All damage that was found in that replica. It survives a restart.",
        lambda damage: damage["found_bytes"],
    ),
    _DAMAGE.metric(
        "repl_damage_healed_bytes_total",
        "The part of it that was healed from the other replica.",
        lambda damage: damage["healed_bytes"],
    ),
    _DAMAGE.metric(
        "repl_damage_repeated",
        "1 if that replica's disk has damaged data more than once, and should be replaced.",
        lambda damage: damage["is_repeated"],
    ),
    _DIGESTS.metric(
        "repl_digests_covered_ratio",
        "The part of this node's data that has a valid digest. Absent with `digests = false`.",
        lambda digests: digests["covered_share"],
    ),
    _DIGESTS.metric(
        "repl_digests_failing",
        "1 while new digests cannot be stored.",
        lambda digests: bool(digests["error"]),
    ),
    _READ_CHECK.metric(
        "repl_read_check_mode",
        "1 for the volume's `read_check` on this node.",
        lambda reads: _one_of(("heal", "strict", "off"), reads["mode"]),
        by="mode",
    ),
    _READ_CHECK.metric(
        "repl_read_check_read_bytes_total",
        "Bytes that clients have read from this node's replica.",
        lambda reads: reads["read_bytes"],
    ),
    _READ_CHECK.metric(
        "repl_read_check_checked_bytes_total",
        "Those of them that were compared with a digest.",
        lambda reads: reads["checked_bytes"],
    ),
    _READ_CHECK.metric(
        "repl_read_check_healed_blocks_total",
        "Blocks of 4 KiB that were healed because a client read them.",
        lambda reads: reads["healed_blocks"],
    ),
    _READ_CHECK.metric(
        "repl_read_check_unhealed_blocks",
        "Blocks that fail their digests now, and that no peer could heal.",
        lambda reads: reads["unhealed_blocks"],
    ),
    _READ_CHECK.metric(
        "repl_read_check_agreed_blocks",
        "Blocks that fail their digests now, and that are the same on all replicas.",
        lambda reads: reads["agreed_blocks"],
    ),
    _OWN_DISK.metric(
        "repl_volume_disk_corrupting",
        "1 if this node's disk keeps corrupting the volume's data.",
        lambda is_corrupting: is_corrupting,
    ),
    _SNAPSHOTS.metric(
        "repl_snapshots",
        "Snapshots that this node or its connected peer holds.",
        lambda snapshots: snapshots["count"],
    ),
    _SNAPSHOTS.metric(
        "repl_snapshots_lacking",
        "Those of them that this node does not hold, or that are damaged here.",
        lambda snapshots: snapshots["lacking_here"] + snapshots["damaged"],
    ),
    _SNAPSHOTS.metric(
        "repl_snapshots_damaged",
        "Those in which a read has failed on this node.",
        lambda snapshots: snapshots["damaged"],
    ),
    _SNAPSHOTS.metric(
        "repl_snapshots_lost",
        "1 after this node has had to delete snapshots, until the next is taken or the worker "
        "restarts.",
        lambda snapshots: snapshots["loss"] is not None,
    ),
    _SNAPSHOTS.metric(
        "repl_snapshots_space_low",
        "1 while they take 80 % of their limit or more.",
        lambda snapshots: snapshots["low"],
    ),
    _SNAPSHOTS.metric(
        "repl_snapshots_used_bytes",
        "Their space on this node.",
        lambda snapshots: snapshots["used_bytes"],
    ),
    _SNAPSHOTS.metric(
        "repl_snapshots_limit_bytes",
        "The space at which the oldest snapshot is deleted.",
        lambda snapshots: snapshots["limit_bytes"],
    ),
    _SNAPSHOTS.metric(
        "repl_snapshots_newest_timestamp_seconds",
        "When the newest was taken. Absent without snapshots.",
        lambda snapshots: snapshots["newest_s"],
    ),
    _BACKUP.metric(
        "repl_backup_age_seconds",
        "The age of the last good backup. Absent while none is known.",
        lambda backup: backup["last_age_s"],
    ),
    _BACKUP.metric(
        "repl_backup_checked_age_seconds",
        "Since the store was compared with what the backups need. Absent before the first time.",
        lambda backup: backup.get("checked_age_s"),
    ),
    _BACKUP.metric(
        "repl_backup_proven_age_seconds",
        "Each chunk of the newest backup was stored or read back within this time. Absent while "
        "that backup is damaged or not verified.",
        lambda backup: backup.get("proven_age_s"),
    ),
    _BACKUP.metric(
        "repl_backup_damaged",
        "1 while a backup of the volume cannot be restored completely.",
        lambda backup: backup.get("damaged") is not None,
    ),
    _BACKUP.metric(
        "repl_backup_failed",
        "1 while the schedule's last attempt has failed.",
        lambda backup: backup["failure"] is not None,
    ),
    _BACKUP.metric(
        "repl_backup_overdue",
        "1 after two periods of the schedule without a backup.",
        lambda backup: backup["overdue"] is not None,
    ),
    _BACKUP.metric(
        "repl_backup_running",
        "1 while a backup runs on either node.",
        lambda backup: backup["running"] is not None,
    ),
    _BACKUP.metric(
        "repl_backup_remaining_bytes",
        "Bytes that the running backup has yet to read; 0 without one.",
        lambda backup: run["total_bytes"] - run["done_bytes"] if (run := backup["running"]) else 0,
    ),
    _STANDBY.metric(
        "repl_standby_backup_timestamp_seconds",
        "When the backup that a standby holds was taken. Absent for an ordinary volume.",
        lambda standby: standby["made_at_s"],
    ),
    _STANDBY.metric(
        "repl_standby_failed",
        "1 on the primary of a standby whose last update has failed.",
        lambda standby: bool(standby.get("problem")),
    ),
    _UNDO.metric(
        "repl_undo_versions",
        "Discarded versions of the volume that are kept.",
        lambda undo: undo["versions"],
    ),
    _UNDO.metric(
        "repl_undo_used_bytes",
        "Their space in the state directory.",
        lambda undo: undo["used_bytes"],
    ),
    _VOLUME.metric(
        "repl_volume_intent_bytes",
        "Bytes under write intents, which are compared after a crash.",
        lambda volume: volume.get("intent_bytes", 0),
    ),
    _VOLUME.metric(
        "repl_volume_problem",
        "1 while the volume is not open or its worker does not respond.",
        lambda volume: volume["problem"] is not None,
    ),
    _VOLUME.metric(
        "repl_volume_spin_seconds_total",
        "Time that the worker spent busy-polling for the next small request.",
        lambda volume: volume.get("spun_s", 0),
    ),
    _IO_LIMITS.metric(
        "repl_volume_iops_limit",
        "The volume's `iops_limit`; 0 for none.",
        lambda limits: limits["iops_limit"],
    ),
    _IO_LIMITS.metric(
        "repl_volume_bandwidth_limit_bytes_per_second",
        "The volume's `bandwidth_limit`; 0 for none.",
        lambda limits: limits["bandwidth_limit_bytes_per_s"],
    ),
    _IO_LIMITS.metric(
        "repl_volume_limit_delayed_requests_total",
        "Requests that have waited for an I/O limit on this node.",
        lambda limits: limits["delayed_requests"],
    ),
    _IO_LIMITS.metric(
        "repl_volume_limit_wait_seconds_total",
        "The sum of those waits. The primary's request durations do not include them.",
        lambda limits: limits["waited_s"],
    ),
    _LANE.metric(
        "repl_lane_state",
        "Whether the lane is `on`, `off` by the volume's setting, or `unavailable`.",
        lambda lane: _one_of(LANE_STATES, lane["state"]),
        by="state",
    ),
    _LANE.metric(
        "repl_lane_carried_requests_total",
        "Requests that the lane has carried. A secondary counts the primary's writes.",
        lambda lane: lane["carried"],
    ),
    _LANE.metric(
        "repl_lane_declined_requests_total",
        "Requests that took the Python path instead, by the reason.",
        # With zeroes, because `increase` misses a counter's first value.
        lambda lane: dict.fromkeys(REASONS, 0) | lane["declined"],
        by="reason",
    ),
    _VOLUME.metric(
        "repl_volume_waiting_clients",
        "Clients on this node that get no replies: `device`, `held`, `retrying`, `stalled`, or "
        "`unrouted` for connected ones that reach no primary.",
        _waiting_clients,
        by="kind",
    ),
    _VOLUME.metric(
        "repl_volume_client_routes",
        "Connected NBD clients, by where their requests go: `here`, `peer` or `waiting`.",
        _clients_by_route,
        by="route",
    ),
    _FORWARDING.metric(
        "repl_forwarding_route",
        'Where requests go now. All `repl_forwarding` metrics need `export = "any"`.',
        lambda forwarding: _one_of(ROUTES, forwarding["route"]),
        by="route",
    ),
    _FORWARDING.metric(
        "repl_forwarding_refused",
        "1 while the peer takes no forwarded requests; status gives the reason.",
        lambda forwarding: forwarding["refusal"] is not None,
    ),
    _FORWARDING.metric(
        "repl_forwarding_waiting_seconds",
        "How long requests have waited for a primary; 0 if none waits.",
        lambda forwarding: forwarding["waiting_s"] or 0,
    ),
    _FORWARDING.metric(
        "repl_forwarding_peer_clients",
        "The peer's NBD clients whose requests this node executes.",
        lambda forwarding: forwarding["peer_clients"],
    ),
    _FORWARDING.metric(
        "repl_forwarding_kept_bytes",
        "The size of the unanswered requests, which are kept to be sent again.",
        lambda forwarding: forwarding["kept_bytes"],
    ),
    _FORWARDING.metric(
        "repl_forwarding_requests_total",
        "Requests that were sent to the peer.",
        lambda forwarding: forwarding["forwarded_requests_total"],
    ),
    _FORWARDING.metric(
        "repl_forwarding_replayed_requests_total",
        "Requests that were sent again, after a change of primary or a lost connection.",
        lambda forwarding: forwarding["replayed_requests_total"],
    ),
    _FORWARDING.metric(
        "repl_forwarding_closed_clients_total",
        "NBD clients that were closed because staying connected could have hidden lost writes.",
        lambda forwarding: forwarding["closed_total"],
        by="reason",
    ),
    _CERTIFICATE.metric(
        "repl_certificate_expiry_timestamp_seconds",
        "When a certificate that this node depends on expires; 0 if it cannot be read.",
        lambda certificate: certificate["expires_time_s"] or 0,
    ),
    _CONFIG.metric(
        "repl_config_reload_failed",
        "1 if the last reload was refused.",
        lambda config: config["failure"] is not None,
    ),
    _CONFIG.metric(
        "repl_config_pending_changes",
        "Changed keys that are not in effect yet; status says what each needs.",
        lambda config: len(config["pending"]),
    ),
    _NODE.metric(
        "repl_listener_waiting",
        "1 while the daemon cannot listen on a configured TCP address.",
        # Of the listeners of one setting, a waiting one comes last and counts.
        lambda node: dict(sorted((each["setting"], each["waiting"]) for each in node["listeners"])),
        by="setting",
    ),
    _VOLUME.metric(
        "repl_volume_frozen",
        "1 while the volume is frozen: client requests wait.",
        lambda volume: volume.get("frozen", False),
    ),
    _VOLUME.metric(
        "repl_volume_fit",
        "1 while this node has no fault that keeps it from serving the volume well.",
        lambda volume: volume["fitness"]["fit"] if "fitness" in volume else None,
    ),
    _VOLUME.metric(
        "repl_volume_disk_wait_seconds",
        "The age of the oldest running operation on the backing or the metadata file.",
        lambda volume: volume["fitness"]["disk_wait_s"] if "fitness" in volume else None,
    ),
    _VOLUME.metric(
        "repl_volume_waits_for_permit",
        "1 while no write is acknowledged until an operator permits continuing degraded.",
        lambda volume: volume.get("alone") is not None,
    ),
    _VOLUME.metric(
        "repl_volume_waited_for_permit_seconds_total",
        "Time spent waiting for a permit to continue degraded.",
        lambda volume: volume.get("frozen_s_total", 0),
    ),
    _VOLUME.metric(
        "repl_volume_without_redundancy_seconds_total",
        "Time in which the volume had a peer that was not in sync. A worker's start resets it.",
        lambda volume: volume.get("without_redundancy_s_total", 0),
    ),
    _VOLUME.metric(
        "repl_failover_ready",
        "1 while an automatic failover would work. Always 0 without an engine. Absent on the "
        "third of three replicas.",
        lambda volume: not blockers_of(volume, "") if takes_part(volume) else None,
    ),
    _FAILOVER.metric(
        "repl_failover_armed",
        "1 while this node may claim the volume. Absent without an engine.",
        lambda failover: failover["armed"],
    ),
    _FAILOVER.metric(
        "repl_failover_paused",
        "1 while an operator has paused the volume's failover. Absent without an engine.",
        lambda failover: failover["paused"],
    ),
    _NODE.metric(
        "repl_voter_usable",
        "1 while an etcd voter answers this node and has a leader.",
        lambda node: {voter["endpoint"]: voter["usable"] for voter in node.get("voters", ())},
        by="endpoint",
    ),
    _SERVICES.metric(
        "repl_services_state",
        "State of the volume's services on this node. Absent if neither node has a `start` list.",
        lambda services: _one_of(SERVICES_STATES, services["state"]),
        by="state",
    ),
    _SERVICES.metric(
        "repl_services_blocked",
        "1 while they fail or would fail, on either node; status gives the reason.",
        lambda services: bool(services["blockers"]),
    ),
    _SERVICES.metric(
        "repl_service_running",
        "1 while an entry of the `start` list runs on this node.",
        lambda services: {e["service"]: e["state"] == "running" for e in services["entries"]},
        by="service",
    ),
    _VOLUME.metric(
        "repl_resync_paused",
        "1 while an operator has paused resyncs on this node.",
        lambda volume: "resync_order" in volume and volume["resync_order"]["paused"],
    ),
    _VOLUME.metric(
        "repl_resync_rate_limit_bytes_per_second",
        "This node's resync rate limit; 0 for none.",
        lambda volume: (
            volume["resync_order"]["rate_limit_bytes_per_s"] if "resync_order" in volume else 0
        ),
    ),
    _VOLUME.metric(
        "repl_worker_starts_total",
        "Starts of the volume's worker process.",
        lambda volume: volume.get("worker_starts_total", 0),
    ),
    _LINK.metric(
        "repl_peer_connection_state",
        "State of the connection to the peer. The primary of three replicas has this and the other "
        "`repl_peer` metrics for both other nodes, except `repl_peer_in_sync`.",
        lambda peer: _one_of(CONNECTION_STATES, peer["connection_state"]),
        by="connection_state",
    ),
    _PEER.metric(
        "repl_peer_in_sync",
        "1 while the peer is connected, and both replicas have every write.",
        lambda peer: peer["connection_state"] == "connected" and peer.get("in_sync", False),
    ),
    _LINK.metric(
        "repl_peer_split_brain",
        "1 while a split-brain is unresolved, even if the peer is not connected.",
        lambda peer: peer.get("split_brain", False),
    ),
    _LINK.metric(
        "repl_peer_link_problem",
        "1 for the cause while the link is down or keeps dropping; else 0, with the code `none`.",
        lambda peer: {found["code"]: 1} if (found := peer.get("link_problem")) else {"none": 0},
        by="code",
    ),
    _LINK.metric(
        "repl_peer_out_of_sync_bytes",
        "Bytes that are out of sync with the peer, as far as this node knows.",
        lambda peer: peer["out_of_sync_bytes"],
    ),
    _LINK.metric(
        "repl_peer_slow_seconds",
        "How long a request to a slow peer has been outstanding; 0 if the peer is not slow.",
        lambda peer: peer.get("slow_s") or 0,
    ),
    _LINK.metric(
        "repl_peer_broken_connections_total",
        "Connections that ended because the peer's data was corrupt or violated the protocol.",
        lambda peer: peer.get("broken_connections_total", 0),
    ),
    _LINK.metric(
        "repl_peer_round_trip_seconds",
        "How long the last ping took.",
        lambda peer: peer.get("round_trip_s"),
    ),
    _LINK.metric(
        "repl_peer_resync_remaining_bytes",
        "Bytes that the running resync has yet to process; 0 without one.",
        lambda peer: resync["remaining_bytes"] if (resync := peer.get("resync")) else 0,
    ),
    _LINK.metric(
        "repl_peer_resync_stalled",
        "1 while a resync makes no progress; status gives the reason.",
        lambda peer: bool(resync["stalled"]) if (resync := peer.get("resync")) else 0,
    ),
    _LINK.metric(
        "repl_peer_resync_sent_bytes_total",
        "Bytes of resync data and digests sent to the peer.",
        lambda peer: peer.get("resync_sent_bytes_total", 0),
    ),
    _EVENTS.metric(
        "repl_events_total",
        "Events since repld started.",
        lambda counts: {
            "info": counts["info"],
            "warning": counts["warning"],
            "error": counts["error"],
        },
        by="severity",
    ),
    _EVENTS.metric(
        "repl_events_suppressed_total",
        "Events that the rate limit suppressed.",
        lambda counts: counts["suppressed"],
    ),
    _EVENTS.metric(
        "repl_events_unstored_total",
        "Events that could not be stored on disk.",
        lambda counts: counts["unstored"],
    ),
    _EVENTS.metric(
        "repl_log_lines_dropped_total",
        "Log lines that could not be written.",
        lambda counts: counts.get("log_lines_dropped", 0),
    ),
    _EVENTS.metric(
        "repl_event_followers_dropped_total",
        "Followers whose stream ended because they were too slow.",
        lambda counts: counts["followers_dropped"],
    ),
    _EVENTS.metric(
        "repl_event_followers",
        "Clients that follow the events.",
        lambda counts: counts["followers"],
    ),
    _WATCHDOG.metric(
        "repl_watchdog_armed",
        "1 while the timer of the hardware watchdog runs.",
        lambda watchdog: watchdog["armed"],
    ),
    _WATCHDOG.metric(
        "repl_watchdog_problem",
        "1 while the hardware watchdog is unusable, or a reset is due.",
        lambda watchdog: watchdog["problem"] is not None,
    ),
    _HOOK.metric(
        "repl_hook_runs_total",
        "Runs of the `[hook]` command: `succeeded`, `failed`, `timed_out`, or `dropped` unstarted.",
        lambda hook: {
            "succeeded": hook["succeeded"],
            "failed": hook["failed"],
            "timed_out": hook["timed_out"],
            "dropped": hook["dropped"],
        },
        by="outcome",
    ),
    _NBD.metric(
        "repl_nbd_accepted_total", "NBD connections accepted.", lambda nbd: nbd["accepted"]
    ),
    _NBD.metric(
        "repl_nbd_handshakes_total",
        "NBD handshakes, by how they ended.",
        lambda nbd: {outcome: nbd[outcome] for outcome in HANDSHAKE_OUTCOMES},
        by="outcome",
    ),
    _NBD.metric(
        "repl_nbd_limits_met_total",
        "NBD clients that hit a limit in their handshake, by the limit's name.",
        lambda nbd: nbd["limits"],
        by="limit",
    ),
    _NBD.metric(
        "repl_nbd_encrypted_total",
        "NBD clients that completed a TLS handshake.",
        lambda nbd: nbd["encrypted"],
    ),
    _NBD.metric(
        "repl_nbd_tls_proxies_lost_total",
        "TLS proxy processes that died, disconnecting their clients.",
        lambda nbd: nbd["tls_proxies_lost"],
    ),
    _NBD.metric(
        "repl_nbd_tls_proxies", "Running TLS proxy processes.", lambda nbd: nbd["tls_proxies"]
    ),
    _NBD.metric(
        "repl_nbd_handshakes_in_progress",
        "NBD clients in their handshake.",
        lambda nbd: nbd["handshakes"],
    ),
    _NBD.metric(
        "repl_nbd_held",
        "NBD clients that are held until their export is served.",
        lambda nbd: nbd["held"],
    ),
    _VOLUME_NBD.metric(
        "repl_volume_nbd_requests_total", "Requests of NBD clients.", lambda nbd: nbd["requests"]
    ),
    _VOLUME_NBD.metric(
        "repl_volume_nbd_errors_total",
        "Requests of NBD clients that got an error.",
        lambda nbd: nbd["errors"],
    ),
    _VOLUME_NBD.metric(
        "repl_volume_nbd_bytes_read_total",
        "Bytes that NBD clients asked to read.",
        lambda nbd: nbd["bytes_read"],
    ),
    _VOLUME_NBD.metric(
        "repl_volume_nbd_bytes_written_total",
        "Bytes that NBD clients sent to be written.",
        lambda nbd: nbd["bytes_written"],
    ),
    _VOLUME_NBD.metric(
        "repl_volume_nbd_limit_waits_total",
        "How often a limit paused reading from an NBD client.",
        lambda nbd: nbd["limit_waits"],
    ),
    _VOLUME_NBD.metric(
        "repl_volume_nbd_limits_met_total",
        "How often a limit paused or disconnected an NBD client, by the limit's name.",
        lambda nbd: nbd["limits"],
        by="limit",
    ),
    _VOLUME_NBD.metric(
        "repl_volume_nbd_connections_ended_total",
        "NBD connections, by how they ended.",
        lambda nbd: {end: nbd[end] for end in CONNECTION_ENDS},
        by="end",
    ),
    _VOLUME_NBD.metric(
        "repl_volume_nbd_bytes_held",
        "Payloads, reads and unsent replies of NBD clients, as they count against `total_bytes`.",
        lambda nbd: nbd["bytes_held"],
    ),
)


_log = http_logger("repl.metrics")


class VolumeCollector(Collector):
    """A collector that builds the metric families from the last known status."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def collect(self) -> Iterable[Metric]:
        status = self._backend.last_status()
        # Alerts group by the name, so a former volume's series would pass for the present one's.
        status = status | {"volumes": [v for v in status["volumes"] if not v.get("is_former")]}
        return [metric.family(status) for metric in METRICS]


class MetricsServer(HttpServer):
    """The HTTP server for `GET /metrics`.

    is_public: whether the configuration allows metrics beyond loopback now.
    """

    def __init__(self, backend: Backend, is_public: Callable[[], bool] = lambda: False) -> None:
        self._is_public = is_public
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(VolumeCollector(backend))
        application = web.Application()
        application.add_routes([web.get("/metrics", self._metrics)])
        runner = web.AppRunner(
            application, access_log=None, logger=_log, shutdown_timeout=CLOSE_TIMEOUT_S
        )
        super().__init__(runner)
        self._page = b""
        self._page_until_s = 0.0

    async def _metrics(self, request: web.Request) -> web.Response:
        # As for the web page: another site can make its own name resolve to 127.0.0.1. A browser
        # always sends the header.
        if not (self._is_public() or is_loopback_host(request.headers.get("Host", "localhost"))):
            raise web.HTTPMisdirectedRequest(
                text="Scrape this address as localhost or 127.0.0.1. Another host name needs "
                "[node] metrics_public.\n"
            )
        self._on_used(request.protocol)
        now_s = time.monotonic()
        if now_s >= self._page_until_s:
            self._page, self._page_until_s = generate_latest(self._registry), now_s + PAGE_S
        return web.Response(body=self._page, headers={"Content-Type": CONTENT_TYPE_LATEST})
