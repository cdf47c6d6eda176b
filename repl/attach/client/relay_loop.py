"""The loop of the relay, whose program is `repl/attach/client/fuse_relay.py`.

The data of a write is copied once, into the request that is kept. The data of a read goes to the
kernel from the buffer that received it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
from collections import deque
from itertools import islice
from typing import Final

from repl.attach.client.fuse_file import REQUEST_BYTES_MAX, FuseFile, Reply
from repl.attach.client.replay_buffer import ReplayBuffer, ServerViolation

_BUFFERS_PER_SEND: Final = 64
#: A turn takes no further request after this much, so that the daemon starts on a large write.
_TURN_BYTES: Final = 256 << 10
_SOCKET_BUFFER_BYTES: Final = 4 << 20
#: Starts the relay's message that its connection has ended. The reason follows, if there is one.
LOST: Final = b"lost "
#: Starts the monitor's message with the file's new size. The relay returns it once that applies.
SIZE: Final = b"size "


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
        self._poll = select.poll()
        #: What `_watch` has last registered for: a full `_replay`, and bytes in `_unsent`.
        self._was_full = False
        self._had_unsent = False
        self._poll.register(link, select.POLLIN)
        os.set_blocking(fuse, False)

    def run(self) -> None:
        """Serve until the filesystem is gone or the monitor closes the link."""
        poll, fuse, link = self._poll, self._fuse, self._link.fileno()
        self._watch()
        with contextlib.suppress(Ended):
            while True:
                if self._replay.full != self._was_full or bool(self._unsent) != self._had_unsent:
                    self._watch()
                for descriptor, events in poll.poll():
                    if descriptor == fuse:
                        self._on_requests()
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
        self._was_full, self._had_unsent = self._replay.full, bool(self._unsent)
        self._poll.register(self._fuse, 0 if self._replay.full else select.POLLIN)
        if self._server is not None:
            events = select.POLLIN | (select.POLLOUT if self._unsent else 0)
            self._poll.register(self._server, events)

    # The kernel.

    def _on_requests(self) -> None:
        """Take the waiting requests. The kernel gives one for each read."""
        replay, buffers, taken_bytes = self._replay, [self._request], 0
        while taken_bytes < _TURN_BYTES:
            try:
                length = os.readv(self._fuse, buffers)
            except OSError as error:
                end_unless_passing(error)
                return
            taken_bytes += length
            request, reply = self._file.request_in(self._request[:length])
            if request:
                replay.keep(request)
                if self._server is not None:
                    self._unsent.append(request)
            elif reply:
                self._reply(reply)
            # A lone request rarely has another behind it, and would wait for a read that fails.
            if replay.outstanding <= 1 or replay.full:
                return

    def _reply(self, reply: Reply) -> None:
        try:
            os.writev(self._fuse, reply)
        except OSError as error:
            end_unless_passing(error)

    # The daemon.

    def _on_link(self) -> None:
        message, descriptors, _flags, _address = socket.recv_fds(self._link, 64, 1)
        if message.startswith(SIZE):
            self._reply(self._file.enlarge(int(message.removeprefix(SIZE))))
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
        self._watch()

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
            length = self._server.recv_into(self._replay.room())
            replies = self._replay.replies_in_room(length)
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
        self._tell_monitor(LOST + why.encode())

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
