"""TLS with a holder's device, in the worker. See docs/internals/holder.md, "TLS in the worker".

A TLS session cannot move between processes. So the worker shakes hands, and the supervisor admits
the device and negotiates through a socket pair. The first line on that pair is the worker's: empty
once the certificate is the node's, or else the code and the reason of the failure.

The supervisor enforces the timeout. An opening ends when it shuts the connection down or closes
the pair.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from functools import partial

from nbdserver.proxy.relay import Relay
from repl.link.causes import LinkFailure
from repl.link.tls import check_identity
from repl.node.ipc import Message
from repl.node.worker.clients import NegotiatedClient
from repl.system.tls.files import Contexts, TlsFiles
from repl.system.tls.stream import RECEIVE_BYTES, TlsSocket


class HolderTls:
    """The connections of holders, from their handshake until they are clients."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._contexts: Contexts | None = None
        #: The connections whose certificate was accepted, by the supervisor's number for each.
        self._openings: dict[int, Relay] = {}

    def begin(self, message: Message, wire: socket.socket, near: socket.socket) -> None:
        """Shake hands on `wire`, and then forward to `near`. It takes over both sockets."""
        near.setblocking(False)
        files = TlsFiles(**message["files"])
        self._contexts = self._contexts or Contexts(files)
        self._contexts.files = files
        try:
            context = self._contexts.get(server=True)
        except ValueError as error:
            wire.close()
            _refuse(near, "LINK_TLS_FILES", str(error))
            return
        on_handshake = partial(self._on_handshake, message, near)
        Relay(self._loop, wire, context, on_handshake, partial(self._forget, message["opening"]))

    def _on_handshake(self, message: Message, near: socket.socket, relay: Relay, why: str) -> None:
        if why:
            _refuse(near, "LINK_TLS_FAILED", why)
            return
        try:
            check_identity(relay.session, message["node"], message["fingerprint"])
        except LinkFailure:
            _refuse(near, "LINK_TLS_NAME", f"its certificate is not that of {message['node']}")
            relay.close()
            return
        # If the supervisor has closed its end, the relay sees that at its next read.
        with contextlib.suppress(OSError):
            near.send(b"\n")
        relay.join(near)
        self._openings[message["opening"]] = relay

    def _forget(self, opening: int, _relay: Relay) -> None:
        self._openings.pop(opening, None)

    def take_over(self, opening: int, client: NegotiatedClient) -> NegotiatedClient:
        """Return the client with its own socket and session, in place of its end of the pair.

        A connection that is ending stays on the pair, which delivers the rest and then the end.
        """
        relay = self._openings.get(opening)
        if relay is None or (left := relay.detach()) is None:
            return client
        tls = TlsSocket(left.client, relay.session, left.incoming, left.outgoing)
        tls.on_used(left.to_client)
        # The device sends its requests as soon as it has the supervisor's last reply.
        forwarded = b"".join(iter(partial(client.sock.recv, RECEIVE_BYTES), b""))
        client.close()
        leftover = client.leftover + forwarded + left.to_server
        return client._replace(sock=left.client, wire=None, leftover=leftover, tls=tls)


def _refuse(near: socket.socket, code: str, why: str) -> None:
    with near, contextlib.suppress(OSError):
        near.send(f"{code} {why}".encode(errors="replace"))
