"""Both ends of the probe of a path: a question, its reply, and full-sized packets each way."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Final

from repl.config.addresses import Address
from repl.link import causes, preamble, tcp_state
from repl.link.causes import LinkFailure
from repl.link.dialer import Dialer
from repl.link.origin import address_of
from repl.link.paths import Probe
from repl.link.preamble import Preamble, PreambleError
from repl.link.tls import refusal_in

#: More than a jumbo frame holds.
PADDING_BYTES: Final = 10_000
_POLL_S: Final = 0.02


async def probe(
    node: str, peer: str, address: Address, *, has_tls: bool, timeout_s: float
) -> Probe:
    """Test the path to one address. Each of its three steps gets `timeout_s`."""
    dialer = Dialer(
        asyncio.get_running_loop(),
        Preamble(preamble.PROBE, node, peer, tls=has_tls, question=True),
        [(address.host, address.port)],
        lambda _sock: None,
        lambda _address, _cause: None,
        connect_timeout_s=timeout_s,
        backoff_max_s=0,
    )
    try:
        sock = await dialer.connect_once()
    except LinkFailure as failure:
        return Probe(failure.cause.why.removeprefix(f"connecting to {address} failed: "))
    assert isinstance(sock, socket.socket)
    with sock:
        try:
            return await _exchange(dialer, sock, peer, timeout_s)
        except TimeoutError:
            return Probe(f"no answer within {timeout_s:g} s")
        except OSError as error:
            return Probe(causes.of_error(error).why)


async def _exchange(dialer: Dialer, sock: socket.socket, peer: str, timeout_s: float) -> Probe:
    host = address_of(sock.getpeername()).host
    async with asyncio.timeout(timeout_s):
        reply = await dialer.receive(sock, preamble.PREAMBLE_BYTES)
    if why := _why_wrong(reply, peer):
        return Probe(why)
    tcp = tcp_state.sample(sock)
    try:
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_sendall(sock, bytes(PADDING_BYTES))
            await dialer.receive(sock, PADDING_BYTES)
            # Release 0.5 sends no padding back, but its kernel acknowledges this node's.
            # If it has closed the connection already, the padding causes a reset instead.
            while tcp_state.unacknowledged_bytes(sock) and tcp_state.sample(sock):
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        why = "small packets get through, but large ones do not"
        return Probe(why, host, tcp.ping_bytes if tcp else 0)
    return Probe(host=host)


def _why_wrong(reply: bytes, peer: str) -> str:
    if not reply:
        return "the connection was closed without an answer"
    with contextlib.suppress(PreambleError):
        if preamble.decode(reply).sender == peer:
            return ""
    if refusal := refusal_in(reply).cause.refusal:
        return refusal[1].rstrip(".")
    return f"something other than {peer} answers there"


async def answer(sock: socket.socket, reply: bytes) -> None:
    """Send the reply to a probe, and return its padding. The caller enforces a timeout.

    The padding follows the prober's, because it would share a lost packet with the reply.
    """
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(sock, reply)
    missing_bytes = PADDING_BYTES
    while missing_bytes:
        if not (part := await loop.sock_recv(sock, missing_bytes)):
            return
        missing_bytes -= len(part)
    await loop.sock_sendall(sock, bytes(PADDING_BYTES))
