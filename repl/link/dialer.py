"""Outgoing peer connections: connect, send the preamble, and retry with backoff indefinitely.

Of two nodes, only the one whose name sorts lower dials, so they never open two connections to each
other at once. The dialer passes a connected socket to its owner and then stops. The owner calls
`Dialer.lost` to make it dial again.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Sequence

from repl.background import spawn
from repl.config.addresses import Address
from repl.link import preamble
from repl.link.preamble import Preamble
from repl.link.tls import TlsFailure, TlsSocket
from repl.resolver import Endpoint, Resolver

#: Runs the TLS handshake after the preamble has been sent. Raises TlsFailure or OSError.
Encrypt = Callable[[socket.socket], Awaitable[TlsSocket]]
BACKOFF_S_MIN = 0.05
#: The most addresses of one host name that are dialled at once. Later attempts try the others.
ADDRESSES_MAX = 8


class Dialer:
    """The dialer for one peer. It tries the configured `addresses` in rotation."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        hello: Preamble,
        addresses: list[tuple[str, int]],
        connected: Callable[[socket.socket | TlsSocket], None],
        failed: Callable[[str], None],
        *,
        connect_timeout_s: float,
        backoff_max_s: float,
        encrypt: Encrypt | None = None,
    ) -> None:
        self._loop = loop
        self._hello = preamble.encode(hello)
        self._resolvers = [Resolver(Address(host, port)) for host, port in addresses]
        self._connected = connected
        self._failed = failed
        self._connect_timeout_s = connect_timeout_s
        self._backoff_max_s = backoff_max_s
        self._encrypt = encrypt
        self._backoff_s = BACKOFF_S_MIN
        self._task: asyncio.Task[None] | None = None
        self._is_backing_off = False
        self._attempts = 0

    def start(self) -> None:
        """Start dialling, unless that is already in progress."""
        if self._task is None or self._task.done():
            self._task = spawn(self._loop, self._dial(), "dial the peer", essential=True)

    def stop(self) -> None:
        """Stop dialling until `start` is called."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def lost(self) -> None:
        """Dial again after the backoff delay. Call it when the connection has ended."""
        self.start()

    def hurry(self) -> None:
        """Cut short the backoff delay, because the peer is known to be reachable."""
        self.established()
        if self._task is not None and self._is_backing_off:
            self.stop()
            self.start()

    def established(self) -> None:
        """Reset the backoff delay. Call it when the connection has proved usable."""
        self._backoff_s = BACKOFF_S_MIN

    async def _dial(self) -> None:
        while True:
            self._is_backing_off = True
            await asyncio.sleep(self._backoff_s)
            self._is_backing_off = False
            self._backoff_s = min(self._backoff_s * 2, self._backoff_max_s)
            turn, index = divmod(self._attempts, len(self._resolvers))
            resolver = self._resolvers[index]
            self._attempts += 1
            try:
                async with asyncio.timeout(self._connect_timeout_s):
                    sock = await self._connect(resolver, turn)
            except (OSError, TimeoutError, TlsFailure) as error:
                self._failed(
                    f"connecting to {resolver.address} failed: {self._reason(error, resolver)}"
                )
                continue
            self._task = None
            self._connected(sock)
            return

    def _reason(self, error: Exception, resolver: Resolver) -> str:
        if isinstance(error, OSError) and error.strerror:
            return error.strerror
        source = " from the name service" if resolver.is_waiting else ""
        return str(error) or f"no answer{source} within {self._connect_timeout_s:g} s"

    async def _connect(self, resolver: Resolver, turn: int) -> socket.socket | TlsSocket:
        endpoints = await resolver.resolve(self._connect_timeout_s / 4)
        first = turn * ADDRESSES_MAX % len(endpoints)
        sock = await self._first_to_answer((endpoints[first:] + endpoints[:first])[:ADDRESSES_MAX])
        with contextlib.ExitStack() as undo:
            undo.callback(sock.close)
            await self._loop.sock_sendall(sock, self._hello)
            ready = sock if self._encrypt is None else await self._encrypt(sock)
            undo.pop_all()
        return ready

    async def _first_to_answer(self, endpoints: Sequence[Endpoint]) -> socket.socket:
        """Connect to all endpoints (such as ::1 and 127.0.0.1) at once; return the first socket.

        Promotion relies on reachable nodes connecting within `Timeouts.meeting_s`. If the endpoints
        were tried in sequence, one that does not respond could use up all of that time.
        """
        calls = [self._loop.create_task(self._call(endpoint)) for endpoint in endpoints]
        waiting, taken = set(calls), None
        try:
            while taken is None:
                done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                taken = next((call for call in done if call.exception() is None), None)
                if taken is None and not waiting:
                    raise _all_failed([call.exception() for call in calls])
            return taken.result()
        finally:
            for call in calls:
                if call is not taken and not call.cancel() and call.exception() is None:
                    call.result().close()

    async def _call(self, endpoint: Endpoint) -> socket.socket:
        if endpoint.lacks_zone:
            example = f"[{endpoint.host}%eth0]:{endpoint.port}"
            raise OSError(f"a link-local address needs its network interface, as in {example}")
        sock = socket.socket(endpoint.family, socket.SOCK_STREAM)
        with contextlib.ExitStack() as undo:
            undo.callback(sock.close)
            sock.setblocking(False)
            await self._loop.sock_connect(sock, endpoint.sockaddr)
            undo.pop_all()
        return sock


def _all_failed(errors: Sequence[BaseException | None]) -> BaseException:
    """Combine the errors of all addresses of a host name into one.

    Its text does not depend on their order, because the caller logs each new text.
    """
    reasons = set()
    for error in errors:
        assert error is not None
        if not isinstance(error, OSError):
            return error
        reasons.add(os.strerror(error.errno) if error.errno else str(error))
    return OSError(", ".join(sorted(reasons)))
