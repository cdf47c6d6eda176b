"""Outgoing peer connections: connect, send the preamble, and retry with backoff indefinitely.

The dialer passes a connected socket to its owner and then stops. The owner calls `Dialer.start` to
make it dial again.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from repl.config.addresses import Address
from repl.config.resolver import Endpoint, Resolver
from repl.link import causes, preamble
from repl.link.causes import LinkCause, LinkFailure
from repl.link.origin import Origin
from repl.link.preamble import Preamble
from repl.link.tls import refusal_in
from repl.system.background import spawn
from repl.system.racing import HEAD_START_S, race
from repl.system.tls.stream import TlsSocket

#: Runs the TLS handshake after the preamble has been sent. Raises LinkFailure or OSError.
Encrypt = Callable[[socket.socket], Awaitable[TlsSocket]]
BACKOFF_S_MIN = 0.05
#: The first delay before an offer. The peer's own dial normally makes the offer needless.
OFFER_BACKOFF_S_MIN = 0.3
#: No refusal is longer.
REFUSAL_BYTES_MAX = 16 << 10
#: The most addresses of one host name that are dialled at once. Later attempts try the others.
ADDRESSES_MAX = 8


class Dialer:
    """The dialer for one peer. Each attempt takes the first of `addresses` that answers.

    With `offer_s`, a connection counts only if the peer sends `preamble.TAKEN` within that time.
    `failed` gets the address and the cause of each failed attempt. `origin_on` gives the preamble's
    origin for a connected socket.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        hello: Preamble,
        addresses: list[tuple[str, int]],
        connected: Callable[[socket.socket | TlsSocket], None],
        failed: Callable[[str, LinkCause], None],
        *,
        connect_timeout_s: float,
        backoff_max_s: float,
        encrypt: Encrypt | None = None,
        offer_s: float | None = None,
        origin_on: Callable[[socket.socket], Origin | None] = lambda _sock: None,
    ) -> None:
        self._loop = loop
        self._hello = hello
        self._origin_on = origin_on
        self._resolvers = [Resolver(Address(host, port)) for host, port in addresses]
        self._connected = connected
        self._failed = failed
        self._connect_timeout_s = connect_timeout_s
        self._backoff_max_s = backoff_max_s
        self._encrypt = encrypt
        self._offer_s = offer_s
        self._backoff_min_s = BACKOFF_S_MIN if offer_s is None else OFFER_BACKOFF_S_MIN
        self._backoff_s = self._backoff_min_s
        #: Whether the attempt in progress has a TCP connection, which the peer may be using.
        self.is_engaged = False
        #: Whether the attempt in progress waits for `preamble.TAKEN`.
        self.is_offering = False
        self._task: asyncio.Task[None] | None = None
        self._is_backing_off = False
        self._attempts = 0
        #: The address of the last attempt that has got a TCP connection.
        self.address: Address | None = None
        #: When it got that; None once the connection has proved usable, or has been judged.
        self._engaged_s: float | None = None
        #: The addresses whose connections were of no use, oldest first. They are tried last.
        self._suspects: list[Address] = []
        self._ranking: Sequence[str] = ()

    def rank(self, addresses: Sequence[str]) -> None:
        """Try the addresses in this order, which probes have found. Empty if they have not."""
        if addresses != self._ranking:
            self._ranking = addresses
            self._suspects.clear()

    def start(self) -> None:
        """Start dialling, unless that is already in progress."""
        if self._task is None or self._task.done():
            self._task = spawn(self._loop, self._dial(), "dial the peer", essential=True)

    def stop(self) -> None:
        """Stop dialling until `start` is called."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
            self.is_engaged = False

    def hurry(self) -> None:
        """Cut short the backoff delay, because the peer is known to be reachable."""
        self._backoff_s = self._backoff_min_s
        if self._task is not None and self._is_backing_off:
            self.stop()
            self.start()

    def established(self) -> None:
        """Reset the backoff delay. Call it when the connection has proved usable."""
        self._backoff_s = self._backoff_min_s
        self._engaged_s = None
        self._suspects.clear()

    async def connect_once(self) -> socket.socket | TlsSocket:
        """Try each address once, without `start`. Raises LinkFailure with the plainest cause."""
        failures: dict[Address, LinkCause] = {}
        while left := [each for each in self._resolvers if each.address not in failures]:
            if (sock := await self._attempt(left, failures)) is not None:
                return sock
        cause = min(failures.values(), key=lambda each: each.rank)
        raise LinkFailure(cause.code, cause.why, cause.refusal)

    async def _dial(self) -> None:
        while True:
            self._suspect_last_address()
            self._is_backing_off = True
            await asyncio.sleep(self._backoff_s)
            self._is_backing_off = False
            self._backoff_s = min(self._backoff_s * 2, self._backoff_max_s)
            failures: dict[Address, LinkCause] = {}
            sock = await self._attempt(sorted(self._resolvers, key=self._place_of), failures)
            self._attempts += 1
            if sock is None:
                for address, cause in failures.items():
                    self._failed(str(address), cause)
                continue
            self._task, self.is_engaged = None, False
            self._connected(sock)
            return

    def _suspect_last_address(self) -> None:
        """Give the other addresses a turn, if the last connection has not proved usable.

        Each address is then first within `Timeouts.meeting_s`. But a prompt end on a probed path is
        the peer's own refusal, as while its volume opens, and another path would not change it.
        """
        if self.address is None or self._engaged_s is None:
            return
        is_prompt = self._loop.time() - self._engaged_s < self._connect_timeout_s / 2
        self._engaged_s = None
        if not (is_prompt and self._ranking):
            others = [each for each in self._suspects if each != self.address]
            self._suspects = [*others, self.address]

    def _place_of(self, resolver: Resolver) -> tuple[int, int]:
        address = resolver.address
        suspicion = self._suspects.index(address) if address in self._suspects else -1
        return suspicion, [*self._ranking, str(address)].index(str(address))

    def _cause(self, error: OSError | LinkFailure, resolver: Resolver) -> LinkCause:
        if isinstance(error, LinkFailure):
            return error.cause
        if not isinstance(error, TimeoutError) or error.errno:
            return causes.of_error(error)
        within = f"within {self._connect_timeout_s:g} s"
        if self.is_engaged:
            return LinkCause("LINK_SILENT", f"it did not finish the TLS handshake {within}")
        if resolver.is_waiting:
            return LinkCause("LINK_ADDRESS", f"no answer from the name service {within}")
        return LinkCause("LINK_TIMEOUT", f"no answer {within}")

    async def _attempt(
        self, resolvers: Sequence[Resolver], failures: dict[Address, LinkCause]
    ) -> socket.socket | TlsSocket | None:
        """Return a connection, or else None after adding to `failures`.

        Only the winner of the race gets the preamble, so the peer never has to choose.
        """
        deadline_s = self._loop.time() + self._connect_timeout_s

        def note(resolver: Resolver, error: OSError | LinkFailure) -> None:
            context = f"connecting to {resolver.address} failed"
            failures[resolver.address] = self._cause(error, resolver).after(context)

        async def reach(resolver: Resolver) -> socket.socket | None:
            try:
                async with asyncio.timeout_at(deadline_s):
                    return await self._reach(resolver)
            except (OSError, LinkFailure) as error:
                note(resolver, error)
                return None

        head_start_s = min(HEAD_START_S, self._connect_timeout_s / (len(resolvers) + 1))
        won = await race(resolvers, reach, socket.socket.close, head_start_s)
        if won is None:
            return None
        resolver, sock = won
        self.is_engaged = True
        self.address = resolver.address
        self._engaged_s = self._loop.time()
        try:
            return await self._open(sock, deadline_s)
        except (OSError, LinkFailure) as error:
            note(resolver, error)
            self.is_engaged = False
            return None

    async def _reach(self, resolver: Resolver) -> socket.socket:
        endpoints = await resolver.resolve(self._connect_timeout_s / 4)
        first = self._attempts * ADDRESSES_MAX % len(endpoints)
        return await self._first_to_answer((endpoints[first:] + endpoints[:first])[:ADDRESSES_MAX])

    async def _open(self, sock: socket.socket, deadline_s: float) -> socket.socket | TlsSocket:
        with contextlib.ExitStack() as undo:
            undo.enter_context(sock)
            async with asyncio.timeout_at(deadline_s):
                hello = replace(self._hello, origin=self._origin_on(sock))
                await self._loop.sock_sendall(sock, preamble.encode(hello))
                ready = sock if self._encrypt is None else await self._encrypt(sock)
            if self._offer_s is not None:
                await self._wait_until_taken(ready, self._offer_s)
            undo.pop_all()
        return ready

    async def _wait_until_taken(self, sock: socket.socket | TlsSocket, timeout_s: float) -> None:
        self.is_offering = True
        try:
            async with asyncio.timeout(timeout_s):
                answer = await self.receive(sock, len(preamble.TAKEN))
                if not answer:
                    raise LinkFailure(causes.UNANSWERED.code, causes.UNANSWERED.why)
                if answer != preamble.TAKEN:
                    raise refusal_in(answer + await self.receive(sock, REFUSAL_BYTES_MAX))
        except TimeoutError:
            why = f"it did not take the connection within {timeout_s:g} s"
            raise LinkFailure("LINK_SILENT", why) from None
        finally:
            self.is_offering = False

    async def receive(self, sock: socket.socket | TlsSocket, size_bytes: int) -> bytes:
        """Return exactly `size_bytes`, or fewer if the connection ends first."""
        room, count = memoryview(bytearray(size_bytes)), 0
        while count < size_bytes:
            try:
                part = sock.recv_into(room[count:])
            except BlockingIOError:
                readable = asyncio.Event()
                self._loop.add_reader(sock.fileno(), readable.set)
                try:
                    await readable.wait()
                finally:
                    self._loop.remove_reader(sock.fileno())
                continue
            except ConnectionResetError:
                break
            if not part:
                break
            count += part
        return bytes(room[:count])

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
            example = f"[{endpoint.host}%INTERFACE]:{endpoint.port}"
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
    found = set()
    for error in errors:
        assert error is not None
        if not isinstance(error, OSError):
            return error
        why = os.strerror(error.errno) if error.errno else str(error)
        found.add(LinkCause(causes.of_error(error).code, why))
    code = min(found, key=lambda cause: cause.rank).code
    return LinkFailure(code, ", ".join(sorted(cause.why for cause in found)))
