"""A read-only NBD export as an `Image`, through restarts of its server.

An export's name may pass to other bytes while no client is connected. So the export is recognised
by its description, and every read fails once the name leads to another one.
"""

from __future__ import annotations

import contextlib
import errno
import select
import socket
import time
from collections.abc import Iterator
from typing import Final

from nbdserver.protocol import (
    NBD_CMD_DISC,
    NBD_CMD_READ,
    NBD_REQUEST_MAGIC,
    NBD_SIMPLE_REPLY_MAGIC,
    REQUEST,
    SIMPLE_REPLY,
)
from repl.attach.client.connect import Connect, NoConnection, exactly, negotiated
from repl.attach.client.extents import data_extents
from repl.attach.client.handshake import ask_for_description
from repl.system.images import Image, Piece

#: How long reads wait for a server that is away or silent. Then they fail until it is back.
AWAY_S: Final = 60.0
HANDSHAKE_S: Final = 10.0
RETRY_PAUSE_S: Final = 0.2
PIECE_BYTES: Final = 1 << 20
_COOKIE: Final = bytes(8)


class Unreadable(OSError):
    """A read of the export has failed at `offset`."""

    def __init__(self, name: str, offset: int) -> None:
        super().__init__(errno.EIO, f"{name} cannot be read")
        self.offset = offset


class ExportImage(Image):
    """The export `name` with one of these descriptions.

    The constructor connects, or raises NoConnection. `connect` takes the place of `address`.
    """

    def __init__(
        self, address: str, name: str, *descriptions: str, connect: Connect | None = None
    ) -> None:
        self._dial = connect
        self._address = address
        self._name = name
        self._descriptions = descriptions
        self._server: socket.socket | None = None
        self._is_replaced = False
        #: When reads stop waiting for the server; None if no read has missed it.
        self._ends_s: float | None = None
        self.size_bytes = 0
        self._connect()

    def read(self, offset: int, length: int) -> bytes:
        """Return exactly these bytes. Raises Unreadable."""
        if self._ends_s is None:
            self._ends_s = time.monotonic() + AWAY_S
        while not self._is_replaced and time.monotonic() < self._ends_s:
            try:
                data = _read(self._server or self._connect(), offset, length, self._ends_s)
            except (NoConnection, OSError):
                self._disconnect()
                time.sleep(RETRY_PAUSE_S)
                continue
            self._ends_s = None
            if data is not None:
                return data
            break
        raise Unreadable(self._name, offset)

    def pieces(self) -> Iterator[Piece]:
        """Yield all that the server does not report as zeroes. Raises Unreadable."""
        for start, length in data_extents(self._address, self._name, self.size_bytes, self._dial):
            for offset in range(start, start + length, PIECE_BYTES):
                yield offset, self.read(offset, min(PIECE_BYTES, start + length - offset))

    def count_data_bytes(self) -> int:
        """Return how much `pieces` yields."""
        extents = data_extents(self._address, self._name, self.size_bytes, self._dial)
        return sum(length for _start, length in extents)

    def on_tick(self) -> None:
        """Replace a lost connection, because only a connection keeps a snapshot from deletion."""
        if self._server is not None and select.select([self._server], [], [], 0)[0]:
            self._disconnect()
        if self._server is None and not self._is_replaced:
            with contextlib.suppress(NoConnection):
                self._connect()
                self._ends_s = None

    def close(self) -> None:
        """Tell the server that this client leaves."""
        if self._server is not None:
            with contextlib.suppress(OSError):
                self._server.send(REQUEST.pack(NBD_REQUEST_MAGIC, 0, NBD_CMD_DISC, _COOKIE, 0, 0))
        self._disconnect()

    def _connect(self) -> socket.socket:
        steps = ask_for_description(self._name)
        server, (offer, description) = negotiated(self._address, steps, HANDSHAKE_S, self._dial)
        self._server = server
        if description not in self._descriptions:
            self._is_replaced = True
            self.close()
            raise NoConnection(f"{self._name} was deleted, and another one has its name")
        self.size_bytes = offer.size_bytes
        return server

    def _disconnect(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None


def _read(server: socket.socket, offset: int, length: int, ends_s: float) -> bytes | None:
    """Return the bytes, or None if the server reports an error. Raises NoConnection, OSError."""
    server.sendall(REQUEST.pack(NBD_REQUEST_MAGIC, 0, NBD_CMD_READ, _COOKIE, offset, length))
    magic, error, _ = SIMPLE_REPLY.unpack(exactly(server, SIMPLE_REPLY.size, ends_s))
    if magic != NBD_SIMPLE_REPLY_MAGIC:
        raise NoConnection("the NBD server breaks the protocol")
    return None if error else exactly(server, length, ends_s)
