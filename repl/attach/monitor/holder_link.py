"""One connection of a holder's device to one node. See docs/internals/holder.md, "The path".

Whatever the way, the result is a socket that carries plain NBD, so a driver can take it over.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from nbdserver.net.listeners import SEND_BUFFER_BYTES, grow_send_buffer
from nbdserver.proxy.relay import Relay
from repl.attach.client.fuse_relay import RelayLink
from repl.attach.client.tls_opening import check_identity, secure_order
from repl.messages.errors import from_json
from repl.system.tls.files import Contexts, TlsFiles

#: A machine that acknowledges nothing for this long loses its connection.
SILENCE_S: Final = 15
REPLY_BYTES_MAX: Final = 64 << 10
_NUMERIC: Final = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV


@dataclass(frozen=True, slots=True)
class Replica:
    """A node with a replica, and the bytes that open a connection to it."""

    node: str
    #: The best path comes first.
    addresses: Sequence[tuple[str, int]]
    fingerprint: str
    preamble: bytes
    #: The Unix socket of its daemon, if it is this node. A daemon of release 0.3 does not listen.
    local_path: str = ""
    #: Those of `addresses` that are down, or worse than one that is up.
    leave: Sequence[tuple[str, int]] = ()

    def is_wanted(self, address: tuple[str, int] | None) -> bool:
        """Return whether a connection should stay on the path to this address."""
        return address in self.addresses and address not in self.leave


class ReplicaLink:
    """A connection to a replica. It lasts until `cut`, whichever process has a copy of `sock`."""

    def __init__(self, replica: Replica, sock: socket.socket) -> None:
        self.replica = replica
        self.sock = sock
        self._relay: Relay | None = None
        #: The TCP socket, if the relay of the `fuse` driver encrypts.
        self._wire: socket.socket | None = None
        #: Which of the replica's addresses it uses. None for the Unix socket.
        self.path: tuple[str, int] | None = None
        #: The address that was dialled, if the connection has TLS.
        self.tls_address: tuple[str, int] | None = None

    async def ask_admission(
        self, ticket: str, contexts: Contexts | None, relay: RelayLink | None = None
    ) -> tuple[str, int]:
        """Show the ticket, and return a fresh one and the volume's size. NBD's handshake follows.

        With `relay`, that process runs TLS, and no other can take `sock` over.
        Raises the node's ReplError, OSError, or for a bad reply ValueError, KeyError or TypeError.
        """
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(self.sock, self.replica.preamble)
        if await loop.sock_recv(self.sock, 1) != b"\n":
            raise ConnectionError("it takes no device of this node; its log says why")
        if contexts is not None and self.sock.family != socket.AF_UNIX:
            host, port = socket.getnameinfo(self.sock.getpeername(), _NUMERIC)
            self.tls_address = host, int(port)
            if relay is None:
                await self._secure(await asyncio.to_thread(contexts.get, server=False))
            else:
                await self._secure_in(relay, contexts.files)
        try:
            await loop.sock_sendall(self.sock, f"{ticket}\n".encode())
            reply = json.loads(await _read_line(self.sock))
        except OSError as error:
            # TLS 1.3 reports a rejected certificate only after the handshake.
            if self._relay is not None and self._relay.failure:
                raise ConnectionError(self._relay.failure) from error
            raise
        if "error" in reply:
            raise from_json(reply["error"])
        return str(reply["ticket"]), int(reply["size_bytes"])

    async def _secure(self, context: ssl.SSLContext) -> None:
        """Put a TLS relay between `sock` and the network, and check the node's certificate."""
        loop = asyncio.get_running_loop()
        outcome: asyncio.Future[str] = loop.create_future()
        near, far = socket.socketpair()
        wire, self.sock = self.sock, far

        def on_handshake(relay: Relay, failure: str) -> None:
            if failure:
                near.close()
            else:
                relay.join(near)
            if not outcome.done():
                outcome.set_result(failure)

        self._relay = Relay(loop, wire, context, on_handshake, lambda _relay: None)
        if failure := await outcome:
            raise ConnectionError(f"the TLS handshake failed: {failure}")
        check_identity(self._relay.session, self.replica.node, self.replica.fingerprint)
        far.setblocking(False)
        for end in (near, far):
            grow_send_buffer(end, SEND_BUFFER_BYTES)

    async def _secure_in(self, relay: RelayLink, files: TlsFiles) -> None:
        """Do as `_secure`, in the relay of the `fuse` driver."""
        near, far = socket.socketpair()
        self._wire, self.sock = self.sock, far
        far.setblocking(False)
        with near:
            order = secure_order(files, self.replica.node, self.replica.fingerprint, far)
            relay.secure(order, self._wire, near)
        if failure := (await _read_line(far)).strip():
            raise ConnectionError(failure.decode(errors="replace"))

    def cut(self) -> None:
        """End the connection. Idempotent."""
        if self._relay is not None:
            self._relay.close()
        for sock in filter(None, (self._wire, self.sock)):
            with sock, contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)


def dial_locally(replica: Replica) -> ReplicaLink | None:
    """Connect to this node's own daemon. Return None for another node, or if nothing listens."""
    if not replica.local_path:
        return None
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.setblocking(False)
    try:
        sock.connect(replica.local_path)
    except OSError:
        sock.close()
        return None
    return ReplicaLink(replica, sock)


async def dial(replica: Replica, address: tuple[str, int]) -> ReplicaLink:
    """Connect to a node's peer port. Raises OSError, or ValueError for an invalid name."""
    *others, last = await asyncio.get_running_loop().getaddrinfo(*address, type=socket.SOCK_STREAM)
    for family, _, _, _, where in others:
        with contextlib.suppress(OSError):
            return ReplicaLink(replica, await _connected(family, where))
    return ReplicaLink(replica, await _connected(last[0], last[4]))


async def _connected(family: int, where: tuple[Any, ...]) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, where)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (
            (socket.TCP_NODELAY, 1),
            (socket.TCP_KEEPIDLE, SILENCE_S // 3),
            (socket.TCP_KEEPINTVL, 1),
            (socket.TCP_USER_TIMEOUT, SILENCE_S * 1000),
        ):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
    except BaseException:
        sock.close()
        raise
    return sock


async def _read_line(sock: socket.socket) -> bytes:
    """Return a line, and leave what follows it in the socket."""
    loop, line = asyncio.get_running_loop(), b""
    while not line.endswith(b"\n"):
        if len(line) > REPLY_BYTES_MAX:
            raise ValueError("its reply is too long")
        if not (byte := await loop.sock_recv(sock, 1)):
            raise ConnectionError("it closed the connection; its log may say why")
        line += byte
        with contextlib.suppress(BlockingIOError):
            if byte != b"\n":
                ahead = sock.recv(REPLY_BYTES_MAX, socket.MSG_PEEK)
                line += sock.recv(ahead.find(b"\n") + 1 or len(ahead))
    return line
