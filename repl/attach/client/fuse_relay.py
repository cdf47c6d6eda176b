"""The relay of the `fuse` driver: one process and one thread between /dev/fuse and the daemon.

It does the work of nbdfuse and of the replay proxy, and keeps the invariants of `ReplayBuffer`. It
never connects by itself. The monitor validates each connection and passes it through `RelayLink`.

The relay must not share a process with the monitor. The monitor holds the loop device, and closing
that may wait for /dev/fuse. A killed process that held both could never end.

    python -m repl.attach.client.fuse_relay FUSE_FD LINK_FD SIZE_BYTES
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import select
import signal
import socket
import sys
from collections import deque
from itertools import islice
from typing import Final

from repl.attach.client.fuse_file import REQUEST_BYTES_MAX, FuseFile, Reply
from repl.attach.client.replay_proxy import ReplayBuffer, ServerViolation

_BUFFERS_PER_SEND: Final = 64
_RECEIVE_BYTES: Final = 1 << 20
_SOCKET_BUFFER_BYTES: Final = 4 << 20
#: Starts the relay's message that its connection has ended. The reason follows, if there is one.
_LOST: Final = b"lost "
#: Starts the monitor's message with the file's new size. The relay returns it once that applies.
_SIZE: Final = b"size "

_log = logging.getLogger("repl.attach")


class Ended(Exception):
    """The filesystem is gone, or the monitor has closed the link."""


class Relay:
    """Forwards between the kernel and the current connection to the daemon, if there is one."""

    def __init__(self, fuse: int, link: socket.socket, size_bytes: int) -> None:
        self._fuse = fuse
        self._link = link
        self._file = FuseFile(size_bytes)
        self._replay = ReplayBuffer()
        self._server: socket.socket | None = None
        #: What the server's socket has not accepted yet.
        self._unsent: deque[bytes | memoryview] = deque()
        self._request = memoryview(bytearray(REQUEST_BYTES_MAX))
        self._received = memoryview(bytearray(_RECEIVE_BYTES))
        self._poll = select.poll()
        self._poll.register(link, select.POLLIN)
        os.set_blocking(fuse, False)

    def run(self) -> None:
        """Serve until the filesystem is gone or the monitor closes the link."""
        poll, fuse, link = self._poll, self._fuse, self._link.fileno()
        watched: tuple[bool, bool, socket.socket | None] | None = None
        with contextlib.suppress(Ended):
            while True:
                wanted = (self._replay.full, bool(self._unsent), self._server)
                if wanted != watched:
                    watched = wanted
                    self._watch()
                for descriptor, events in poll.poll():
                    if descriptor == fuse:
                        self._on_request()
                    elif descriptor == link:
                        self._on_link()
                    elif events != select.POLLOUT:
                        self._on_replies()
                if self._unsent:
                    self._send()

    def close(self) -> None:
        """Close the connection to the daemon, if there is one."""
        if self._server is not None:
            self._server.close()

    def _watch(self) -> None:
        self._poll.register(self._fuse, 0 if self._replay.full else select.POLLIN)
        if self._server is not None:
            events = select.POLLIN | (select.POLLOUT if self._unsent else 0)
            self._poll.register(self._server, events)

    # The kernel.

    def _on_request(self) -> None:
        try:
            length = os.readv(self._fuse, [self._request])
        except OSError as error:
            end_unless_passing(error)
            return
        request, reply = self._file.request_in(self._request[:length])
        if request:
            self._replay.keep(request)
            if self._server is not None:
                self._unsent.append(request)
        elif reply:
            self._reply(reply)

    def _reply(self, reply: Reply) -> None:
        try:
            os.writev(self._fuse, reply)
        except OSError as error:
            end_unless_passing(error)

    # The daemon.

    def _on_link(self) -> None:
        message, descriptors, _flags, _address = socket.recv_fds(self._link, 64, 1)
        if message.startswith(_SIZE):
            self._reply(self._file.enlarge(int(message.removeprefix(_SIZE))))
            self._tell_monitor(message)
            return
        if not descriptors:
            raise Ended
        assert self._server is None, "one connection to the server at a time"
        server = self._server = socket.socket(fileno=descriptors[0])
        server.setblocking(False)
        if server.family == socket.AF_UNIX:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)
        self._unsent.extend(self._replay.unanswered())
        self._watch()  # now, since the first send may find the server gone and unregister it

    def _send(self) -> None:
        assert self._server is not None
        unsent = self._unsent
        try:
            sent = self._server.sendmsg(islice(unsent, _BUFFERS_PER_SEND))
        except BlockingIOError:
            return
        except OSError:
            self._drop_server()
            return
        while unsent and sent >= len(unsent[0]):
            sent -= len(unsent.popleft())
        if sent:
            unsent[0] = memoryview(unsent[0])[sent:]

    def _on_replies(self) -> None:
        assert self._server is not None
        try:
            length = self._server.recv_into(self._received)
            replies = self._replay.replies_in(self._received[:length])
        except BlockingIOError:
            return
        except OSError:
            length = 0
        except ServerViolation as violation:
            self._drop_server(str(violation))
            return
        if not length:
            self._drop_server()
            return
        for reply in replies:
            self._reply(self._file.reply_in(reply))

    def _drop_server(self, why: str = "") -> None:
        assert self._server is not None
        self._poll.unregister(self._server)
        self._server.close()
        self._server = None
        self._unsent.clear()
        self._replay.on_server_lost()
        self._tell_monitor(_LOST + why.encode())

    def _tell_monitor(self, message: bytes) -> None:
        try:
            self._link.send(message)
        except OSError:
            raise Ended from None


def end_unless_passing(error: OSError) -> None:
    """Raise `Ended` if the filesystem is gone. Ignore a request that the kernel has withdrawn."""
    if error.errno in (errno.ENODEV, errno.ECONNABORTED):
        raise Ended from None
    if error.errno not in (errno.EAGAIN, errno.ENOENT):
        raise error


class RelayLink:
    """The monitor's end of the link to a relay. It stands in for a `ReplayProxy`."""

    def __init__(self) -> None:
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
        self._link.send(b"%s%d" % (_SIZE, size_bytes))
        await self._enlarged.wait()

    async def take_server(self, sock: socket.socket) -> None:
        """Pass a negotiated connection to the relay, which need not have started yet."""
        assert self.server_gone.is_set(), "one connection to the server at a time"
        self.server_gone.clear()
        with sock:
            if self.client_gone.is_set():
                return
            asyncio.get_running_loop().add_reader(self._link.fileno(), self._on_message)
            with contextlib.suppress(ConnectionError):  # `_on_message` notices the relay's end
                socket.send_fds(self._link, [b"s"], [sock.fileno()])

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
        if message.startswith(_SIZE):
            self._enlarged.set()
            return
        if why := message.removeprefix(_LOST).decode(errors="replace"):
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
