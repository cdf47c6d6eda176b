"""The NBD export `VOLUME@+ID`, through which a restore writes. It has one client, once."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from nbdserver.connection import Connection
from nbdserver.protocol import NBD_CMD_TRIM, NBD_CMD_WRITE, NBD_EINVAL
from nbdserver.requests import Request
from repl.core.model.outbox import WriteKind
from repl.node.worker.datapath.loop import DataPath

#: No snapshot's name begins with this.
PREFIX: Final = "+"
_KINDS: Final = {NBD_CMD_WRITE: WriteKind.WRITE, NBD_CMD_TRIM: WriteKind.TRIM}


def name_of(restore_id: int) -> str:
    return f"{PREFIX}{restore_id:016x}"


def is_expected(engine: DataPath, name: str) -> bool:
    """Return whether a restore waits for the client of this export."""
    snapshots = engine.volume.snapshots
    return name == name_of(snapshots.restore_id) and snapshots.expects_writer


class RestoreExport:
    """The writer's backend. The restore is undone if the writer leaves before its end."""

    def __init__(self, engine: DataPath) -> None:
        self._engine = engine
        self._snapshots = engine.volume.snapshots
        self._restore_id = self._snapshots.restore_id

    def start(self, connection: Connection) -> None:
        self._snapshots.on_writer_connected()
        connection.start()

    def submit(self, connection: Connection, requests: Sequence[Request]) -> None:
        if self._engine.closed:
            connection.abandon("the volume is being closed")
        self._engine.run_turn(partial(self._feed, connection, requests))

    def _feed(self, connection: Connection, requests: Sequence[Request]) -> None:
        for each in requests:
            if (kind := _KINDS.get(each.command)) is not None:
                self._snapshots.write_restored(
                    self._restore_id, each, kind, each.offset, each.length
                )
            else:
                connection.reply(each, NBD_EINVAL, text="a restore only writes and trims")
                connection.send_replies()

    def disconnected(self, _connection: Connection) -> None:
        self._engine.run_turn(partial(self._snapshots.on_writer_left, self._restore_id))
