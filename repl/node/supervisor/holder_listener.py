"""The devices of holders. See docs/internals/holder.md.

The peer listener has checked that the preamble names a known node. On the peer port a TLS proxy
authenticates that node. The worker checks its ticket, and NBD is negotiated. The worker then gets
the socket, so the supervisor takes no part in the data path.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from nbdserver.admission import Credentials
from nbdserver.export import ExportInfo, Refusal
from nbdserver.handshake import Agreed
from nbdserver.net.listeners import prepare_client_socket
from nbdserver.protocol import Option, Reply
from nbdserver.proxy.pool import TlsProxies
from nbdserver.server import Server
from nbdserver.tls import TlsRefused, TlsServerFiles
from repl.api.commands import Admit
from repl.api.status import holder_client
from repl.config.settings import Config
from repl.link.causes import LinkFailure
from repl.link.preamble import Preamble
from repl.messages.errors import NoSuchThing, ReplError
from repl.node.contexts import contexts_of
from repl.node.supervisor.nbd_listener import client_message, negotiation_limits
from repl.node.supervisor.worker_process import WorkerProcess

TICKET_BYTES_MAX: Final = 100


class HolderListener:
    """The admission of holders' devices, whose connections it passes to the workers.

    `proxy_lost` is called with a message when a TLS proxy ends unexpectedly.
    """

    def __init__(
        self,
        config: Callable[[], Config],
        workers: Mapping[str, WorkerProcess],
        proxy_lost: Callable[[str], None],
    ) -> None:
        self._config = config
        self._workers = workers
        self._proxy_lost = proxy_lost
        #: Their processes start with the first device.
        self._proxies: TlsProxies | None = None

    async def close(self) -> None:
        """Stop the TLS proxies. Call it after the workers have disconnected their clients."""
        if self._proxies is not None:
            await self._proxies.close()

    async def take(self, sock: socket.socket, asked: Preamble) -> None:
        """Admit a device, and pass its socket on. The caller enforces a timeout, and closes `sock`.

        Raises LinkFailure or OSError.
        """
        loop, limits = asyncio.get_running_loop(), negotiation_limits(self._config())
        prepare_client_socket(sock, limits)
        await loop.sock_sendall(sock, b"\n")
        with await self._secure(sock, asked.sender) if asked.tls else sock.dup() as plain:
            ticket = await _read_line(plain)
            try:
                worker = self._worker(asked.volume)
                admitted = await worker.run(Admit(node=asked.sender, ticket=ticket))
            except ReplError as error:
                await loop.sock_sendall(plain, _line({"error": error.to_json()}))
                return
            await loop.sock_sendall(plain, _line(admitted))

            def pass_on(served: socket.socket, agreed: Agreed, *_client: object) -> None:
                message = client_message(agreed, holder_client(asked.sender))
                message |= {"primary_only": True, "holder": [asked.sender, ticket]}
                with served:
                    worker.pass_socket(message, served, *([sock] if asked.tls else []))

            size_bytes, contexts = admitted["size_bytes"], contexts_of(())
            export = ExportInfo(worker.name, size_bytes, can_fast_zero=True, contexts=contexts)
            if negotiating := Server(_OneExport(export), pass_on, limits).take(plain.dup()):
                await negotiating

    def _worker(self, name: str) -> WorkerProcess:
        if (worker := self._workers.get(name)) is None:
            raise NoSuchThing(f"{self._config().node.name} has no replica of {name}.")
        return worker

    async def _secure(self, sock: socket.socket, node: str) -> socket.socket:
        """Return the plaintext of a connection whose certificate is that node's."""
        config = self._config()
        if config.tls is None:
            raise LinkFailure("LINK_TLS_FILES", "this node has no [tls] table any longer")
        files = TlsServerFiles(config.tls.certificate, config.tls.key, config.tls.authority)
        limits = config.nbd.limits
        self._proxies = self._proxies or TlsProxies(
            files, limits.handshake_deadline_s, limits.tls_proxies, self._proxy_lost
        )
        self._proxies.use_files(files)
        try:
            plain, shown = await self._proxies.secure(sock)
        except TlsRefused as refusal:
            raise LinkFailure("LINK_TLS_FAILED", str(refusal)) from refusal
        except asyncio.CancelledError:
            with contextlib.suppress(OSError):  # the proxy has a descriptor too
                sock.shutdown(socket.SHUT_RDWR)
            raise
        pinned = config.peers[node].fingerprint if node in config.peers else ""
        if node not in shown.dns_names or (pinned and shown.fingerprint not in pinned.split(",")):
            plain.close()
            raise LinkFailure("LINK_TLS_NAME", f"its certificate is not that of {node}")
        return plain


class _OneExport:
    """The `Lookup` for a device that is admitted."""

    def __init__(self, export: ExportInfo) -> None:
        self._export = export

    async def find(self, name: str, option: Option, client: Credentials) -> ExportInfo | Refusal:
        if name != self._export.name:
            return Refusal(Reply.ERR_UNKNOWN, f"this connection is for {self._export.name}")
        return self._export

    async def list(self, client: Credentials) -> Sequence[tuple[str, str]]:
        return [(self._export.name, "")]


def _line(message: object) -> bytes:
    return json.dumps(message).encode() + b"\n"


async def _read_line(sock: socket.socket) -> str:
    """Return the ticket. The device sends nothing more before the reply."""
    loop, line = asyncio.get_running_loop(), b""
    while not line.endswith(b"\n"):
        part = len(line) < TICKET_BYTES_MAX and await loop.sock_recv(sock, TICKET_BYTES_MAX)
        if not part:
            raise LinkFailure("LINK_CLOSED", "a device has shown no ticket")
        line += part
    return line[:-1].decode("ascii", "replace")
