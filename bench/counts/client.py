"""The client of the counted pair. It never waits, so that it can run between any two turns."""

from __future__ import annotations

import itertools
import socket
from collections import deque

from bench.counts.rows import Row
from nbdserver.protocol import NBD_CMD_READ, NBD_CMD_WRITE, NBD_REQUEST_MAGIC, REQUEST

BLOCK_BYTES = 4096
BLOCKS = 256
STRIDE_BYTES = 17 * BLOCK_BYTES
REPLY_BYTES = 16


class Client:
    """An NBD client that sends a batch of requests when the one before it is answered."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._offsets = itertools.cycle(range(0, BLOCKS * STRIDE_BYTES, STRIDE_BYTES))
        #: The command and the number of requests of each batch that is not sent yet.
        self._batches: deque[tuple[int, int]] = deque()
        self._awaited_bytes = 0

    @property
    def is_done(self) -> bool:
        return not self._batches and not self._awaited_bytes

    def plan(self, row: Row, requests: int) -> None:
        """Add so many requests of a row to those that `step` sends."""
        for _ in range(requests // row.depth):
            self._batches.extend((command, row.depth) for command in row.commands)

    def step(self) -> bool:
        """Receive replies, or send the next batch. Return False if neither is possible."""
        if self._awaited_bytes:
            return self._receive()
        if self._batches:
            self._send(*self._batches.popleft())
            return True
        return False

    def _send(self, command: int, count: int) -> None:
        length = BLOCK_BYTES if command in (NBD_CMD_READ, NBD_CMD_WRITE) else 0
        payload = b"x" * length if command == NBD_CMD_WRITE else b""
        pieces = []
        for _ in range(count):
            offset = next(self._offsets) if length else 0
            pieces.append(REQUEST.pack(NBD_REQUEST_MAGIC, 0, command, bytes(8), offset, length))
            pieces.append(payload)
        self._socket.sendall(b"".join(pieces))
        self._awaited_bytes = count * (REPLY_BYTES + length - len(payload))

    def _receive(self) -> bool:
        try:
            reply = self._socket.recv(self._awaited_bytes, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        assert reply, "the primary has closed the connection"
        self._awaited_bytes -= len(reply)
        return True
