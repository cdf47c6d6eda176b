"""Mutually authenticated TLS 1.3 between two nodes.

A peer's certificate is accepted if the configured CA signed it and one of its DNS subject
alternative names equals the peer's node name. If the peer's configuration has a `fingerprint`, the
certificate must match that too.

Each connection gets a new SSL context, so renewed certificates take effect without a restart. There
is no fallback to plaintext.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import ssl
from collections.abc import Sequence

from repl.core import wire
from repl.tls.files import TlsFiles, fingerprint_of, make_context

#: The most ciphertext that one receive reads from the socket.
RECEIVE_BYTES = 256 << 10
#: One `sendmsg` stops encrypting after this much plaintext. A longer batch takes several calls.
ENCRYPT_BYTES_MAX = 1 << 20
#: The limit on queued records that TLS generates itself: replies to the peer's key update requests.
#: They are only sent with the next batch, so the peer could otherwise make them pile up.
OWN_BYTES_MAX = 1 << 20
#: The longest list of certificate names that an error message quotes.
MESSAGE_CHARACTERS_MAX = 200


class TlsFailure(Exception):
    """The other side is not the expected peer, or does not speak TLS. The message says which."""


class TlsRefusal(TlsFailure):
    """The accepting node refused the connection before TLS began; its reason is unauthenticated."""

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code


def check_identity(session: ssl.SSLObject, name: str, fingerprint: str) -> None:
    """Raise `TlsFailure` unless the verified certificate is the peer's."""
    raw = session.getpeercert(binary_form=True)
    try:
        shown = session.getpeercert()
    except ValueError as error:
        raise TlsFailure(f"its certificate has a name that cannot be read: {error}") from error
    if raw is None or shown is None:
        raise TlsFailure("it showed no certificate")
    alternatives = shown.get("subjectAltName", ())
    names = [str(entry[1]) for entry in alternatives if entry[0] == "DNS"]
    if name not in names:
        raise TlsFailure(f"its certificate is of {_told(names)}, not of {name}")
    if fingerprint and fingerprint_of(raw) != fingerprint:
        raise TlsFailure(
            f"its certificate has the fingerprint {fingerprint_of(raw)}, not the configured one"
        )


def _told(names: Sequence[str]) -> str:
    """Format untrusted certificate names for a message: escaped, on one line and truncated."""
    told = ", ".join(ascii(name)[1:-1] for name in names) or "an unnamed node"
    return told if len(told) <= MESSAGE_CHARACTERS_MAX else f"{told[:MESSAGE_CHARACTERS_MAX]}…"


class TlsSocket:
    """A non-blocking TLS socket, created by `secure`.

    It implements the part of `socket.socket` that `PeerConnection` uses. Each call receives or
    sends many TLS records at a time, instead of making one system call per record.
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
        self._received = received
        self._to_send = to_send
        self._room = memoryview(bytearray(RECEIVE_BYTES))
        self._unsent: memoryview = memoryview(b"")

    @property
    def pending(self) -> bool:
        """Whether received bytes remain that the last `recv_into` did not return."""
        return self._received.pending > 0 or self._session.pending() > 0

    @property
    def backlog(self) -> bool:
        """Whether encrypted bytes wait for the kernel; `flush` sends them."""
        return len(self._unsent) > 0

    def fileno(self) -> int:
        return self._sock.fileno()

    def setblocking(self, flag: bool) -> None:
        assert not flag, "a TlsSocket never blocks"

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self._sock.setsockopt(level, option, value)

    def recv_into(self, room: memoryview) -> int:
        """Decrypt into `room`; return the byte count, 0 at EOF. Raises BlockingIOError, OSError."""
        if self._to_send.pending > OWN_BYTES_MAX:
            raise OSError(errno.EPROTO, "the peer asks for new keys without end")
        count = self._decrypt(room)
        if count or self._received.eof:
            return count
        taken = self._sock.recv_into(self._room)
        if taken:
            self._received.write(self._room[:taken])
        else:
            self._received.write_eof()
        count = self._decrypt(room)
        if not count and taken:
            raise BlockingIOError
        return count

    def _decrypt(self, room: memoryview) -> int:
        count, length = 0, len(room)
        try:
            while count < length:
                part = self._session.read(length - count, room[count:])
                if not part:
                    break
                count += int(part)
        except ssl.SSLWantReadError:
            pass
        except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
            self._received.write_eof()
        return count

    def sendmsg(self, buffers: Sequence[bytes | bytearray | memoryview]) -> int:
        """Encrypt and send buffers, stopping once `ENCRYPT_BYTES_MAX` is reached.

        Returns the number of plaintext bytes consumed. Raises BlockingIOError while ciphertext from
        an earlier call is still unsent.
        """
        self.flush()
        if self._unsent:
            raise BlockingIOError
        count = 0
        for buffer in buffers:
            count += self._session.write(buffer)
            if count >= ENCRYPT_BYTES_MAX:
                break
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


async def secure(
    loop: asyncio.AbstractEventLoop,
    sock: socket.socket,
    files: TlsFiles,
    name: str,
    fingerprint: str,
    *,
    server: bool,
) -> TlsSocket:
    """Run the TLS handshake on a connected, non-blocking socket and verify the peer's identity.

    The caller must enforce a timeout, and must close the socket after a failure. Raises TlsFailure
    or OSError.
    """
    context = make_context(files, server=server)
    received, to_send = ssl.MemoryBIO(), ssl.MemoryBIO()
    session = context.wrap_bio(received, to_send, server_side=server)
    first = True
    while True:
        done = False
        try:
            session.do_handshake()
            done = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLCertVerificationError as error:
            await _send_rest(loop, sock, to_send)
            raise TlsFailure(f"its certificate is not accepted: {error.verify_message}") from error
        except ssl.SSLError as error:
            await _send_rest(loop, sock, to_send)
            raise TlsFailure(f"TLS failed: {error.reason or error}") from error
        await _send_rest(loop, sock, to_send)
        if done:
            check_identity(session, name, fingerprint)
            return TlsSocket(sock, session, received, to_send)
        data = await loop.sock_recv(sock, RECEIVE_BYTES)
        if not data:
            raise TlsFailure("it closed the connection during the TLS handshake")
        if first and data.startswith(wire.MAGIC):
            raise refusal_in(data)
        first = False
        received.write(data)


async def _send_rest(
    loop: asyncio.AbstractEventLoop, sock: socket.socket, to_send: ssl.MemoryBIO
) -> None:
    if to_send.pending:
        await loop.sock_sendall(sock, to_send.read())


def refusal_in(data: bytes) -> TlsFailure:
    """Return the `TlsRefusal` for a plaintext GOODBYE frame that arrived instead of TLS.

    For any other data, including a truncated frame, return a `TlsFailure` which says that the other
    side does not speak TLS.
    """
    try:
        if len(data) < wire.HEADER_BYTES:
            raise wire.PeerError("no complete frame")
        header = wire.decode_header(data)
        payload = memoryview(data)[wire.HEADER_BYTES : wire.HEADER_BYTES + header.payload_bytes]
        wire.verify(header, data, payload)
        if header.type is not wire.Type.GOODBYE:
            raise wire.PeerError("no GOODBYE")
        fields = wire.Fields("GOODBYE", wire.decode_body(header.type, payload))
        return TlsRefusal(fields.text("code", 40), fields.text("sentence"))
    except wire.PeerError:
        return TlsFailure("it does not speak TLS")
