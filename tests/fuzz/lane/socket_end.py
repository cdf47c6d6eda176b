"""The test's end of a socket. It sends in random pieces, reads in random amounts, and has TLS."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import random
import socket
import ssl
import tempfile
from collections import deque
from collections.abc import Callable
from functools import cache
from typing import Final, NamedTuple

from repl.system.tls.ca import Authority

#: Half of the cuts fall this close to an end of a message, where its header and its checksum are.
EDGE_BYTES: Final = 50
RECEIVE_BYTES: Final = (1000, 16 << 10, 1 << 20, 1 << 20)


class Session(NamedTuple):
    """One side of a TLS session, as `TlsSocket` takes it."""

    session: ssl.SSLObject
    received: ssl.MemoryBIO
    to_send: ssl.MemoryBIO


@cache
def _contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    now = datetime.datetime.now(datetime.UTC)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.NamedTemporaryFile() as file:
        file.write(b"".join(Authority.new(now, 2).certify("node", now, 1, ["127.0.0.1"])))
        file.flush()
        server.load_cert_chain(file.name)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    return server, client


def tls_sessions() -> tuple[Session, Session]:
    """Return both sides of a session whose handshake is over."""
    sides = []
    for context, is_server in zip(_contexts(), (True, False), strict=True):
        received = ssl.MemoryBIO()
        to_send = ssl.MemoryBIO()
        sides.append(Session(context.wrap_bio(received, to_send, is_server), received, to_send))
    server, client = sides
    for side, other in [(client, server), (server, client)] * 2:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.session.do_handshake()
        other.received.write(side.to_send.read())
    return server, client


def socket_pair(is_tcp: bool) -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets."""
    if not is_tcp:
        return socket.socketpair()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        pair = socket.create_connection(listener.getsockname()), listener.accept()[0]
    for sock in pair:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return pair


class SocketEnd:
    """It owns `sock`. `on_input` is called when `received` has grown, and at the input's end."""

    def __init__(
        self,
        sock: socket.socket,
        seed: int,
        on_input: Callable[[], None],
        tls: Session | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._sock = sock
        self._on_input = on_input
        self._tls = tls
        # Two generators, so that the cuts do not depend on how the input arrives.
        self._cutting = random.Random(seed)
        self._reading = random.Random(seed)
        #: The event loop runs once between two pieces.
        self._pieces: deque[bytearray] = deque()
        self.received = bytearray()
        self.has_ended = False
        self.is_closed = False
        sock.setblocking(False)
        self.resume_reading()

    @property
    def has_sent_all(self) -> bool:
        """Whether nothing is left that could be sent."""
        return not self._pieces

    def send(self, message: bytes, *, cuts: bool = True, damages_record: bool = False) -> None:
        """Queue a message. With TLS, the plaintext and its records are both cut."""
        if self.is_closed:
            return
        if self._tls is not None:
            for part in filter(None, self._cut(message)):
                self._tls.session.write(part)
            message = self._tls.to_send.read()
        if damages_record:
            message = message[:-1] + bytes([message[-1] ^ 1])
        if not self._pieces:
            self._pieces.append(bytearray())
            self._loop.add_writer(self._sock, self._on_writable)
        first, *others = self._cut(message) if cuts else [message]
        self._pieces[-1] += first
        self._pieces.extend(map(bytearray, others))

    def _cut(self, message: bytes) -> list[bytes]:
        chance = self._cutting
        places = []
        for _ in range(chance.choice((0, 0, 0, 0, 1, 3))):
            near = min(chance.randrange(EDGE_BYTES), len(message))
            anywhere = chance.randint(0, len(message))
            places.append(chance.choice((near, len(message) - near, anywhere, anywhere)))
        places.sort()
        return [
            message[start:end] for start, end in zip([0, *places], [*places, None], strict=True)
        ]

    def _on_writable(self) -> None:
        try:
            del self._pieces[0][: self._sock.send(self._pieces[0])]
            if not self._pieces[0]:
                self._pieces.popleft()
        except BlockingIOError:
            return
        except ConnectionError:
            self._pieces.clear()
        if not self._pieces:
            self._loop.remove_writer(self._sock)

    def pause_reading(self) -> None:
        """Let the other side's output pile up."""
        self._loop.remove_reader(self._sock)

    def resume_reading(self) -> None:
        """End `pause_reading`."""
        self._loop.add_reader(self._sock, self._on_readable)

    def _on_readable(self) -> None:
        try:
            data = self._sock.recv(self._reading.choice(RECEIVE_BYTES))
        except BlockingIOError:
            return
        except ConnectionError:
            data = b""
        if not data:
            self.has_ended = True
            self.pause_reading()
        elif self._tls is None:
            self.received += data
        else:
            self._decrypt(self._tls, data)
        self._on_input()

    def _decrypt(self, tls: Session, ciphertext: bytes) -> None:
        tls.received.write(ciphertext)
        try:
            while plaintext := tls.session.read(1 << 20):
                self.received += plaintext
        except (ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            pass
        except ssl.SSLError as error:
            # An alert answers a damaged record. Any other error means that the node has sent one.
            if "ALERT" not in error.reason:
                raise

    def shut_down(self) -> None:
        """Send nothing more, and go on reading."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Close the socket, whatever is unsent or unread."""
        if not self.is_closed:
            self.is_closed = True
            self.has_ended = True
            self._pieces.clear()
            self._loop.remove_reader(self._sock)
            self._loop.remove_writer(self._sock)
            self._sock.close()
