"""Ask the NBD server, on a separate connection, which parts of an export may hold data.

Neither a loop device nor the kernel's nbd driver reports holes. The server does, with
`base:allocation`, so a new volume of a terabyte can be found blank without reading it. A range
whose status is unknown counts as data, which is always safe.

Spec: proto.md, "Metadata querying", "NBD_CMD_BLOCK_STATUS", "Structured reply message".
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Generator
from typing import Final

from nbdserver.protocol import (
    NBD_CMD_BLOCK_STATUS,
    NBD_CMD_DISC,
    NBD_REPLY_FLAG_DONE,
    NBD_REPLY_TYPE_BLOCK_STATUS,
    NBD_REPLY_TYPE_NONE,
    NBD_REQUEST_MAGIC,
    NBD_STATE_ZERO,
    NBD_STRUCTURED_REPLY_MAGIC,
    REQUEST,
    STATUS_DESCRIPTOR,
    STRUCTURED_CHUNK,
    U32,
)
from nbdserver.wire.contexts import BASE_ALLOCATION
from repl.attach.client.connect import Connect, NoConnection, exactly, negotiated
from repl.attach.client.handshake import ask_for_context

#: If the server is silent for longer, the rest of the export counts as data.
ANSWER_TIMEOUT_S: Final = 20.0
#: The largest range of one query. It fits the 32-bit length and is a multiple of any block size.
ASKED_BYTES_MAX: Final = 2 << 30
CHUNK_BYTES_MAX: Final = 1 << 20
_STATE_DIRTY: Final = 1
_COOKIE: Final = bytes(8)


def data_extents(
    address: str, export: str, size_bytes: int, connect: Connect | None = None
) -> Generator[tuple[int, int], None, None]:
    """Yield (start, length) of each range that may hold non-zero data, in order.

    The connection stays open until the generator is exhausted or closed. Never raises: if the
    server does not report the status or disconnects, the rest is yielded as one range.
    """
    return _extents(
        address, export, size_bytes, BASE_ALLOCATION, NBD_STATE_ZERO, NBD_STATE_ZERO, connect
    )


def changed_extents(
    address: str, export: str, size_bytes: int, older: str, connect: Connect | None = None
) -> Generator[tuple[int, int], None, None]:
    """Yield each range that may have changed since the snapshot `older`, as `data_extents` does."""
    return _extents(
        address, export, size_bytes, f"qemu:dirty-bitmap:{older}", _STATE_DIRTY, 0, connect
    )


def extents_without_digests(
    address: str, export: str, size_bytes: int, connect: Connect | None = None
) -> Generator[tuple[int, int], None, None]:
    """Yield the offset and the length of each range for which the node has no digests."""
    return _extents(address, export, size_bytes, "x-repl:no-digest", _STATE_DIRTY, 0, connect)


def _extents(
    address: str,
    export: str,
    size_bytes: int,
    name: str,
    mask: int,
    skipped: int,
    connect: Connect | None,
) -> Generator[tuple[int, int], None, None]:
    """Yield all but the ranges whose status in the context `name`, under `mask`, is `skipped`."""
    position = 0
    with contextlib.suppress(NoConnection, OSError):
        steps = ask_for_context(export, name)
        sock, (_, context) = negotiated(address, steps, ANSWER_TIMEOUT_S, connect)
        with contextlib.closing(sock):
            while position < size_bytes:
                asked_bytes = min(size_bytes - position, ASKED_BYTES_MAX)
                for length, status in _ask(sock, context, position, asked_bytes):
                    if status & mask != skipped:
                        yield position, min(length, size_bytes - position)
                    position += length
            _leave(sock)
    if position < size_bytes:
        yield position, size_bytes - position


def _ask(sock: socket.socket, context: int, offset: int, length: int) -> list[tuple[int, int]]:
    """Return (length, status) of consecutive extents. Raises NoConnection, OSError."""
    ends = time.monotonic() + ANSWER_TIMEOUT_S
    sock.settimeout(ANSWER_TIMEOUT_S)
    command = NBD_CMD_BLOCK_STATUS
    sock.sendall(REQUEST.pack(NBD_REQUEST_MAGIC, 0, command, _COOKIE, offset, length))
    descriptors, done = b"", False
    while not done:
        header = exactly(sock, STRUCTURED_CHUNK.size, ends)
        magic, flags, kind, _, payload_bytes = STRUCTURED_CHUNK.unpack(header)
        if magic != NBD_STRUCTURED_REPLY_MAGIC or payload_bytes > CHUNK_BYTES_MAX:
            raise NoConnection("the NBD server breaks the protocol")
        payload = exactly(sock, payload_bytes, ends)
        if kind == NBD_REPLY_TYPE_BLOCK_STATUS and payload[: U32.size] == U32.pack(context):
            descriptors += payload[U32.size :]
        elif kind != NBD_REPLY_TYPE_NONE:
            raise NoConnection("the NBD server does not report block status")
        done = bool(flags & NBD_REPLY_FLAG_DONE)
    if not descriptors or len(descriptors) % STATUS_DESCRIPTOR.size:
        raise NoConnection("the NBD server reported no valid extent for the range")
    extents = list(STATUS_DESCRIPTOR.iter_unpack(descriptors))
    if not all(extent for extent, _ in extents):
        raise NoConnection("the NBD server reported an extent of length zero")
    return extents


def _leave(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):
        sock.sendall(REQUEST.pack(NBD_REQUEST_MAGIC, 0, NBD_CMD_DISC, _COOKIE, 0, 0))
