"""The `settings` message: everything that a worker needs to know to serve its volume.

After an upgrade, a running supervisor starts workers of the new release. So no key of the message
may be renamed, every new key needs a default, and unknown keys are ignored.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from nbdserver.export import Writers
from nbdserver.limits import Limits
from repl.api.schema import ThrottleStatus
from repl.config.addresses import Address, parse_address
from repl.config.settings import Config, TimeoutSettings, VolumeSettings
from repl.core.model.failover import FailoverPolicy
from repl.core.model.io_limits import IoLimits
from repl.core.model.placement import Move, Placement
from repl.link import origin
from repl.node.ipc import Message
from repl.system.tls.files import TlsFiles

Settings = TypeVar("Settings")


@dataclass(frozen=True, slots=True)
class WorkerVolume:
    """The volume's own settings, and the state that the supervisor keeps from earlier workers."""

    name: str
    size_bytes: int
    backing: str
    preallocate: bool = False
    spin: bool = False
    lane: bool = True
    cache: str = "writeback"
    alone: str = "continue"
    wide_intents: bool = True
    digests: bool = True
    read_check: str = "heal"
    resync_rate_bytes_max: int = 0
    resync_priority: str = "balanced"
    iops_limit: int = 0
    bandwidth_bytes_max: int = 0
    export: str = "primary"
    undo_bytes_max: int = 4 << 30
    snapshot_dir: str = ""
    #: None for the default, which depends on the stored size.
    snapshot_bytes_max: int | None = None
    may_create: bool = True
    volume_id: int = 0
    is_replacement: bool = False
    is_move_cancelled: bool = False
    unlinked: str = ""

    # Each of these is None until an earlier worker has left it.
    #: The resync pause and rate limit that an operator has set.
    resync_order: ThrottleStatus | None = None
    #: Who ran `replctl disconnect`; empty if the volume may connect.
    cut_by: str | None = None
    #: Whether the kernel reported a writeback error, possibly only to the previous worker.
    lost_writes: bool | None = None

    def succeeding(self, before: WorkerVolume) -> WorkerVolume:
        """Return these settings with the state of `before`. A new rate replaces an operator's."""
        order, rate = before.resync_order, self.resync_rate_bytes_max
        if order is not None and rate != before.resync_rate_bytes_max:
            order = order | {"rate_limit_bytes_per_s": rate}
        return dataclasses.replace(
            self, resync_order=order, cut_by=before.cut_by, lost_writes=before.lost_writes
        )

    def to_json(self) -> Message:
        """Return the `volume` object of the message."""
        return {key: value for key, value in dataclasses.asdict(self).items() if value is not None}


@dataclass(frozen=True, slots=True)
class WorkerPeer:
    """The volume's peer. `fingerprint` is the SHA-256 of its certificate, or "" for any."""

    name: str
    addresses: tuple[Address, ...]
    fingerprint: str = ""

    @classmethod
    def of(cls, config: Config, name: str) -> WorkerPeer:
        return cls(name, config.peers[name].addresses, config.peers[name].fingerprint)

    def to_json(self) -> Message:
        """Return the `peer` object of the message."""
        addresses = [str(address) for address in self.addresses]
        return {"name": self.name, "addresses": addresses, "fingerprint": self.fingerprint}

    @classmethod
    def from_json(cls, fields: Message) -> WorkerPeer:
        """Invert `to_json`."""
        return _build(cls, fields, addresses=tuple(map(parse_address, fields["addresses"])))


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """One worker's settings. The field names are the keys of the message."""

    node: str
    volume: WorkerVolume
    state_dir: str
    peer: WorkerPeer | None = None
    tls: TlsFiles | None = None
    listen_peer_port: int | None = None
    insecure: bool = False
    timeouts: TimeoutSettings = dataclasses.field(default_factory=TimeoutSettings)
    when_secondary: str = "refuse"
    nbd_limits: Limits = dataclasses.field(default_factory=Limits)
    nbd_writers: Writers = "many"
    failover: FailoverPolicy = dataclasses.field(default_factory=FailoverPolicy)
    #: The directory of the control socket.
    run_dir: str = ""
    #: The id of the volume's entry in the catalogue, or 0.
    entry_id: int = 0
    #: The node whose replica is to succeed that of `peer`, or has done so.
    newcomer: WorkerPeer | None = None
    #: See `Placement.is_switching`.
    is_switching: bool = False
    #: See `Instructions.suspend_limits`.
    are_limits_suspended: bool = False
    #: By peer: its addresses in the order in which to dial them, if probes have found one.
    path_ranking: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    #: The supervisor's run id, and the host of `[node] listen`. See `repl.link.origin`.
    run_id: int = 0
    listen_peer_host: str = ""
    #: See `VolumeSettings`. With three replicas, `peer` is only the first of `others`.
    others: tuple[WorkerPeer, ...] = ()
    formers: tuple[WorkerPeer, ...] = ()
    #: The addresses among the volume's services, and whether a service attaches the volume.
    service_addresses: tuple[str, ...] = ()
    has_service_device: bool = False
    #: For a volume of the files: the backings of the other volumes in them, by name.
    neighbours: dict[str, str] = dataclasses.field(default_factory=dict)

    @property
    def listen(self) -> Address | None:
        port = self.listen_peer_port
        return None if port is None else Address(self.listen_peer_host, port)

    @property
    def peer_names(self) -> tuple[str, ...]:
        return () if self.peer is None else (self.peer.name,)

    @property
    def io_limits(self) -> IoLimits:
        """The limits that apply to the clients' requests now."""
        if self.are_limits_suspended:
            return IoLimits()
        return IoLimits(self.volume.iops_limit, self.volume.bandwidth_bytes_max)

    @property
    def placement(self) -> Placement:
        volume, move = self.volume, None
        if self.peer is not None and self.newcomer is not None:
            names = self.peer.name, self.newcomer.name
            move = Move(*names, volume.is_replacement, volume.is_move_cancelled)
        others = tuple(each.name for each in self.others)
        return Placement(
            volume.may_create, volume.volume_id, move, self.is_switching, others, volume.unlinked
        )

    @property
    def _linked(self) -> dict[str, WorkerPeer]:
        nodes = (self.peer, self.newcomer, *self.others, *self.formers)
        return {each.name: each for each in nodes if each is not None}

    @property
    def linked_names(self) -> tuple[str, ...]:
        """Every node to which the worker has a link."""
        return tuple(self._linked)

    def towards(self, name: str) -> WorkerSettings:
        """Return the settings for the link to one of `linked_names`, which is their `peer`."""
        other = self._linked.get(name)
        if other is None or other == self.peer:
            return self
        return dataclasses.replace(self, peer=other, newcomer=None)

    @classmethod
    def of(cls, config: Config, volume: VolumeSettings) -> WorkerSettings:
        """Return the settings for the first worker of `volume`."""
        peer = WorkerPeer.of(config, volume.peers[0]) if volume.peers else None
        newcomer = WorkerPeer.of(config, volume.newcomer) if peer and volume.newcomer else None
        # A node that was removed from the cluster has no address any more.
        formers = [name for name in volume.formers if name in config.peers]
        candidates = () if volume.entry_id else config.volumes.values()
        neighbours = (each for each in candidates if not each.entry_id and each != volume)
        return cls(
            node=config.node.name,
            volume=WorkerVolume(
                name=volume.name,
                size_bytes=volume.size_bytes,
                backing=volume.backing,
                preallocate=volume.preallocate,
                spin=volume.spin,
                lane=volume.lane,
                cache=volume.cache,
                alone=volume.alone,
                wide_intents=(
                    volume.alone != "ask" if volume.wide_intents is None else volume.wide_intents
                ),
                digests=volume.digests,
                read_check=volume.read_check,
                resync_rate_bytes_max=volume.resync_rate_bytes_max,
                resync_priority=volume.resync_priority,
                iops_limit=volume.iops_limit,
                bandwidth_bytes_max=volume.bandwidth_bytes_max,
                export=volume.export,
                undo_bytes_max=volume.undo_bytes_max,
                snapshot_dir=volume.snapshot_dir,
                snapshot_bytes_max=volume.snapshot_bytes_max,
                may_create=volume.may_create,
                volume_id=volume.volume_id,
                is_replacement=volume.is_replacement,
                is_move_cancelled=volume.is_move_cancelled,
                unlinked=volume.unlinked,
            ),
            state_dir=config.node.state_dir,
            run_dir=os.path.dirname(config.node.control),
            entry_id=volume.entry_id,
            peer=peer,
            newcomer=newcomer,
            others=tuple(WorkerPeer.of(config, name) for name in volume.others),
            formers=tuple(WorkerPeer.of(config, name) for name in formers),
            service_addresses=tuple(
                each.words[0].partition("/")[0] for each in volume.start if each.kind == "ip"
            ),
            has_service_device=any(each.attaches_own_volume for each in volume.start),
            neighbours={each.name: each.backing for each in neighbours},
            tls=config.tls,
            listen_peer_port=None if config.node.listen is None else config.node.listen.port,
            listen_peer_host="" if config.node.listen is None else config.node.listen.host,
            run_id=origin.run_id(),
            insecure=config.node.insecure,
            timeouts=config.timeouts,
            when_secondary=config.nbd.when_secondary,
            nbd_limits=config.nbd.limits,
            nbd_writers=cast(Writers, volume.writers),
            failover=FailoverPolicy(
                config.failover.engine,
                config.failover.arbiter_id,
                config.lease_s_of(volume.name),
                volume.prefer,
                config.failover.fence_after_s,
                volume.serve_after_outage_s,
            ),
        )

    def to_message(self) -> Message:
        """Return the message, the first that a worker receives."""
        return {
            "kind": "settings",
            **dataclasses.asdict(self),
            "volume": self.volume.to_json(),
            "peer": None if self.peer is None else self.peer.to_json(),
            "newcomer": None if self.newcomer is None else self.newcomer.to_json(),
            "others": [each.to_json() for each in self.others],
            "formers": [each.to_json() for each in self.formers],
        }

    @classmethod
    def from_message(cls, message: Message) -> WorkerSettings:
        """Read the message of a supervisor of any release."""
        peer, newcomer, tls = message.get("peer"), message.get("newcomer"), message.get("tls")
        return _build(
            cls,
            message,
            volume=_build(WorkerVolume, message["volume"]),
            peer=None if peer is None else WorkerPeer.from_json(peer),
            newcomer=None if newcomer is None else WorkerPeer.from_json(newcomer),
            others=tuple(map(WorkerPeer.from_json, message.get("others", ()))),
            formers=tuple(map(WorkerPeer.from_json, message.get("formers", ()))),
            service_addresses=tuple(message.get("service_addresses", ())),
            tls=None if tls is None else _build(TlsFiles, tls),
            timeouts=_build(TimeoutSettings, message.get("timeouts", {})),
            nbd_limits=_build(Limits, message.get("nbd_limits", {})),
            failover=_build(FailoverPolicy, message.get("failover", {})),
        )


def _build(settings: type[Settings], given: Mapping[str, Any], **converted: Any) -> Settings:
    """Build a dataclass from those keys of `given` that it knows, overridden by `converted`."""
    known = {field.name for field in dataclasses.fields(cast(Any, settings))}
    return settings(**{key: value for key, value in given.items() if key in known} | converted)
