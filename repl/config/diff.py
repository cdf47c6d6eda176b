"""The differences between two configurations, and what each one needs to take effect."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from nbdserver import limits
from repl.config.files import KeyPath
from repl.config.schema import NamedTables, Table
from repl.config.services import ServiceSettings
from repl.config.settings import SCHEMA, Config, VolumeSettings


class Effect(enum.Enum):
    """When a changed key takes effect. The plan of a reload shows the value."""

    LIVE = "live"
    #: At the next start of the volume.
    VOLUME = "volume-restart"
    #: At the next start of the daemon. A reload refuses the whole configuration: the other keys
    #: were validated together with this one, and may be unsafe without it.
    DAEMON = "daemon-restart"
    #: Only for a replica that is created or adopted later. An open volume keeps its stored size.
    GROW = "grow"


def _each(effect: Effect, table: str, keys: str) -> dict[str, Effect]:
    return {f"{table}.{key}": effect for key in keys.split()}


#: The effect of every key. `*` stands for a name. A table's own entry is for adding or removing it.
EFFECTS: Final[Mapping[str, Effect]] = {
    **_each(Effect.DAEMON, "node", "name state_dir control"),
    **_each(Effect.LIVE, "node", "listen addresses metrics metrics_public insecure status_group"),
    # Attached devices reconnect to the socket. The TLS proxies get their settings when they start.
    **_each(Effect.DAEMON, "nbd", "socket tls tls_verify_clients"),
    **_each(Effect.LIVE, "nbd", "listen when_secondary"),
    **_each(Effect.LIVE, "nbd.limits", " ".join(limits.names())),
    **_each(Effect.DAEMON, "nbd.limits", "tls_proxies handshake_deadline_s leave_s"),
    **_each(Effect.LIVE, "node", "web web_certificate web_key web_token_file web_public"),
    "hook": Effect.LIVE,
    **_each(Effect.LIVE, "hook", "command severity events timeout_s"),
    "watchdog": Effect.LIVE,
    **_each(Effect.LIVE, "watchdog", "device timeout_s"),
    "peers.*": Effect.LIVE,
    **_each(Effect.LIVE, "peers.*", "address addresses fingerprint"),
    "volumes.*": Effect.LIVE,
    "volumes.*.size": Effect.GROW,
    **_each(Effect.LIVE, "volumes.*", "resync_rate_limit clients serve_after_outage_s read_check"),
    **_each(Effect.LIVE, "volumes.*", "resync_priority lane iops_limit bandwidth_limit"),
    **_each(Effect.VOLUME, "volumes.*", "backing peers preallocate alone export spin cache"),
    **_each(Effect.VOLUME, "volumes.*", "wide_intents digests writers prefer start undo_size"),
    **_each(Effect.LIVE, "volumes.*", "snapshots snapshot_size snapshot_before snapshot_after"),
    "volumes.*.snapshot_dir": Effect.VOLUME,
    "volumes.*.backup": Effect.LIVE,
    **_each(Effect.LIVE, "volumes.*.backup", "store every keep rate_limit read_back_percent"),
    "stores.*": Effect.LIVE,
    **_each(Effect.LIVE, "stores.*", "url key_file credentials_file"),
    # No lease depends on these: they decide when a node gives up, not what it has promised.
    **_each(Effect.LIVE, "timeouts", "peer_timeout_s reconnect_grace_s connect_timeout_s"),
    **_each(Effect.LIVE, "timeouts", "ping_interval_s worker_timeout_s reconnect_backoff_max_s"),
    "timeouts.disk_timeout_s": Effect.LIVE,
    "cluster": Effect.DAEMON,
    **_each(Effect.LIVE, "cluster", "backings address zone commands replace_after keep_deleted"),
    **_each(Effect.LIVE, "cluster", "replicas overcommit"),
    "tls": Effect.DAEMON,
    **_each(Effect.LIVE, "tls", "certificate key authority"),
    # The peer relies on the lease that this node has announced, and on its choice of arbiter.
    "failover.lease_s": Effect.VOLUME,
    **_each(Effect.DAEMON, "failover", "engine endpoints prefix fence_after_s"),
    **_each(Effect.LIVE, "failover", "certificates user password_file"),
}


@dataclass(frozen=True, slots=True)
class Change:
    """A key or table that differs. `old` and `new` are for display; "" is a missing value."""

    path: KeyPath
    effect: Effect
    old: str
    new: str
    #: For a key of the whole node that each volume takes at its own start: that volume.
    waiting_volume: str = ""

    @property
    def key(self) -> str:
        return ".".join(self.path)

    @property
    def volume(self) -> str:
        """The volume that the key belongs to, or ""."""
        return self.path[1] if self.path[0] == "volumes" else self.waiting_volume


def changes(old: Config, new: Config) -> list[Change]:
    """Return what differs, in the order of the reference. A new or missing table is one change."""
    return list(_compare(SCHEMA, old, new, (), ()))


def waiting_leases(running: Config) -> list[Change]:
    """Return a change for each volume that has yet to start with the node's `lease_s`."""
    new = _shown(running.failover.lease_s)
    return [
        Change(("failover", "lease_s"), Effect.VOLUME, _shown(lease_s), new, name)
        for name, lease_s in sorted(running.former_leases_s.items())
    ]


def as_running(wanted: Config, running: Config, restarted: Collection[str] = ()) -> Config:
    """Return `wanted`, but with the values of `running` for keys that wait for a volume's start.

    The volumes in `restarted` take all their values from `wanted`.
    """
    volumes, peers = dict(wanted.volumes), dict(wanted.peers)
    leases_s = {}
    for name in (volumes.keys() & running.volumes.keys()).difference(restarted):
        if running.lease_s_of(name) != wanted.failover.lease_s:
            leases_s[name] = running.lease_s_of(name)
        before = running.volumes[name]
        fields = _FIELDS_READ_AT_START - (_LIVE_IN_CATALOGUE if volumes[name].entry_id else set())
        volumes[name] = replace(volumes[name], **{each: getattr(before, each) for each in fields})
        for peer in volumes[name].peers:
            if peer not in peers:
                peers[peer] = running.peers[peer]
    return replace(wanted, volumes=volumes, peers=peers, former_leases_s=leases_s)


def is_live_in_catalogue(key: str) -> bool:
    """Return whether the catalogue applies a key at once that the files apply only at a start."""
    return key in _LIVE_IN_CATALOGUE


_LIVE_IN_CATALOGUE: Final = frozenset({"peers", "start"})
_FIELDS_READ_AT_START: Final = frozenset(
    key.field
    for key in Table.of(VolumeSettings).keys
    if EFFECTS.get(f"volumes.*.{key.name}") not in (Effect.LIVE, Effect.GROW)
)


def _compare(kind: Any, old: Any, new: Any, path: KeyPath, pattern: KeyPath) -> Iterator[Change]:
    if old == new:
        return
    if isinstance(kind, NamedTables):
        for name in {**old, **new}:
            below = (*path, name), (*pattern, "*")
            yield from _compare(kind.table, old.get(name), new.get(name), *below)
    elif isinstance(kind, Table) and old is not None and new is not None:
        # Several keys may fill one field. The first one names it.
        first_keys = {key.field: key for key in reversed(kind.keys)}
        for field, key in reversed(first_keys.items()):
            below = (*path, key.name), (*pattern, key.name)
            yield from _compare(key.kind, getattr(old, field), getattr(new, field), *below)
    else:
        effect = EFFECTS.get(".".join(pattern), Effect.DAEMON)
        if isinstance(kind, Table):
            old, new = old and "configured", new and "configured"
        yield Change(path, effect, _shown(old), _shown(new))


def _shown(value: object) -> str:
    match value:
        case None:
            return ""
        case bool():
            return str(value).lower()
        case float():
            return f"{value:g}"
        case enum.Enum():
            return str(value.value)
        case ServiceSettings():
            return value.name
        case (str() as period, int() as count) if type(value) is tuple:
            return f"{period} = {count}"
        case tuple() if type(value) is tuple:
            return ", ".join(map(_shown, value))
    return str(value)
