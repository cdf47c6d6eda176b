"""The link: one TCP connection between the gateways of two nodes.

A wake-up costs one receive and one send, however many frames they carry. Received data is never
overwritten: a full buffer is replaced, and lives as long as a slice of it does. The link therefore
never stops reading, and a slow client cannot hold up the control messages.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from nbdserver.buffers import Chunk
from nbdserver.requests import Data
from repl.core import wire
from repl.core.forwarding.messages import Message
from repl.link.connection import tune
from repl.link.tls import TlsSocket, refusal_in
from repl.node.worker.forwarding import frames

#: The size of a receive buffer, unless one frame needs more.
BUFFER_BYTES: Final = 512 << 10
#: With less free space than this, the system call would dominate the cost of a receive.
ROOM_BYTES_MIN: Final = 32 << 10
#: Linux's IOV_MAX.
PIECES_PER_SEND: Final = 1024


class Link:
    """A connected link. It owns `sock`. Use it only on the event loop's thread.

    `on_messages` follows every receive, even one that completes no frame, and may raise PeerError.
    `on_lost` is called once with the reason, unless the link is closed first.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket | TlsSocket,
        size_bytes: int,
        timeout_s: float,
        on_messages: Callable[[list[Message]], None],
        on_lost: Callable[[str], None],
    ) -> None:
        self._loop = loop
        self._sock = sock
        self._tls = sock if isinstance(sock, TlsSocket) else None
        self._fd = sock.fileno()
        self._decoder = frames.Decoder(size_bytes)
        self._on_messages = on_messages
        self._on_lost = on_lost
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._start = self._end = 0
        self._outgoing: list[Data] = []
        #: (count, references): the references are released when `_sent_bytes` reaches the count.
        self._holds: deque[tuple[int, list[Chunk]]] = deque()
        self._queued_bytes = self._sent_bytes = 0
        self._writing = self._closed = False
        #: A frame has arrived, so the peer has accepted the link.
        self.is_proven = False
        tune(sock, timeout_s)
        loop.add_reader(self._fd, self._on_readable)
        self._read_again_if_pending()

    def send(self, messages: Sequence[Message]) -> None:
        """Send the messages after any that are already queued. Call it once per turn."""
        assert not self._closed
        outgoing, first = self._outgoing, len(self._outgoing)
        holds: list[Chunk] = []
        for message in messages:
            frames.encode(message, outgoing, holds)
        for index in range(first, len(outgoing)):
            self._queued_bytes += len(outgoing[index])
        if holds:
            self._holds.append((self._queued_bytes, holds))
        if not self._writing:
            self._send()

    def set_size(self, size_bytes: int) -> None:
        """Take the volume's new size."""
        self._decoder.set_size(size_bytes)

    def close(self) -> None:
        """Close the link at once, without calling `on_lost`."""
        if self._closed:
            return
        self._closed = True
        self._loop.remove_reader(self._fd)
        if self._writing:
            self._loop.remove_writer(self._fd)
        self._sock.close()
        self._on_sent(self._queued_bytes - self._sent_bytes)

    def _lose(self, reason: str) -> None:
        if not self._closed:
            self.close()
            self._on_lost(reason)

    # Receiving.

    def _on_readable(self) -> None:
        if self._closed:
            return
        try:
            count = self._sock.recv_into(self._buffer[self._end :])
        except (BlockingIOError, InterruptedError):
            return
        except OSError as error:
            self._lose(f"receiving failed: {error.strerror}")
            return
        if not count:
            self._lose("the peer closed the connection")
            return
        self._end += count
        if not self.is_proven and bytes(self._buffer[:2]) == wire.MAGIC:
            self._lose(f"the peer refused it: {refusal_in(bytes(self._buffer[: self._end]))}")
            return
        try:
            messages, self._start = self._decoder.decode(self._buffer, self._start, self._end)
            self.is_proven |= self._start > 0
            self._on_messages(messages)
        except wire.PeerError as error:
            self._lose(f"the peer broke the protocol: {error}")
            return
        self._make_room()
        self._read_again_if_pending()

    def _read_again_if_pending(self) -> None:
        # The event loop reports no readability for bytes that TLS has already taken.
        if self._tls is not None and self._tls.pending:
            self._loop.call_soon(self._on_readable)

    def _make_room(self) -> None:
        wanted_bytes = max(self._decoder.wanted_bytes, ROOM_BYTES_MIN)
        if len(self._buffer) - self._start < wanted_bytes:
            rest = self._buffer[self._start : self._end]
            # The extra room lets the receive that ends a large frame fetch the next header too.
            self._buffer = memoryview(bytearray(max(wanted_bytes + 4096, BUFFER_BYTES)))
            self._buffer[: len(rest)] = rest
            self._start, self._end = 0, len(rest)

    # Sending.

    def _send(self) -> None:
        outgoing = self._outgoing
        try:
            if self._tls is not None:
                self._tls.flush()
            while outgoing:
                is_short = len(outgoing) <= PIECES_PER_SEND
                self._on_sent(
                    self._sock.sendmsg(outgoing if is_short else outgoing[:PIECES_PER_SEND])
                )
        except (BlockingIOError, InterruptedError):
            pass
        except OSError as error:
            # Report it from the event loop, so that the link never ends in the turn that sends.
            self._loop.call_soon(self._lose, f"sending failed: {error.strerror}")
            return
        if outgoing or (self._tls is not None and self._tls.backlog):
            self._writing = True
            self._loop.add_writer(self._fd, self._on_writable)

    def _on_writable(self) -> None:
        self._loop.remove_writer(self._fd)
        self._writing = False
        self._send()

    def _on_sent(self, count: int) -> None:
        self._sent_bytes += count
        outgoing = self._outgoing
        if self._sent_bytes == self._queued_bytes:
            outgoing.clear()
        else:
            whole = 0
            while len(outgoing[whole]) <= count:
                count -= len(outgoing[whole])
                whole += 1
            del outgoing[:whole]
            outgoing[0] = memoryview(outgoing[0])[count:]
        holds = self._holds
        while holds and holds[0][0] <= self._sent_bytes:
            for chunk in holds.popleft()[1]:
                chunk.release()
