"""A node's configuration, as loaded by `repld --config FILE`.

The dataclasses declare every key; the functions below them hold the rules between keys.
`load_config` reports all mistakes at once, each with its file, its key and the problem. It never
writes to a file or resolves a host name.
"""

# `setting` returns a `dataclasses.field`, not a shared default.
# ruff: noqa: RUF009

from __future__ import annotations

import dataclasses
import os
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any

from nbdserver import limits as nbd_limits
from nbdserver.admission import TlsMode
from nbdserver.limits import Limits
from repl.config import kinds
from repl.config.addresses import Address
from repl.config.backing_checks import identities
from repl.config.backups import BackupSettings, StoreSettings
from repl.config.both_nodes import narrow_to_node
from repl.config.cluster import ClusterSettings
from repl.config.constants import CONTROL_DEFAULT
from repl.config.failover import FailoverSettings, check_failover, check_pacemaker_volume
from repl.config.files import FileContents, KeyPath, misnamed_files, read_files
from repl.config.monitoring import COMMAND, HookSettings, read_token, web_context
from repl.config.schema import Key, KeyPosition, NamedTables, Table, did_you_mean, setting
from repl.config.services import SERVICES, ServiceSettings, check_services, other_mounts
from repl.config.snapshots import SCHEDULE, Schedule
from repl.config.watchdog import WatchdogSettings
from repl.messages.errors import ConfigMistake
from repl.messages.sanitize import escaped
from repl.system.tls.files import TlsFiles, problem_of

PEERS_PER_VOLUME_MAX = 1

_THREE_NEED_THE_CATALOGUE = (
    "only a volume in the catalogue can have three replicas. That needs [cluster] and "
    'engine = "etcd", and then:  replctl import VOL && replctl set VOL replicas=3'
)


@dataclass(frozen=True, slots=True)
class NodeSettings:
    name: str = setting(
        kinds.NAME,
        "The name by which the peers know this node. Leave it out of a file that describes "
        "both nodes.",
        example='name = "NAME"',
    )
    state_dir: str = setting(
        kinds.PATH,
        "The directory for the volumes' metadata and the event log. It must survive a reboot, "
        "and only one daemon may use it.",
        default="/var/lib/repl",
    )
    control: str = setting(
        kinds.SOCKET_PATH,
        "The Unix socket of the control API, for `replctl`.",
        default=CONTROL_DEFAULT,
    )
    status_group: str | None = setting(
        kinds.GROUP,
        "The members of this group may [read the status and the events]"
        "(../operations/security.md#let-a-group-read-the-status), and change nothing.",
        default=None,
    )
    listen: Address | None = setting(
        kinds.address(kinds.PEER_PORT),
        "The address on which peers connect. Required if any volume has a peer, unless the "
        "file describes both nodes.",
        default=None,
    )
    addresses: tuple[Address, ...] = setting(
        kinds.ADDRESSES,
        "On [several networks](../operations/networks.md): all addresses of this node, in order "
        "of preference. Peers can connect on each. With `[cluster]`, the other nodes learn them.",
        default=(),
        default_text="only `listen`",
    )
    metrics: Address | None = setting(
        kinds.address(kinds.METRICS_PORT),
        "The address that serves `GET /metrics` for Prometheus.",
        default=None,
    )
    metrics_public: bool = setting(
        kinds.FLAG,
        "Allow `metrics` beyond loopback. They are not encrypted, and need no password.",
        default=False,
    )
    web: Address | None = setting(
        kinds.ADDRESS,
        "The address of the read-only [web page](../operations/monitoring.md#the-web-page). "
        "Beyond loopback it needs the next three keys, or `web_public`.",
        default=None,
    )
    web_certificate: str | None = setting(
        kinds.PATH, "Serve the page over HTTPS, with this PEM certificate.", default=None
    )
    web_key: str | None = setting(
        kinds.PATH, "That certificate's private key, without a password.", default=None
    )
    web_token_file: str | None = setting(
        kinds.PATH,
        "A file with a token of 16 to 256 characters. The page asks for it as the password.",
        default=None,
    )
    web_public: bool = setting(
        kinds.FLAG,
        "Allow the page beyond loopback, and under any host name, without HTTPS or a token.",
        default=False,
    )
    insecure: bool = setting(
        kinds.FLAG,
        "Allow plaintext beyond loopback, for peers, NBD clients and metrics. With `[cluster]` and "
        "no `[tls]`, `repld` then runs unauthenticated commands from its peer port, as root.",
        default=False,
    )


def _limit_key(name: str) -> Key:
    text, default = nbd_limits.text_of(name), getattr(Limits(), name)
    description = f"{text[0].upper()}{text[1:]}."
    return Key(name, kinds.nbd_limit(name), description, field=name, default=default)


@dataclass(frozen=True, slots=True)
class NbdSettings:
    socket: str | None = setting(
        kinds.SOCKET_PATH, "The Unix socket for NBD clients. Its mode is 0660.", default=None
    )
    listen: Address | None = setting(
        kinds.address(kinds.NBD_PORT), "The TCP address for NBD clients.", default=None
    )
    when_secondary: str = setting(
        kinds.choice("refuse", "hold"),
        "Whether a secondary refuses an NBD client that it does not forward, or keeps it waiting "
        "until the volume is served.",
        default="refuse",
    )
    limits: Limits = setting(
        Table(Limits, [_limit_key(name) for name in nbd_limits.names()]),
        "Limits on NBD clients. `clients` and `total_bytes` apply to each volume, the limits "
        "on handshakes and held clients to the whole node, and the per-client limits to each "
        "client.",
        default=Limits(),
    )
    tls: TlsMode = setting(
        kinds.choice("off", "allowed", "required", convert=TlsMode),
        "Whether NBD clients may start TLS, or must do so over TCP. TLS needs a `[tls]` table.",
        default=TlsMode.OFF,
    )
    tls_verify_clients: bool = setting(
        kinds.FLAG,
        "Whether a TLS client must present a certificate signed by the CA in `[tls]`.",
        default=True,
    )


@dataclass(frozen=True, slots=True)
class TlsSettings(TlsFiles):
    certificate: str = setting(
        kinds.PATH, "This node's certificate.", example='certificate = "PATH"'
    )
    key: str = setting(
        kinds.PATH,
        "The certificate's private key, without a password.",
        example='key = "PATH"',
    )
    authority: str = setting(
        kinds.PATH,
        "The certificate of the CA that signs the certificates of peers and clients.",
        example='authority = "PATH"',
    )


@dataclass(frozen=True, slots=True)
class PeerSettings:
    name: str
    addresses: tuple[Address, ...] = setting(
        kinds.ONLY_ADDRESS,
        "The address of the peer's `[node] listen`.",
        name="address",
        default=(),
        alternative=Key(
            "addresses", kinds.ADDRESSES, "Several addresses of the peer, in order of preference."
        ),
    )
    fingerprint: str = setting(
        kinds.FINGERPRINT,
        "Accept only the certificate with this SHA-256, which `replctl tls show` prints. List "
        "the old and the new one during a renewal. It needs a `[tls]` table.",
        default="",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeSettings:
    name: str
    size_bytes: int = setting(
        kinds.SIZE,
        "The size with which the volume is created: 1 MiB to 64 TiB, the same on both nodes. "
        "It is rounded down to a multiple of 4096. `replctl volume grow` changes it later.",
        name="size",
        default=0,
        default_text="the smaller of the two backings, which must exist",
    )
    backing: str = setting(
        kinds.PATH,
        "The file or block device that holds this node's replica. Each volume needs its own.",
        example='backing = "PATH"',
    )
    peers: tuple[str, ...] = setting(
        kinds.NAMES,
        f"The nodes that hold the other replicas, at most {PEERS_PER_VOLUME_MAX}. Each needs a "
        "`[peers.NAME]` table. `[]` makes a volume without replication.",
        example='peers = ["PEER"], or peers = [] for a single replica',
    )
    preallocate: bool = setting(
        kinds.FLAG,
        "Allocate the whole backing file at start, so that it never runs out of space.",
        default=False,
    )
    alone: str = setting(
        kinds.choice("continue", "ask"),
        "What a primary does when it loses its peer: continue degraded, or freeze until the "
        "peer returns or an operator runs `replctl continue`.",
        default="continue",
    )
    #: 0 for no limit.
    resync_rate_bytes_max: int = setting(
        kinds.RATE,
        "The highest rate of a resync. `replctl resync VOL limit` overrides it until the "
        "daemon restarts or a reload changes this key.",
        name="resync_rate_limit",
        default=0,
        default_text="no limit",
    )
    resync_priority: str = setting(
        kinds.choice("clients", "balanced", "redundancy"),
        "How much a resync or a rebuild may slow clients down while a replica is not in sync. "
        "With `clients` it takes little of the time, with `balanced` up to half, and with "
        "`redundancy` all that it can use. The value on the resync's source applies. See "
        "[Control a resync](../operations/resync.md).",
        default="balanced",
    )
    #: 0 for no limit.
    iops_limit: int = setting(
        kinds.IOPS,
        "The most requests per second that all clients of the volume get together. Further "
        "requests wait. Flushes do not count. See [I/O limits](../operations/io-limits.md).",
        default=0,
        default_text="no limit",
    )
    #: 0 for no limit.
    bandwidth_bytes_max: int = setting(
        kinds.BANDWIDTH,
        "The most bytes per second that all clients of the volume read and write together. "
        "Further requests wait. See [I/O limits](../operations/io-limits.md).",
        name="bandwidth_limit",
        default=0,
        default_text="no limit",
    )
    undo_bytes_max: int = setting(
        kinds.SPACE,
        "The most space in `state_dir` for the versions that a split-brain resolution, a "
        "repair or a full resync discards. 0 keeps none.",
        name="undo_size",
        default=4 << 30,
        default_text='`"4GiB"`',
    )
    snapshots: Schedule = setting(
        SCHEDULE,
        "How many snapshots the primary takes and keeps for each period: `minutely`, `hourly`, "
        "`daily`, `weekly` or `monthly`, by UTC.",
        default=(),
        default_text="none",
    )
    snapshot_bytes_max: int | None = setting(
        kinds.SPACE,
        "The most space for the snapshots on this node. At the limit, the oldest snapshot is "
        "deleted to free space. With 0, the node keeps no snapshots, not even the one that "
        "preserves a consistent image during a resync.",
        name="snapshot_size",
        default=None,
        default_text="twice the volume's size, and at least 4 GiB",
    )
    snapshot_dir: str = setting(
        kinds.PATH,
        "The directory for the snapshots, which must exist. Several volumes can share it.",
        default="",
        default_text="`STATE_DIR/snapshots`",
    )
    snapshot_before: tuple[str, ...] = setting(
        COMMAND,
        "A program, by its absolute path, and its arguments. The primary runs it before each "
        "snapshot, and takes none if it fails.",
        default=(),
        default_text="none",
    )
    snapshot_after: tuple[str, ...] = setting(
        COMMAND,
        "A program and its arguments, which the primary runs after each snapshot. It also runs if "
        "`snapshot_before` or the snapshot has failed.",
        default=(),
        default_text="none",
    )
    backup: BackupSettings | None = setting(
        Table.of(BackupSettings),
        "A schedule of [backups](../operations/backup.md). Give both nodes the same. The secondary "
        "makes a backup if it is in sync and can use the store, and otherwise the primary does.",
        default=None,
    )
    clients: tuple[str, ...] = setting(
        kinds.NAMES,
        "If not empty, an NBD client over TCP needs a certificate with one of these names. It "
        "needs `[nbd] tls` and `tls_verify_clients`.",
        default=(),
        default_text="any client",
    )
    export: str = setting(
        kinds.choice("primary", "any"),
        'With `"any"`, [either node serves](../operations/nbd-clients.md#either-node-serves) NBD '
        "clients, which stay connected when the primary changes. Set the same value on both nodes.",
        default="primary",
    )
    spin: bool = setting(
        kinds.FLAG,
        "Busy-poll between small requests that follow each other closely. This lowers their "
        "latency and costs processor time.",
        default=True,
    )
    lane: bool = setting(
        kinds.FLAG,
        "Carry ordinary reads, writes and flushes in the [lane](status.md#the-lane), which is "
        "native code. With `false`, all requests take the slower Python path. A change does not "
        "disturb clients, and the nodes may differ.",
        default=True,
    )
    cache: str = setting(
        kinds.choice("direct", "writeback"),
        'With `"direct"`, the backing is read and written with direct I/O, which bypasses the '
        'page cache. With `"writeback"`, the page cache holds its data. Flushes are equally safe '
        "in both modes, and the nodes may differ. See [Choose the cache "
        "mode](../operations/disks.md#choose-the-cache-mode).",
        default="direct",
    )
    #: None if the key is absent.
    wide_intents: bool | None = setting(
        kinds.FLAG,
        "Widen the [write intents](../internals/write-intents.md#scattered-writes) (the "
        "counterpart of DRBD's activity log) while writes are scattered, which makes such writes "
        "faster. The price comes after a crash of both nodes: up to the whole volume must then "
        "be compared, and it has no redundancy meanwhile. `false` on either node keeps at most "
        "4,096 extents marked.",
        default=None,
        default_text='`true`; `false` with `alone = "ask"`',
    )
    digests: bool = setting(
        kinds.FLAG,
        "Store a checksum (digest) for each block in `state_dir`, so that a verify can name and "
        "[heal](../operations/verify.md) a damaged replica. They take 0.08 % of the data's size. "
        "`false` deletes them, unless the replica has damaged blocks. The nodes may differ.",
        default=True,
    )
    read_check: str = setting(
        kinds.choice("heal", "strict", "off"),
        "Whether the primary [compares](../operations/checked-reads.md) the blocks that clients "
        "read with their digests, and heals a damaged one from another replica. If no other "
        "replica can be asked, `heal` serves the block, and `strict` fails the read. `strict` "
        "needs `digests`. The value on the primary applies.",
        default="heal",
    )
    writers: str = setting(
        kinds.choice("many", "one"),
        'With `"one"`, the previous writer is disconnected when a newer NBD connection begins to '
        "write.",
        default="many",
    )
    prefer: str = setting(
        kinds.NAME,
        "With a failover engine: the node to promote when both are in sync and neither is "
        "primary. A running primary is never moved back to it. With three replicas, the key has no "
        "effect on that choice while its node is the follower.",
        default="",
        default_text="the last primary",
    )
    serve_after_outage_s: float = setting(
        kinds.seconds(1, 86400),
        'With `engine = "etcd"`: if a node has reached a majority of etcd but not its peer for '
        "this long, it serves the volume even though it may lack acknowledged writes. It acts "
        "as `--lose-data` does. See [One node after an outage]"
        "(details/troubleshooting.md#serve-after-an-outage).",
        default=0.0,
        default_text="off",
    )
    start: tuple[ServiceSettings, ...] = setting(
        SERVICES,
        "The [services](../operations/services.md) that run where the volume is primary: "
        '`"mount:DIR"`, `"device"`, `"unit:NAME"`, `"ip:ADDRESS/PREFIX"` and '
        '`"command:PROGRAM"`. They start in this order and stop in reverse. '
        'In the catalogue, `{ service = "mount:DIR", volume = "NAME" }` mounts another volume.',
        default=(),
        default_text="none",
    )

    # No file sets the following. They come from the catalogue, and can change while it runs.
    #: The id of the volume's entry. 0 for a volume of the files.
    entry_id: int = 0
    #: Whether two blank replicas may create the first generation.
    may_create: bool = True
    #: Its creation has not ended and may be undone, so no client or service may write to it.
    is_creating: bool = False
    #: While added services are on trial: the list that returns if they fail.
    former_start: tuple[ServiceSettings, ...] | None = None
    #: It is still to be filled from a snapshot, which would overwrite what a client has written.
    is_copying: bool = False
    #: When its entry was made, which an import or an undelete does for a volume that has snapshots
    #: already. It is 0 for a replica that has been in this node's files.
    listed_s: int = 0
    #: The id that the replicas' lineage must have, or 0 for any.
    volume_id: int = 0
    #: The node whose replica is to succeed the peer's. Set only on the node that stays.
    newcomer: str = ""
    #: The move does not wait for the peer, which is dead or has failed.
    is_replacement: bool = False
    #: The move is to end without the newcomer, unless that has joined already.
    is_move_cancelled: bool = False
    #: With three replicas: the other nodes that are to hold one. Only the worker knows which of
    #: them is its peer. While the volume shrinks to two replicas, this is the one that stays.
    others: tuple[str, ...] = ()
    #: With three replicas: further nodes that may still be this replica's peer or its follower.
    formers: tuple[str, ...] = ()
    #: The one of those whose replica may yet take a place in `others`.
    unlinked: str = ""

    @property
    def linked_nodes(self) -> tuple[str, ...]:
        """Every node that may connect to this replica."""
        names = (*self.peers, self.newcomer, *self.others, *self.formers)
        return tuple(dict.fromkeys(name for name in names if name))


def check_read_check(volume: VolumeSettings, contents: FileContents) -> None:
    """Report a `strict` that would check no read."""
    if volume.read_check == "strict" and not volume.digests:
        path = ("volumes", volume.name, "read_check")
        contents.report(path, '"strict" needs digests to compare with, but digests is false')


@dataclass(frozen=True, slots=True)
class TimeoutSettings:
    #: The outage rule relies on the maximum (`PEER_TIMEOUT_S_MAX`), also that of an older peer.
    peer_timeout_s: float = setting(
        kinds.seconds(0.1, 600),
        "How long a peer may leave a request without a reply before it is disconnected.",
        default=5.0,
    )
    reconnect_grace_s: float = setting(
        kinds.seconds(0, 60),
        "How long a primary waits for a broken connection to come back before it counts the "
        "peer as lost.",
        default=1.0,
    )
    connect_timeout_s: float = setting(
        kinds.seconds(0.1, 60),
        "The time for one attempt to connect to one address of a peer.",
        default=2.0,
    )
    ping_interval_s: float = setting(
        kinds.seconds(0.05, 60), "How often an idle connection is tested.", default=1.0
    )
    #: The minimum leaves room for several of the worker's heartbeats.
    worker_timeout_s: float = setting(
        kinds.seconds(2, 600),
        "How long a volume's worker process may be silent before it is killed and restarted.",
        default=10.0,
    )
    reconnect_backoff_max_s: float = setting(
        kinds.seconds(0.1, 300),
        "The longest pause between two attempts to connect to a peer.",
        default=2.0,
    )
    disk_timeout_s: float = setting(
        kinds.seconds(1, 3600, or_off=True),
        "How long a disk may take for one operation before it counts as "
        "[hanging](../operations/troubleshooting.md#a-disk-hangs-or-is-slow). With 0, the disks "
        "and the supervisor are not watched.",
        default=10.0,
    )


@dataclass(frozen=True, slots=True)
class Config:
    """A validated configuration. All paths are absolute."""

    file: str
    node: NodeSettings = setting(
        Table.of(NodeSettings), "This node and its listeners.", example="a [node] table"
    )
    nbd: NbdSettings = setting(
        Table.of(NbdSettings),
        "Where the volumes are exported. It needs `socket`, `listen` or both.",
        example="a [nbd] table with socket or listen",
    )
    peers: dict[str, PeerSettings] = setting(
        NamedTables(Table.of(PeerSettings), kinds.NAME),
        "Another node, under its own `[node] name`. It needs either `address` or `addresses`.",
    )
    volumes: dict[str, VolumeSettings] = setting(
        NamedTables(Table.of(VolumeSettings, {"replicas": _THREE_NEED_THE_CATALOGUE}), kinds.NAME),
        "A volume. Its name is also the name of its NBD export.",
    )
    stores: dict[str, StoreSettings] = setting(
        NamedTables(Table.of(StoreSettings), kinds.NAME),
        "A store for [backups](../operations/backup.md). `replctl backup` takes its name as STORE.",
    )
    timeouts: TimeoutSettings = setting(
        Table.of(TimeoutSettings),
        "The timeouts of all volumes on this node.",
        default=TimeoutSettings(),
    )
    tls: TlsFiles | None = setting(
        Table.of(TlsSettings),
        "PEM files, as `replctl tls init` creates them. With this table, all connections to "
        "peers use TLS.",
        default=None,
    )
    failover: FailoverSettings = setting(
        Table.of(FailoverSettings),
        "Automatic failover, for all volumes.",
        default=FailoverSettings(),
    )
    cluster: ClusterSettings | None = setting(
        Table.of(ClusterSettings),
        "With this table, the node takes part in the cluster's catalogue of nodes and volumes. "
        'It needs `engine = "etcd"`.',
        default=None,
    )
    #: One line for each value that was read in another way than it was written.
    notes: tuple[str, ...] = dataclasses.field(default=(), compare=False)
    #: Each volume's keys as they are written, for `replctl import`.
    volume_tables: dict[str, Any] = dataclasses.field(default_factory=dict, compare=False)
    #: The `node` that `load_config` was given. A reload must pass it again.
    chosen_node: str | None = dataclasses.field(default=None, compare=False)
    #: By volume: the `lease_s` from before a reload, which it keeps until it starts again.
    former_leases_s: dict[str, float] = dataclasses.field(default_factory=dict)
    hook: HookSettings | None = setting(
        Table.of(HookSettings),
        "A [command that runs on events](../operations/monitoring.md#run-a-command-on-events).",
        default=None,
    )
    watchdog: WatchdogSettings | None = setting(
        Table.of(WatchdogSettings),
        "A [hardware watchdog](../operations/services.md#the-hardware-watchdog) that resets this "
        "machine if it must stop using a volume and cannot.",
        default=None,
    )

    def lease_s_of(self, volume: str) -> float:
        """Return the lease with which a volume runs on this node."""
        return self.former_leases_s.get(volume, self.failover.lease_s)

    @property
    def main_address(self) -> Address | None:
        """The address that identifies this node. Without `[cluster]`, it may be a wildcard."""
        return (self.cluster and self.cluster.address) or self.node.listen

    @property
    def further_listeners(self) -> list[Address]:
        """Those of `[node] addresses` that do not lead to `[node] listen`."""
        listen = self.node.listen
        others = [each for each in self.node.addresses if each != self.main_address]
        return [each for each in others if listen is None or not each.collides(listen)]


SCHEMA = Table.of(Config)


def load_config(path: str | os.PathLike[str], node: str | None = None) -> Config:
    """Return the settings of the file at `path` and of `conf.d/*.toml` beside it.

    `node` is the value of `--node`, which picks one node of a file that describes both.

    Raises ConfigInvalid: CONFIG_UNREADABLE when a file cannot be read, else CONFIG_INVALID with
    every problem found, one per line of `why`.
    """
    file = os.fspath(path)
    contents = read_files(file)
    narrow_to_node(contents, node)
    top = KeyPosition(contents)
    top.notes.extend(
        f"{path} is not read, because its name does not end with .toml"
        for path in misnamed_files(file)
    )
    config: Config = SCHEMA.parse(contents.values, top, file=file)
    for check in (_check_listeners, _check_peers, _check_volumes, _check_backings, _check_tls):
        check(config, contents)
    _check_failover(config, contents)
    _check_cluster(config, contents)
    _check_own_addresses(config, contents)
    _check_backups(config, contents)
    _check_web(config.node, contents)
    _check_own_mounts(config, contents)
    check_services({name: volume.start for name, volume in config.volumes.items()}, contents)
    if problems := contents.problems:
        counted = "1 problem" if len(problems) == 1 else f"{len(problems)} problems"
        what = f"Cannot use the configuration {file}: {counted}."
        raise ConfigMistake(what, "\n".join(problems), file)
    tables = contents.values.get("volumes", {})
    return dataclasses.replace(
        config, notes=tuple(top.notes), chosen_node=node, volume_tables=tables
    )


def _check_listeners(config: Config, contents: FileContents) -> None:
    node, nbd = config.node, config.nbd
    has_export = contents.has("nbd", "socket") or contents.has("nbd", "listen")
    if isinstance(contents.values.get("nbd"), dict) and not has_export:
        contents.report(("nbd",), 'needs socket = "/run/repl/nbd.sock", or listen, or both')
    if nbd.socket == node.control:
        contents.report(("nbd", "socket"), "is the same socket as node.control")
    has_peers = any(volume.peers for volume in config.volumes.values())
    if has_peers and not contents.has("node", "listen"):
        contents.report(
            ("node", "listen"), 'required by volumes with a peer; add  listen = "0.0.0.0:7790"'
        )
    earlier: list[tuple[KeyPath, Address]] = []
    for path, address, may_leave_loopback in (
        (("node", "listen"), node.listen, config.tls is not None),
        (("node", "metrics"), node.metrics, node.metrics_public),
        (("node", "web"), node.web, True),  # `_check_web` has its own rule for plaintext
        (("nbd", "listen"), nbd.listen, nbd.tls is TlsMode.REQUIRED),
    ):
        if address is None:
            continue
        if not may_leave_loopback:
            _check_plaintext(config, contents, path, address)
        for other_path, other in earlier:
            if address.collides(other):
                contents.report(path, f"{address} is taken by {'.'.join(other_path)} = {other}")
        earlier.append((path, address))


def _check_plaintext(
    config: Config, contents: FileContents, path: KeyPath, address: Address
) -> None:
    if address.is_loopback or config.node.insecure:
        return
    unless = "[node] insecure = true"
    if path == ("nbd", "listen"):
        unless += ', or [nbd] tls = "required"'
    elif path == ("node", "metrics"):
        unless = "[node] metrics_public = true"
    contents.report(
        path, f"{address} is beyond loopback: plaintext is only allowed on loopback unless {unless}"
    )


def _check_peers(config: Config, contents: FileContents) -> None:
    listen = config.node.listen
    for peer in config.peers.values():
        path = ("peers", peer.name)
        keys = [key for key in ("address", "addresses") if contents.has(*path, key)]
        if len(keys) > 1:
            contents.report(path, "has both address and addresses; keep one of them")
        elif not keys:
            contents.report(path, 'needs  address = "HOST:7790"')
        if peer.name == config.node.name:
            contents.report(path, "is this node's own name; a node is not its own peer")
        if peer.fingerprint and config.tls is None:
            contents.report((*path, "fingerprint"), "has a meaning only with a [tls] table")
        for address in peer.addresses:
            if config.tls is None:
                _check_plaintext(config, contents, (*path, keys[-1]), address)
            if listen is not None and address.reaches(listen):
                contents.report(path, f"{address} is this node's own listen address {listen}")


def _check_volumes(config: Config, contents: FileContents) -> None:
    for volume in config.volumes.values():
        check_read_check(volume, contents)
        path = ("volumes", volume.name, "peers")
        if len(volume.peers) > PEERS_PER_VOLUME_MAX:
            contents.report(
                path,
                f"names {len(volume.peers)} peers; this release supports at most "
                f"{PEERS_PER_VOLUME_MAX} peer per volume in the files; {_THREE_NEED_THE_CATALOGUE}",
            )
        for peer in volume.peers:
            if peer not in config.peers:
                problem = f"names {peer!r}, but there is no [peers.{escaped(peer)}] table"
                contents.report(path, problem + did_you_mean(peer, config.peers))


def _check_backings(config: Config, contents: FileContents) -> None:
    owners: dict[object, str] = {}
    known = identities(volume.backing for volume in config.volumes.values())
    for volume in config.volumes.values():
        for identity in known.get(volume.backing, ()):
            owner = owners.setdefault(identity, volume.name)
            if owner != volume.name:
                contents.report(
                    ("volumes", volume.name, "backing"),
                    f"{volume.backing} is the backing of volume {owner} too; "
                    "each volume needs its own",
                )
                break


def _check_tls(config: Config, contents: FileContents) -> None:
    nbd, files = config.nbd, config.tls
    if files is None:
        if nbd.tls is not TlsMode.OFF:
            contents.report(
                ("nbd", "tls"), f'"{nbd.tls.value}" needs the certificates of a [tls] table'
            )
    elif all(dataclasses.astuple(files)) and (found := problem_of(files)) is not None:
        key, problem = found
        contents.report(("tls", key), problem)
    for volume in config.volumes.values():
        path = ("volumes", volume.name, "clients")
        if volume.clients and nbd.tls is TlsMode.OFF:
            contents.report(path, 'needs [nbd] tls = "required" (or "allowed")')
        elif volume.clients and not nbd.tls_verify_clients:
            contents.report(
                path, "needs [nbd] tls_verify_clients = true: without it clients have no names"
            )
        if not all(volume.clients):
            contents.report(path, "a client's name must not be empty")


def _check_failover(config: Config, contents: FileContents) -> None:
    check_failover(config.failover, config.node.name, contents)
    engine = config.failover.engine
    for volume in config.volumes.values():
        path, nodes = ("volumes", volume.name), (config.node.name, *volume.peers)
        if volume.prefer and volume.prefer not in nodes:
            contents.report((*path, "prefer"), f"must be one of its nodes: {', '.join(nodes)}")
        if volume.alone == "ask" and engine != "manual":
            problem = f'"ask" needs an operator, but [failover] lets {engine} decide'
            contents.report((*path, "alone"), problem)
        if volume.serve_after_outage_s and engine != "etcd":
            contents.report((*path, "serve_after_outage_s"), 'needs [failover] engine = "etcd"')
        if engine == "pacemaker":
            check_pacemaker_volume(volume.name, contents)


def _check_cluster(config: Config, contents: FileContents) -> None:
    if config.cluster is None:
        return
    if config.failover.engine != "etcd":
        contents.report(("cluster",), 'needs [failover] engine = "etcd"')
    if config.tls is None and not config.node.insecure:
        # Also on loopback, where every local user could give this node commands as root.
        contents.report(("cluster",), "needs a [tls] table, or [node] insecure = true")
    address = config.main_address
    if config.node.listen is None:
        contents.report(("node", "listen"), 'required by [cluster]; add  listen = "HOST:7790"')
    elif address is not None and address.is_wildcard:
        contents.report(
            ("cluster", "address"),
            f'required; add  address = "HOST:{address.port}", with this node\'s own address',
        )


def _check_own_addresses(config: Config, contents: FileContents) -> None:
    path = ("node", "addresses")
    addresses = config.node.addresses
    main = config.main_address
    if addresses and main is None:
        contents.report(path, "has a meaning only with [node] listen")
    elif addresses and main is not None and not main.is_wildcard and main not in addresses:
        contents.report(path, f"must include this node's main address, {main}")
    for index, address in enumerate(addresses):
        if address.is_wildcard:
            contents.report(path, f"{address} is not the address of one machine")
            continue
        if any(map(address.collides, addresses[:index])):
            contents.report(path, f"{address} is given twice")
        if config.tls is None:
            _check_plaintext(config, contents, path, address)
        for peer in config.peers.values():
            if any(map(address.collides, peer.addresses)):
                contents.report(path, f"{address} is the address of {peer.name}")


def _check_backups(config: Config, contents: FileContents) -> None:
    for store in config.stores.values():
        path = ("stores", store.name)
        if not store.url.startswith("/"):
            continue
        if store.credentials_file:
            contents.report((*path, "credentials_file"), "has a meaning only with an s3:// url")
        if store.key_file and PurePath(store.key_file).is_relative_to(store.url):
            contents.report((*path, "key_file"), "lies in the store that it protects")
    for volume in config.volumes.values():
        path = ("volumes", volume.name)
        if volume.backup is None:
            continue
        if (name := volume.backup.store) and name not in config.stores:
            problem = f"there is no [stores.{name}] table{did_you_mean(name, config.stores)}"
            contents.report((*path, "backup", "store"), problem)
        if volume.snapshot_bytes_max == 0:
            contents.report((*path, "backup"), "needs a snapshot, but snapshot_size is 0")


def _check_own_mounts(config: Config, contents: FileContents) -> None:
    for name, volume in config.volumes.items():
        for other in other_mounts(volume.start):
            contents.report(
                ("volumes", name, "start"),
                f"only a volume of the cluster's catalogue can mount another; take the mount of "
                f"{other} out, run `replctl import {name}`, and add it with `replctl set`",
            )


def _check_web(node: NodeSettings, contents: FileContents) -> None:
    """Report the problems of the web page's keys and of the files that they name."""
    if node.web is None:
        for key in ("web_certificate", "web_key", "web_token_file", "web_public"):
            if contents.has("node", key) and not contents.has("node", "web"):
                contents.report(("node", key), "has a meaning only with [node] web")
        return
    if node.web_certificate and node.web_key:
        try:
            web_context(node.web_certificate, node.web_key)
        except ValueError as problem:
            contents.report(("node", "web_certificate"), str(problem))
    elif node.web_certificate or node.web_key:
        missing = "web_key" if node.web_certificate else "web_certificate"
        contents.report(("node", missing), "required: web_certificate and web_key go together")
    if node.web_token_file:
        try:
            read_token(node.web_token_file)
        except ValueError as problem:
            contents.report(("node", "web_token_file"), str(problem))
    is_protected = node.web_certificate and node.web_token_file
    if not (node.web.is_loopback or is_protected or node.web_public):
        contents.report(
            ("node", "web"),
            f"{node.web} is beyond loopback: add web_certificate, web_key and web_token_file, or "
            "show the page to everyone who reaches it with web_public = true",
        )
