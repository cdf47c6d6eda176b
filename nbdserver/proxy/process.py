"""`python -m nbdserver.tls_proxy`: the process that terminates TLS for a server.

The proxy receives client sockets over a channel and runs the TLS handshake on each. It replies with
the client's certificate names and one end of a socket pair. A `Relay` then forwards bytes between
the client and the socket pair until either side closes. The proxy knows nothing of NBD.

When the channel closes, the proxy gives its relays up to `DRAIN_S` to finish, and exits.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import json
import os
import socket
import ssl
import sys
from collections import deque
from typing import Any, Final, cast

from nbdserver.linux import signals
from nbdserver.linux.process import become_io_flusher, die_with_parent
from nbdserver.net.event_loop import new_event_loop
from nbdserver.net.listeners import SEND_BUFFER_BYTES, grow_send_buffer
from nbdserver.proxy.pool import DRAIN_S, receive_packet
from nbdserver.proxy.relay import Relay
from nbdserver.tls import TlsServerFiles, reason_of, server_context

#: The most names of one certificate that are passed to the server. No real client needs more, and
#: the reply must fit into one packet.
NAMES_MAX: Final = 64
#: The longest name that is passed on, measured as JSON, where a character takes up to 12 bytes.
NAME_BYTES_MAX: Final = 400


class Proxy:
    """The proxy process's state: the channel to the server, and one relay per client."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, channel: socket.socket, settings: str
    ) -> None:
        fields = json.loads(settings)
        self._handshake_s = float(fields.pop("handshake_s"))
        self._files = TlsServerFiles(**fields)
        self._loop = loop
        self._channel = channel
        self._relays: set[Relay] = set()
        #: The cached TLS context, and the (device, inode, size, mtime) of the files it was loaded
        #: from. Loading the files costs more than a handshake.
        self._context: ssl.SSLContext | None = None
        self._context_files: list[tuple[int, int, int, int]] = []
        self._ending = False
        #: Messages not yet sent to the server, each with the server's end of a socket pair, if any.
        #: That socket is closed here once it has been sent.
        self._outgoing: deque[tuple[bytes, socket.socket | None]] = deque()
        self.finished: asyncio.Future[None] = loop.create_future()
        channel.setblocking(False)
        loop.add_reader(channel.fileno(), self._on_readable)
        self._load_early()

    def _load_early(self) -> None:
        """Have a context to fall back on. If this fails, the next client is told why."""
        with contextlib.suppress(OSError):
            self._current_context()

    def _on_readable(self) -> None:
        try:
            data, fds = receive_packet(self._channel)
        except (BlockingIOError, InterruptedError):
            return
        if not data:
            self._on_channel_closed()
            return
        if data.startswith(b"{"):
            self._files = TlsServerFiles(**json.loads(data))
            self._load_early()
            return
        number = int(data)
        if fds:
            self._take(number, socket.socket(fileno=fds[0]))
        else:
            self._send({"number": number, "error": "the client's descriptor did not arrive"})

    def _take(self, number: int, client: socket.socket) -> None:
        try:
            context = self._current_context()
        except OSError as error:
            client.close()
            self._send(
                {"number": number, "error": f"cannot load the TLS files: {reason_of(error)}"}
            )
            return

        def on_handshake(relay: Relay, failure: str) -> None:
            deadline.cancel()
            if failure:
                self._send({"number": number, "error": f"the TLS handshake failed: {failure}"})
            else:
                self._begin(number, relay)

        # From here on the server must not retry this client with another proxy.
        self._send({"number": number, "begun": True})
        relay = Relay(self._loop, client, context, on_handshake, self._on_relay_ended)
        deadline = self._loop.call_later(self._handshake_s, relay.close, "timed out")
        self._relays.add(relay)

    def _current_context(self) -> ssl.SSLContext:
        """Return the TLS context, reloading it if the files have changed. Raises OSError.

        This lets renewed certificates take effect without a restart. While the files are unusable,
        as between the copy of a key and that of its certificate, the last context stays in use.
        """
        paths = filter(None, (self._files.certificate, self._files.key, self._files.authority))
        try:
            found = [os.stat(path) for path in paths]
            seen = [(each.st_dev, each.st_ino, each.st_size, each.st_mtime_ns) for each in found]
            if self._context is None or seen != self._context_files:
                # `seen` was taken before loading, so a change during the load causes another one.
                self._context, self._context_files = server_context(self._files), seen
        except OSError:
            if self._context is None:
                raise
        return self._context

    def _begin(self, number: int, relay: Relay) -> None:
        """Create the plaintext socket pair and send one end to the server.

        A reply must be sent even on failure. Otherwise the server would conclude that this process
        hangs, and would kill it together with all its clients.
        """
        problem: Exception | None = None
        far: socket.socket | None = None
        try:
            identity = identity_of(relay.session)
            near, far = socket.socketpair()
        except (OSError, ValueError) as error:
            problem = error
        finally:
            if far is None:
                # The process is out of descriptors, a certificate name is not valid text, or there
                # is a bug. A bug's exception propagates to the relay after this reply.
                text = f"the TLS proxy cannot serve the client: {problem or sys.exception()}"
                self._send({"number": number, "error": text})
        if far is None:
            relay.close()
            return
        for end in (near, far):
            grow_send_buffer(end, SEND_BUFFER_BYTES)
        relay.join(near)
        self._send({"number": number} | identity, far)

    def _on_relay_ended(self, relay: Relay) -> None:
        self._relays.discard(relay)
        if self._ending and not self._relays:
            self._finish()

    def _on_channel_closed(self) -> None:
        self._loop.remove_reader(self._channel.fileno())
        self._ending = True
        if self._relays:
            self._loop.call_later(DRAIN_S, self._finish)
        else:
            self._finish()

    def _finish(self) -> None:
        if not self.finished.done():
            self.finished.set_result(None)

    def _send(self, message: dict[str, Any], plain: socket.socket | None = None) -> None:
        """Send a message to the server, or queue it until the channel is writable.

        This method takes ownership of `plain` and sends it with the message. If sending fails,
        `plain` is closed anyway, and its relay sees EOF.
        """
        self._outgoing.append((json.dumps(message).encode(), plain))
        if len(self._outgoing) == 1 and not self._flush():
            self._loop.add_writer(self._channel.fileno(), self._on_writable)

    def _on_writable(self) -> None:
        if self._flush():
            self._loop.remove_writer(self._channel.fileno())

    def _flush(self) -> bool:
        """Send the queued messages, and return whether the queue is now empty.

        A message that fails with a permanent error is dropped.
        """
        while self._outgoing:
            data, plain = self._outgoing[0]
            fds = [plain.fileno()] if plain is not None else []
            try:
                socket.send_fds(self._channel, [data], fds)
            except (BlockingIOError, InterruptedError):
                return False
            except OSError:
                pass  # The server is gone. `_on_readable` will see EOF on the channel.
            self._outgoing.popleft()
            if plain is not None:
                plain.close()
        return True


def identity_of(session: ssl.SSLObject) -> dict[str, Any]:
    """Return the names, SHA-256 and expiry of the client's certificate, empty without one."""
    raw = session.getpeercert(binary_form=True)
    certificate: dict[str, Any] = session.getpeercert() or {}
    alternatives = cast(tuple[tuple[str, str], ...], certificate.get("subjectAltName", ()))
    names = [value for kind, value in alternatives if kind in ("DNS", "URI", "email")]
    if not alternatives:
        subject = [field for fields in certificate.get("subject", ()) for field in fields]
        names = [value for kind, value in subject if kind == "commonName"]
    names = [name for name in names if len(json.dumps(name)) <= NAME_BYTES_MAX][:NAMES_MAX]
    return {
        "names": names,
        "dns_names": [name for name in names if ("DNS", name) in alternatives],
        "fingerprint": hashlib.sha256(raw).hexdigest() if raw else "",
        "expires_time_s": ssl.cert_time_to_seconds(certificate["notAfter"]) if raw else 0.0,
    }


def main(argv: list[str] | None = None) -> int:
    """Run the proxy until the server closes the channel."""
    parser = argparse.ArgumentParser(prog="nbdserver.tls_proxy")
    parser.add_argument("--channel-fd", type=int, required=True)
    parser.add_argument("--settings", required=True)
    arguments = parser.parse_args(argv)
    with contextlib.suppress(OSError):  # EOF on the channel also ends the proxy
        die_with_parent()
    with contextlib.suppress(OSError):  # a client may be a block device of this machine
        become_io_flusher()
    signals.ignore(signals.IGNORED_BY_PROXIES)
    loop = new_event_loop()
    asyncio.set_event_loop(loop)
    proxy = Proxy(loop, socket.socket(fileno=arguments.channel_fd), arguments.settings)
    loop.run_until_complete(proxy.finished)
    # Exit at once: any remaining connections are useless without the server.
    os._exit(0)
