"""Give a volume the data of a backup, by writing only the chunks that differ.

The daemon keeps clients out meanwhile, and undoes all writes if this process ends early.

Damage, such as a lost write, may have left just the backup's content on the primary, while another
replica has newer data. So a chunk that reads equal stays only if the primary's digests vouch for
that read. Any other is written again, or compared among the replicas if no snapshot space is left.
"""

from __future__ import annotations

import contextlib
import time
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain, compress, count
from typing import Any, Final, Protocol

from nbdserver.protocol import (
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_REQUEST_MAGIC,
    NBD_SIMPLE_REPLY_MAGIC,
    REQUEST,
    SIMPLE_REPLY,
)
from repl.api import standby as standby_text
from repl.api.client import Client
from repl.api.commands import (
    RestoreBegin,
    RestoreFinish,
    RestoreWrite,
    SnapshotDelete,
    SnapshotList,
    VerifyShow,
    VerifyStart,
)
from repl.api.replicas import are_all_in_sync
from repl.api.schema import StandbyStatus, VerifyRunStatus, VerifyStatus, conform
from repl.api.status import is_in_sync, read_volume
from repl.attach.client.connect import Connect, NoConnection, dial, exactly
from repl.attach.daemon_volumes import DaemonVolumes
from repl.backup.restoring.restore import Salvaging
from repl.backup.store.manifest import Manifest
from repl.backup.store.names import DIGEST_BYTES, ZEROES
from repl.backup.store.store import Damaged, Progress, Store, no_progress
from repl.backup.taking.create import Ranges, Source
from repl.backup.taking.snapshot import POLL_PAUSE_S, SnapshotSource, connect, listed_damage
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step
from repl.system.images import filled

#: The most bytes that are sent and not yet acknowledged.
WINDOW_BYTES: Final = 8 << 20
WINDOW_REQUESTS: Final = 32
#: A write may wait for a lost peer, a full disk or an operator's permit.
REPLY_S: Final = 600.0
HANDSHAKE_S: Final = 10.0
#: The length of a request has 32 bits.
TRIM_BYTES_MAX: Final = 1 << 30
#: Equal data may take this share of the spare snapshot space. A full one costs older snapshots.
REWRITE_SHARE: Final = 0.5
#: The refusals of `RestoreWrite` that come before the volume depends on its undo snapshot.
_REFUSED_UNMARKED: Final = ("SNAPSHOT_FAILED", "SNAPSHOT_NOT_HELD")
#: What a chunk needs: nothing, a write over zeroes, or a write over other data.
_EQUAL, _BLANK, _OTHER = range(3)


@dataclass(frozen=True, slots=True)
class Target:
    """A volume that is primary on this node. `address` is this node's NBD server."""

    client: Client
    address: str
    volume: str

    @classmethod
    def of(cls, client: Client, volume: str) -> Target:
        """Ask the daemon for its address. Raises ReplError."""
        return cls(client, DaemonVolumes(client).address(volume), volume)


@dataclass(frozen=True, slots=True)
class Applied:
    #: The snapshot of the former data.
    undo: str
    read_bytes: int
    written_bytes: int


def apply(
    store: Store,
    manifest: Manifest,
    target: Target,
    before: StandbyStatus | None = None,
    after: StandbyStatus | None = None,
    comparing: Progress = no_progress,
    writing: Progress = no_progress,
    *,
    keeps_undo: bool = False,
    only_blank: bool = False,
    require_wanted: Callable[[], None] = lambda: None,
    warn: Callable[[str], None] = lambda _warning: None,
) -> Applied:
    """Restore a backup that is no larger than the volume. The rest is zeroed. Raises ReplError.

    `before` is what the volume follows now, and `after` what it follows afterwards.
    keeps_undo: a standby's later updates leave the snapshot of its present data.
    only_blank: refuse to change a volume that has anything but zeroes.
    require_wanted: may raise to change nothing. Clients and other restores are kept out by then.
    """
    client, volume = target.client, target.volume
    lasting: dict[str, Any] = {"keeps_undo": True} if keeps_undo and before else {}
    damage = _listed_ranges(target)
    begun = client.run(RestoreBegin(standby=standby_text.encode(before), **lasting), volume)
    ticket, undo, is_marked = begun["ticket"], begun["undo"], False
    try:
        with contextlib.closing(Writer(target.address, begun["export"])) as writer:
            require_wanted()
            with _reading(target, undo) as old:
                unchecked = () if only_blank or _is_only_replica(target) else old.unchecked()
                base = _held(store, before)
                plan = RestorePlan(store, manifest, old, base, damage, comparing, unchecked)
            if plan.unchecked_bytes and not _has_room_to_rewrite(target, plan):
                if not _compare_replicas(target, *plan.unchecked_range(), comparing):
                    warn(_uncompared(volume))
                plan.overwrite(_listed_ranges(target))
                with _reading(target, undo) as old:
                    plan.trust_unchecked(old, comparing)
            replaced_bytes = plan.replaced_bytes + plan.unchecked_bytes
            # Beside other data, zeroes are data too.
            if only_blank and (replaced_bytes or (plan.meets_data and any(plan.needs))):
                raise has_data(store, volume)
            is_marked = True
            try:
                client.run(RestoreWrite(ticket=ticket, replaced_bytes=replaced_bytes), volume)
            except Refused as refusal:
                is_marked = refusal.code not in _REFUSED_UNMARKED
                raise
            if not only_blank:
                writer.trim_holes(chain(plan.trusted_holes(), plan.unchecked_zeroes()))
            plan.carry_out(writer, writing)
            # Last, because the rollback after a failed download would spread the primary's damage.
            if plan.unchecked_bytes:
                with _reading(target, undo) as old:
                    plan.rewrite_unchecked(old, writer, writing)
            name = manifest.id
            if isinstance(store, Salvaging) and store.lost_ranges(manifest):
                name = standby_text.SALVAGED_STEM + name  # so it is the base of no backup
            if before is not None and before["backup"] == name:
                _drop_if_outdated(target, standby_text.snapshot_name(name), writer.written_bytes)
            text = standby_text.encode(after)
            client.run(RestoreFinish(ticket=ticket, backup=name, standby=text), volume)
    except (NoConnection, OSError) as error:
        raise Refused(
            f"Backup {manifest.id} is not restored onto {volume}.",
            f"the daemon has stopped taking its writes ({error}). The volume keeps its former data",
            f"see the cause:  replctl status {volume}" + ("" if before else "; then repeat it"),
            code="RESTORE_INTERRUPTED",
        ) from error
    except Damaged:
        store.require_backup(manifest.id)  # a prune may have deleted it meanwhile
        raise
    finally:
        if not is_marked:
            with contextlib.suppress(ReplError):
                client.run(SnapshotDelete(name=undo), volume)
    return Applied(undo, plan.read_bytes, writer.written_bytes)


def _reading(target: Target, undo: str) -> contextlib.closing[SnapshotSource]:
    if (old := connect(target.client, target.address, target.volume, undo)) is None:
        raise NoConnection(f"the snapshot {undo} is gone")
    return contextlib.closing(old)


def _is_only_replica(target: Target) -> bool:
    status = target.client.volume(target.volume)
    return not (status["peers"] or status.get("move"))


def _listed_ranges(target: Target) -> Ranges:
    listed = listed_damage(target.client, target.volume)
    return [(each["offset"], each["length"]) for each in listed]


def _has_room_to_rewrite(target: Target, plan: RestorePlan) -> bool:
    # A daemon of release 0.5 does not tell.
    room_bytes: int = target.client.run(SnapshotList(), target.volume).get("replaceable_bytes", 0)
    return plan.unchecked_bytes <= (room_bytes - plan.replaced_bytes) * REWRITE_SHARE


def _compare_replicas(target: Target, offset: int, length: int, progress: Progress) -> bool:
    """Have the differences of a range listed. Return whether all replicas were compared."""
    client, volume = target.client, target.volume
    run = _last_verify(target)
    # The rate limit of another verify may make it last for days.
    if not is_in_sync(read_volume(client.volume(volume))) or (run and run["state"] == "running"):
        return False
    try:
        client.run(VerifyStart(offset=offset, length=length), volume)
    except Refused:
        return False  # the peer has just left, or another verify has just begun
    while (run := _last_verify(target)) and run["state"] == "running":
        if not is_in_sync(read_volume(client.volume(volume))):
            return False
        progress(run["done_bytes"], run["done_bytes"] + run["remaining_bytes"])
        time.sleep(POLL_PAUSE_S)
    is_finished = run is not None and run["state"] == "finished"
    return is_finished and are_all_in_sync(read_volume(client.volume(volume)))


def _last_verify(target: Target) -> VerifyRunStatus | None:
    shown = target.client.run(VerifyShow(), target.volume)["verify"]
    return conform(VerifyStatus, shown)["run"]


def _uncompared(volume: str) -> str:
    return (
        f"data of {volume} that has no digests was compared with the backup, but not with every "
        f"replica. Once all are in sync, run `replctl verify {volume}` without --heal, and repair "
        "each difference from this node"
    )


def has_data(store: Store, volume: str) -> Refused:
    return Refused(
        f"{volume} is not restored.",
        "the cluster has a volume of that name, with other data",
        Advice(
            "if that is the data to keep, there is nothing to do",
            Step(
                "only to replace it",
                f"replctl backup restore {store.backend.words} ID --volume {volume}",
                where="its primary",
                loses="its present data",
            ),
        ),
        code="VOLUME_EXISTS",
    )


def _drop_if_outdated(target: Target, name: str, written_bytes: int) -> None:
    """Delete the snapshot that a standby serves if it has the damage that is now overwritten."""
    listed = target.client.run(SnapshotList(), target.volume)["snapshots"]
    if any(each["name"] == name and (written_bytes or each["damaged"]) for each in listed):
        with contextlib.suppress(ReplError):  # a client reads it
            target.client.run(SnapshotDelete(name=name), target.volume)


def _held(store: Store, standby: StandbyStatus | None) -> Manifest | None:
    """Return the backup that a standby holds, if the store still has it.

    Any other restore compares all data, so that it also replaces what has rotted.
    """
    if standby is not None:
        with contextlib.suppress(ReplError):
            return store.manifest(standby["backup"])
    return None


class Sink(Protocol):
    """What a plan writes to. `Writer` explains the methods."""

    def send(self, offset: int, length: int, data: memoryview | None) -> None: ...

    def drain(self) -> None: ...


class RestorePlan:
    """What each chunk of the volume needs in order to equal the backup.

    `damage` is written in any case, because one replica may read well while the other does not.
    `unchecked` has no digests. It is taken before the reads, which a later digest does not check.
    """

    def __init__(
        self,
        store: Store,
        manifest: Manifest,
        old: Source,
        base: Manifest | None,
        damage: Ranges = (),
        progress: Progress = no_progress,
        unchecked: Ranges = (),
    ) -> None:
        self._store = store
        self._manifest = manifest
        self._old = old
        self._size_bytes = size_bytes = old.describe().size_bytes
        assert manifest.size_bytes <= size_bytes
        self._lacks_digest = store.flags(size_bytes, unchecked)
        #: The chunks without digests that have read as zeroes, and the others that read equal.
        self._unchecked_zeroes = bytearray(len(self._lacks_digest))
        self._unchecked = bytearray(len(self._lacks_digest))
        #: The start and the end of each range that has data. A volume may have millions.
        self._edges = array("Q")
        for start, length in old.data():
            self._edges.extend((start, start + length))
        data = zip(self._edges[::2], self._edges[1::2], strict=True)
        self._data = store.flags(size_bytes, ((start, end - start) for start, end in data))
        changes = None if base is None else old.changes_since(base)
        self._changed = store.flags(size_bytes, [(0, size_bytes)] if changes is None else changes)
        #: The chunks in which the volume may have had other data than the backup.
        self._in_doubt = bytearray(self._changed)
        self.needs = bytearray(len(self._data))
        self.read_bytes = 0
        #: Whether a compared chunk of the volume has anything but zeroes.
        self.meets_data = False
        for number in range(store.count_pages(size_bytes)):
            self._compare_page(number, ZEROES if base is None else base.page(number))
            done_bytes = (number + 1) * store.page_names * store.chunk_bytes
            if self.read_bytes:
                progress(min(done_bytes, size_bytes), size_bytes)
        self.overwrite(damage)

    def overwrite(self, damage: Ranges) -> None:
        """Write the chunks of these ranges whole, whatever the comparison has found."""
        store = self._store
        for start, length in damage:
            first, end = start // store.chunk_bytes, store.count_chunks(start + length)
            self.needs[first:end] = bytes([_OTHER]) * len(self.needs[first:end])
            self._unchecked[first:end] = bytes(len(self.needs[first:end]))

    def _compare_page(self, number: int, base_name: bytes) -> None:
        store, name = self._store, self._manifest.page(number)
        first = number * store.page_names
        end = min(first + store.page_names, len(self.needs))
        is_blank = name == ZEROES and 1 not in self._data[first:end]
        if is_blank and name != base_name:
            self._in_doubt[first:end] = b"\1" * (end - first)
        if is_blank or (name == base_name and 1 not in self._changed[first:end]):
            return
        try:
            held = store.page(base_name)
        except Damaged:
            held, self._changed[first:end] = store.page(ZEROES), b"\1" * (end - first)
        wanted = store.page(name)
        unknown = [at for at in range(first, end) if self._changed[at] and self._data[at]]
        self.read_bytes += sum(map(self._length_of, unknown))
        read = (self._read(self._old, at) for at in unknown)
        digests = dict(zip(unknown, store.map(self._digest, read), strict=True))
        for at in range(first, end):
            found = digests.get(at, held[at - first]) if self._data[at] else ZEROES
            self.meets_data |= found != ZEROES
            digest = wanted[at - first][:DIGEST_BYTES]
            self._in_doubt[at] |= self._changed[at] or held[at - first][:DIGEST_BYTES] != digest
            if found[:DIGEST_BYTES] != digest:
                self.needs[at] = _BLANK if found == ZEROES else _OTHER
            if at in digests and self._lacks_digest[at]:
                self._unchecked_zeroes[at] = found == ZEROES
                self._unchecked[at] = found != ZEROES and self.needs[at] == _EQUAL

    def _length_of(self, number: int) -> int:
        return min(self._store.chunk_bytes, self._size_bytes - number * self._store.chunk_bytes)

    def _read(self, old: Source, number: int) -> bytes | None:
        chunk_bytes = self._store.chunk_bytes
        offset = number * chunk_bytes
        try:
            data = old.read(offset, self._length_of(number))
        except ReplError:
            return None  # such as a bad sector, which the write replaces
        return None if self._fills_hole(offset, data) else data.ljust(chunk_bytes, b"\0")

    def _fills_hole(self, offset: int, data: bytes) -> bool:
        """Return whether a heal has put data into a hole since. The hole's trim would erase it."""
        edges, end = self._edges, offset + len(data)
        first = bisect_right(edges, offset)
        # An even index is the start of data, and so the end of a hole.
        for index in range(first + first % 2, bisect_right(edges, end) + 1, 2):
            start = max(edges[index - 1] if index else 0, offset)
            stop = min(edges[index], end) if index < len(edges) else end
            if data.count(0, start - offset, stop - offset) < stop - start:
                return True
        return False

    def _digest(self, data: bytes | None) -> bytes:
        if data is None:
            return b""
        return ZEROES if data.count(0) == len(data) else self._store.keys.digest(data)

    @property
    def replaced_bytes(self) -> int:
        """How much data `carry_out` replaces."""
        return self.needs.count(_OTHER) * self._store.chunk_bytes

    @property
    def unchecked_bytes(self) -> int:
        """How much data `rewrite_unchecked` replaces."""
        return self._unchecked.count(1) * self._store.chunk_bytes

    def unchecked_range(self) -> tuple[int, int]:
        """Return the start and the length of a range around those bytes."""
        first = self._unchecked.index(1)
        last = self._unchecked.rindex(1)
        chunk_bytes = self._store.chunk_bytes
        return first * chunk_bytes, (last - first) * chunk_bytes + self._length_of(last)

    def trust_unchecked(self, old: Source, progress: Progress) -> None:
        """Leave those bytes as they are, unless they have changed since the comparison.

        A heal may have given them another replica's newer data, and then no difference is listed.
        """
        store = self._store
        total_bytes = self.unchecked_bytes
        for done, (number, name) in enumerate(self._names_of(self._unchecked), 1):
            if self._digest(self._read(old, number)) != name[:DIGEST_BYTES]:
                self.needs[number] = _OTHER
            progress(done * store.chunk_bytes, total_bytes)
        self._unchecked = bytearray(len(self._unchecked))

    def unchecked_zeroes(self) -> Iterator[tuple[int, int]]:
        """Yield the chunks without digests that read as zeroes. Their trim needs no space."""
        for number in compress(count(), self._unchecked_zeroes):
            yield number * self._store.chunk_bytes, self._length_of(number)

    def rewrite_unchecked(self, old: Source, writer: Writer, progress: Progress) -> None:
        """Give every replica the equal data that has no digests, and wait for the replies.

        It comes from the volume, so it needs neither a download nor an intact store.
        """
        store = self._store
        total_bytes = self.unchecked_bytes
        for done, (number, name) in enumerate(self._names_of(self._unchecked), 1):
            offset = number * store.chunk_bytes
            length = self._length_of(number)
            data = self._read(old, number)
            if data is not None and self._digest(data) == name[:DIGEST_BYTES]:
                for start, end in self._data_in(offset, offset + length):
                    part = memoryview(data)[start - offset : end - offset]
                    writer.rewrite(start, len(part), part)
            else:  # a heal may have changed it since
                writer.send(offset, length, memoryview(store.chunk(name))[:length])
            progress(done * store.chunk_bytes, total_bytes)
        writer.drain()

    def _data_in(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the start and the end of each allocated extent within a range."""
        edges = self._edges
        index = bisect_right(edges, start) // 2 * 2
        while index < len(edges) and edges[index] < end:
            yield max(edges[index], start), min(edges[index + 1], end)
            index += 2

    def trusted_holes(self) -> Iterator[tuple[int, int]]:
        """Yield the holes that the comparison has taken for zeroes, and that no write may reach.

        Damage may have made such a hole, and another replica then still has the former data.
        """
        chunk_bytes = self._store.chunk_bytes
        pairs = zip(self._in_doubt, self.needs, strict=True)
        trusted = bytes(is_doubted and need != _OTHER for is_doubted, need in pairs)
        starts = chain([0], self._edges[1::2])
        ends = chain(self._edges[::2], [self._size_bytes])
        for start, end in zip(starts, ends, strict=True):
            last = self._store.count_chunks(end)
            while start < end and (first := trusted.find(1, start // chunk_bytes, last)) >= 0:
                start = max(start, first * chunk_bytes)
                stop = min(end, start + TRIM_BYTES_MAX)
                if (gap := trusted.find(0, first, self._store.count_chunks(stop))) >= 0:
                    stop = gap * chunk_bytes
                yield start, stop - start
                start = stop

    def carry_out(self, writer: Sink, progress: Progress = no_progress) -> None:
        """Fetch and write the chunks that differ, and wait for the replies."""
        store, total = self._store, len(self.needs) - self.needs.count(_EQUAL)

        def fetch(place: tuple[int, bytes]) -> tuple[int, bytes | None]:
            return place[0], None if place[1] == ZEROES else store.chunk(place[1])

        for done, (number, data) in enumerate(store.map(fetch, self._names_of(self.needs)), 1):
            offset = number * store.chunk_bytes
            length = min(store.chunk_bytes, self._size_bytes - offset)
            if data is None:
                writer.send(offset, length, None)
            elif self.needs[number] == _OTHER:
                writer.send(offset, length, memoryview(data)[:length])
            else:
                for start, end in filled(data[:length]):
                    part = memoryview(data)[start : min(end, length)]
                    writer.send(offset + start, len(part), part)
            progress(done * store.chunk_bytes, total * store.chunk_bytes)
        writer.drain()

    def _names_of(self, flags: bytearray) -> Iterator[tuple[int, bytes]]:
        """Yield the number of each flagged chunk, and its name in the backup."""
        store = self._store
        for number in range(store.count_pages(self._size_bytes)):
            first = number * store.page_names
            part = flags[first : first + store.page_names]
            if any(part):
                page = store.page(self._manifest.page(number))
                yield from ((first + at, page[at]) for at, flag in enumerate(part) if flag)


class Writer:
    """The NBD connection of a restore. Every method raises NoConnection and OSError."""

    def __init__(self, address: str, export: str, connect: Connect | None = None) -> None:
        self._server, _ = dial(address, export, HANDSHAKE_S, connect)
        self._server.settimeout(REPLY_S)
        self._requests = self._waiting_bytes = 0
        self.written_bytes = 0

    def send(self, offset: int, length: int, data: memoryview | None) -> None:
        """Write `data`, or zeroes without it."""
        self._request(offset, length, data)
        self.written_bytes += length

    def rewrite(self, offset: int, length: int, data: memoryview | None) -> None:
        """Like `send`, for what the primary has already. It does not count as written."""
        self._request(offset, length, data)

    def trim_holes(self, holes: Ranges) -> None:
        """Zero these holes of the primary on every replica. They do not count as written."""
        for offset, length in holes:
            self._request(offset, length, None)
        self.drain()  # later writes may lie in them

    def _request(self, offset: int, length: int, data: memoryview | None) -> None:
        while self._requests >= WINDOW_REQUESTS or self._waiting_bytes >= WINDOW_BYTES:
            self._receive()
        command, size_bytes = (NBD_CMD_TRIM, 0) if data is None else (NBD_CMD_WRITE, length)
        cookie = size_bytes.to_bytes(8)
        self._server.sendall(REQUEST.pack(NBD_REQUEST_MAGIC, 0, command, cookie, offset, length))
        if data is not None:
            self._server.sendall(data)
        self._requests += 1
        self._waiting_bytes += size_bytes

    def drain(self) -> None:
        while self._requests:
            self._receive()

    def _receive(self) -> None:
        reply = exactly(self._server, SIMPLE_REPLY.size, time.monotonic() + REPLY_S)
        magic, error, cookie = SIMPLE_REPLY.unpack(reply)
        if magic != NBD_SIMPLE_REPLY_MAGIC or error:
            raise NoConnection(f"a write has failed with the NBD error {error}")
        self._requests -= 1
        self._waiting_bytes -= int.from_bytes(cookie)

    def close(self) -> None:
        self._server.close()
