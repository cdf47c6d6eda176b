"""The relay of the `fuse` driver: one process and one thread between /dev/fuse and the daemon.

It keeps the invariants of `ReplayBuffer`, and never connects by itself. The monitor validates each
connection and passes it through `RelayLink`.

The relay must not share a process with the monitor. The monitor opens the loop device, and closing
that may wait for /dev/fuse. A killed process that held both could never end.

    python -m repl.attach.client.fuse_relay FUSE_FD LINK_FD SIZE_BYTES
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import socket
import sys

from repl.attach.client.relay_loop import LOST, SERVE, SIZE, SPIN, Relay

_log = logging.getLogger("repl.attach")


class RelayLink:
    """The monitor's end of the link to a relay."""

    def __init__(self, *, spin: bool = False) -> None:
        self._serve = SPIN if spin else SERVE
        self._link, self.relay_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._link.setblocking(False)
        #: Set when the relay has ended, or was told to.
        self.client_gone = asyncio.Event()
        self.server_gone = asyncio.Event()
        self.server_gone.set()
        self._enlarged = asyncio.Event()

    async def enlarge(self, size_bytes: int) -> None:
        """Give the relay's file a larger size. Raises OSError if the relay has ended."""
        self._enlarged.clear()
        self._link.send(b"%s%d" % (SIZE, size_bytes))
        await self._enlarged.wait()

    def secure(self, order: bytes, wire: socket.socket, near: socket.socket) -> None:
        """Have the relay begin a `TlsOpening`, in place of any former one. Raises OSError."""
        assert self.server_gone.is_set(), "one connection to the server at a time"
        socket.send_fds(self._link, [order], [wire.fileno(), near.fileno()])

    async def take_server(self, sock: socket.socket) -> None:
        """Pass a negotiated connection to the relay, which need not have started yet."""
        assert self.server_gone.is_set(), "one connection to the server at a time"
        self.server_gone.clear()
        with sock:
            if self.client_gone.is_set():
                return
            asyncio.get_running_loop().add_reader(self._link.fileno(), self._on_message)
            with contextlib.suppress(ConnectionError):  # `_on_message` notices the relay's end
                socket.send_fds(self._link, [self._serve], [sock.fileno()])

    def _on_message(self) -> None:
        try:
            message = self._link.recv(4096)
        except BlockingIOError:
            return
        except ConnectionError:
            message = b""
        if not message:
            self.drop_client()
            return
        if message.startswith(SIZE):
            self._enlarged.set()
            return
        if why := message.removeprefix(LOST).decode(errors="replace"):
            _log.warning("Dropping the connection to the daemon: %s.", why)
        self.server_gone.set()

    def drop_client(self) -> None:
        """End the relay, which fails its outstanding requests and closes its connection."""
        if not self.client_gone.is_set():
            self.client_gone.set()
            self._enlarged.set()
            asyncio.get_running_loop().remove_reader(self._link.fileno())
            self._link.close()

    def drop_server(self) -> None:
        """Close the connection for good."""
        self.drop_client()
        self.relay_end.close()


def main() -> None:
    """Run a relay. Only the monitor ends it: a signal to the whole service must not."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    fuse, link, size_bytes = map(int, sys.argv[1:])
    with contextlib.closing(Relay(fuse, socket.socket(fileno=link), size_bytes)) as relay:
        relay.run()


if __name__ == "__main__":
    main()
