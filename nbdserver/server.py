"""The listener: accepts clients, runs their handshakes and passes their sockets on.

`Server` owns the listening sockets and enforces the handshake's deadline and limits. After a
successful handshake it calls `on_agreed` with the raw, non-blocking socket and any bytes received
after the last option. The callback may serve the client in this process or pass it to another. From
then on the listener only counts the client, until `client_gone()` frees its slot. No stream object
is used, so none of the client's bytes can be left behind in a stream's buffer.

After STARTTLS the handshake continues on a plaintext socket from a TLS proxy process (see
`TlsProxies`). `on_agreed` then gets that socket, and also the client's own connection, which shows
when the client has disconnected. On a Unix socket TLS is never required.

The deadline is paused while `Lookup.find` is pending, so the lookup may hold a client for as long
as the export is unavailable. If the client disconnects meanwhile, the lookup is cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import socket
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

from nbdserver.admission import Credentials, TlsMode
from nbdserver.counters import HandshakeCounters
from nbdserver.errors import ClientError, HandshakeLimit
from nbdserver.export import ExportInfo, Refusal
from nbdserver.handshake import Agreed, Ended, ExportAsked, Handshake, ListAsked, State, TlsAsked
from nbdserver.limits import Limits
from nbdserver.logs import client_log, log
from nbdserver.net.handshake_slots import HandshakeSlots
from nbdserver.net.listeners import (
    UNIX_SOCKET_MODE,
    client_address,
    client_origin,
    listen_on_tcp,
    listen_on_unix,
    prepare_client_socket,
)
from nbdserver.protocol import Option, Reply
from nbdserver.proxy.pool import TlsProxies
from nbdserver.tls import TlsRefused, TlsServerFiles

RECEIVE_BYTES = 16 << 10
ACCEPT_RETRY_S = 0.5  # delay after the process ran out of descriptors or memory

T = TypeVar("T")
#: Arguments: the socket to serve, the handshake's result, the client's name for logs, and the
#: `wire`. With TLS the first socket carries the plaintext and `wire` is the client's own
#: connection. Without TLS `wire` is None.
OnAgreed = Callable[[socket.socket, Agreed, str, socket.socket | None], None]


class Lookup(Protocol):
    """The source of exports. Either method may be cancelled if the client disconnects."""

    async def find(self, name: str, option: Option, client: Credentials) -> ExportInfo | Refusal:
        """Return the export called `name`, or a refusal. May wait until the export can be served.

        The name "" means the default export. `option` is the option that the client sent: GO and
        EXPORT_NAME start transmission, and the others only ask for information.
        """

    async def list(self, client: Credentials) -> Sequence[tuple[str, str]]:
        """Return (name, description) of every export that this client may see."""


class ClientLeft(Exception):
    """The client closed its connection during the handshake."""


class Server:
    """The NBD listener. Call all methods on the thread of the running event loop."""

    def __init__(
        self,
        lookup: Lookup,
        on_agreed: OnAgreed,
        limits: Limits | None = None,
        tls: TlsMode = TlsMode.OFF,
        tls_files: TlsServerFiles | None = None,
        proxy_lost: Callable[[str], None] | None = None,
    ) -> None:
        """Set up the listener, and start the TLS proxies if `tls_files` is given.

        If a proxy ends unexpectedly, `proxy_lost` is called with a message. Without that callback
        the message is logged.
        """
        assert (tls is TlsMode.OFF) == (tls_files is None), "tls and tls_files must be set together"
        self.counters = HandshakeCounters()
        self.handshakes = 0
        self.held = 0
        self.clients = 0
        self._lookup = lookup
        self._on_agreed = on_agreed
        self._limits = limits or Limits()
        self._tasks: set[asyncio.Task[None]] = set()
        #: The handshake slots. A client that waits for the lookup gives up its slot and counts
        #: against `Limits.held` instead.
        self._slots: HandshakeSlots[_Negotiation] = HandshakeSlots(self._limits.handshakes)
        #: The listening sockets.
        self.sockets: list[socket.socket] = []
        self._unix_paths: list[tuple[Path, int]] = []
        self.tls = tls
        self._report_proxy_lost = proxy_lost or partial(log.error, "%s")
        self._proxies: TlsProxies | None = None
        if tls_files is not None:
            processes = self._limits.tls_proxies
            deadline_s = self._limits.handshake_deadline_s
            self._proxies = TlsProxies(tls_files, deadline_s, processes, self._on_proxy_lost)
            self._proxies.start()

    def listen_unix(self, path: Path, mode: int = UNIX_SOCKET_MODE) -> None:
        """Accept clients on a Unix socket. Raises ListenError."""
        sock = listen_on_unix(path, mode)
        self._unix_paths.append((path, path.stat().st_ino))
        self.adopt(sock)

    def listen_tcp(self, host: str, port: int, *, dual_stack: bool = False) -> int:
        """Accept clients on every address of `host` and return the port. See `listen_on_tcp`."""
        sockets = listen_on_tcp(host, port, dual_stack=dual_stack)
        bound_port: int = sockets[0].getsockname()[1]
        for sock in sockets:
            self.adopt(sock)
        return bound_port

    def adopt(self, sock: socket.socket) -> asyncio.Task[None]:
        """Accept clients on a socket that is already listening. `stop()` closes the socket.

        Returns the accepting task, which ends only if it is cancelled or hits a bug.
        """
        sock.setblocking(False)
        self.sockets.append(sock)
        return self._start(self._accept(sock))

    def set_limits(self, limits: Limits) -> None:
        """Use other limits for the clients that connect from now on. TLS proxies keep theirs."""
        self._limits = limits
        self._slots.limit = limits.handshakes

    def use_tls_files(self, files: TlsServerFiles) -> None:
        """Use these files for the TLS handshakes to come. Does nothing if TLS is off."""
        if self._proxies is not None:
            self._proxies.use_files(files)

    def client_gone(self) -> None:
        """Free a client's slot. Call this when a socket that `on_agreed` received is closed."""
        self.clients -= 1

    async def stop(self) -> None:
        """Stop listening and abort all handshakes. Sockets passed to `on_agreed` stay open."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for sock in self.sockets:
            sock.close()
        self.sockets.clear()
        for path, inode in self._unix_paths:
            # Another process may have replaced the file with its own socket.
            if path.exists() and path.stat().st_ino == inode:
                path.unlink()
        self._unix_paths.clear()

    async def end_tls(self) -> None:
        """Stop the TLS proxies, which disconnects their remaining clients.

        Call this after the sockets passed to `on_agreed` have been closed.
        """
        if self._proxies is not None:
            await self._proxies.close()

    @property
    def tls_proxy_pids(self) -> list[int]:
        """The process ids of the running TLS proxies."""
        return self._proxies.pids if self._proxies is not None else []

    def _on_proxy_lost(self, why: str) -> None:
        self.counters.tls_proxies_lost += 1
        self._report_proxy_lost(why)

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            # A bug in the server or in the lookup. It has ended only one client's handshake, so
            # report it or it would go unnoticed.
            task.get_loop().call_exception_handler(
                {"message": "NBD negotiation failed", "exception": error, "task": task}
            )

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        failed = False
        while True:
            try:
                sock, _ = await loop.sock_accept(listening)
            except ConnectionError:
                continue  # The client disconnected before it was accepted.
            except OSError as error:
                if not failed:
                    # Log only the first of consecutive failures. Clients can prolong this state and
                    # would otherwise flood the log.
                    log.error("cannot accept a client: %s", error.strerror)
                failed = True
                await asyncio.sleep(ACCEPT_RETRY_S)
                continue
            failed = False
            self.take(sock)

    def take(self, sock: socket.socket) -> asyncio.Task[None] | None:
        """Negotiate on a connected socket, and own it. Return the task, or None if it is closed."""
        self.counters.accepted += 1
        try:
            negotiation = _Negotiation(self, sock, client_address(sock))
        except Exception:  # a bug must end only this client, not the listener
            log.exception("closed a new client after an internal error")
            sock.close()
            return None
        # Count here rather than in the task, so that a burst of clients cannot exceed the limit
        # before their tasks start.
        self.handshakes += 1
        task = negotiation.task = self._start(self._negotiate(negotiation))
        task.add_done_callback(partial(self._clean_up_unstarted, negotiation))
        evicted = self._slots.enter(negotiation, negotiation.origin, task.get_loop().time())
        if evicted is not None:
            self._evict(evicted)
        return task

    def _evict(self, negotiation: _Negotiation) -> None:
        self.counters.turned_away("handshakes")
        text = "%s: closed: too many handshakes at once"
        client_log.warning(text, negotiation.peer_name)
        assert negotiation.task is not None
        negotiation.task.cancel()

    def _clean_up_unstarted(self, negotiation: _Negotiation, _task: asyncio.Task[None]) -> None:
        """Clean up after a task that was cancelled before it started.

        Such a task never runs the `finally` block of `_negotiate`.
        """
        if not negotiation.begun:
            self.handshakes -= 1
            self._slots.leave(negotiation)
            negotiation.close()

    async def _negotiate(self, negotiation: _Negotiation) -> None:
        negotiation.begun = True
        agreed: Agreed | None = None
        try:
            prepare_client_socket(negotiation.sock, self._limits)
            agreed = await negotiation.run()
        except TimeoutError:
            self.counters.timed_out += 1
            self.counters.limits["handshake_deadline_s"] += 1
            client_log.warning("%s: dropped: the handshake timed out", negotiation.peer_name)
        except TlsRefused as error:
            self.counters.tls_refused += 1
            client_log.warning("%s: dropped: %s", negotiation.peer_name, error)
        except ClientError as error:
            self.counters.dropped += 1
            if isinstance(error, HandshakeLimit):
                self.counters.limits[error.limit] += 1
            client_log.warning("%s: dropped: %s", negotiation.peer_name, error)
        except (ClientLeft, OSError) as error:
            self.counters.ended += 1
            log.debug("%s: disconnected during the handshake: %s", negotiation.peer_name, error)
        finally:
            self.handshakes -= 1
            self._slots.leave(negotiation)
            if agreed is None:
                negotiation.close()
        if agreed is not None:
            self.counters.agreed += 1
            self.clients += 1
            self._on_agreed(negotiation.sock, agreed, negotiation.peer_name, negotiation.wire)


class _Negotiation:
    """The I/O for one client's `Handshake`."""

    def __init__(self, server: Server, sock: socket.socket, peer_name: str) -> None:
        self._server = server
        self._limits = server._limits
        #: `sock` carries the NBD bytes. After STARTTLS it is the proxy's plaintext socket, and
        #: `wire` is the client's encrypted connection.
        self.sock = sock
        self.wire: socket.socket | None = None
        self.peer_name = peer_name
        self.origin = client_origin(sock)
        self.task: asyncio.Task[None] | None = None
        self.begun = False
        local = sock.family == socket.AF_UNIX
        self._credentials = Credentials(local)
        self._loop = asyncio.get_running_loop()
        self._handshake = Handshake(self._limits, server.tls.towards(local=local))
        self._remaining_s = self._limits.handshake_deadline_s

    async def run(self) -> Agreed | None:
        """Run the handshake. Return `Agreed`, or None if it ended cleanly without an export.

        Raises ClientError (including TlsRefused), ClientLeft, TimeoutError, or the socket's
        OSError.
        """
        handshake = self._handshake
        while True:
            event = handshake.next_event()
            if isinstance(event, ExportAsked):
                await self._answer_export(event)
            elif isinstance(event, ListAsked):
                lookup_call = self._server._lookup.list(self._credentials)
                handshake.listed(await self._while_connected(lookup_call))
            if handshake.state is not State.OVER:
                # Take a handshake slot again after a lookup. A finished handshake takes none, so a
                # new client cannot evict it while its last reply is being sent.
                spent_s = self._limits.handshake_deadline_s - self._remaining_s
                self._server._slots.reenter(self, self.origin, self._loop.time() - spent_s)
            await self._send()
            if isinstance(event, TlsAsked):
                await self._begin_tls()
            if isinstance(event, Agreed):
                return event
            if isinstance(event, Ended):
                self._server.counters.ended += 1
                log.debug("%s: %s", self.peer_name, event.reason)
                return None
            if event is None:
                await self._receive()

    def close(self) -> None:
        """Close the client's sockets. The connection ends even if a TLS proxy also holds it."""
        self.sock.close()
        if self.wire is not None:
            self.wire.close()

    async def _begin_tls(self) -> None:
        proxies = self._server._proxies
        assert proxies is not None, "TLS is offered only if there are proxies"
        try:
            plain, credentials = await self._with_deadline(proxies.secure(self.sock))
        except (TimeoutError, asyncio.CancelledError):
            # The proxy also has a descriptor for this socket. The shutdown lets it give up now
            # instead of at its own deadline.
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_RD)
            raise
        self._server.counters.encrypted += 1
        self.sock, self.wire = plain, self.sock
        self._credentials = dataclasses.replace(credentials, local=self._credentials.local)
        if credentials.names:
            self.peer_name += f" ({credentials.shown})"
        self._handshake.secured()

    async def _answer_export(self, asked: ExportAsked) -> None:
        server = self._server
        client = dataclasses.replace(self._credentials, signature=self._handshake.signature)
        find = server._lookup.find(asked.name, asked.option, client)
        lookup_call = self._loop.create_task(find)
        if server.held >= self._limits.held and not await _completes_at_once(lookup_call):
            server.counters.turned_away("held")
            answer: ExportInfo | Refusal = Refusal(
                Reply.ERR_POLICY, f"{server.held} clients are already waiting; try again later"
            )
        else:
            answer = await self._while_connected(lookup_call)
        begins = asked.option in (Option.GO, Option.EXPORT_NAME)
        if begins and isinstance(answer, ExportInfo) and server.clients >= self._limits.clients:
            server.counters.turned_away("clients")
            answer = Refusal(
                Reply.ERR_POLICY, f"{server.clients} clients are connected, which is the limit"
            )
        if isinstance(answer, ExportInfo):
            self._handshake.found(answer)
        else:
            client_log.info("%s: refused %s: %s", self.peer_name, ascii(asked.name), answer.message)
            self._handshake.refuse(answer)

    async def _while_connected(self, lookup_call: asyncio.Task[T] | Coroutine[Any, Any, T]) -> T:
        """Await the lookup `lookup_call` while watching the client's socket.

        If the client disconnects or breaks the protocol first, cancel the lookup and raise
        ClientLeft, ClientError or OSError.
        """
        task = asyncio.ensure_future(lookup_call)
        failures: list[Exception] = []

        def on_readable() -> None:
            try:
                received = self.sock.recv(RECEIVE_BYTES)
                if not received:
                    raise ClientLeft("it disconnected while waiting for its export")
                self._handshake.receive_data(received)
            except (BlockingIOError, InterruptedError):
                return
            except (ClientLeft, ClientError, OSError) as error:
                failures.append(error)
                self._loop.remove_reader(self.sock.fileno())
                task.cancel()

        self._server.held += 1
        self._server._slots.leave(self)
        self._loop.add_reader(self.sock.fileno(), on_readable)
        try:
            return await task
        except asyncio.CancelledError:
            if failures:
                raise failures[0] from None
            raise
        finally:
            self._server.held -= 1
            self._loop.remove_reader(self.sock.fileno())
            task.cancel()

    async def _receive(self) -> None:
        readable = self._loop.create_future()

        def on_readable() -> None:
            if not readable.done():
                readable.set_result(None)

        # Avoid `loop.sock_recv`: it can lose received bytes when the deadline cancels it.
        self._loop.add_reader(self.sock.fileno(), on_readable)
        try:
            await self._with_deadline(readable)
        finally:
            self._loop.remove_reader(self.sock.fileno())
        try:
            received = self.sock.recv(RECEIVE_BYTES)
        except (BlockingIOError, InterruptedError):
            return
        if not received:
            raise ClientLeft("it closed the connection")
        self._handshake.receive_data(received)

    async def _send(self) -> None:
        outgoing = self._handshake.data_to_send()
        if outgoing:
            await self._with_deadline(self._loop.sock_sendall(self.sock, outgoing))

    async def _with_deadline(self, step: asyncio.Future[T] | Coroutine[Any, Any, T]) -> T:
        """Await `step` and charge the time to the handshake deadline. Raises TimeoutError."""
        begun_s = self._loop.time()
        async with asyncio.timeout(self._remaining_s):
            done = await step
        self._remaining_s -= self._loop.time() - begun_s
        return done


async def _completes_at_once(lookup_call: asyncio.Task[Any]) -> bool:
    """Return whether the lookup finishes within one loop iteration. Cancel it if it does not."""
    try:
        await asyncio.sleep(0)
        return lookup_call.done()
    finally:
        lookup_call.cancel()
