"""The message channel between the supervisor and one volume's worker. Both ends use `Channel`.

A channel is a non-blocking `AF_UNIX`/`SOCK_SEQPACKET` socket with an outgoing queue. Each datagram
is one UTF-8 JSON object, with up to four file descriptors (SCM_RIGHTS). An object that is longer
than `MESSAGE_BYTES_MAX`, such as a full list of snapshots, is compressed. This module does not
interpret messages.

- It must never block. If a worker stops reading (SIGSTOP), its channel fills up without delaying
  the supervisor.
- It must never leak a descriptor. A received descriptor that the handler does not take is closed
  when the handler returns. The outgoing queue holds duplicates, which the channel closes.

Both ends are our own code, so a malformed datagram is a bug. The channel then closes and passes the
reason to `on_close`, and the supervisor replaces the worker.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import enum
import errno
import json
import os
import socket
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

#: The largest datagram. It fits, with overhead, in the kernel's default send buffer (208 KiB).
MESSAGE_BYTES_MAX: Final = 120 * 1024
#: The most messages queued while the other end is not reading. Beyond this, `send` drops them.
OUTGOING_MESSAGES_MAX: Final = 4096
#: The most messages handled per wake-up, so that one channel cannot starve the event loop.
MESSAGES_PER_WAKEUP_MAX: Final = 64
SEND_BUFFER_BYTES: Final = 1 << 20

_COMPRESSED: Final = b"Z"
_FDS_PER_MESSAGE_MAX: Final = 4
_FD_BYTES: Final = array.array("i").itemsize
#: Errors which mean that too many descriptors are in flight, or that the kernel is out of memory.
_FD_REFUSED: Final = frozenset({errno.ETOOMANYREFS, errno.ENOBUFS, errno.ENOMEM})
#: Plain numbers, because an operation on the socket module's flags runs Python code.
_DATA_CUT: Final = int(socket.MSG_TRUNC)
_FDS_CUT: Final = int(socket.MSG_CTRUNC)
_to_json: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode

Message = dict[str, Any]
OnMessage = Callable[[Message, list[int]], None]
OnClose = Callable[[str], None]


class MessageTooBig(ValueError):
    """A message that is, even compressed, longer than `MESSAGE_BYTES_MAX`: a bug of the sender."""


def channel_pair() -> tuple[socket.socket, socket.socket]:
    """Return the two ends of a new channel, both non-blocking and not inheritable."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for end in (ours, theirs):
        end.setblocking(False)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
    return ours, theirs


def encode(message: Message) -> bytes:
    """Return the datagram of `message`; raise `MessageTooBig` beyond the limit."""
    text = _to_json(message)
    # A file name that is not UTF-8 holds surrogates; `json.loads` decodes them the same way.
    data = text.encode(errors="surrogatepass")
    if len(data) > MESSAGE_BYTES_MAX:
        data = _COMPRESSED + zlib.compress(data)
    if len(data) > MESSAGE_BYTES_MAX:
        raise MessageTooBig(
            f"a {message.get('kind')!r} message of {len(data)} bytes exceeds {MESSAGE_BYTES_MAX}"
        )
    return data


class _Sending(enum.Enum):
    """The outcome of one attempt to send a message."""

    SENT = enum.auto()
    WOULD_BLOCK = enum.auto()
    DROPPED = enum.auto()


class Channel:
    """One end of the channel. Reading starts in the first loop iteration after construction.

    `on_message(message, fds)` is called for each message. It takes ownership of a descriptor by
    popping it from the list; the remaining ones are closed.

    `on_close(reason)` is called once, when the other end has gone or has sent a malformed datagram.
    Calling `close` does not trigger it.

    Both callbacks may be set after construction, within the same loop iteration.
    """

    def __init__(
        self,
        sock: socket.socket,
        loop: asyncio.AbstractEventLoop,
        on_message: OnMessage | None = None,
        on_close: OnClose | None = None,
    ) -> None:
        sock.setblocking(False)
        self.on_message = on_message
        self.on_close = on_close
        self._sock = sock
        self._fd = sock.fileno()
        self._loop = loop
        self._outgoing: deque[tuple[bytes, tuple[int, ...]]] = deque()
        self._drained: asyncio.Event = asyncio.Event()
        self._drained.set()
        self.closed = False
        loop.add_reader(self._fd, self._readable)

    @property
    def queued(self) -> int:
        """The number of messages that wait for the other end to read."""
        return len(self._outgoing)

    def send(self, message: Message, *fds: int) -> bool:
        """Send or queue one message. Return False if it was dropped.

        A message is dropped if the channel is closed, if `OUTGOING_MESSAGES_MAX` are already
        queued, or if the kernel cannot accept its descriptors. The caller still owns `fds` and may
        close them at once. Raises `MessageTooBig`.
        """
        assert len(fds) <= _FDS_PER_MESSAGE_MAX, "descriptors that the other end would not take"
        data = encode(message)
        if self.closed or len(self._outgoing) >= OUTGOING_MESSAGES_MAX:
            return False
        if not self._outgoing:
            outcome = self._send_now(data, fds)
            if outcome is not _Sending.WOULD_BLOCK:
                return outcome is _Sending.SENT
        self._outgoing.append((data, tuple(map(os.dup, fds))))
        if len(self._outgoing) == 1:
            self._drained.clear()
            self._loop.add_writer(self._fd, self._writable)
        return True

    async def drained(self) -> None:
        """Wait until nothing is queued, or until the channel is closed."""
        await self._drained.wait()

    def close(self) -> None:
        """Close this end; what is still queued is dropped, with its descriptors. Idempotent."""
        if self.closed:
            return
        self.closed = True
        self._loop.remove_reader(self._fd)
        if self._outgoing:
            self._loop.remove_writer(self._fd)
        for _, fds in self._outgoing:
            _close_all(fds)
        self._outgoing.clear()
        self._drained.set()
        self._sock.close()

    def _send_now(self, data: bytes, fds: Sequence[int]) -> _Sending:
        """Try once to send. Return DROPPED if the channel broke or the kernel refused `fds`."""
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
        try:
            self._sock.sendmsg([data], rights)
        except (BlockingIOError, InterruptedError):
            return _Sending.WOULD_BLOCK
        except OSError as error:
            if error.errno == errno.EBADF:
                raise  # the caller passed a closed descriptor; the channel itself is fine
            if not fds or error.errno not in _FD_REFUSED:
                self._break(f"sending failed: {error.strerror}")
            # If only the descriptors were refused, just the connection being passed is lost. Its
            # client or peer will reconnect.
            return _Sending.DROPPED
        return _Sending.SENT

    def _writable(self) -> None:
        while self._outgoing:
            data, fds = self._outgoing[0]
            if self._send_now(data, fds) is _Sending.WOULD_BLOCK or self.closed:
                return
            self._outgoing.popleft()
            _close_all(fds)
        self._loop.remove_writer(self._fd)
        self._drained.set()

    def _readable(self) -> None:
        for _ in range(MESSAGES_PER_WAKEUP_MAX):
            if self.closed or not self._receive_one():
                return

    def _receive_one(self) -> bool:
        """Receive and deliver one message. Return False if there is none or the channel closed."""
        try:
            data, ancillary, flags, _ = self._sock.recvmsg(
                MESSAGE_BYTES_MAX + 1,
                socket.CMSG_SPACE(_FDS_PER_MESSAGE_MAX * _FD_BYTES),
                socket.MSG_CMSG_CLOEXEC,
            )
        except (BlockingIOError, InterruptedError):
            return False
        except OSError as error:
            self._break(f"receiving failed: {error.strerror}")
            return False
        fds = _unpacked(ancillary) if ancillary else []
        if flags & _FDS_CUT:
            # This process is out of descriptors, so some were not delivered. Drop the rest too: one
            # socket of a pair would be misread, for example a TLS client as a plaintext one.
            _close_all(fds)
            fds = []
        try:
            if not data:
                self._break("the other end closed the channel")
                return False
            message = _decoded(data, flags)
            if message is None:
                self._break("a datagram is not a JSON object within the limit")
                return False
            if self.on_message is not None:
                self.on_message(message, fds)
        finally:
            _close_all(fds)
        return True

    def _break(self, reason: str) -> None:
        if self.closed:
            return
        self.close()
        if self.on_close is not None:
            self.on_close(reason)


def _close_all(fds: Iterable[int]) -> None:
    for fd in fds:
        os.close(fd)


def _unpacked(ancillary: list[tuple[int, int, bytes]]) -> list[int]:
    fds = array.array("i")
    for level, kind, data in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(data[: len(data) - len(data) % _FD_BYTES])
    return list(fds)


def _decoded(data: bytes, flags: int) -> Message | None:
    if flags & _DATA_CUT:
        return None
    with contextlib.suppress(ValueError, zlib.error):
        message = json.loads(zlib.decompress(data[1:]) if data.startswith(_COMPRESSED) else data)
        if isinstance(message, dict):
            return message
    return None
