"""Translating NBD requests into calls of the core."""

from __future__ import annotations

from collections.abc import Sequence

from nbdserver.protocol import (
    NBD_CMD_FLAG_FAST_ZERO,
    NBD_CMD_FLAG_FUA,
    NBD_CMD_FLAG_NO_HOLE,
    NBD_CMD_FLUSH,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
    NBD_ENOTSUP,
)
from nbdserver.requests import Request
from repl.core.model.outbox import WriteKind
from repl.core.volume import Volume
from repl.disk.replica.backing import Backing
from repl.node.worker.datapath.client_reads import ClientReader
from repl.node.worker.datapath.resync_reads import ResyncReader


class RequestFeeder:
    """The last step of a client's request before the core, after `Limiter` and `Pacer`."""

    def __init__(
        self, volume: Volume, backing: Backing, reader: ClientReader, resync_reader: ResyncReader
    ) -> None:
        self._volume = volume
        self._backing = backing
        self._reader = reader
        self._resync_reader = resync_reader

    def feed(self, requests: Sequence[Request]) -> None:
        """Give requests to the core. Call it within a turn."""
        volume = self._volume
        plain = WriteKind.WRITE
        for request in requests:
            command = request.command
            if command == NBD_CMD_WRITE:
                fua = request.flags & NBD_CMD_FLAG_FUA != 0
                volume.client_write(request, plain, request.offset, request.length, fua)
            elif command == NBD_CMD_FLUSH:
                volume.client_flush(request)
            elif command == NBD_CMD_WRITE_ZEROES or (
                command == NBD_CMD_TRIM and self._backing.takes_space_back()
            ):
                self._feed_zeroing(request)
            else:
                volume.client_read(request)

    def _feed_zeroing(self, request: Request) -> None:
        flags = request.flags
        may_punch = request.command == NBD_CMD_TRIM or not flags & NBD_CMD_FLAG_NO_HOLE
        must_be_fast = bool(flags & NBD_CMD_FLAG_FAST_ZERO)
        is_too_slow = must_be_fast and not (may_punch and self._backing.zeroes_fast())
        if self._volume.serving and is_too_slow:
            connection = request.connection
            assert connection is not None
            connection.reply(request, NBD_ENOTSUP, text="not known to be quicker than writing")
            connection.send_replies()
            return
        self.forget_holes()
        kind = WriteKind.TRIM if may_punch else WriteKind.ZERO
        fua = bool(flags & NBD_CMD_FLAG_FUA)
        self._volume.client_write(request, kind, request.offset, request.length, fua)

    def forget_holes(self) -> None:
        """Drop what the readers know of the backing's holes, because a zeroing begins."""
        self._reader.forget_holes()
        self._resync_reader.forget_holes()
