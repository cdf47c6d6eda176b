"""The monitor's connection to the daemon: open it, validate it, and reopen it when it is lost.

Each failed or refused attempt is reported to `DaemonLiveness`. A new connection carries no request
until the lineage shows that no other node has been primary (see `taken_over`). The export is
negotiated first and the lineage is read afterwards, so that no role change can fall between the
two.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, Protocol, cast

from repl.attach.client.connect import host_and_port
from repl.attach.client.fuse_relay import RelayLink
from repl.attach.client.handshake import (
    HandshakeCause,
    HandshakeFailed,
    Need,
    Offer,
    Send,
    Steps,
    ask_for,
)
from repl.attach.client.idle_link import IdleLink
from repl.attach.monitor.daemon_liveness import DaemonLiveness, DaemonProcess
from repl.attach.monitor.history import Lineage, taken_over
from repl.messages.errors import ReplError

#: Between two attempts to connect.
RETRY_PAUSE_S: Final = 0.2
CONNECT_TIMEOUT_S: Final = 5.0
#: How often the lineage is checked while the daemon holds the handshake.
HELD_POLL_S: Final = 1.0
#: A connection that ends sooner than this is followed by a pause, which doubles each time.
SHORT_LIVED_S: Final = 2.0
RETRY_PAUSE_S_MAX: Final = 5.0
#: How often the current generation is read while connected. The lineage keeps only the last 64.
GENERATION_POLL_S: Final = 30.0
#: How often to ask whether an absent daemon is being restarted. Asking runs systemctl.
ABSENCE_POLL_S: Final = 1.0

_log = logging.getLogger("repl.attach")


class Daemon(Protocol):
    """The control API calls that the monitor needs. Each may block and raise ReplError."""

    def lineage(self, volume: str) -> Lineage: ...

    def generation(self, volume: str) -> int:
        """Return the id of the current generation, 0 if there is none."""
        ...


class DaemonConnection:
    """One volume's connection to the daemon. Each validated socket is handed to the link.

    `connect` supplies the sockets in place of `address`. It raises OSError or HandshakeFailed.
    """

    def __init__(
        self,
        address: str,
        volume: str,
        daemon: Daemon,
        link: IdleLink | RelayLink,
        liveness: DaemonLiveness,
        on_change: Callable[[], None],
        process: DaemonProcess | None = None,
        connect: Callable[[], Awaitable[socket.socket]] | None = None,
    ) -> None:
        self._open_socket = connect or self._dial
        self._address = address
        self._volume = volume
        self._daemon = daemon
        self._link = link
        self.liveness = liveness
        self._on_change = on_change
        self._process = process
        self._why_absent = ""
        self._ask_again_s = 0.0
        self._generation = 0
        self._offer: Offer | None = None
        self._owes_connection = False

    async def open(self, is_provisional: Callable[[], bool] = bool) -> Offer:
        """Make the first connection. Raises OSError, HandshakeFailed, ReplError.

        If it `is_provisional`, it only supplies the offer, and `keep` makes the link's at once.
        """
        sock, offer = await self._connect()
        try:
            lineage = await asyncio.to_thread(self._daemon.lineage, self._volume)
            self._generation, self._offer = lineage.current, offer
            await self._identify_daemon()
        except BaseException:
            sock.close()
            raise
        self._owes_connection = is_provisional()
        if self._owes_connection:
            sock.close()
        else:
            await self._link.take_server(sock)
        self.liveness.on_connected()
        return offer

    def require_size(self, size_bytes: int) -> None:
        """Accept no smaller export from now on, because the device gets this size."""
        assert self._offer is not None
        self._offer = replace(self._offer, size_bytes=size_bytes)

    async def keep(self) -> None:
        """Connect again whenever the connection is lost; return when the attachment is dead."""
        if self._owes_connection and await self._reconnected():
            self.liveness.on_connected()
            self._on_change()
        pause_s = RETRY_PAUSE_S
        while True:
            made_s = time.monotonic()
            await self._watch_generation()
            # A provisional reason: the next attempt finds the real one.
            self.liveness.on_frozen("the connection to the daemon was lost")
            self._on_change()
            if time.monotonic() - made_s < SHORT_LIVED_S:
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, RETRY_PAUSE_S_MAX)
            else:
                pause_s = RETRY_PAUSE_S
            while not await self._reconnected():
                self._on_change()
                if self.liveness.is_dead(time.monotonic()):
                    return
                await asyncio.sleep(RETRY_PAUSE_S)
            self.liveness.on_connected()
            self._on_change()

    async def _watch_generation(self) -> None:
        """Track the current generation until the connection is lost."""
        gone = self._link.server_gone
        while not gone.is_set():
            try:
                async with asyncio.timeout(GENERATION_POLL_S):
                    await gone.wait()
            except TimeoutError:
                await self._look_up_generation()

    async def _look_up_generation(self) -> None:
        try:
            generation = await asyncio.to_thread(self._daemon.generation, self._volume)
        except ReplError:
            return  # The known generation is older but still valid.
        # The generation is known to be this node's only if the connection outlived the query.
        if not self._link.server_gone.is_set():
            self._generation = generation or self._generation

    async def _reconnected(self) -> bool:
        """Try once to reconnect, and report a failure to `liveness`."""
        try:
            connected = await self._connect_watchfully()
        except HandshakeFailed as refusal:
            if refusal.cause is HandshakeCause.REFUSED:
                self.liveness.on_frozen(refusal.sentence)
                await self._own_history()
            else:
                await self._absent(
                    refusal.sentence, listening=refusal.cause is HandshakeCause.UNKNOWN
                )
            return False
        except (ConnectionRefusedError, FileNotFoundError, TimeoutError) as error:
            reason = f"nothing answers on {self._address}"
            await self._absent(f"{reason} ({error.strerror or 'timed out'})", listening=False)
            return False
        except OSError as error:
            self.liveness.on_frozen(f"the daemon hung up ({error.strerror or error})")
            return False
        if connected is None:
            return False
        sock, offer = connected
        if not await self._may_resume(offer):
            sock.close()
            return False
        await self._identify_daemon()
        await self._link.take_server(sock)
        return True

    async def _identify_daemon(self) -> None:
        self._why_absent, self._ask_again_s = "", 0.0
        if self._process is not None:
            await asyncio.to_thread(self._process.identify)

    async def _absent(self, reason: str, *, listening: bool) -> None:
        """Count the daemon as gone, unless it is stopping or systemd is starting it."""
        if self._process is not None and time.monotonic() >= self._ask_again_s:
            ask = self._process.why_absent
            self._why_absent = await asyncio.to_thread(ask, listening=listening)
            self._ask_again_s = time.monotonic() + ABSENCE_POLL_S
        if self._why_absent:
            self.liveness.on_frozen(self._why_absent)
        else:
            self.liveness.on_gone(time.monotonic(), reason)

    async def _connect_watchfully(self) -> tuple[socket.socket, Offer] | None:
        """Connect. Return None if another node takes over while the handshake is held."""
        connecting = asyncio.create_task(self._connect())
        try:
            while not (await asyncio.wait({connecting}, timeout=HELD_POLL_S))[0]:
                self.liveness.on_frozen("the daemon does not serve the volume yet")
                own = await self._own_history()
                if not own and self.liveness.is_dead(time.monotonic()):
                    return None
                self._on_change()
            return connecting.result()
        finally:
            if not connecting.done():
                connecting.cancel()
                await asyncio.gather(connecting, return_exceptions=True)

    async def _may_resume(self, offer: Offer) -> bool:
        assert self._offer is not None
        has_become_read_only = offer.read_only and not self._offer.read_only
        if offer.size_bytes < self._offer.size_bytes or has_become_read_only:
            self.liveness.on_superseded("the export is smaller now, or read-only")
            return False
        return await self._own_history()

    def why_rejected(self) -> str:
        """Return why a new connection must not be used, or "". Blocks; for any thread."""
        try:
            lineage = self._daemon.lineage(self._volume)
        except ReplError as error:
            return error.what
        return taken_over(lineage, self._generation)

    async def _own_history(self) -> bool:
        try:
            lineage = await asyncio.to_thread(self._daemon.lineage, self._volume)
        except ReplError as error:
            self.liveness.on_frozen(error.what)
            return False
        reason = taken_over(lineage, self._generation)
        if reason:
            self.liveness.on_superseded(reason)
            return False
        self._generation = lineage.current
        return True

    async def _connect(self) -> tuple[socket.socket, Offer]:
        """Return a negotiated connection. Waits for as long as the daemon holds the handshake."""
        sock = await self._open_socket()
        try:
            return sock, await _negotiate(sock, ask_for(self._volume))
        except BaseException:
            sock.close()
            raise

    async def _dial(self) -> socket.socket:
        loop = asyncio.get_running_loop()
        family: socket.AddressFamily = socket.AF_UNIX
        where: str | tuple[str, int] = self._address
        if not self._address.startswith("/"):
            where = host_and_port(self._address)
            family = socket.AF_INET6 if ":" in where[0] else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        try:
            sock.setblocking(False)
            if family != socket.AF_UNIX:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await loop.sock_connect(sock, where)
            return sock
        except BaseException:
            sock.close()
            raise


async def _negotiate(sock: socket.socket, steps: Steps) -> Offer:
    """Run a handshake on a non-blocking socket. Raises OSError and HandshakeFailed."""
    loop = asyncio.get_running_loop()
    step = next(steps)
    while True:
        received = b""
        if isinstance(step, Send):
            await loop.sock_sendall(sock, step.data)
        while isinstance(step, Need) and len(received) < step.count:
            more = await loop.sock_recv(sock, step.count - len(received))
            if not more:
                why = "the other side closed the connection during the handshake"
                raise ConnectionResetError(why)
            received += more
        try:
            step = steps.send(received)
        except StopIteration as end:
            return cast(Offer, end.value)
