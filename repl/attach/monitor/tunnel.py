"""The way from a holder's device to whichever node is primary. See docs/internals/holder.md.

The tunnel holds the volume, and supplies connections to the node that admits its ticket. It sees
none of their requests, but keeps a descriptor of each, to cut it when another node has taken over.
For commands that read the volume, it also listens on a Unix socket, as a local daemon does.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import socket
import time
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any, Final, Protocol

from repl.attach.client.fuse_relay import RelayLink
from repl.attach.client.handshake import HandshakeCause, HandshakeFailed, refusal_of_go
from repl.attach.host import stack
from repl.attach.monitor.holder_link import Replica, ReplicaLink, dial, dial_locally
from repl.messages.errors import Refused, ReplError
from repl.system.damping import Damper
from repl.system.racing import race
from repl.system.tls.files import Contexts, TlsFiles

#: How long one search for the primary lasts, and the pause before a node is asked again.
SEARCH_S: Final = 4.0
RETRY_PAUSE_S: Final = 0.2
#: How long the first search may last.
FIRST_SEARCH_S: Final = 20.0
#: A busy device that completes no request for this long starts a search.
PATIENCE_S: Final = 1.0
#: How often the primary is asked in any case. Its reply has the volume's size.
CHECK_S: Final = 5.0
#: The first pause between two changes of path that no stalled request has forced.
RETURN_PAUSE_S: Final = 60.0
CHUNK_BYTES: Final = 1 << 20

_log = logging.getLogger("repl.attach")


class Holds(Protocol):
    """The control API calls that a tunnel needs. Each may block and raise ReplError."""

    def route(self) -> tuple[TlsFiles | None, list[Replica]]: ...

    def acquire(self) -> tuple[int, str]:
        """Return the number and the ticket of a new hold."""
        ...

    def release(self, number: int) -> None: ...


def volume_id_in(ticket: str) -> str:
    """Return the id of the volume that a holder's ticket is for, as the status spells it."""
    return ticket.partition("-")[0].zfill(16)


class Tunnel:
    """One hold on a volume, from `open` to `close`. It listens on `path`, if there is one."""

    def __init__(self, volume: str, path: Path | None, holds: Holds) -> None:
        self._volume = volume
        self._path = path
        self._holds = holds
        self.number = 0
        #: The largest size that a primary has reported.
        self.size_bytes = 0
        #: Set when the device must fail, with the reason.
        self.lost = asyncio.Event()
        self.why_lost = ""
        #: The monitor sets this, so that the tunnel notices requests that get no reply.
        self.device: Path | None = None
        self._ticket = ""
        self._may_hold = False
        self._contexts: Contexts | None = None
        self._replicas: list[Replica] = []
        self._primary: Replica | None = None
        self._failures: dict[str, str] = {}
        #: The last connection of each user.
        self._links: dict[object, ReplicaLink] = {}
        self._is_routing = False
        self._returns = Damper()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._server: asyncio.AbstractServer | None = None

    @property
    def volume_id(self) -> str:
        """The id of the volume that it holds; "" if it holds none."""
        return volume_id_in(self._ticket) if self.number else ""

    async def open(self) -> None:
        """Acquire the volume, and listen. Raises ReplError or OSError; call `close` in any case."""
        self._take_route(*await asyncio.to_thread(self._holds.route))
        self._may_hold = True
        try:
            self.number, self._ticket = await asyncio.to_thread(self._holds.acquire)
        except Refused as refusal:
            self._may_hold = refusal.code == "VOLUME_BUSY"
            raise
        if (link := await self._search(FIRST_SEARCH_S)) is None:
            raise self._not_attached()
        link.cut()
        if self._path is not None:
            self._server = await asyncio.start_unix_server(
                lambda reader, writer: self._start(self._carry(reader, writer)),
                self._path,
                limit=CHUNK_BYTES,
            )
        self._start(self._watch())

    def _not_attached(self) -> ReplError:
        return ReplError(
            f"{self._volume} could not be attached.",
            self._why_unserved(),
            f"replctl status {self._volume}",
            code="ATTACH_FAILED",
        )

    async def close(self) -> None:
        """End all connections, and release the volume. A failure to do so is only logged."""
        if self._server is not None:
            self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for user in list(self._links):
            self._cut(user)
        if self._may_hold and not self.lost.is_set():
            try:
                await asyncio.to_thread(self._holds.release, self.number)
            except ReplError as error:
                _log.warning("%s is not released. %s %s.", self._volume, error.what, error.why)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            _log.error("The tunnel of %s failed.", self._volume, exc_info=task.exception())

    # The connections.

    async def connect(self, user: object, relay: RelayLink | None = None) -> socket.socket:
        """Cut the user's former connection, and return a new one before its NBD handshake.

        The caller owns the socket, which is non-blocking. Raises HandshakeFailed or OSError.
        `relay` is the running relay that will get the socket.
        """
        self._cut(user)
        if (link := await self._search(SEARCH_S)) is None:
            raise HandshakeFailed(HandshakeCause.REFUSED, self._why_unserved())
        self._links[user] = link
        if relay is not None and (direct := await self._dial_again(link, relay)):
            link.cut()
            direct.path = link.path
            self._links[user] = link = direct
        return link.sock.dup()

    async def _dial_again(self, found: ReplicaLink, relay: RelayLink) -> ReplicaLink | None:
        """Return a connection whose TLS runs in the relay, so that no request passes the monitor.

        Return None if `found` must do, as when only the monitor still has usable TLS files.
        """
        if found.tls_address is None:
            return None
        replica = found.replica
        try:
            async with asyncio.timeout(SEARCH_S):
                return await self._admitted(await dial(replica, found.tls_address), relay)
        except (ReplError, TimeoutError):
            raise HandshakeFailed(
                HandshakeCause.REFUSED, f"{replica.node} does not serve it yet"
            ) from None
        except (OSError, ValueError, KeyError, TypeError) as error:
            _log.warning("The monitor encrypts for %s, which is slower: %s.", self._volume, error)
        return None

    def has_tls(self, user: object) -> bool:
        """Return whether the user's last connection is encrypted."""
        return user in self._links and self._links[user].tls_address is not None

    def connect_from_thread(
        self, loop: asyncio.AbstractEventLoop, user: object, timeout_s: float
    ) -> socket.socket:
        """Do as `connect`, on the monitor's loop, and block meanwhile."""
        if loop.is_closed():
            raise ConnectionError("the monitor has ended")
        connecting = asyncio.run_coroutine_threadsafe(self.connect(user), loop)
        try:
            return connecting.result(timeout_s)
        except (TimeoutError, concurrent.futures.CancelledError):
            connecting.cancel()
            raise TimeoutError("no answer in time") from None

    def _cut(self, user: object) -> None:
        if (link := self._links.pop(user, None)) is not None:
            link.cut()

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one client of the Unix socket."""
        with contextlib.ExitStack() as at_end, contextlib.suppress(OSError):
            at_end.callback(writer.close)
            at_end.callback(self._cut, writer)
            try:
                sock = await self.connect(writer)
            except HandshakeFailed as refusal:
                writer.write(refusal_of_go(refusal.sentence))
                await reader.read()
                return
            replies, requests = await asyncio.open_connection(sock=sock, limit=CHUNK_BYTES)
            at_end.callback(requests.close)
            pumps = [
                asyncio.create_task(_pump(reader, requests)),
                asyncio.create_task(_pump(replies, writer)),
            ]
            for pump in pumps:
                at_end.callback(pump.cancel)
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)

    # The primary.

    async def _watch(self) -> None:
        """Leave a node that has been replaced, or a bad path. Neither closes its connections."""
        checked_s, progress = time.monotonic(), None
        while True:
            await asyncio.sleep(PATIENCE_S)
            before, progress = progress, self.device and stack.progress_while_busy(self.device)
            now_s, is_stalled = time.monotonic(), progress is not None and progress == before
            if self._links and (is_stalled or now_s - checked_s >= CHECK_S):
                checked_s = now_s
                # A move can bring a replica to a new node. When that one takes over, the local
                # daemon may be dead, and could no longer name it.
                self._renew_route()
                if link := await self._search(SEARCH_S):
                    link.cut()
                    self._change_path(link, is_stalled=is_stalled)

    def _change_path(self, found: ReplicaLink, *, is_stalled: bool) -> None:
        """Cut the connections that would do better on the path on which a search has succeeded."""
        now_s = time.monotonic()
        replica = found.replica
        may_return = replica.is_wanted(found.path) and not self._returns.left_s(
            now_s, RETURN_PAUSE_S
        )
        # A device reconnects. A command on the Unix socket would fail.
        users = [
            user
            for user, link in self._links.items()
            if link.path not in (None, found.path) and not isinstance(user, asyncio.StreamWriter)
            if is_stalled or (may_return and not replica.is_wanted(link.path))
        ]
        if found.path is None or not users:
            return
        _log.info("%s changes to the path to %s.", self._volume, found.path[0])
        if not is_stalled:
            self._returns.note(now_s, RETURN_PAUSE_S)
        for user in users:
            self._cut(user)

    async def _search(self, timeout_s: float) -> ReplicaLink | None:
        """Return a connection to the node that admits the ticket, and cut those to any other."""
        tries: dict[str, asyncio.Task[ReplicaLink | None]] = {}
        began_s, found = time.monotonic(), None
        asked = [self._primary] if self._primary else self._replicas
        try:
            while not (found or self.lost.is_set()) and time.monotonic() < began_s + timeout_s:
                for replica in asked:
                    if replica.node not in tries:
                        tries[replica.node] = asyncio.create_task(self._try(replica))
                await asyncio.sleep(0 if tries else RETRY_PAUSE_S)
                if tries:
                    await asyncio.wait(
                        tries.values(), timeout=RETRY_PAUSE_S, return_when=asyncio.FIRST_COMPLETED
                    )
                for node, task in list(tries.items()):
                    if task.done() and not found:
                        found = tries.pop(node).result()
                if not found:
                    asked = self._replicas
                    self._renew_route()
        finally:
            for task in tries.values():
                if not task.cancel() and (spare := task.result()):
                    spare.cut()
        if found:
            self._follow(found.replica)
        return found

    def _follow(self, primary: Replica) -> None:
        if self._primary is None or self._primary.node != primary.node:
            _log.info("%s is served by %s.", self._volume, primary.node)
        self._primary = self._as_routed(primary)
        self._failures = {}
        for user, link in list(self._links.items()):
            if link.replica.node != primary.node:
                self._cut(user)

    def _renew_route(self) -> None:
        if not self._is_routing:
            self._is_routing = True
            self._start(self._ask_route())

    async def _ask_route(self) -> None:
        """Follow the catalogue. While the local daemon is away, the known nodes must do."""
        with contextlib.suppress(ReplError):
            self._take_route(*await asyncio.to_thread(self._holds.route))
        await asyncio.sleep(PATIENCE_S)
        self._is_routing = False

    def _take_route(self, files: TlsFiles | None, replicas: list[Replica]) -> None:
        if files is None:
            self._contexts = None
        elif self._contexts is None or self._contexts.files != files:
            self._contexts = Contexts(files)
        nodes = sorted(each.node for each in replicas)
        if self._replicas and nodes and nodes != sorted(each.node for each in self._replicas):
            _log.info("%s now has its replicas on %s.", self._volume, ", ".join(nodes))
        self._replicas = replicas or self._replicas
        self._primary = self._primary and self._as_routed(self._primary)

    def _as_routed(self, replica: Replica) -> Replica:
        """Return the replica with the newest order of its addresses."""
        return next((each for each in self._replicas if each.node == replica.node), replica)

    def _why_unserved(self) -> str:
        told = (f"{it.node}: {self._failures.get(it.node, 'no answer')}" for it in self._replicas)
        return self.why_lost or f"no node serves it ({'; '.join(told)})"

    async def _try(self, replica: Replica) -> ReplicaLink | None:
        self._failures.setdefault(replica.node, "no answer" if replica.addresses else "no address")
        if (local := dial_locally(replica)) is not None:
            # Its refusal stands. A second try at the peer port could leave the device on that way.
            with self._noting_failure(replica):
                async with asyncio.timeout(SEARCH_S):
                    return await self._admitted(local)
        elif (link := await self._try_paths(replica)) is not None:
            return link
        await asyncio.sleep(RETRY_PAUSE_S)
        return None

    async def _try_paths(self, replica: Replica) -> ReplicaLink | None:
        left = list(replica.addresses)
        timeout_s = SEARCH_S / max(1, len(left))

        async def reach(address: tuple[str, int]) -> ReplicaLink | None:
            with self._noting_failure(replica):
                async with asyncio.timeout(timeout_s):
                    return await dial(replica, address)
            return None

        while won := await race(left, reach, ReplicaLink.cut):
            address, link = won
            link.path = address
            left.remove(address)
            with self._noting_failure(replica):
                try:
                    async with asyncio.timeout(timeout_s):
                        return await self._admitted(link)
                except ReplError:
                    left.clear()  # the node itself has answered, and would do so on any path
                    raise
        return None

    @contextlib.contextmanager
    def _noting_failure(self, replica: Replica) -> Iterator[None]:
        try:
            yield
        except ReplError as error:
            self._failures[replica.node] = error.why or error.what
            self._on_failure(replica, error)
        except (OSError, ValueError, KeyError, TypeError) as error:
            self._failures[replica.node] = str(error) or "no answer"
            self._on_failure(replica, error)

    def _on_failure(self, replica: Replica, error: Exception) -> None:
        if isinstance(error, ReplError) and error.code == "HOLD_LOST":
            self.why_lost = error.why
            self.lost.set()

    async def _admitted(self, link: ReplicaLink, relay: RelayLink | None = None) -> ReplicaLink:
        try:
            self._ticket, size_bytes = await link.ask_admission(self._ticket, self._contexts, relay)
        except BaseException:
            link.cut()
            raise
        self.size_bytes = max(self.size_bytes, size_bytes)
        return link


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while (data := await reader.read(CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
