"""A connection that carries one call between two supervisors: a request, and then its reply.

Each is a JSON object behind its length. docs/internals/peer-protocol.md gives the fields.
"""

from __future__ import annotations

import asyncio
import json
import socket
import struct
from collections.abc import Callable
from typing import Any, Final

from repl.system.tls.stream import TlsSocket

_LENGTH: Final = struct.Struct(">I")
#: A machine that acknowledges nothing for this long is taken for dead, however long the call takes.
DEAD_AFTER_S: Final = 6


class CallConnection:
    """Owns a connected, non-blocking socket until `close`. The caller enforces the timeouts."""

    def __init__(self, sock: socket.socket | TlsSocket) -> None:
        self._sock = sock
        self._loop = asyncio.get_running_loop()
        self.raw = sock.raw if isinstance(sock, TlsSocket) else sock
        self.raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (
            (socket.TCP_NODELAY, 1),
            (socket.TCP_KEEPIDLE, 1),
            (socket.TCP_KEEPINTVL, 1),
            (socket.TCP_USER_TIMEOUT, DEAD_AFTER_S * 1000),
        ):
            self.raw.setsockopt(socket.IPPROTO_TCP, option, value)

    def reset_on_close(self) -> None:
        """Have the kernel reset the connection at its end, also if this process dies.

        The other side then sees a hang-up, as on a Unix socket, and no request is delivered late.
        """
        self.raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def close(self) -> None:
        self._sock.close()

    async def send(self, message: object) -> None:
        """Send one message. Raises OSError."""
        body = json.dumps(message).encode()
        await self.send_bytes(_LENGTH.pack(len(body)) + body)

    async def send_bytes(self, data: bytes) -> None:
        sock, rest = self._sock, memoryview(data)
        while rest or (isinstance(sock, TlsSocket) and sock.backlog):
            try:
                rest = rest[sock.sendmsg([rest] if rest else []) :]
            except BlockingIOError:
                await self._ready(self._loop.add_writer, self._loop.remove_writer)

    async def receive(self, bytes_max: int) -> dict[str, Any]:
        """Return the next message. Raises OSError, or ValueError if it is malformed or too long."""
        (size_bytes,) = _LENGTH.unpack(await self._exactly(_LENGTH.size))
        if size_bytes > bytes_max:
            raise ValueError(f"the message is longer than {bytes_max} bytes")
        try:
            message = json.loads(await self._exactly(size_bytes))
        except RecursionError:
            raise ValueError("the message is nested too deep") from None
        if not isinstance(message, dict):
            raise ValueError("the message is not a JSON object")
        return message

    async def _exactly(self, size_bytes: int) -> bytearray:
        data, count = bytearray(size_bytes), 0
        while count < size_bytes:
            try:
                part = self._sock.recv_into(memoryview(data)[count:])
            except BlockingIOError:
                await self._ready(self._loop.add_reader, self._loop.remove_reader)
                continue
            if not part:
                raise ConnectionError("it closed the connection")
            count += part
        return data

    async def _ready(self, watch: Callable[..., object], unwatch: Callable[[int], object]) -> None:
        ready, fd = asyncio.Event(), self.raw.fileno()
        watch(fd, ready.set)
        try:
            await ready.wait()
        finally:
            unwatch(fd)
