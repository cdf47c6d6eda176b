"""The status as health and `replctl` interpret it, with defaults and derived facts.

`repl.api.schema` defines the fields. One that is absent or of another type becomes "unknown", None
or zero here, so that an older or newer daemon, or one in a bad state, is still shown. Points in
time are seconds since 1970.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from repl.api.schema import (
    BlockerStatus,
    ErrorStatus,
    NodeStatus,
    PeerStatus,
    ProblemStatus,
    RemovedMemberStatus,
    VolumeStatus,
    conform,
)

UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Problem:
    """Why a volume could not be opened, or why its worker is silent."""

    code: str
    what: str
    why: str
    next_step: str


@dataclass(frozen=True, slots=True)
class Promotable:
    """Whether a promotion would be granted now, and why."""

    ok: bool
    reason: str
    next_step: str
    code: str = ""


@dataclass(frozen=True, slots=True)
class Resync:
    """A resync or verify in progress. No amount is negative. `eta_s` is None if it is unknown."""

    done_bytes: int
    remaining_bytes: int
    rate_bytes_per_s: float
    eta_s: float | None
    stalled: str
    rate_limit_bytes_per_s: int


@dataclass(frozen=True, slots=True)
class Slow:
    """A connected peer's outstanding request, its age, and the timeout that drops the peer."""

    what: str
    for_s: float
    dropped_after_s: float | None


@dataclass(frozen=True, slots=True)
class Permit:
    """A permit that let the volume run without a peer. `source` is who or what gave it."""

    kind: str
    at_s: float | None
    source: str


@dataclass(frozen=True, slots=True)
class PermitWait:
    """A frozen primary's wait for a permit to continue degraded."""

    peer: str
    for_s: float
    since_s: float | None


@dataclass(frozen=True, slots=True)
class Throttle:
    """This node's pause and rate limit for resyncs. A limit of 0 means none."""

    paused: bool = False
    rate_limit_bytes_per_s: int = 0
    by: str = ""
    since_s: float | None = None


@dataclass(frozen=True, slots=True)
class Peer:
    name: str
    connection_state: str
    disk_state: str
    replication_state: str
    role: str
    out_of_sync_bytes: int | None
    contact_lost_time_s: float | None
    #: If the exact time is unknown: contact was lost before this time.
    contact_lost_before_s: float | None
    #: The start and end of its last absence.
    last_away: tuple[float, float] | None
    round_trip_s: float | None
    slow: Slow | None
    #: The rule by which the last handshake was decided.
    rule: str
    #: The replicas have diverged and no survivor was chosen. The peer need not be connected.
    is_split_brain: bool
    resync: Resync | None
    #: Why the last connection, or the last attempt to connect, failed.
    last_failure: str = ""
    #: None if the daemon does not say.
    is_encrypted: bool | None = None
    #: Why it is not connected, or keeps losing the connection.
    link_problem: Blocker | None = None

    @property
    def is_in_sync(self) -> bool:
        """True when every write reaches this peer and it has all earlier ones."""
        states = (self.connection_state, self.replication_state, self.disk_state)
        return states == ("connected", "established", "up-to-date")


@dataclass(frozen=True, slots=True)
class WaitingClients:
    """Clients on this node that get no replies; `why` names them and the cause."""

    why: str
    no_primary: bool
    #: The local block device, if it is one of them.
    device: str


@dataclass(frozen=True, slots=True)
class Client:
    """An NBD client of this node. `route` is `here`, `peer` or `waiting`."""

    name: str
    route: str
    is_primary_only: bool


@dataclass(frozen=True, slots=True)
class ClosedClients:
    """Clients that were closed because staying connected could have hidden lost writes."""

    count: int
    why: str
    at_s: float | None


@dataclass(frozen=True, slots=True)
class Forwarding:
    """The clients of a volume with `export = "any"`."""

    route: str
    #: The node that executes their requests; "" while they wait.
    to: str
    #: The first 32 clients, and the number of all.
    clients: tuple[Client, ...]
    client_count: int
    #: The peer's clients whose requests this node executes.
    peer_clients: int
    #: Why the peer takes no forwarded requests.
    refusal: Blocker | None
    last_closed: ClosedClients | None


@dataclass(frozen=True, slots=True)
class Blocker:
    """A reason why a failover, a service, a link or the like does not work, or would not."""

    code: str
    why: str
    next_step: str
    #: The node that reports it.
    node: str = ""


@dataclass(frozen=True, slots=True)
class Failover:
    """A volume's automatic failover."""

    engine: str
    blockers: tuple[Blocker, ...]
    #: No primary is known, and this node cannot take over.
    is_stranded: bool = False


@dataclass(frozen=True, slots=True)
class Services:
    """The services that follow a volume's primary. `peer_state` is "" while it is not known."""

    state: str
    peer_state: str
    #: Each service on this node, with its state.
    entries: tuple[tuple[str, str], ...]
    #: The sum of their time limits, for one start and one stop.
    timeouts_s: float
    blockers: tuple[Blocker, ...]


@dataclass(frozen=True, slots=True)
class Attachment:
    """A volume's block device on this node."""

    device: str
    mount_points: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Verify:
    """What verifies have found, and the latest verify or repair."""

    differing_bytes: int
    range_count: int
    #: When the last verify of the whole volume finished.
    verified_s: float | None
    is_repair: bool
    #: "running", "stopped" or "finished"; "" if there was no run.
    state: str
    #: None unless it is running or stopped. `stalled` says why it waits or was stopped.
    progress: Resync | None


@dataclass(frozen=True, slots=True)
class Growth:
    """A grow that has not finished on both nodes."""

    size_bytes: int
    remaining_bytes: int
    is_checking: bool
    #: The peer that has not stored the new size yet; else "".
    waits_for: str
    problem: Blocker | None


@dataclass(frozen=True, slots=True)
class Volume:
    name: str
    size_bytes: int | None
    role: str
    disk_state: str
    serving: bool
    frozen: bool
    #: Why writes find no free space; empty while they do.
    disk_full: str
    #: The free bytes under a sparse backing that may soon run out of space; else None.
    space_low_bytes: int | None
    resume_pending: bool
    worker_silent: bool
    peers: tuple[Peer, ...]
    promotable: Promotable | None
    problem: Problem | None
    #: Set while no write is acknowledged because a permit is missing.
    permit_wait: PermitWait | None
    permits: tuple[Permit, ...]
    #: Members that are no longer configured. Only an operator can tell whether one is primary.
    removed_members: tuple[Peer, ...]
    #: The peer holds a promotion grant: until the next handshake it can be promoted unforced.
    released: bool
    throttle: Throttle
    why: str
    next_step: str
    waiting_clients: WaitingClients | None = None
    #: None if failover is manual.
    failover: Failover | None = None
    #: None if neither node has a `start` list.
    services: Services | None = None
    #: None unless `export = "any"`.
    forwarding: Forwarding | None = None
    #: The disk I/O in effect and why, if it is not what was configured; else "".
    io_fallback: str = ""
    #: "starting", "restarting" or "stopping" while the worker does that; else "".
    worker_transition: str = ""
    attachment: Attachment | None = None
    verify: Verify | None = None
    growth: Growth | None = None
    #: Unreadable sectors that were rewritten from the peer since the worker started.
    repaired_sectors: int = 0
    #: The discarded versions that this node keeps, and their size.
    undo_versions: int = 0
    undo_bytes: int = 0
    #: The replica has no generation yet, so it has never acknowledged a write.
    is_new: bool = False
    #: The reasons why this node or its peer cannot serve well.
    ailments: tuple[Blocker, ...] = ()
    #: The peer that has taken over from this node, which refuses its connections; else "".
    successor: str = ""
    #: The number of this node's NBD clients, its own device included.
    clients: int = 0

    @property
    def is_forwarding(self) -> bool:
        """True while the peer executes the requests of this node's clients."""
        return self.forwarding is not None and self.forwarding.route == "peer"

    @property
    def is_stopped(self) -> bool:
        """True while the volume is stopped on this node."""
        return self.problem is not None and self.problem.code == "VOLUME_STOPPED"

    @property
    def is_in_sync(self) -> bool:
        """True when this replica and every peer's hold the same writes."""
        return self.disk_state == "up-to-date" and all(peer.is_in_sync for peer in self.peers)


@dataclass(frozen=True, slots=True)
class WaitingListener:
    """A configured TCP address on which the daemon cannot listen yet."""

    why: str
    next_step: str


@dataclass(frozen=True, slots=True)
class Node:
    name: str
    volumes: tuple[Volume, ...]
    #: How long the daemon has run.
    uptime_s: float | None = None
    waiting_listeners: tuple[WaitingListener, ...] = ()
    certificate_problems: tuple[Blocker, ...] = ()
    #: At most one, because all voters hold the same data.
    voter_warnings: tuple[Blocker, ...] = ()
    reload_failure: Problem | None = None
    #: Each reloaded key that is not in effect yet, and what makes it so.
    pending_keys: tuple[tuple[str, str], ...] = ()
    #: What went wrong in the hook's last run.
    hook_failure: str = ""
    watchdog_problem: Blocker | None = None


def read_node(status: Mapping[str, object]) -> Node:
    """Interpret the result of `GET /v1/status`."""
    node = conform(NodeStatus, status)
    config, hook = node.get("config"), node.get("hook")
    watchdog_problem = watchdog.get("problem") if (watchdog := node.get("watchdog")) else None
    return Node(
        name=node.get("node") or UNKNOWN,
        volumes=tuple(map(_volume, node.get("volumes", ()))),
        uptime_s=node.get("uptime_s"),
        waiting_listeners=tuple(
            WaitingListener(listener.get("why") or "a listener waits", listener.get("next", ""))
            for listener in node.get("listeners", ())
            if listener.get("waiting")
        ),
        certificate_problems=tuple(
            _reason(problem)
            for certificate in node.get("certificates", ())
            if (problem := certificate.get("problem"))
        ),
        voter_warnings=tuple(
            _reason(warning)
            for voter in node.get("voters", ())
            if (warning := voter.get("warning"))
        )[:1],
        reload_failure=_error(config.get("failure"), "it was refused") if config else None,
        pending_keys=tuple(
            (change.get("key") or UNKNOWN, change.get("next", ""))
            for change in (config.get("pending", ()) if config else ())
        ),
        hook_failure=hook.get("last_failure", "") if hook else "",
        watchdog_problem=_reason(watchdog_problem) if watchdog_problem else None,
    )


def read_volume(status: Mapping[str, object]) -> Volume:
    """Interpret one element of `volumes`."""
    return _volume(conform(VolumeStatus, status))


def _volume(volume: VolumeStatus) -> Volume:
    problem = _error(volume.get("problem"), "the volume could not be opened")
    space, export = volume.get("space"), volume.get("export")
    undo, sectors = volume.get("undo"), volume.get("repaired_sectors")
    generation, fitness = volume.get("generation"), volume.get("fitness")
    has_no_worker = "worker_pid" in volume and not volume["worker_pid"]
    code = "" if problem is None else problem.code
    return Volume(
        name=volume.get("name") or UNKNOWN,
        size_bytes=volume.get("size_bytes"),
        role=volume.get("role") or UNKNOWN,
        disk_state=volume.get("disk_state") or UNKNOWN,
        serving=volume.get("serving", False),
        frozen=volume.get("frozen", False),
        disk_full=volume.get("disk_full", ""),
        space_low_bytes=space.get("free_bytes") if space and space.get("low") else None,
        resume_pending=bool(volume.get("resume_pending") or (export and export.get("pending"))),
        worker_silent=code == "WORKER_SILENT" or (has_no_worker and code != "VOLUME_STOPPED"),
        peers=tuple(map(_peer, volume.get("peers", ()))),
        promotable=_promotable(volume),
        problem=problem,
        permit_wait=_permit_wait(volume),
        permits=tuple(
            Permit(permit.get("kind") or UNKNOWN, permit.get("at_s"), permit.get("permit", ""))
            for permit in volume.get("permits", ())
        ),
        removed_members=tuple(map(_removed_member, volume.get("removed_members", ()))),
        released=volume.get("released", False),
        throttle=_throttle(volume),
        why=volume.get("why", ""),
        next_step=volume.get("next", ""),
        waiting_clients=_waiting_clients(volume),
        failover=_failover(volume),
        services=_services(volume),
        forwarding=_forwarding(volume),
        io_fallback=_io_fallback(volume),
        worker_transition=_worker_transition(volume, code),
        attachment=_attachment(volume),
        verify=_verify(volume),
        growth=_growth(volume),
        repaired_sectors=sectors.get("total", 0) if sectors else 0,
        undo_versions=undo.get("versions", 0) if undo else 0,
        undo_bytes=undo.get("used_bytes", 0) if undo else 0,
        clients=volume.get("clients", 0),
        is_new=generation is not None and generation.get("counter") == 0,
        ailments=tuple(map(_blocker, fitness.get("ailments", ()))) if fitness else (),
        successor=(fitness.get("successor") or "") if fitness else "",
    )


def _growth(volume: VolumeStatus) -> Growth | None:
    if (found := volume.get("growth")) is None:
        return None
    return Growth(
        size_bytes=found.get("size_bytes", 0),
        remaining_bytes=found.get("remaining_bytes", 0),
        is_checking=found.get("checking", False),
        waits_for=found.get("waits_for") or "",
        problem=_reason(problem) if (problem := found.get("problem")) else None,
    )


def _verify(volume: VolumeStatus) -> Verify | None:
    if (found := volume.get("verify")) is None:
        return None
    run, progress = found.get("run"), None
    if run and run.get("state") in ("running", "stopped"):
        progress = Resync(
            done_bytes=run.get("done_bytes", 0),
            remaining_bytes=run.get("remaining_bytes", 0),
            rate_bytes_per_s=run.get("rate_bytes_per_s", 0),
            eta_s=run.get("eta_s"),
            stalled=run.get("reason", ""),
            rate_limit_bytes_per_s=run.get("rate_limit_bytes_per_s", 0),
        )
    return Verify(
        differing_bytes=found.get("differing_bytes", 0),
        range_count=found.get("range_count", 0),
        verified_s=found.get("verified_s"),
        is_repair=run is not None and run.get("kind") == "repair",
        state=run.get("state", "") if run else "",
        progress=progress,
    )


def _worker_transition(volume: VolumeStatus, problem_code: str) -> str:
    state = volume.get("worker_state", "")
    if state in ("starting", "restarting", "stopping") and problem_code == "WORKER_SILENT":
        return state
    is_opening = state == "running" and volume.get("disk_state") == "diskless" and not problem_code
    return "starting" if is_opening else ""


def _attachment(volume: VolumeStatus) -> Attachment | None:
    if (found := volume.get("attachment")) is None:
        return None
    return Attachment(found.get("device") or UNKNOWN, tuple(found.get("mount_points", ())))


def _io_fallback(volume: VolumeStatus) -> str:
    found = volume.get("disk_io")
    if found is None or not found.get("fallback"):
        return ""
    return f"{found.get('cache', UNKNOWN)}, {found.get('engine', UNKNOWN)} ({found['fallback']})"


def clients_that_hold(status: Mapping[str, object]) -> list[str]:
    """Return the names of a volume's clients that a demotion would have to disconnect."""
    volume = conform(VolumeStatus, status)
    if (forwarding := _forwarding(volume)) is None or forwarding.refusal is not None:
        return volume.get("client_names", [])
    return [client.name for client in forwarding.clients if client.is_primary_only]


def _forwarding(volume: VolumeStatus) -> Forwarding | None:
    if (found := volume.get("forwarding")) is None:
        return None
    refusal = None if (no := found.get("refusal")) is None else _reason(no)
    last_closed = None
    if (closed := found.get("last_closed")) is not None:
        why = closed.get("why") or closed.get("reason") or UNKNOWN
        last_closed = ClosedClients(closed.get("clients", 0), why, closed.get("at_s"))
    return Forwarding(
        route=found.get("route") or UNKNOWN,
        to=found.get("to") or "",
        clients=tuple(
            Client(c.get("name") or UNKNOWN, c.get("route") or UNKNOWN, c.get("primary_only", True))
            for c in found.get("clients", ())
        ),
        client_count=volume.get("clients", 0),
        peer_clients=found.get("peer_clients", 0),
        refusal=refusal,
        last_closed=last_closed,
    )


def _failover(volume: VolumeStatus) -> Failover | None:
    if (found := volume.get("failover")) is None:
        return None
    return Failover(
        found.get("engine") or UNKNOWN,
        tuple(map(_blocker, found.get("blockers", ()))),
        found.get("stranded", False),
    )


def _reason(found: ProblemStatus) -> Blocker:
    return Blocker(found.get("code") or UNKNOWN, found.get("why", ""), found.get("next", ""))


def _blocker(found: BlockerStatus) -> Blocker:
    code = found.get("code") or UNKNOWN
    return Blocker(code, found.get("why", ""), found.get("next", ""), found.get("node", ""))


def _services(volume: VolumeStatus) -> Services | None:
    if (found := volume.get("services")) is None:
        return None
    entries = found.get("entries", ())
    return Services(
        state=found.get("state") or UNKNOWN,
        peer_state=found.get("peer_state") or "",
        entries=tuple((e.get("service") or UNKNOWN, e.get("state") or UNKNOWN) for e in entries),
        timeouts_s=sum(e.get("start_timeout_s", 0) + e.get("stop_timeout_s", 0) for e in entries),
        blockers=tuple(map(_blocker, found.get("blockers", ()))),
    )


def _error(error: ErrorStatus | None, what_by_default: str) -> Problem | None:
    if error is None:
        return None
    what = error.get("what") or what_by_default
    return Problem(error.get("code") or UNKNOWN, what, error.get("why", ""), error.get("next", ""))


def _promotable(volume: VolumeStatus) -> Promotable | None:
    if (found := volume.get("promotable")) is None:
        return None
    return Promotable(
        found.get("ok", False),
        found.get("reason", ""),
        found.get("next", ""),
        found.get("code", ""),
    )


def _permit_wait(volume: VolumeStatus) -> PermitWait | None:
    if (wait := volume.get("alone")) is None:
        return None
    return PermitWait(wait.get("peer") or "its peer", wait.get("for_s", 0.0), wait.get("since_s"))


def _throttle(volume: VolumeStatus) -> Throttle:
    if (found := volume.get("resync_order")) is None:
        return Throttle()
    limit = found.get("rate_limit_bytes_per_s", 0)
    return Throttle(found.get("paused", False), limit, found.get("by", ""), found.get("since_s"))


def _waiting_clients(volume: VolumeStatus) -> WaitingClients | None:
    if (clients := volume.get("waiting_clients")) is None:
        return None
    why = clients.get("why") or "clients wait"
    return WaitingClients(why, clients.get("no_primary", False), clients.get("device") or "")


def _removed_member(member: RemovedMemberStatus) -> Peer:
    return _peer(conform(PeerStatus, member))


def _peer(peer: PeerStatus) -> Peer:
    connection_state = peer.get("connection_state") or UNKNOWN
    handshake = peer.get("last_handshake")
    return Peer(
        name=peer.get("name") or UNKNOWN,
        connection_state=connection_state,
        disk_state=peer.get("disk_state") or UNKNOWN,
        replication_state=peer.get("replication_state") or UNKNOWN,
        role=peer.get("role") or UNKNOWN,
        out_of_sync_bytes=peer.get("out_of_sync_bytes"),
        contact_lost_time_s=peer.get("contact_lost_time_s"),
        contact_lost_before_s=peer.get("contact_lost_before_s"),
        last_away=_last_away(peer),
        round_trip_s=peer.get("round_trip_s"),
        slow=_slow(peer),
        rule=handshake.get("rule", "") if handshake else "",
        is_split_brain=connection_state == "split-brain" or peer.get("split_brain", False),
        resync=_resync(peer),
        last_failure=peer.get("last_failure", ""),
        is_encrypted=peer.get("encrypted"),
        link_problem=_reason(found) if (found := peer.get("link_problem")) else None,
    )


def _resync(peer: PeerStatus) -> Resync | None:
    if (resync := peer.get("resync")) is None:
        return None
    return Resync(
        done_bytes=resync.get("done_bytes", 0),
        remaining_bytes=resync.get("remaining_bytes", 0),
        rate_bytes_per_s=resync.get("rate_bytes_per_s", 0.0),
        eta_s=resync.get("eta_s"),
        stalled=resync.get("stalled", ""),
        rate_limit_bytes_per_s=resync.get("rate_limit_bytes_per_s", 0),
    )


def _slow(peer: PeerStatus) -> Slow | None:
    if (for_s := peer.get("slow_s")) is None:
        return None
    return Slow(peer.get("slow_why") or "no reply", for_s, peer.get("dropped_after_s"))


def _last_away(peer: PeerStatus) -> tuple[float, float] | None:
    if (away := peer.get("last_away")) is None:
        return None
    from_s, to_s = away.get("from_s"), away.get("to_s")
    return (from_s, to_s) if from_s is not None and to_s is not None and from_s <= to_s else None
