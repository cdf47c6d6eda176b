"""A TLS connection after its handshake, for a peer link or a holder's device."""

from __future__ import annotations

import contextlib
import errno
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final

#: The most ciphertext that one receive reads. All its copies fit into the processor's cache.
RECEIVE_BYTES: Final = 112 << 10
#: One `sendmsg` stops encrypting after this much plaintext. The peer then decrypts one part while
#: the next is encrypted, and each copy of a part finds it in the processor's cache.
ENCRYPT_BYTES_MAX: Final = 112 << 10
#: Smaller buffers are joined first. That copy costs less than a record for each.
RECORD_BYTES: Final = 16 << 10
#: Such a record on the wire, with its header, the content's type and the tag.
_FULL_RECORD_BYTES: Final = RECORD_BYTES + 5 + 1 + 16
#: The limit on queued records that TLS generates itself: replies to the peer's key update requests.
#: They are only sent with the next batch, so the peer could otherwise make them pile up.
OWN_BYTES_MAX: Final = 1 << 20


class TlsSocket:
    """A non-blocking TLS socket.

    It implements a part of `socket.socket`. Each call receives or sends many TLS records at a time,
    instead of making one system call per record.
    """

    def __init__(
        self,
        sock: socket.socket,
        session: ssl.SSLObject,
        received: ssl.MemoryBIO,
        to_send: ssl.MemoryBIO,
    ) -> None:
        self._sock = sock
        self._session = session
        # Each method of an `SSLObject` only passes the call on to this object.
        inner = getattr(session, "_sslobj", session)
        #: Given a buffer, it returns a count, and not the bytes that its type declares.
        self._read: Callable[..., Any] = inner.read
        self._write: Callable[[bytes | memoryview], int] = inner.write
        self._received = received
        #: The last read has filled its room, so the session may hold the rest of a record.
        self._was_filled = False
        self._has_eof = False
        self._to_send = to_send
        self._room = memoryview(bytearray(RECEIVE_BYTES))
        self._unsent: memoryview = memoryview(b"")

    @property
    def pending(self) -> bool:
        """Whether received bytes remain that the last `recv_into` did not return."""
        return self._received.pending > 0 or (self._was_filled and self._session.pending() > 0)

    @property
    def is_flooded(self) -> bool:
        """Whether too many replies to key updates have piled up. `recv_into` then fails."""
        return self._to_send.pending > OWN_BYTES_MAX

    @property
    def backlog(self) -> bool:
        """Whether encrypted bytes wait for the kernel; `flush` sends them."""
        return len(self._unsent) > 0

    @property
    def backlog_bytes(self) -> int:
        """The number of those bytes."""
        return len(self._unsent)

    @property
    def raw(self) -> socket.socket:
        """The TCP socket, for queries."""
        return self._sock

    def session_objects(self) -> tuple[object, ...]:
        """Return the fields of the C code's `Tls`, which session.h describes.

        Native code may use them between the calls of this class. It must then call `on_used`.
        """
        return self._read, self._write, self._received, self._received.write, self._to_send.read

    def on_used(self, unsent: bytes | None = None) -> None:
        """Record that other code has used the session, and take its unsent ciphertext."""
        self._was_filled = True
        if unsent is not None:
            self._unsent = memoryview(bytes(self._unsent) + unsent)

    def fileno(self) -> int:
        return self._sock.fileno()

    def setblocking(self, flag: bool) -> None:
        assert not flag, "a TlsSocket never blocks"

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self._sock.setsockopt(level, option, value)

    def recv_into(self, room: memoryview) -> int:
        """Decrypt into `room`; return the byte count, 0 at EOF. Raises BlockingIOError, OSError."""
        if self.is_flooded:
            raise OSError(errno.EPROTO, "the peer asks for new keys without end")
        count = self._decrypt(room) if self._has_eof or self.pending else 0
        if count or self._has_eof:
            return count
        if self._receive() == RECEIVE_BYTES:
            count = self._decrypt_burst(room)
        if count < len(room):
            count += self._decrypt(room[count:] if count else room)
        if not (count or self._has_eof):
            raise BlockingIOError
        return count

    def _receive(self) -> int:
        """Give the session what has arrived, and return its size."""
        taken = self._sock.recv_into(self._room)
        if taken:
            self._received.write(self._room[:taken])
        else:
            self._received.write_eof()
            self._has_eof = True
        return taken

    def _decrypt_burst(self, room: memoryview) -> int:
        """Decrypt and receive in turns, for as long as each receive is a full one."""
        count = 0
        while True:
            # The read of a record that is cut off would only cost an exception.
            count += self._decrypt(room[count:], _FULL_RECORD_BYTES)
            if count in (0, len(room)) or self._has_eof or self.is_flooded:
                return count
            try:
                if self._receive() < RECEIVE_BYTES:
                    return count
            except OSError:
                return count  # if the connection has failed, the next call finds its end

    def _decrypt(self, room: memoryview, waiting_bytes_min: int = 1) -> int:
        """Read a record, and more while the session has that much ciphertext."""
        read = self._read
        received = self._received
        length = len(room)
        count = 0
        try:
            part: int = read(RECORD_BYTES, room)
            count = part
            # Asking first saves the exception of a read that finds nothing.
            while part and count < length and received.pending >= waiting_bytes_min:
                part = read(RECORD_BYTES, room[count:])
                count += part
            self._has_eof = self._has_eof or not part
        except ssl.SSLWantReadError:
            pass
        except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
            self._has_eof = True
        self._was_filled = count == length
        return count

    def send(self, data: bytes) -> int:
        """Do as `sendmsg`, with one buffer."""
        return self.sendmsg((data,))

    def sendmsg(self, buffers: Sequence[bytes | bytearray | memoryview]) -> int:
        """Encrypt and send buffers, stopping once `ENCRYPT_BYTES_MAX` is reached.

        Returns the number of plaintext bytes consumed. Raises BlockingIOError while ciphertext from
        an earlier call is still unsent.
        """
        self.flush()
        if self._unsent:
            raise BlockingIOError
        count = 0
        small: list[bytes | bytearray | memoryview] = []
        for buffer in buffers:
            length = len(buffer)
            if length < RECORD_BYTES:
                small.append(buffer)
                count += length
            else:
                if small:
                    self._write(b"".join(small))
                    small.clear()
                count += self._write(memoryview(buffer)[:ENCRYPT_BYTES_MAX])
            if count >= ENCRYPT_BYTES_MAX:
                break
        if small:
            self._write(b"".join(small))
        self._unsent = memoryview(self._to_send.read())
        self.flush()
        return count

    def flush(self) -> None:
        """Send as much of the queued ciphertext as the kernel accepts. Raises OSError."""
        while self._unsent:
            try:
                sent = self._sock.send(self._unsent)
            except (BlockingIOError, InterruptedError):
                return
            self._unsent = self._unsent[sent:]

    def close(self) -> None:
        """Send close_notify if that is possible without blocking, then close the socket."""
        # Do not wait for the peer's close_notify. A broken session cannot send ours.
        with contextlib.suppress(OSError, ValueError):
            self._session.unwrap()
        self._unsent = memoryview(bytes(self._unsent) + self._to_send.read())
        with contextlib.suppress(OSError):
            self.flush()
        self._sock.close()
