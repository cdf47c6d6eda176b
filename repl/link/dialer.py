"""Dialling a peer for ever: connect, say who calls, hand the socket over, back off, again.

Of two nodes only the one whose name sorts lower dials, so that connections never cross. Owns no
connection once it is handed over; `lost` tells it to dial again.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Sequence

from repl.addresses import Address
from repl.background import spawn
from repl.link import preamble
from repl.link.preamble import Preamble
from repl.link.tls import TlsFailure, TlsSocket
from repl.resolver import Endpoint, Resolver

#: Shakes hands on a connected socket behind the preamble; raises TlsFailure, OSError.
Encrypt = Callable[[socket.socket], Awaitable[TlsSocket]]
BACKOFF_S_MIN = 0.05
#: So many addresses of one name are called at once; further ones in later attempts.
ADDRESSES_MAX = 8


class Dialer:
    """Keeps one connection to one peer alive. `addresses` are tried in turn."""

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
        self._attempts = 0

    def start(self) -> None:
        """Dial now, unless that goes on already."""
        if self._task is None or self._task.done():
            self._task = spawn(self._loop, self._dial(), "dial the peer", essential=True)

    def stop(self) -> None:
        """Dial no more until `start`."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def lost(self) -> None:
        """The connection that was handed over has ended: dial again, after a pause."""
        self.start()

    def established(self) -> None:
        """The connection proved good: the next loss is answered at once."""
        self._backoff_s = BACKOFF_S_MIN

    async def _dial(self) -> None:
        while True:
            await asyncio.sleep(self._backoff_s)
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
        """Call all addresses of a name (::1 and 127.0.0.1) at once: two nodes meet within a time on
        which others rely, and one address that is silent could take all of it."""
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
    """Return one error for all addresses of a name. Its text does not depend on their order,
    because the caller logs each new text."""
    reasons = set()
    for error in errors:
        assert error is not None
        if not isinstance(error, OSError):
            return error
        reasons.add(os.strerror(error.errno) if error.errno else str(error))
    return OSError(", ".join(sorted(reasons)))
