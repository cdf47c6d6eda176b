"""The link: one TCP connection between the gateways of two nodes.

A wake-up costs one receive and one send, however many frames they carry. Received data is never
overwritten: a full buffer is replaced, and lives as long as a slice of it does. The link therefore
never stops reading, and a slow client cannot hold up the control messages.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from typing import Final

from nbdserver.buffers import Chunk
from nbdserver.requests import Data
from repl.core import wire
from repl.core.forwarding.messages import Message
from repl.link.framed_socket import FramedSocket
from repl.link.tls import refusal_in
from repl.node.worker.forwarding import frames
from repl.system.tls.stream import TlsSocket

#: The size of a receive buffer, unless one frame needs more.
BUFFER_BYTES: Final = 512 << 10
#: With less free space than this, the system call would dominate the cost of a receive.
ROOM_BYTES_MIN: Final = 32 << 10


class ForwardingLink(FramedSocket):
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
        super().__init__(loop, sock, memoryview(bytearray(BUFFER_BYTES)), timeout_s)
        self._decoder = frames.Decoder(size_bytes)
        self._on_messages = on_messages
        self._on_lost = on_lost
        #: A frame has arrived, so the peer has accepted the link.
        self.is_proven = False
        self.start()

    def send_messages(self, messages: Sequence[Message]) -> None:
        """Send the messages after any that are already queued. Call it once per turn."""
        assert not self.closed
        pieces: list[Data] = []
        holds: list[Chunk] = []
        for message in messages:
            frames.encode(message, pieces, holds)
        self.send(pieces, holds)
        for chunk in holds:
            chunk.release()

    def set_size(self, size_bytes: int) -> None:
        """Take the volume's new size."""
        self._decoder.set_size(size_bytes)

    def release_memory(self) -> None:
        """Free a receive buffer that has grown for a large frame, unless a frame is incomplete."""
        if self._start == self._end and len(self._buffer) > BUFFER_BYTES:
            self._buffer = memoryview(bytearray(BUFFER_BYTES))
            self._start = self._end = 0

    def _report_lost(self, reason: str) -> None:
        self._on_lost(reason)

    def _readable(self) -> None:
        if not self._receive(len(self._buffer)):
            if self._ending:
                self._lost(self._ending)
            return
        if not self.is_proven and bytes(self._buffer[:2]) == wire.MAGIC:
            self._lost(f"the peer refused it: {refusal_in(bytes(self._buffer[: self._end]))}")
            return
        try:
            messages, self._start = self._decoder.decode(self._buffer, self._start, self._end)
            self.is_proven |= self._start > 0
            self._on_messages(messages)
        except wire.PeerError as error:
            self._lost(f"the peer broke the protocol: {error}")
            return
        self._make_room()
        self._read_again_if_pending()

    def _make_room(self) -> None:
        wanted_bytes = max(self._decoder.wanted_bytes, ROOM_BYTES_MIN)
        if len(self._buffer) - self._start < wanted_bytes:
            rest = self._buffer[self._start : self._end]
            # The extra room lets the receive that ends a large frame fetch the next header too.
            self._buffer = memoryview(bytearray(max(wanted_bytes + 4096, BUFFER_BYTES)))
            self._buffer[: len(rest)] = rest
            self._start, self._end = 0, len(rest)
