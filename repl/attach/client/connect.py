"""Open a blocking NBD connection and negotiate an export, for the kernel to take over.

The kernel needs a socket in the transmission phase, so nothing past the handshake is read. The
handshake itself is sans-IO, in `handshake`.

Every step has a deadline. A server may delay its reply to NBD_OPT_GO while its volume is being
promoted; the caller then retries.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Generator
from typing import Final, TypeVar

from nbdserver.protocol import NBD_DEFAULT_PORT
from repl.attach.client.handshake import HandshakeFailed, Need, Offer, Send, ask_for

#: A silent server is noticed after IDLE + COUNT * INTERVAL seconds on an idle connection.
KEEPALIVE_IDLE_S: Final = 5
KEEPALIVE_INTERVAL_S: Final = 2
KEEPALIVE_COUNT: Final = 3

Agreed = TypeVar("Agreed")
#: Returns a connected socket within so many seconds. Raises OSError or HandshakeFailed.
Connect = Callable[[float], socket.socket]


class NoConnection(Exception):
    """No connection can be made to this address now. The message says why."""


def dial(
    address: str, export: str, deadline_s: float, connect: Connect | None = None
) -> tuple[socket.socket, Offer]:
    """Connect to `address` (`HOST:PORT`, `[IPV6]:PORT`, or a Unix socket path) and negotiate.

    Returns a blocking socket at the start of the transmission phase, and the server's offer. Raises
    NoConnection, at the latest after `deadline_s`. `connect` supplies the socket in place of
    `address`.
    """
    sock, offer = negotiated(address, ask_for(export), deadline_s, connect)
    sock.settimeout(None)
    return sock, offer


def negotiated(
    address: str,
    steps: Generator[Send | Need, bytes, Agreed],
    deadline_s: float,
    connect: Connect | None = None,
) -> tuple[socket.socket, Agreed]:
    """Connect and run the given client handshake; see `dial`."""
    ends = time.monotonic() + deadline_s
    try:
        sock = connected(address, deadline_s) if connect is None else connect(deadline_s)
    except (OSError, ValueError, HandshakeFailed) as error:
        raise NoConnection(str(error)) from error
    try:
        agreed = _negotiate(sock, steps, ends)
    except OSError as error:
        sock.close()
        reason = "no answer in time" if isinstance(error, TimeoutError) else str(error)
        raise NoConnection(f"while negotiating: {reason}") from error
    except NoConnection:
        sock.close()
        raise
    return sock, agreed


def connected(address: str, timeout_s: float) -> socket.socket:
    """Return a socket before its handshake. Raises OSError or ValueError."""
    if address.startswith("/"):
        sock = socket.socket(socket.AF_UNIX)
        try:
            sock.settimeout(timeout_s)
            sock.connect(address)
        except OSError:
            sock.close()
            raise
        return sock
    sock = socket.create_connection(host_and_port(address), timeout_s)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_COUNT)
    return sock


def host_and_port(address: str) -> tuple[str, int]:
    """Split `HOST`, `HOST:PORT` or `[IPV6]:PORT`. Raises ValueError."""
    host, colon, port = address.rpartition(":")
    if not colon or address.endswith("]"):
        host, port = address, str(NBD_DEFAULT_PORT)
    host = host.removeprefix("[").removesuffix("]")
    if not host or not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise ValueError(f"{address!r} is neither HOST:PORT nor a socket path")
    return host, int(port)


def _negotiate(
    sock: socket.socket, steps: Generator[Send | Need, bytes, Agreed], ends: float
) -> Agreed:
    try:
        step = next(steps)
        while True:
            sock.settimeout(max(ends - time.monotonic(), 0.001))
            if isinstance(step, Send):
                sock.sendall(step.data)
                step = next(steps)
            else:
                step = steps.send(exactly(sock, step.count, ends))
    except HandshakeFailed as refusal:
        raise NoConnection(refusal.sentence) from refusal
    except StopIteration as end:
        agreed: Agreed = end.value
        return agreed


def exactly(sock: socket.socket, count: int, ends: float) -> bytes:
    """Return the next `count` bytes. Raises NoConnection, TimeoutError, OSError."""
    received = b""
    while len(received) < count:
        sock.settimeout(max(ends - time.monotonic(), 0.001))
        part = sock.recv(count - len(received))
        if not part:
            raise NoConnection("the NBD server closed the connection")
        received += part
    return received
