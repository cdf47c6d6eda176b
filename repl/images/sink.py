"""The NBD server into which `qemu-img` writes an image, and which passes the data to a restore.

`qemu-img` cannot be the restore's client itself: when it disconnected, the restore would be undone.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from typing import Final

from nbdserver.protocol import (
    NBD_CMD_DISC,
    NBD_CMD_WRITE,
    NBD_EINVAL,
    NBD_SIMPLE_REPLY_MAGIC,
    REQUEST,
    SIMPLE_REPLY,
)

#: The whole handshake in NBD's old style: two magic numbers, the size and the flags.
_GREETING: Final = struct.Struct(">8sQQI124x")
_OLD_STYLE_MAGIC: Final = 0x00420281861253
#: Only NBD_FLAG_HAS_FLAGS. The client then sends no flush, trim or zeroing.
_FLAGS: Final = 1


class Sink:
    """One connection that only takes writes. `write` gets each one's offset, length and data."""

    def __init__(self, size_bytes: int, write: Callable[[int, int, memoryview], None]) -> None:
        self._write = write
        self.sock, self.client_end = socket.socketpair()
        self.sock.sendall(_GREETING.pack(b"NBDMAGIC", _OLD_STYLE_MAGIC, size_bytes, _FLAGS))

    def serve(self) -> bool:
        """Answer one request. Return False once the client has left."""
        if (header := self._receive(REQUEST.size)) is None:
            return False
        _magic, _flags, command, cookie, offset, length = REQUEST.unpack(header)
        if command == NBD_CMD_DISC:
            return False
        error = NBD_EINVAL
        if command == NBD_CMD_WRITE:
            if (data := self._receive(length)) is None:
                return False
            self._write(offset, length, data)
            error = 0
        try:
            self.sock.sendall(SIMPLE_REPLY.pack(NBD_SIMPLE_REPLY_MAGIC, error, cookie))
        except ConnectionError:
            return False
        return True

    def _receive(self, length: int) -> memoryview | None:
        data = memoryview(bytearray(length))
        rest = data
        while rest:
            try:
                count = self.sock.recv_into(rest)
            except ConnectionError:
                return None
            if not count:
                return None
            rest = rest[count:]
        return data

    def close(self) -> None:
        self.sock.close()
        self.client_end.close()
