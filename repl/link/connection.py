"""One TCP connection to a peer: sends and receives frames without copying their payloads.

A received payload is a slice of a large receive buffer. If the caller still needs such slices
(`keep_received`), the buffer is filled to its end and then replaced instead of being overwritten.
An outgoing payload stays in its owner's buffer until the kernel has accepted it.

A wake-up costs one receive and one send, however many small frames they carry. A large frame gets a
receive of its own, so that its payload begins on a page and the disk can take it from there.

After an invalid frame or a socket error, `on_lost` is called once with the reason. This module does
not interpret frames.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import socket
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol, cast

from repl.core import wire
from repl.core.wire import HEADER_BYTES, PAYLOAD_BYTES_MAX, Frame, PeerError
from repl.link.send_window import SendWindow
from repl.link.tls import TlsSocket

RECEIVE_BUFFER_BYTES = 2 << 20
#: How many replaced receive buffers are kept, to be used again when no slice of them is left.
RETIRED_BUFFERS_MAX = 8
#: The receive buffer always has this much space from the start of the next frame.
_FRAME_BYTES_MAX = HEADER_BYTES + PAYLOAD_BYTES_MAX
#: For a smaller payload, a receive of its own costs more than a copy.
ALIGNED_PAYLOAD_BYTES_MIN: Final = 128 << 10
_PAGE_BYTES: Final = 4096
SOCKET_BUFFER_BYTES = 4 << 20
# Linux socket options that the socket module does not export.
SO_SNDBUFFORCE = 32
SO_RCVBUFFORCE = 33
#: Buffers per sendmsg (Linux IOV_MAX).
BUFFERS_PER_SEND: Final = 1024

Piece = bytes | bytearray | memoryview


class Owner(Protocol):
    """The reference-counted buffer of a payload, retained until the kernel has accepted it."""

    def retain(self) -> None: ...
    def release(self) -> None: ...


class PeerConnection:
    """A connected, non-blocking peer socket. Use it only on the event loop's thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket | TlsSocket,
        on_frames: Callable[[PeerConnection, list[Frame]], None],
        on_lost: Callable[[PeerConnection, str], None],
        peer_timeout_s: float,
    ) -> None:
        self._loop = loop
        self._sock = sock
        #: The same socket if it uses TLS, otherwise None. A TLS socket may hold received bytes for
        #: which the event loop reports no readability.
        self._tls = sock if isinstance(sock, TlsSocket) else None
        self._fd = sock.fileno()
        self._on_frames = on_frames
        self._on_lost = on_lost
        self._memory = _new_memory()
        self._buffer = memoryview(self._memory)
        self._retired: deque[mmap.mmap] = deque(maxlen=RETIRED_BUFFERS_MAX)
        self._paused = False
        self._start = 0
        self._end = 0
        #: The size of the last large payload. It is 0 once a receive has brought small ones only.
        self._large_bytes = 0
        self._outgoing: list[Piece] = []
        #: Pairs of (byte count, owners). The owners are released when `sent_bytes` reaches the
        #: count.
        self._owners: deque[tuple[int, Sequence[Owner]]] = deque()
        self._queued_bytes = 0
        self._writing = False
        self._kept = False
        self.closed = False
        #: True if the connection ended because a frame or TLS record was invalid or corrupt.
        self.broken = False
        #: The error of the socket or of TLS, if that ended the connection.
        self.error: OSError | None = None
        self.received_bytes = 0
        self.sent_bytes = 0
        self._send_window = SendWindow()
        tune(sock, peer_timeout_s)

    def start(self) -> None:
        """Start receiving."""
        self._loop.add_reader(self._fd, self._readable)
        if self._tls is not None and self._tls.pending:
            self._loop.call_soon(self._readable_still)

    @property
    def unsent_bytes(self) -> int:
        """The number of queued bytes that the kernel has not accepted yet."""
        return self._queued_bytes - self.sent_bytes

    @property
    def congested(self) -> bool:
        """Whether the queue exceeds what the link carries in about two seconds (`SendWindow`)."""
        return self._queued_bytes - self.sent_bytes > self._send_window.unsent_bytes_max

    def set_timeout(self, peer_timeout_s: float) -> None:
        """Change how long the kernel waits for the peer to accept data."""
        if not self.closed:
            tune(self._sock, peer_timeout_s)

    def tick(self, now_s: float) -> None:
        """Update the estimate of the link's throughput. Call it several times a second."""
        self._send_window.look(now_s, self.sent_bytes, self.unsent_bytes)

    def send(self, pieces: Sequence[Piece], owners: Sequence[Owner] = ()) -> None:
        """Send the pieces after any that are already queued. Call it once per turn.

        Pieces that the kernel does not accept now are sent when the socket becomes writable, and
        `owners` are retained until then. Does nothing on a closed connection.
        """
        if self.closed:
            return
        self._outgoing += pieces
        for piece in pieces:
            self._queued_bytes += len(piece)
        if not self._writing:
            self._send()
        if owners and self._outgoing:
            for owner in owners:
                owner.retain()
            self._owners.append((self._queued_bytes, owners))

    def keep_received(self) -> None:
        """Keep the receive buffer intact after this turn: the caller still uses slices of it."""
        self._kept = True

    def pause_receiving(self) -> None:
        """Deliver no frames until `resume_receiving`. TCP then slows the peer down."""
        if not (self._paused or self.closed):
            self._paused = True
            self._loop.remove_reader(self._fd)

    def resume_receiving(self) -> None:
        """End `pause_receiving`, if it is in force."""
        if self._paused and not self.closed:
            self._paused = False
            self.start()

    def close(self) -> None:
        """Close the connection at once, without calling `on_lost`."""
        if self.closed:
            return
        self.closed = True
        self._loop.remove_reader(self._fd)
        if self._writing:
            self._loop.remove_writer(self._fd)
        self._sock.close()
        self._outgoing.clear()
        self._queued_bytes = self.sent_bytes
        while self._owners:
            for owner in self._owners.popleft()[1]:
                owner.release()

    # Receiving.

    def _readable(self) -> None:
        frames: list[Frame] = []
        while True:
            limit = self._place_large_frame() if self._large_bytes else RECEIVE_BUFFER_BYTES
            try:
                count = self._sock.recv_into(self._buffer[self._end : limit])
            except (BlockingIOError, InterruptedError):
                break
            except OSError as error:
                # A corrupt TLS record is the equivalent of a corrupt frame on a plain connection.
                broken = isinstance(error, ssl.SSLError)
                self.error = error
                self._end_after(frames, f"receiving failed: {error.strerror}", broken)
                return
            if not count:
                self._end_after(frames, "the peer closed the connection", False)
                return
            self._end += count
            self.received_bytes += count
            try:
                found, self._start = wire.decode_frames(self._buffer, self._start, self._end)
            except PeerError as error:
                self._end_after(frames, f"a broken frame: {error}", True)
                return
            if found:
                self._large_bytes = _last_large_bytes(found)
                frames += found
            if self._end < limit or RECEIVE_BUFFER_BYTES - self._start < _FRAME_BYTES_MAX:
                break
        if frames:
            self._kept = False
            self._on_frames(self, frames)
        if not self.closed:
            self._make_room()
            if self._tls is not None and self._tls.pending:
                self._loop.call_soon(self._readable_still)

    def _place_large_frame(self) -> int:
        """Align the next payload if none of it has arrived yet. Return where to stop receiving.

        That is behind the following header, if the frame is as large as the last large one.
        """
        start, end = self._start, self._end
        shift = -(start + HEADER_BYTES) % _PAGE_BYTES
        has_room = RECEIVE_BUFFER_BYTES - start - shift >= _FRAME_BYTES_MAX
        if shift and end - start <= HEADER_BYTES and has_room:
            self._buffer[start + shift : end + shift] = self._buffer[start:end]
            self._start, self._end = start + shift, end + shift
        limit = self._start + self._large_bytes + 2 * HEADER_BYTES
        return limit if self._end < limit < RECEIVE_BUFFER_BYTES else RECEIVE_BUFFER_BYTES

    def _end_after(self, frames: list[Frame], reason: str, broken: bool) -> None:
        """Deliver the valid frames that preceded the end of the connection, then report it."""
        if frames:
            self._on_frames(self, frames)
        if not self.closed:
            self.broken = broken
            self._lost(reason)

    def _readable_still(self) -> None:
        if not (self.closed or self._paused):
            self._readable()

    def _make_room(self) -> None:
        if self._start == self._end and not self._kept:
            self._start = self._end = 0
        elif RECEIVE_BUFFER_BYTES - self._start < _FRAME_BYTES_MAX:
            rest = bytes(self._buffer[self._start : self._end])
            if self._kept:
                # The slices that are still in use keep the old buffer alive.
                self._replace_buffer()
                self._kept = False
            self._buffer[: len(rest)] = rest
            self._start, self._end = 0, len(rest)

    def _replace_buffer(self) -> None:
        """Switch to other memory. New memory would cost a page fault for every 4 KiB received."""
        retired = self._retired
        memory = next((each for each in retired if _is_unused(each)), None)
        if memory is None:
            memory = _new_memory()
        else:
            retired.remove(memory)
        retired.append(self._memory)
        self._memory, self._buffer = memory, memoryview(memory)

    # Sending.

    def _send(self) -> None:
        outgoing = self._outgoing
        while outgoing:
            batch = outgoing if len(outgoing) <= BUFFERS_PER_SEND else outgoing[:BUFFERS_PER_SEND]
            try:
                count = self._sock.sendmsg(batch)
            except (BlockingIOError, InterruptedError):
                break
            except OSError as error:
                # Report this from the event loop, so that the connection never disappears in the
                # middle of the turn that is sending.
                self.error = error
                self._loop.call_soon(self._lost, f"sending failed: {error.strerror}")
                return
            self._sent(count)
        backlog = self._tls is not None and self._tls.backlog
        if (outgoing or backlog) and not self._writing:
            self._writing = True
            self._loop.add_writer(self._fd, self._writable)

    def _sent(self, count: int) -> None:
        self.sent_bytes += count
        if self.sent_bytes == self._queued_bytes:
            self._outgoing.clear()
        else:
            _drop_sent(self._outgoing, count)
        self._release()

    def _release(self) -> None:
        owners = self._owners
        while owners and owners[0][0] <= self.sent_bytes:
            for owner in owners.popleft()[1]:
                owner.release()

    def _writable(self) -> None:
        self._loop.remove_writer(self._fd)
        self._writing = False
        if self._tls is not None and not self._flush_encrypted(self._tls):
            return
        self._send()

    def _flush_encrypted(self, tls: TlsSocket) -> bool:
        """Send the bytes that are already encrypted. Return False if the connection is lost."""
        try:
            tls.flush()
        except OSError as error:
            self.error = error
            self._lost(f"sending failed: {error.strerror}")
            return False
        return True

    def _lost(self, reason: str) -> None:
        if not self.closed:
            self.close()
            self._on_lost(self, reason)


def _last_large_bytes(frames: list[Frame]) -> int:
    """Return the size of the last large payload among the last few frames, or 0."""
    for index in range(len(frames) - 1, max(len(frames) - 4, -1), -1):
        size_bytes = len(cast(memoryview, frames[index][6]))
        if size_bytes >= ALIGNED_PAYLOAD_BYTES_MIN:
            return size_bytes
    return 0


def _new_memory() -> mmap.mmap:
    return mmap.mmap(-1, RECEIVE_BUFFER_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


def _is_unused(memory: mmap.mmap) -> bool:
    """Return whether no slice of the memory is left. Python refuses to resize it until then."""
    try:
        memory.resize(len(memory))
    except BufferError:
        return False
    return True


def _drop_sent(pieces: list[Piece], count: int) -> None:
    """Remove the first `count` bytes from `pieces`."""
    whole = 0
    for piece in pieces:
        if len(piece) > count:
            break
        count -= len(piece)
        whole += 1
    del pieces[:whole]
    if count:
        pieces[0] = memoryview(pieces[0])[count:]


def tune(sock: socket.socket | TlsSocket, peer_timeout_s: float) -> None:
    """Make the socket non-blocking, disable Nagle's algorithm and enlarge its buffers.

    Also set TCP_USER_TIMEOUT, so that the kernel ends the connection if the peer accepts no data
    for `peer_timeout_s`.
    """
    sock.setblocking(False)
    # Tests use Unix socket pairs, which lack the TCP options.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(peer_timeout_s * 1000))
    for force in (SO_SNDBUFFORCE, SO_RCVBUFFORCE):
        # Without CAP_NET_ADMIN, leave the buffers alone. Plain SO_SNDBUF and SO_RCVBUF are capped
        # at net.core.{w,r}mem_max, often 208 KiB. They also disable the kernel's autotuning, which
        # reaches larger sizes.
        with contextlib.suppress(PermissionError):
            sock.setsockopt(socket.SOL_SOCKET, force, SOCKET_BUFFER_BYTES)
