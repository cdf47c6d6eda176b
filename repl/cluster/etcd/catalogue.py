"""The catalogue's keys in etcd: entries, each node's report, and heartbeats.

    PREFIX/cluster/entries/KEY   an entry
    PREFIX/cluster/reports/NODE  a node's report, written when it changes
    PREFIX/cluster/live/nodes/NODE  its heartbeat
    PREFIX/cluster/live/stamp    changes with every write of an entry

An idle node reads only `live/`. Every write of entries compares the stamp, so each one is decided
on the whole catalogue as it is then.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Iterable, Sequence
from typing import Final

from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.encoding import Unreadable
from repl.cluster.catalogue.model.entries import Entry, Horizon, VolumeEntry
from repl.cluster.catalogue.model.reports import DOWN_AFTER_S, NodeReport
from repl.cluster.etcd.client import EtcdClient

#: etcd takes at most 128 operations in a transaction.
WRITES_MAX: Final = 100
#: All entries are read again this often. That finds a restored etcd that has caught up unseen.
WHOLE_READ_S: Final = 300.0


class EtcdCatalogue:
    """What etcd held at the last `poll`. Every coroutine raises EtcdError."""

    def __init__(self, client: EtcdClient, prefix: str) -> None:
        self._client = client
        self._records, self._prefix = f"{prefix}/", f"{prefix}/cluster/"
        self.entries: dict[str, Entry] = {}
        #: By key: the tombstones that `set_aside` has taken out of `entries`, and that etcd has.
        self.forgotten: dict[str, VolumeEntry] = {}
        #: By key: why its value was not understood.
        self.unreadable: dict[str, str] = {}
        self.reports: dict[str, NodeReport] = {}
        #: When the last poll began that has succeeded.
        self.polled_s = -math.inf
        #: EPOCH:COUNT:NONCE. A new epoch begins when the stamp is missing.
        self._stamp: str | None = None
        self._revision = 0
        #: Whether the stamp or the own heartbeat has gone back, since the last `take_setback`.
        self._has_gone_back = False
        #: Changes whenever `entries` may have.
        self.version = 0
        self._whole_read_s = -math.inf
        #: By node: its heartbeat, and since when this node has seen no other.
        self._beats: dict[str, tuple[str, float]] = {}
        #: By node: the version of the report in `reports`.
        self._versions: dict[str, str] = {}
        self._own_name = self._own_beat = ""
        #: Since when the polls have gone on without a gap.
        self.watched_s = -math.inf
        #: By node: a time after which it has certainly written its present heartbeat.
        self._heard_s: dict[str, float] = {}
        #: The same for the heartbeat that names the report in `reports`.
        self._confirmed_s: dict[str, float] = {}
        #: The nodes whose newest report could not be read, so that `reports` has an older one.
        self._unread: set[str] = set()

    async def poll(self) -> None:
        """Read the heartbeats, and the entries that have changed."""
        began_s = time.monotonic()
        own_beat = self._own_beat
        live, _ = await self._client.read_prefix(f"{self._prefix}live/")
        # A restored etcd's stamp follows the last one again after enough writes.
        is_restored = _time_of(live.get(f"nodes/{self._own_name}", "")) < _time_of(own_beat)
        self._has_gone_back |= is_restored
        stamp = live.pop("stamp", None)
        is_due = is_restored or began_s - self._whole_read_s >= WHOLE_READ_S
        if is_due or stamp != self._stamp:
            await self._read_entries(is_whole=is_due or not _follows(stamp, self._stamp))
            if self._stamp not in (None, stamp) and not _follows(stamp, self._stamp):
                self._has_gone_back = True
            self._stamp = stamp
        self._take_beats({key.removeprefix("nodes/"): text for key, text in live.items()}, began_s)
        self.polled_s = began_s

    def take_setback(self) -> bool:
        """Return whether etcd has lost writes since the last call."""
        has_gone_back = self._has_gone_back
        self._has_gone_back = False
        return has_gone_back

    async def _read_entries(self, *, is_whole: bool) -> None:
        prefix = f"{self._prefix}entries/"
        texts, revision = await self._client.read_prefix(prefix, 0 if is_whole else self._revision)
        if not is_whole and revision < self._revision:
            await self._read_entries(is_whole=True)
            return
        if is_whole:
            self.entries, self.unreadable, self._whole_read_s = {}, {}, time.monotonic()
            self.forgotten = {}
        self._revision, self.version = revision, self.version + 1
        for key, text in texts.items():
            self.unreadable.pop(key, None)
            self.forgotten.pop(key, None)
            try:
                self.entries[key] = encoding.decode_entry(key, text)
            except Unreadable as error:
                self.unreadable[key] = str(error)

    def _take_beats(self, beats: dict[str, str], now_s: float) -> None:
        # A node that could not reach etcd either must not count as silent for that time.
        has_watched = now_s - self.polled_s < DOWN_AFTER_S
        if not has_watched:
            self.watched_s = now_s
        for node, text in beats.items():
            before, since_s = self._beats.get(node, ("", now_s))
            # Both times are from that node's clock. A restored etcd has an earlier one.
            if _time_of(text) > _time_of(before):
                self._heard_s[node] = self.polled_s
            if text != before and before:
                since_s = now_s
            elif not (before and has_watched):
                is_old = abs(time.time() - _time_of(text)) > 3 * DOWN_AFTER_S
                since_s = now_s - DOWN_AFTER_S * is_old
            self._beats[node] = text, since_s
        for node in self._beats.keys() - beats.keys() if not has_watched else ():
            self._beats[node] = self._beats[node][0], now_s - DOWN_AFTER_S

    def silent_s(self, nodes: Sequence[str]) -> dict[str, float]:
        """Return for how long each node's heartbeat has stood still, up to the last poll."""
        for node in nodes:
            self._beats.setdefault(node, ("none", self.polled_s - DOWN_AFTER_S))
        return {
            node: max(0.0, self.polled_s - since_s) for node, (_, since_s) in self._beats.items()
        }

    def last_beats_s(self) -> dict[str, float]:
        """Return the time in each node's last heartbeat; 0 if it has none."""
        return {node: _time_of(text) for node, (text, _) in self._beats.items()}

    def unconfirmed(self, since_s: float = -math.inf) -> frozenset[str]:
        """Return the nodes that have not renewed their report since then, and while this one polls.

        A heartbeat that is merely found in etcd proves nothing: its node may have died since.
        """
        since_s = max(since_s, self.watched_s)
        return frozenset(
            node for node in self.reports if self._confirmed_s.get(node, -math.inf) < since_s
        )

    def has_report(self, node: str, version: str) -> bool:
        """Return whether etcd has this version of a node's report, by the last poll."""
        return self._beats.get(node, ("", 0.0))[0].partition(" ")[0] == version

    async def read_reports(self) -> None:
        """Read the reports that have changed, by the last poll."""
        versions = {node: text.partition(" ")[0] for node, (text, _) in self._beats.items()}
        changed = [node for node, each in versions.items() if each != self._versions.get(node)]
        if changed:
            only = changed[0] if len(changed) == 1 else ""
            texts, _ = await self._client.read_prefix(f"{self._prefix}reports/{only}")
            for node in changed:
                self._take_report(node, texts.get(node.removeprefix(only), ""))
                self._versions[node] = versions[node]
        self._confirmed_s = {n: each for n, each in self._heard_s.items() if n not in self._unread}

    def _take_report(self, node: str, text: str) -> None:
        try:
            self.reports[node] = encoding.decode(NodeReport, text)
            self._unread.discard(node)
        except Unreadable:
            self._unread.add(node)

    async def write(self, entries: Sequence[Entry]) -> bool:
        """Store entries, unless any has changed since the last poll. Return whether it did."""
        assert 0 < len(entries) <= WRITES_MAX
        epoch, count = _position(self._stamp) or (secrets.token_hex(4), 0)
        key = f"{self._prefix}live/stamp"
        values = {f"{self._prefix}entries/{each.key}": encoding.encode(each) for each in entries}
        stamp = f"{epoch}:{count + 1}:{secrets.token_hex(4)}"
        return await self._client.swap(key, self._stamp, stamp, values)

    def set_aside(self, horizon: Horizon) -> None:
        """Move the tombstones behind a horizon from `entries` to `forgotten`."""
        for key, entry in list(self.entries.items()):
            if isinstance(entry, VolumeEntry) and entry.is_deleted and horizon.has_forgotten(entry):
                self.forgotten[key] = entry
                del self.entries[key]

    async def erase(self, tombstones: Sequence[VolumeEntry], volume_ids: Iterable[int]) -> bool:
        """Delete `forgotten` tombstones, and failover records. Return False as `write` does.

        The stamp keeps its value, so no node reads anything for this.
        """
        keys = [f"{self._prefix}entries/{each.key}" for each in tombstones]
        keys += [f"{self._records}{each:016x}" for each in volume_ids]
        assert len(keys) <= WRITES_MAX
        key, stamp = f"{self._prefix}live/stamp", self._stamp
        if stamp is None or not await self._client.swap(key, stamp, stamp, dict.fromkeys(keys)):
            return False
        for each in tombstones:
            del self.forgotten[each.key]
        return True

    async def publish(self, node: str, version: str, report: NodeReport) -> None:
        """Write this node's report, and a heartbeat that names its version."""
        beat, key = f"{version} {time.time():.3f}", f"{self._prefix}reports/{node}"
        await self._client.put({self._beat_key(node): beat, key: encoding.encode(report)})
        self._own_name, self._own_beat = node, beat

    async def beat(self, node: str) -> bool:
        """Renew the heartbeat. Return False if etcd has lost the last, and so maybe the report."""
        beat = f"{self._own_beat.partition(' ')[0]} {time.time():.3f}"
        if is_renewed := await self._client.swap(self._beat_key(node), self._own_beat, beat):
            self._own_beat = beat
        return is_renewed

    def _beat_key(self, node: str) -> str:
        return f"{self._prefix}live/nodes/{node}"


def _position(stamp: str | None) -> tuple[str, int] | None:
    epoch, _, rest = (stamp or "").partition(":")
    count = rest.partition(":")[0]
    return (epoch, int(count)) if count.isascii() and count.isdigit() and len(count) < 20 else None


def _follows(stamp: str | None, before: str | None) -> bool:
    new, old = _position(stamp), _position(before)
    return new is not None and old is not None and new[0] == old[0] and new[1] > old[1]


def _time_of(beat: str) -> float:
    try:
        time_s = float(beat.partition(" ")[2])
    except ValueError:
        return 0.0
    return time_s if math.isfinite(time_s) else 0.0
