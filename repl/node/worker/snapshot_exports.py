"""The read-only NBD exports `VOLUME@SNAPSHOT` of one volume.

Their clients are not the volume's: they need no primary, and stand in the way of no demotion. What
they read from the backing is compared with its stored digests.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby, islice
from typing import Any, Final

from nbdserver.connection import Connection
from nbdserver.disk.queue import DiskQueue
from nbdserver.files.allocation import EXTENTS_MAX, HOLE
from nbdserver.protocol import NBD_CMD_FLAG_REQ_ONE, NBD_CMD_READ, NBD_EIO
from nbdserver.requests import Extents, Request, StatusRequest
from nbdserver.wire.contexts import BASE_ALLOCATION
from repl.api.snapshots import export_description
from repl.core.model.bitmap import Bitmap
from repl.core.model.budget import Budget
from repl.core.model.condemned import spans_within
from repl.core.model.coverage import EXTENT_BYTES, EXTENT_SHIFT, Cover, Coverage, spans_in, spans_of
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.snapshot_index import BACKUP, Snapshot, SnapshotIndex
from repl.core.replication.zeroings import joined
from repl.disk.replica.snapshots import reading
from repl.disk.replica.snapshots.area import Area
from repl.disk.replica.snapshots.checking import Checker, Contradicted, Patch
from repl.node.clock import volume_now_s
from repl.node.contexts import DIRTY_BITMAP_PREFIX, NO_DIGEST
from repl.node.worker.datapath.loop import DataPath

STATE_DIRTY: Final = 1
#: A reply to a read tells of zeroes in units of this size.
_HOLE_BYTES: Final = 64 << 10
#: One reply to a block status checks the holes of at most so many extents that have a table.
HOLE_CHECKS_MAX: Final = 64


def older_bookmarks(index: SnapshotIndex, snapshot: Snapshot) -> dict[str, Snapshot]:
    """Return, by name, the snapshots since which changes are known. They may have been deleted."""
    marks = sorted((each.snapshot for each in index.bookmarks), key=lambda each: each.rank)
    return {each.name: each for each in marks if each.name and each.rank < snapshot.rank}


class SnapshotExports:
    """The clients of all snapshots that one data path holds."""

    def __init__(self, engine: DataPath) -> None:
        self.engine = engine
        self.clients: dict[Connection, SnapshotExport] = {}
        #: The snapshots that the worker itself reads, once for each reader.
        self._read_ids: list[int] = []
        self._is_closed = False

    def open(self, name: str) -> SnapshotExport | None:
        """Return the backend for one client, or None if this node does not hold the snapshot."""
        snapshots, area = self.engine.volume.snapshots, self.engine.snapshot_jobs.area
        snapshot = snapshots.find(name)
        if snapshot is None or area is None or area.view.index.find(snapshot.id) is None:
            return None
        return SnapshotExport(self, area, snapshot)

    def add(self, connection: Connection, export: SnapshotExport) -> None:
        self.clients[connection] = export
        self.report()
        connection.start()

    @contextlib.contextmanager
    def reading(self, snapshot_id: int) -> Iterator[None]:
        """Keep a snapshot from being deleted meanwhile, as a client does."""
        self._read_ids.append(snapshot_id)
        try:
            if not self._is_closed:
                self.report()
            yield
        finally:
            self._read_ids.remove(snapshot_id)
            if not self._is_closed:
                self.report()

    def report(self) -> None:
        """Tell the core which snapshots are in use, in a turn, so that the peer hears of it too."""
        ids = [each.snapshot.id for each in self.clients.values()] + self._read_ids
        self.engine.run_turn(partial(self.engine.volume.snapshots.set_in_use, ids))

    def close(self) -> None:
        self._is_closed = True
        for connection in list(self.clients):
            connection.abandon("the volume is being closed")


class SnapshotExport:
    """One client's backend. It reads in threads."""

    def __init__(self, exports: SnapshotExports, area: Area, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self._exports = exports
        self._area = area
        self._older = older_bookmarks(area.view.index, snapshot)
        self._changes: dict[str, Bitmap | None] = {}
        #: Whether the copy was suspect when the client connected. The handshake has told it so.
        self._takes_suspect = self._is_suspect

    @property
    def _is_suspect(self) -> bool:
        return self._exports.engine.volume.snapshots.is_suspect(self.snapshot.id)

    @property
    def description(self) -> str:
        """The description that the client's handshake must have shown."""
        return export_description(f"{self.snapshot.id:016x}", is_suspect=self._takes_suspect)

    def submit(self, connection: Connection, requests: Sequence[Request]) -> None:
        threads = self._exports.engine.snapshot_jobs.read_threads
        for request in requests:
            if isinstance(request, StatusRequest):
                done = partial(self._on_statuses, connection, request)
                bare = self._without_digests(request)
                threads.run(self._statuses, request, bare, done=done)
            elif request.command == NBD_CMD_READ:
                self._read(connection, request, None)
            else:
                connection.reply(request)  # FLUSH and CACHE have nothing to do
        connection.send_replies()

    def disconnected(self, connection: Connection) -> None:
        self._exports.clients.pop(connection, None)
        self._exports.report()

    def _read(self, connection: Connection, request: Request, patches: list[Patch] | None) -> None:
        """Begin a read. `patches` is None unless it has met damage of the backing before."""
        engine, offset, length = self._exports.engine, request.offset, request.length
        start, end = (
            offset - offset % BLOCK_BYTES,
            offset + length + -(offset + length) % BLOCK_BYTES,
        )
        covers = engine.volume.coverage.covers_of_unsaved(start, end - start)
        checker = Checker(engine.verify_host.expected, covers, patches or ())
        damaged: list[tuple[int, str]] = []

        def read() -> bytearray:
            try:
                return reading.read_around(self._area, self.snapshot.id, offset, length, checker)
            except OSError as error:
                if reading.is_damage(error) or (isinstance(error, Contradicted) and error.damage):
                    damaged.extend(reading.damaged_in(self._area, offset, length))
                raise

        def done(result: bytearray | None, error: Exception | None) -> None:
            for each in damaged:
                engine.run_turn(partial(engine.volume.snapshots.on_damage, *each))
            if isinstance(error, Contradicted) and patches is None:
                again, snapshots = partial(self._read, connection, request), engine.volume.snapshots
                supply = partial(snapshots.supply, is_unreadable=error.is_unreadable)
                if error.damage:
                    engine.run_turn(partial(snapshots.on_damage, self.snapshot.id, error.damage))
                engine.run_turn(partial(supply, self.snapshot.id, error.spans, again))
            else:
                self._reply(connection, request, result, error)

        then = done
        if self.snapshot.kind == BACKUP:
            then = making_way(engine.disk, engine.volume.budget, done)
        engine.snapshot_jobs.read_threads.run(read, done=then)

    def _on_statuses(
        self, connection: Connection, request: StatusRequest, result: Any, error: Exception | None
    ) -> None:
        """Check the holes before the reply. A hole may be damage, and a backup would skip it."""
        engine, done = self._exports.engine, partial(self._reply, connection, request)
        context = next((k for k, name in request.contexts.items() if name == BASE_ALLOCATION), None)
        if error is not None or context is None:
            done(result, error)
            return
        extents, covers = holes_to_check(engine.volume.coverage, request.offset, result[context])
        if not covers:
            done(result | {context: extents}, None)
            return

        def check() -> dict[int, Extents]:
            expected = engine.verify_host.expected
            bad = [span for each in covers for span in expected(each).damaged(bytes(each.length))]
            checked = as_data(request.offset, extents, bad)
            is_one = request.flags & NBD_CMD_FLAG_REQ_ONE
            return {**result, context: checked[: 1 if is_one else EXTENTS_MAX]}

        engine.snapshot_jobs.read_threads.run(check, done=done)

    def _reply(
        self, connection: Connection, request: Request, result: Any, error: Exception | None
    ) -> None:
        if error is None and self._is_suspect and not self._takes_suspect:
            connection.reply(request, NBD_EIO, text="the replica has failed or is being replaced")
        elif isinstance(error, OSError):
            text = str(error.strerror or error)
            connection.reply(request, NBD_EIO, text=text)
            if reading.is_damage(error):
                engine = self._exports.engine
                engine.run_turn(partial(engine.volume.snapshots.on_damage, self.snapshot.id, text))
        elif error is not None:
            raise error
        elif isinstance(request, StatusRequest):
            connection.reply_status(request, result)
        elif connection.tells_holes and len(result) >= _HOLE_BYTES:
            connection.reply_sparse(request, _parts(result))
        else:
            connection.reply(request, 0, result)
        connection.send_replies()

    def _without_digests(self, request: StatusRequest) -> list[tuple[int, int]] | Cover:
        """Return the extents of `NO_DIGEST`, or the cover whose tables must tell them.

        No other thread may look at the coverage.
        """
        coverage = self._exports.engine.volume.coverage
        offset, end = request.offset, request.offset + request.length
        if NO_DIGEST not in request.contexts.values() or not coverage.is_on:
            return [(request.length, STATE_DIRTY)]
        if (tabled := coverage.tabled.next_run(offset >> EXTENT_SHIFT, 1)) is not None:
            if tabled[0] == offset >> EXTENT_SHIFT:
                start = offset - offset % BLOCK_BYTES
                return coverage.cover(start, min(end - start, HOLE_CHECKS_MAX * EXTENT_BYTES))
            end = min(end, tabled[0] << EXTENT_SHIFT)
        extents = islice(coverage.uncovered.extents(offset, end - offset), EXTENTS_MAX)
        return [(size, STATE_DIRTY if is_uncovered else 0) for size, is_uncovered in extents]

    def _without_valid_table(self, offset: int, cover: Cover) -> list[tuple[int, int]]:
        """Return the extents of `NO_DIGEST` from `offset` on. A damaged table checks no read."""
        valid = self._exports.engine.verify_host.expected(cover).valid
        parts = [(span, 0) for span in spans_of(cover.offset, cover.length, valid)]
        parts += [(span, STATE_DIRTY) for span in spans_of(cover.offset, cover.length, ~valid)]
        return [(sum(span) - max(span[0], offset), flags) for span, flags in sorted(parts)]

    def _statuses(
        self, request: StatusRequest, bare: list[tuple[int, int]] | Cover
    ) -> dict[int, Extents]:
        count_max = 1 if request.flags & NBD_CMD_FLAG_REQ_ONE else EXTENTS_MAX
        offset, length = request.offset, request.length
        statuses: dict[int, Extents] = {}
        for context, name in request.contexts.items():
            if name == BASE_ALLOCATION:
                parts = reading.holes(self._area, self.snapshot.id, offset, length)
                found = [(size, HOLE if is_hole else 0) for size, is_hole in parts]
            elif name == NO_DIGEST:
                found = self._without_valid_table(offset, bare) if isinstance(bare, Cover) else bare
            else:
                found = self._dirty(name.removeprefix(DIRTY_BITMAP_PREFIX), offset, length)
            statuses[context] = found[:count_max]
        return statuses

    def _dirty(self, name: str, offset: int, length: int) -> list[tuple[int, int]]:
        """Return extents from `offset` on. What is not known to be unchanged is dirty."""
        older = self._older.get(name)
        if older is not None and name not in self._changes:
            self._changes[name] = reading.changes(self._area, older.id, self.snapshot.id)
        if older is None or (changes := self._changes[name]) is None:
            return [(length, STATE_DIRTY)]
        known = min(offset + length, older.size_bytes, changes.size_bytes) - offset
        if known <= 0:
            return [(length, STATE_DIRTY)]
        extents = islice(changes.extents(offset, known), EXTENTS_MAX)
        return [(size, STATE_DIRTY if is_changed else 0) for size, is_changed in extents]


def holes_to_check(
    coverage: Coverage, offset: int, extents: Extents
) -> tuple[list[tuple[int, int]], list[Cover]]:
    """Return as many of the extents as one reply can check, and the covers of their holes."""
    kept: list[tuple[int, int]] = []
    covers: list[Cover] = []
    left_bytes = HOLE_CHECKS_MAX * EXTENT_BYTES
    for length, flags in extents:
        for start, size in _doubtful(coverage, offset, length) if flags else ():
            first = start - start % BLOCK_BYTES
            end = min(start + size + -(start + size) % BLOCK_BYTES, first + left_bytes)
            covers += coverage.covers_of_unsaved(first, end - first)
            left_bytes -= end - first + -(end - first) % EXTENT_BYTES
            if left_bytes <= 0:
                return [*kept, (min(end - offset, length), flags)], covers
        kept.append((length, flags))
        offset += length
    return kept, covers


def _doubtful(coverage: Coverage, offset: int, length: int) -> list[Span]:
    """Return the parts of a hole that may be damage."""
    tabled = spans_in(coverage.tabled, offset, length, True)
    condemned = spans_within(coverage.condemned.recorded, offset, length)
    return joined(tabled + condemned)


def as_data(offset: int, extents: Extents, spans: list[Span]) -> list[tuple[int, int]]:
    """Return the extents from `offset` on, up to the first of the spans, which counts as data."""
    found: list[tuple[int, int]] = []
    for length, flags in extents:
        if spans and spans[0][0] < offset + length:
            before = max(0, spans[0][0] - offset)
            inside = min(sum(spans[0]) - offset, length) - before
            return [*found, *([(before, flags)] if before else []), (inside, 0)]
        found.append((length, flags))
        offset += length
    return found


def making_way(disk: DiskQueue, budget: Budget, done: Callable[..., None]) -> Callable[..., None]:
    """Return `done` for a read that begins now, with a rest before it if the node has clients."""
    loop, ended = asyncio.get_running_loop(), disk.ended
    begun_s = volume_now_s()

    def rest(result: Any, error: Exception | None) -> None:
        now_s = volume_now_s()
        budget.on_work(now_s)
        if error is None and (disk.is_busy or disk.ended != ended or budget.has_clients(now_s)):
            loop.call_later(budget.rest_after(now_s, now_s - begun_s), done, result, None)
        else:
            done(result, error)

    return rest


def _parts(data: bytearray) -> list[memoryview | int]:
    """Split a read's result into data and the lengths of zeroes."""
    view, zeroes = memoryview(data), bytes(_HOLE_BYTES)
    parts: list[memoryview | int] = []
    starts = range(0, len(data), _HOLE_BYTES)
    for is_zeroes, group in groupby(starts, key=lambda at: data.startswith(zeroes, at)):
        run = list(group)
        part = view[run[0] : run[-1] + _HOLE_BYTES]
        parts.append(len(part) if is_zeroes else part)
    return parts
