"""The way from a holder's device to whichever node is primary. See docs/internals/holder.md.

The tunnel holds the volume, and listens on a Unix socket. It carries each connection over TLS to
the node that admits its ticket. To the rest of the monitor it looks like a local daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
import time
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol

from repl.attach.client.handshake import refusal_of_go
from repl.tls.files import Contexts, TlsFiles, fingerprint_of
from repl.vocabulary.errors import Refused, ReplError, from_json

#: How long one search for the primary lasts, and the pause before a node is asked again.
SEARCH_S: Final = 4.0
RETRY_PAUSE_S: Final = 0.2
#: How long the first search may last.
FIRST_SEARCH_S: Final = 20.0
#: A request without a reply for this long, or a primary that is this slow, starts a search.
PATIENCE_S: Final = 1.0
#: How often the primary is asked in any case. Its reply has the volume's size.
CHECK_S: Final = 5.0
#: A machine that acknowledges nothing for this long loses its connection.
SILENCE_S: Final = 15
CHUNK_BYTES: Final = 1 << 20

_log = logging.getLogger("repl.attach")


@dataclass(frozen=True, slots=True)
class Replica:
    """A node with a replica, and the bytes that open a connection to it."""

    node: str
    addresses: Sequence[tuple[str, int]]
    fingerprint: str
    preamble: bytes


class Holds(Protocol):
    """The control API calls that a tunnel needs. Each may block and raise ReplError."""

    def route(self) -> tuple[TlsFiles | None, list[Replica]]: ...

    def acquire(self) -> tuple[int, str]:
        """Return the number and the ticket of a new hold."""
        ...

    def release(self, number: int) -> None: ...


@dataclass(frozen=True, slots=True, eq=False)
class _Link:
    """An admitted connection, before its NBD handshake."""

    replica: Replica
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class Tunnel:
    """One hold on a volume, from `open` to `close`."""

    def __init__(self, volume: str, path: Path, holds: Holds) -> None:
        self._volume = volume
        self._path = path
        self._holds = holds
        self.number = 0
        #: The largest size that a primary has reported.
        self.size_bytes = 0
        #: Set when the device must fail, with the reason.
        self.lost = asyncio.Event()
        self.why_lost = ""
        self._ticket = ""
        self._may_hold = False
        self._contexts: Contexts | None = None
        self._replicas: list[Replica] = []
        self._primary: Replica | None = None
        self._failures: dict[str, str] = {}
        self._links: set[_Link] = set()
        #: Since when a request has had no reply, or None.
        self._waits_since_s: float | None = None
        self._is_routing = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._server: asyncio.AbstractServer | None = None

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
            raise ReplError(
                f"{self._volume} could not be attached.",
                self._why_unserved(),
                f"replctl status {self._volume}",
                code="ATTACH_FAILED",
            )
        link.writer.close()
        self._server = await asyncio.start_unix_server(
            lambda reader, writer: self._start(self._carry(reader, writer)),
            self._path,
            limit=CHUNK_BYTES,
        )
        self._start(self._watch())

    async def close(self) -> None:
        """End all connections, and release the volume. A failure to do so is only logged."""
        if self._server is not None:
            self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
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

    # The data.

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            if (link := await self._search(SEARCH_S)) is None:
                writer.write(refusal_of_go(self._why_unserved()))
                await reader.read()
                return
            self._links.add(link)
            pumps = [
                asyncio.create_task(self._pump(reader, link.writer, are_requests=True)),
                asyncio.create_task(self._pump(link.reader, writer, are_requests=False)),
            ]
            try:
                await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            finally:
                self._links.discard(link)
                link.writer.close()
                for pump in pumps:
                    pump.cancel()

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, are_requests: bool
    ) -> None:
        with contextlib.suppress(OSError):
            while (data := await reader.read(CHUNK_BYTES)) and not writer.is_closing():
                if not are_requests:
                    self._waits_since_s = None
                elif self._waits_since_s is None:
                    self._waits_since_s = time.monotonic()
                writer.write(data)
                await writer.drain()

    # The primary.

    async def _watch(self) -> None:
        """Leave a node that has been replaced. One that hangs never closes its connections."""
        checked_s = time.monotonic()
        while True:
            await asyncio.sleep(PATIENCE_S)
            now_s, since_s = time.monotonic(), self._waits_since_s
            is_stalled = since_s is not None and now_s - since_s >= PATIENCE_S
            if not self._links:
                self._waits_since_s = None
            elif is_stalled or now_s - checked_s >= CHECK_S:
                checked_s = now_s
                if link := await self._search(SEARCH_S):
                    link.writer.close()

    async def _search(self, timeout_s: float) -> _Link | None:
        """Return a connection to the node that admits the ticket, and cut those to any other."""
        tries: dict[str, asyncio.Task[_Link | None]] = {}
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
                    if not self._is_routing:
                        self._is_routing = True
                        self._start(self._ask_route())
        finally:
            for task in tries.values():
                if not task.cancel() and (spare := task.result()):
                    spare.writer.close()
        if found:
            self._follow(found.replica)
        return found

    def _follow(self, primary: Replica) -> None:
        if self._primary is None or self._primary.node != primary.node:
            _log.info("%s is served by %s.", self._volume, primary.node)
        self._primary, self._failures = primary, {}
        for link in self._links:
            if link.replica.node != primary.node:
                link.writer.transport.abort()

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
        self._replicas = replicas or self._replicas

    def _why_unserved(self) -> str:
        told = (f"{it.node}: {self._failures.get(it.node, 'no answer')}" for it in self._replicas)
        return self.why_lost or f"no node serves it ({'; '.join(told)})"

    async def _try(self, replica: Replica) -> _Link | None:
        self._failures.setdefault(replica.node, "no answer" if replica.addresses else "no address")
        for address in replica.addresses:
            try:
                async with asyncio.timeout(SEARCH_S / len(replica.addresses)):
                    return await self._connect(replica, address)
            except ReplError as error:
                self._failures[replica.node] = error.why or error.what
                if error.code == "HOLD_LOST":
                    self.why_lost = error.why
                    self.lost.set()
            except (OSError, ValueError, KeyError, TypeError) as error:
                self._failures[replica.node] = str(error) or "no answer"
        await asyncio.sleep(RETRY_PAUSE_S)
        return None

    async def _connect(self, replica: Replica, address: tuple[str, int]) -> _Link:
        reader, writer = await asyncio.open_connection(*address, limit=CHUNK_BYTES)
        with contextlib.ExitStack() as undo:
            undo.callback(lambda: writer.transport.abort())
            _watch_for_silence(writer.get_extra_info("socket"))
            writer.write(replica.preamble)
            if await reader.read(1) != b"\n":
                raise ConnectionError("it takes no device of this node; its log says why")
            if self._contexts is not None:
                context = await asyncio.to_thread(self._contexts.get, server=False)
                await writer.start_tls(context)
                _check_identity(writer, replica)
            writer.write(f"{self._ticket}\n".encode())
            if not (line := await reader.readline()):
                raise ConnectionError("it closed the connection; its log may say why")
            if "error" in (reply := json.loads(line)):
                raise from_json(reply["error"])
            self._ticket = str(reply["ticket"])
            self.size_bytes = max(self.size_bytes, int(reply["size_bytes"]))
            undo.pop_all()
        return _Link(replica, reader, writer)


def _watch_for_silence(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_NODELAY, 1),
        (socket.TCP_KEEPIDLE, SILENCE_S // 3),
        (socket.TCP_KEEPINTVL, 1),
        (socket.TCP_USER_TIMEOUT, SILENCE_S * 1000),
    ):
        sock.setsockopt(socket.IPPROTO_TCP, option, value)


def _check_identity(writer: asyncio.StreamWriter, replica: Replica) -> None:
    """Raise ValueError unless the verified certificate is that node's."""
    session = writer.get_extra_info("ssl_object")
    is_named = ("DNS", replica.node) in session.getpeercert().get("subjectAltName", ())
    shown = fingerprint_of(session.getpeercert(binary_form=True))
    if not is_named or (replica.fingerprint and shown not in replica.fingerprint.split(",")):
        raise ValueError(f"its certificate is not that of {replica.node}")
