"""The devices of holders and snapshots, and the writers of imports. See docs/internals/holder.md.

The peer listener has checked that the preamble names a known node. On the peer port TLS
authenticates that node: in the worker if the node holds the volume, and otherwise in a TLS proxy.
The worker checks its ticket, and NBD is negotiated. The worker then gets the socket, so the
supervisor takes no part in the data path.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final

from nbdserver.admission import Credentials
from nbdserver.export import ExportInfo, Refusal
from nbdserver.handshake import Agreed
from nbdserver.net.listeners import prepare_client_socket
from nbdserver.protocol import Option, Reply
from nbdserver.proxy.pool import TlsProxies
from nbdserver.server import Server
from nbdserver.tls import TlsRefused, TlsServerFiles
from repl.api.commands import Admit, SnapshotExport
from repl.api.images import export_in_ticket
from repl.api.snapshots import SnapshotTicket
from repl.api.status import holder_client, holders_of
from repl.attach.monitor.tunnel import volume_id_in
from repl.config.settings import Config
from repl.link.causes import LinkFailure
from repl.link.preamble import Preamble
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.node.contexts import contexts_of
from repl.node.ipc import Message
from repl.node.supervisor.listeners.nbd_listener import (
    client_message,
    negotiation_limits,
    snapshot_info,
)
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.system.tls.files import TlsFiles

TICKET_BYTES_MAX: Final = 100
REFUSAL_BYTES_MAX: Final = 4096


@dataclass(frozen=True, slots=True)
class _Admitted:
    """The reply to a device, the export that it gets, and what its worker is told about it."""

    reply: Message
    export: ExportInfo
    client_name: str
    fields: Message


class HolderListener:
    """The admission of the cluster's devices, whose connections it passes to the workers.

    `proxy_lost` is called with a message when a TLS proxy ends unexpectedly. `is_removed` says
    whether a node was removed from the cluster. `may_be_former` says whether another volume may
    have got the name of a volume on this node.
    """

    def __init__(
        self,
        config: Callable[[], Config],
        workers: Mapping[str, WorkerProcess],
        proxy_lost: Callable[[str], None],
        is_removed: Callable[[str], bool],
        may_be_former: Callable[[str], bool],
    ) -> None:
        self._config = config
        self._workers = workers
        self._proxy_lost = proxy_lost
        self._is_removed = is_removed
        self._may_be_former = may_be_former
        self._openings = itertools.count(1)
        #: Their processes start with the first device that needs them.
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
        plain, tls_fields = await self._secure(sock, asked) if asked.tls else (sock.dup(), {})
        with plain:
            ticket = await _read_line(plain)
            try:
                worker = self._worker(asked.volume)
                if (wanted := SnapshotTicket.parse(ticket)) is not None:
                    admitted = await self._admit_reader(worker, asked.sender, wanted)
                elif (export := export_in_ticket(ticket)) is not None:
                    admitted = await self._admit_writer(worker, asked.sender, export)
                else:
                    self._require_same_volume(worker, ticket)
                    admitted = await _admit_holder(worker, asked.sender, ticket)
            except ReplError as error:
                await loop.sock_sendall(plain, _line({"error": error.to_json()}))
                return
            await loop.sock_sendall(plain, _line(admitted.reply))

            def pass_on(served: socket.socket, agreed: Agreed, *_client: object) -> None:
                message = client_message(agreed, admitted.client_name) | admitted.fields
                with served:
                    worker.pass_socket(message | tls_fields, served, *([sock] if asked.tls else []))

            server = Server(_OneExport(admitted.export), pass_on, limits)
            if negotiating := server.take(plain.dup()):
                await negotiating

    async def _admit_reader(
        self, worker: WorkerProcess, node: str, wanted: SnapshotTicket
    ) -> _Admitted:
        """Admit a snapshot's device if this node trusts its copy of that very snapshot."""
        what = f"Cannot serve {worker.name}@{wanted.name} to {node}."
        if self._is_removed(node):
            raise Refused(what, f"{node} is removed from the cluster", code="ATTACH_IMPOSSIBLE")
        found = await worker.run(SnapshotExport(name=wanted.name))
        if found["id"] != wanted.id:
            raise Refused(what, "another snapshot has that name there", code="NO_SUCH_SNAPSHOT")
        if found["suspect"]:
            why = "since its replica failed, its copy has not been verified against its peer's"
            raise Refused(what, why, code="SNAPSHOT_FAILED")
        if found["doubted"]:
            why = "since a crash, its copy has not been verified against its peer's"
            raise Refused(what, why, code="SNAPSHOT_FAILED")
        reply = {"size_bytes": found["size_bytes"], "ticket": str(wanted)}
        # The worker compares the id in the export's description again when it takes the socket.
        export = snapshot_info(worker.name, wanted.name, found)
        return _Admitted(reply, export, f"a snapshot's device on {node}", {})

    async def _admit_writer(self, worker: WorkerProcess, node: str, name: str) -> _Admitted:
        """Admit the one client of a restore that has begun. `name` has that restore's random id."""
        if self._is_removed(node):
            what = f"{node} cannot write to {worker.name}."
            raise Refused(what, f"{node} is removed from the cluster", code="ATTACH_IMPOSSIBLE")
        size_bytes = (await worker.run(SnapshotExport(name=name)))["size_bytes"]
        export = ExportInfo(f"{worker.name}@{name}", size_bytes)
        reply = {"size_bytes": size_bytes, "ticket": ""}
        return _Admitted(reply, export, f"an import on {node}", {})

    def _require_same_volume(self, worker: WorkerProcess, ticket: str) -> None:
        """Keep the ticket of another volume from a worker that may have a former one.

        As a primary it would answer HOLD_LOST, at which the present volume's device fails for good.
        """
        is_other = volume_id_in(ticket) != worker.last_volume().get("volume_id")
        if is_other and self._may_be_former(worker.name):
            what = f"{self._config().node.name} has no replica of that {worker.name}."
            raise NoSuchThing(what, "it has another volume of that name")

    def _worker(self, name: str) -> WorkerProcess:
        if (worker := self._workers.get(name)) is None:
            raise NoSuchThing(f"{self._config().node.name} has no replica of {name}.")
        return worker

    async def _secure(self, sock: socket.socket, asked: Preamble) -> tuple[socket.socket, Message]:
        """Return the plaintext of a connection whose certificate is the sender's.

        The fields belong into the message that passes the plaintext to the worker.
        """
        config = self._config()
        if config.tls is None:
            raise LinkFailure("LINK_TLS_FILES", "this node has no [tls] table any longer")
        node = asked.sender
        pinned = config.peers[node].fingerprint if node in config.peers else ""
        worker = self._workers.get(asked.volume)
        try:
            if worker is not None and _encrypts_for(worker, node):
                fields = {"opening": next(self._openings)}
                order = fields | {"files": asdict(config.tls), "node": node, "fingerprint": pinned}
                if plain := await _secure_in_worker(worker, order, sock):
                    return plain, fields
            return await self._secure_in_proxy(sock, config.tls, node, pinned), {}
        except asyncio.CancelledError:
            with contextlib.suppress(OSError):  # the other process has a descriptor too
                sock.shutdown(socket.SHUT_RDWR)
            raise

    async def _secure_in_proxy(
        self, sock: socket.socket, tls: TlsFiles, node: str, pinned: str
    ) -> socket.socket:
        files = TlsServerFiles(tls.certificate, tls.key, tls.authority)
        limits = self._config().nbd.limits
        self._proxies = self._proxies or TlsProxies(
            files, limits.handshake_deadline_s, limits.tls_proxies, self._proxy_lost
        )
        self._proxies.use_files(files)
        try:
            plain, shown = await self._proxies.secure(sock)
        except TlsRefused as refusal:
            raise LinkFailure("LINK_TLS_FAILED", str(refusal)) from refusal
        if node not in shown.dns_names or (pinned and shown.fingerprint not in pinned.split(",")):
            plain.close()
            raise LinkFailure("LINK_TLS_NAME", f"its certificate is not that of {node}")
        return plain


def _encrypts_for(worker: WorkerProcess, node: str) -> bool:
    """Return whether the worker should run TLS with this node. The answer admits no device."""
    holders = holders_of(worker.last_volume())
    return worker.takes_holder_tls and any(each["node"] == node for each in holders)


async def _secure_in_worker(
    worker: WorkerProcess, order: Message, sock: socket.socket
) -> socket.socket | None:
    """Return the plaintext from `HolderTls`, or None if the worker has left `sock` untouched."""
    loop = asyncio.get_running_loop()
    near, far = socket.socketpair()
    with far:
        far.setblocking(False)
        with near:
            if not worker.pass_socket(order | {"kind": "holder"}, sock, near):
                return None
        first = await loop.sock_recv(far, 1)
        if first == b"\n":
            return far.dup()
        refusal = first + await loop.sock_recv(far, REFUSAL_BYTES_MAX)
    code, _, why = refusal.decode(errors="replace").partition(" ")
    if code == "LINK_TLS_FILES":
        return None  # a proxy may still have the files as they last were usable
    raise LinkFailure(code or "LINK_CLOSED", why or f"the worker of {worker.name} has lost it")


async def _admit_holder(worker: WorkerProcess, node: str, ticket: str) -> _Admitted:
    reply = await worker.run(Admit(node=node, ticket=ticket))
    contexts = contexts_of(())
    export = ExportInfo(worker.name, reply["size_bytes"], can_fast_zero=True, contexts=contexts)
    fields = {"primary_only": True, "holder": [node, ticket]}
    return _Admitted(reply, export, holder_client(node), fields)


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
