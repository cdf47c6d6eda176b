"""The read-only NBD exports `VOLUME@SNAPSHOT` of one volume.

Their clients are not the volume's: they need no primary, and stand in the way of no demotion.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby, islice
from typing import Any, Final

from nbdserver.connection import Connection
from nbdserver.disk.queue import DiskQueue
from nbdserver.files.allocation import EXTENTS_MAX, HOLE
from nbdserver.protocol import NBD_CMD_FLAG_REQ_ONE, NBD_CMD_READ, NBD_EIO
from nbdserver.requests import Extents, Request, StatusRequest
from nbdserver.wire.contexts import BASE_ALLOCATION
from repl.core.model.bitmap import Bitmap
from repl.core.model.catalogue import BACKUP, Catalogue, Snapshot
from repl.node.clock import volume_now_s
from repl.node.contexts import DIRTY_BITMAP_PREFIX
from repl.node.worker.datapath.loop import DataPath
from repl.store.snapshots import reading
from repl.store.snapshots.area import Area

STATE_DIRTY: Final = 1
#: A reply to a read tells of zeroes in units of this size.
_HOLE_BYTES: Final = 64 << 10
#: A backup makes way for clients. If the volume has used its disk during a read of a backup's
#: snapshot, the reply waits this many times as long as the read took, but at most `REST_S_MAX`.
REST_FACTOR: Final = 15
REST_S_MAX: Final = 0.05


def older_bookmarks(catalogue: Catalogue, snapshot: Snapshot) -> dict[str, Snapshot]:
    """Return, by name, the snapshots since which changes are known. They may have been deleted."""
    marks = sorted((each.snapshot for each in catalogue.bookmarks), key=lambda each: each.rank)
    return {each.name: each for each in marks if each.name and each.rank < snapshot.rank}


class SnapshotExports:
    """The clients of all snapshots that one data path holds."""

    def __init__(self, engine: DataPath) -> None:
        self.engine = engine
        self.clients: dict[Connection, SnapshotExport] = {}

    def open(self, name: str) -> SnapshotExport | None:
        """Return the backend for one client, or None if this node does not hold the snapshot."""
        snapshots, area = self.engine.volume.snapshots, self.engine.snapshot_jobs.area
        snapshot = snapshots.exchange.find(name)
        if snapshot is None or area is None or area.view.catalogue.find(snapshot.id) is None:
            return None
        return SnapshotExport(self, area, snapshot)

    def add(self, connection: Connection, export: SnapshotExport) -> None:
        self.clients[connection] = export
        self.report()
        connection.start()

    def report(self) -> None:
        """Tell the core which snapshots are in use, in a turn, so that the peer hears of it too."""
        ids = [each.snapshot.id for each in self.clients.values()]
        self.engine.run_turn(partial(self.engine.volume.snapshots.set_in_use, ids))

    def close(self) -> None:
        for connection in list(self.clients):
            connection.abandon("the volume is being closed")


class SnapshotExport:
    """One client's backend. It reads in threads."""

    def __init__(self, exports: SnapshotExports, area: Area, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self._exports = exports
        self._area = area
        self._older = older_bookmarks(area.view.catalogue, snapshot)
        self._changes: dict[str, Bitmap | None] = {}

    def submit(self, connection: Connection, requests: Sequence[Request]) -> None:
        threads = self._exports.engine.snapshot_jobs.read_threads
        for request in requests:
            done = partial(self._reply, connection, request)
            if isinstance(request, StatusRequest):
                threads.run(self._statuses, request, done=done)
            elif request.command == NBD_CMD_READ:
                place = self.snapshot.id, request.offset, request.length
                is_backup = self.snapshot.kind == BACKUP
                then = making_way(self._exports.engine.disk, done) if is_backup else done
                threads.run(reading.read, self._area, *place, done=then)
            else:
                connection.reply(request)  # FLUSH and CACHE have nothing to do
        connection.send_replies()

    def disconnected(self, connection: Connection) -> None:
        self._exports.clients.pop(connection, None)
        self._exports.report()

    def _reply(
        self, connection: Connection, request: Request, result: Any, error: Exception | None
    ) -> None:
        if isinstance(error, OSError):
            text = str(error.strerror or error)
            connection.reply(request, NBD_EIO, text=text)
            if not isinstance(error, reading.Gone):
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

    def _statuses(self, request: StatusRequest) -> dict[int, Extents]:
        count_max = 1 if request.flags & NBD_CMD_FLAG_REQ_ONE else EXTENTS_MAX
        offset, length = request.offset, request.length
        statuses: dict[int, Extents] = {}
        for context, name in request.contexts.items():
            if name == BASE_ALLOCATION:
                parts = reading.holes(self._area, self.snapshot.id, offset, length)
                found = [(size, HOLE if is_hole else 0) for size, is_hole in parts]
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


def making_way(disk: DiskQueue, done: Callable[..., None]) -> Callable[..., None]:
    """Return `done` for a read that begins now, with a rest before it if the disk is in use."""
    loop, ended = asyncio.get_running_loop(), disk.ended
    begun_s = volume_now_s()

    def rest(result: Any, error: Exception | None) -> None:
        if error is None and (disk.pending or disk.ended != ended):
            rest_s = min(REST_FACTOR * (volume_now_s() - begun_s), REST_S_MAX)
            loop.call_later(rest_s, done, result, None)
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
