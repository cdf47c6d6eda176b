"""The calls that this supervisor takes from those of other nodes. `RemoteNodes` makes them.

The peer listener has checked that the preamble names a known node. With TLS, the certificate must
carry that name as a DNS name, which no NBD client's certificate has.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from repl.api.commands import COMMANDS, SUPERVISOR, JsonObject, caller_gone
from repl.api.declaration import Command, parse_body
from repl.api.schema import NodeStatus, VolumeStatus
from repl.config.settings import Config, PeerSettings
from repl.link import preamble
from repl.link.calls import CallConnection
from repl.link.causes import LinkFailure
from repl.link.tls import secure
from repl.messages.errors import Refused, ReplError, UsageError
from repl.messages.sanitize import escaped
from repl.node.clock import volume_now_s
from repl.node.logs import logger
from repl.node.supervisor import file_work
from repl.node.tasks import Tasks
from repl.system.tls.files import Contexts
from repl.system.tls.stream import TlsSocket

#: The verbs of the two queries that are no commands.
NODE_STATUS: Final = "node status"
VOLUME_STATUS: Final = "volume status"
CALLS_MAX: Final = 256
REQUEST_BYTES_MAX: Final = 256 << 10
#: From the handshake to the request. A node that was frozen for longer runs no old request.
REQUEST_TIMEOUT_S: Final = 5.0
REPLY_TIMEOUT_S: Final = 30.0
CALLER_CHARACTERS_MAX: Final = 200


class Callee(Protocol):
    """What another node may ask for. None of it is passed on to a third node."""

    async def status_here(self) -> NodeStatus: ...

    async def volume_here(self, name: str) -> VolumeStatus: ...

    async def run_here(self, command: Command, name: str, caller_fd: int | None) -> JsonObject: ...


class CallTls:
    """The TLS handshakes of calls, with the files that the current configuration names."""

    def __init__(self, config: Callable[[], Config]) -> None:
        self._config = config
        self._contexts: Contexts | None = None

    async def secure(self, sock: socket.socket, peer: PeerSettings, *, server: bool) -> TlsSocket:
        """Authenticate both sides. Raises LinkFailure or OSError."""
        if (files := self._config().tls) is None:
            raise LinkFailure("LINK_TLS_FILES", "this node has no [tls] table any longer")
        contexts = self._contexts = self._contexts or Contexts(files)
        contexts.files = files
        try:
            context = await file_work.run(lambda: contexts.get(server=server))
        except ValueError as error:
            why = f"this node's TLS files cannot be used: {error}"
            raise LinkFailure("LINK_TLS_FILES", why) from error
        loop = asyncio.get_running_loop()
        return await secure(loop, sock, context, peer.name, peer.fingerprint, server=server)


class RemoteCallers:
    """The calls in progress on this node."""

    def __init__(self, callee: Callee, tls: CallTls) -> None:
        self._callee = callee
        self._tls = tls
        self._calls = Tasks()
        self._log = logger("peers")

    @property
    def is_full(self) -> bool:
        return len(self._calls) >= CALLS_MAX

    async def take(self, sock: socket.socket, peer: PeerSettings, *, has_tls: bool) -> None:
        """Authenticate `peer`, and serve its call in the background on a duplicate of `sock`.

        The caller must enforce a timeout. Raises LinkFailure or OSError.
        """
        with contextlib.ExitStack() as undo:
            own = undo.enter_context(sock.dup())
            ready = await self._tls.secure(own, peer, server=True) if has_tls else own
            connection = CallConnection(ready)
            task = self._calls.start(self._serve(connection, peer.name), f"call of {peer.name}")
            task.add_done_callback(lambda _task: connection.close())
            undo.pop_all()

    async def close(self) -> None:
        await self._calls.close()

    async def _serve(self, connection: CallConnection, node: str) -> None:
        # After a failure of the connection, the caller has an error of its own.
        with contextlib.suppress(OSError):
            try:
                reply: JsonObject = {"result": await self._answer(connection, node)}
            except ReplError as error:
                reply = {"error": error.to_json()}
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                await connection.send(reply)

    async def _answer(self, connection: CallConnection, node: str) -> Mapping[str, Any]:
        until_s = volume_now_s() + REQUEST_TIMEOUT_S
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                await connection.send_bytes(preamble.TAKEN)
                request = await connection.receive(REQUEST_BYTES_MAX)
        except ValueError as error:
            raise UsageError("The call cannot be used.", str(error), "replctl version") from None
        verb, volume, by = (escaped(str(request.get(key, ""))) for key in ("verb", "volume", "by"))
        if volume_now_s() > until_s:
            raise caller_gone(verb)
        try:
            if verb == NODE_STATUS:
                return await self._callee.status_here()
            if verb == VOLUME_STATUS:
                return await self._callee.volume_here(volume)
            kind = _command_of(verb, volume)
            arguments = parse_body(kind, json.dumps(request.get("args", {})).encode())
            if meant := request.get("meant"):
                arguments["meant"] = escaped(str(meant))
            command = kind(**arguments, by=f"{by[:CALLER_CHARACTERS_MAX] or 'repld'} on {node}")
            caller_fd = connection.raw.fileno() if kind.needs_caller else None
            return await self._callee.run_here(command, volume, caller_fd)
        except ReplError:
            raise
        except Exception as bug:  # A bug must fail only this call.
            self._log.exception(f"A call of {node} failed: {verb}")
            raise ReplError(
                f"{verb} failed on the other node: {type(bug).__name__}: {bug}",
                "this is a bug; that daemon's log has the details",
                "journalctl -u repld",
            ) from bug


def _command_of(verb: str, volume: str) -> type[Command]:
    """Return a command of the control API, or one that only supervisors give each other."""
    kind = COMMANDS.get(verb)
    if kind is None or not (kind.route or kind.runs_in is SUPERVISOR):
        raise Refused(
            f"The other node does not know the command {verb}.",
            "it runs another release",
            "compare the nodes, and upgrade the older:  replctl version",
            code="PEER_TOO_OLD",
        )
    if kind.route and ("NAME" in kind.route) != bool(volume):
        why = "it takes no volume" if volume else "it needs a volume"
        raise UsageError(f"{verb}: the call cannot be used", why, "replctl version")
    return kind
