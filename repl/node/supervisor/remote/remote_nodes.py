"""Calls to the supervisors of other nodes, over their peer ports. Each call is one connection.

A call is never repeated. The code of a failure tells whether the command may have run:

| `NODE_UNREACHABLE`, `NODE_REFUSES` | It has not run, and never will |
| `NODE_SILENT` | It was sent, and its outcome is unknown |
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, cast

from repl.api.client import RESPONSE_BYTES_MAX
from repl.api.commands import JsonObject, caller_gone
from repl.api.declaration import Command
from repl.api.schema import NodeStatus, VolumeStatus
from repl.config.addresses import Address
from repl.config.settings import Config, PeerSettings
from repl.link.calls import CallConnection
from repl.link.causes import LinkCause, LinkFailure
from repl.link.dialer import Dialer
from repl.link.origin import origin_on, run_id
from repl.link.preamble import NO_VOLUME, Preamble
from repl.messages import errors
from repl.messages.errors import NoSuchThing, Refused, ReplError, TimedOut, UsageError
from repl.messages.sanitize import escaped
from repl.messages.steps import Step
from repl.node.caller import Caller
from repl.node.supervisor.remote.remote_callers import NODE_STATUS, VOLUME_STATUS, CallTls

QUERY_TIMEOUT_S: Final = 5.0
#: Added to a command's own time, so that the callee's error comes first.
MARGIN_S: Final = 5.0
#: Further calls to the same node wait, within their timeouts.
CALLS_PER_NODE_MAX: Final = 32
CALLER_POLL_S: Final = 0.05
#: The codes after which the command has not run.
NOT_RUN: Final = frozenset({"NODE_UNREACHABLE", "NODE_REFUSES", "NO_SUCH_PEER"})


class RemoteNodes:
    """The nodes in `peers` of the current configuration. Each method raises ReplError.

    The callee answers for its own replicas only, and passes no call on. `ranked` gives the order
    in which to dial a node's addresses.
    """

    def __init__(
        self,
        config: Callable[[], Config],
        tls: CallTls,
        ranked: Callable[[PeerSettings], Sequence[Address]] = lambda peer: peer.addresses,
    ) -> None:
        self._ranked = ranked
        self._config = config
        self._tls = tls
        self._slots = defaultdict[str, asyncio.Semaphore](
            partial(asyncio.Semaphore, CALLS_PER_NODE_MAX)
        )

    async def status(self, node: str, timeout_s: float = QUERY_TIMEOUT_S) -> NodeStatus:
        return cast(NodeStatus, await self._call(node, {"verb": NODE_STATUS}, timeout_s))

    async def volume(
        self, node: str, name: str, timeout_s: float = QUERY_TIMEOUT_S
    ) -> VolumeStatus:
        request = {"verb": VOLUME_STATUS, "volume": name}
        return cast(VolumeStatus, await self._call(node, request, timeout_s))

    async def run(
        self,
        node: str,
        command: Command,
        volume: str = "",
        timeout_s: float | None = None,
        caller_fd: int | None = None,
    ) -> JsonObject:
        """Run a command on `node`, by default within the command's own time.

        To the callee, the caller has left once this call has ended or is cancelled, or once the
        connection `caller_fd` has hung up.
        """
        arguments = _arguments_of(command)
        request = {"verb": command.verb, "volume": volume, "args": arguments, "by": command.by}
        if command.meant:  # beside the arguments, because release 0.5 refuses an unknown one
            request["meant"] = command.meant
        calling = self._call(node, request, timeout_s or command.timeout_s + MARGIN_S)
        if caller_fd is None:
            return await calling
        caller, task = Caller(caller_fd, math.inf), asyncio.ensure_future(calling)
        try:
            while caller.is_waiting():
                if (await asyncio.wait([task], timeout=CALLER_POLL_S))[0]:
                    return task.result()
            raise caller_gone(command.verb)
        finally:
            task.cancel()

    async def _call(self, node: str, request: JsonObject, timeout_s: float) -> JsonObject:
        config = self._config()
        if (peer := config.peers.get(node)) is None:
            raise NoSuchThing(
                f"{config.node.name} knows no other node {node}.",
                f"it knows: {', '.join(config.peers) or 'none'}",
                "replctl list",
                code="NO_SUCH_PEER",
            )
        connection = None
        try:
            async with asyncio.timeout(timeout_s), self._slots[node]:
                connection = await self._connect(config, peer)
                with contextlib.closing(connection):
                    connection.reset_on_close()
                    await connection.send(request)
                    reply = await connection.receive(RESPONSE_BYTES_MAX)
            return _result_of(reply)
        except UsageError as error:
            if not (error.what.startswith(request["verb"]) and error.why.startswith("unknown key")):
                raise
            raise Refused(
                f"{node} has not run the command.",
                f"its release lacks an argument of the request: {error.why.partition(';')[0]}",
                f"upgrade {node}:  replctl version",
                code="PEER_TOO_OLD",
            ) from None
        except LinkFailure as failure:
            raise _not_reached(node, failure.cause) from None
        except (OSError, ValueError) as failure:
            why = getattr(failure, "strerror", "") or str(failure)
            why = why or f"no answer within {timeout_s:g} s"
            if connection is None:
                raise _not_reached(node, LinkCause("LINK_TIMEOUT", why)) from None
            raise TimedOut(
                f"{node} has not answered.",
                f"{why}; it is not known whether it has run the command",
                Step("check the outcome", "replctl status", node=node),
                code="NODE_SILENT",
            ) from None

    async def _connect(self, config: Config, peer: PeerSettings) -> CallConnection:
        """Return a connection that the callee has taken. Raises LinkFailure."""
        has_tls, timeout_s = config.tls is not None, config.timeouts.connect_timeout_s
        may_leave = has_tls or config.node.insecure
        addresses = [each for each in self._ranked(peer) if may_leave or each.is_loopback]
        if not addresses:
            why = "plaintext is only allowed on loopback, and this node has no [tls] table"
            raise LinkFailure("LINK_PLAINTEXT", why)
        dialer = Dialer(
            asyncio.get_running_loop(),
            Preamble(NO_VOLUME, config.node.name, peer.name, has_tls, call=True),
            [(each.host, each.port) for each in addresses],
            lambda _sock: None,
            lambda _address, _cause: None,
            connect_timeout_s=timeout_s,
            backoff_max_s=0,
            encrypt=partial(self._tls.secure, peer=peer, server=False) if has_tls else None,
            offer_s=timeout_s,
            origin_on=lambda sock: origin_on(sock, run_id(), config.node.listen),
        )
        return CallConnection(await dialer.connect_once())


def _arguments_of(command: Command) -> JsonObject:
    """Return the arguments that differ from their defaults.

    An older node refuses an argument that it does not know. So it runs a request that does not use
    a later argument, and never mistakes a dry run for the real request.
    """
    kind = type(command)
    return {
        key: value
        for key, value in vars(command).items()
        if key not in ("by", "meant") and not (hasattr(kind, key) and value == getattr(kind, key))
    }


def _result_of(reply: dict[str, Any]) -> JsonObject:
    """Return a reply's result, or raise its error. Raises ValueError if it has neither."""
    match reply:
        case {"result": dict(result)}:
            return result
        case {"error": {"exit_status": int()} as error}:
            raise errors.from_json(error)
    raise ValueError("its answer cannot be understood")


def _not_reached(node: str, cause: LinkCause) -> ReplError:
    why = escaped(cause.why).rstrip(".")
    if cause.code == "LINK_CLOSED":
        why = "it closed the connection without an answer, as release 0.2 and earlier do"
        advice = Step("check that repld runs, and upgrade it", "replctl version", node=node)
    elif cause.refusal is not None or cause.code.startswith(("LINK_TLS", "LINK_PLAINTEXT")):
        return Refused(
            f"{node} takes no call from this node.",
            why,
            Step(
                "compare [cluster] and [tls] in both nodes' files, and run",
                "replctl config check",
                where="each",
            ),
            code="NODE_REFUSES",
        )
    else:
        advice = Step("check the network, and see", "systemctl status repld", node=node)
    return Refused(f"Cannot reach {node}.", why, advice, code="NODE_UNREACHABLE")
