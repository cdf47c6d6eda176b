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
import ssl
from typing import Final

from nbdserver.linux import calls
from nbdserver.linux.transfers import Buffer
from repl.attach.client.fuse_file import REQUEST_BYTES_MAX, FuseFile, Reply
from repl.attach.client.read_polling import READ_BYTES_MAX, Events, ReadPolling
from repl.attach.client.replay_buffer import Kept, ReplayBuffer, ServerViolation
from repl.attach.client.tls_opening import SECURE, TlsOpening
from repl.system.tls.stream import TlsSocket

#: A turn takes no further request after this much, so that the daemon starts on a large write.
_TURN_BYTES: Final = 256 << 10
_SOCKET_BUFFER_BYTES: Final = 4 << 20
_MESSAGE_BYTES_MAX: Final = 64 << 10
#: Starts the relay's message that its connection has ended. The reason follows, if there is one.
LOST: Final = b"lost "
#: Starts the monitor's message with the file's new size. The relay returns it once that applies.
SIZE: Final = b"size "
#: The monitor's messages with a validated connection: without busy polling, and with it.
SERVE: Final = b"serve"
SPIN: Final = b"spin"

_readv: Final = os.readv
_writev: Final = os.writev
_send_pieces: Final = calls.send_pieces
_receive_into: Final = calls.receive_into
_POLLOUT: Final = select.POLLOUT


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
        self._server_fd = -1
        #: The session on `_server`, if the relay itself encrypts.
        self._tls: TlsSocket | None = None
        self._opening: TlsOpening | None = None
        #: What the server's socket has not accepted yet.
        self._unsent: list[Buffer] = []
        self._request = memoryview(bytearray(REQUEST_BYTES_MAX))
        self._poll = select.poll()
        self._polling = ReadPolling(self._poll.poll)
        self._may_spin = False
        #: This turn has taken a small read, and no other request is outstanding.
        self._has_lone_read = False
        #: What `_watch` has last registered for: a full `_replay`, and unsent bytes.
        self._was_full = False
        self._had_unsent = False
        self._poll.register(link, select.POLLIN)
        os.set_blocking(fuse, False)

    def run(self) -> None:
        """Serve until the filesystem is gone or the monitor closes the link."""
        poll, fuse, link = self._poll.poll, self._fuse, self._link.fileno()
        self._watch()
        with contextlib.suppress(Ended):
            while True:
                if self._replay.full != self._was_full or self._has_unsent() != self._had_unsent:
                    self._watch()
                ready: Events = []
                if self._has_lone_read and self._may_spin:
                    ready = self._polling.after_read()
                self._has_lone_read = False
                for descriptor, events in ready or poll():
                    if descriptor == fuse:
                        self._on_requests()
                    elif descriptor == link:
                        self._on_link()
                    elif descriptor != self._server_fd:
                        self._advance_opening()
                    elif events != _POLLOUT:
                        self._on_replies()
                        while self._tls is not None and self._tls.pending:
                            self._on_replies()
                if self._has_unsent():
                    self._send()

    def close(self) -> None:
        """Close the connection to the daemon, if there is one."""
        self._end_opening(None)
        if self._server is not None:
            self._server.close()

    def _has_unsent(self) -> bool:
        return len(self._unsent) > 0 or (self._tls is not None and self._tls.backlog)

    def _watch(self) -> None:
        self._was_full, self._had_unsent = self._replay.full, self._has_unsent()
        self._poll.register(self._fuse, 0 if self._replay.full else select.POLLIN)
        if self._server is not None:
            events = select.POLLIN | (select.POLLOUT if self._had_unsent else 0)
            self._poll.register(self._server, events)

    # The kernel.

    def _on_requests(self) -> None:
        """Take the waiting requests. The kernel gives one for each read."""
        replay, buffers, taken_bytes = self._replay, [self._request], 0
        while taken_bytes < _TURN_BYTES:
            try:
                length = _readv(self._fuse, buffers)
            except OSError as error:
                end_unless_passing(error)
                return
            taken_bytes += length
            found = self._file.request_in(self._request, length)
            if isinstance(found, Kept):
                replay.keep(found)
                if self._server is not None:
                    self._unsent.append(found.request)
                    is_small_read = 0 < found.read_bytes <= READ_BYTES_MAX
                    self._has_lone_read = is_small_read and replay.outstanding == 1
            elif found:
                self._reply(found)
            # A lone request rarely has another behind it, and would wait for a read that fails.
            if replay.outstanding <= 1 or replay.full:
                return

    def _reply(self, reply: Reply) -> None:
        try:
            _writev(self._fuse, reply)
        except OSError as error:
            end_unless_passing(error)

    # The daemon.

    def _on_link(self) -> None:
        try:
            message, descriptors, _flags, _from = socket.recv_fds(self._link, _MESSAGE_BYTES_MAX, 2)
        except ConnectionResetError:  # the monitor has closed the link with a message unread
            raise Ended from None
        if message.startswith(SIZE):
            self._reply(self._file.enlarge(int(message.removeprefix(SIZE))))
            self._tell_monitor(message)
            return
        if not descriptors:
            raise Ended
        assert self._server is None, "one connection to the server at a time"
        if message.startswith(SECURE):
            self._end_opening(None)
            self._opening = TlsOpening(message, descriptors[0], descriptors[1])
            for descriptor in descriptors:
                self._poll.register(descriptor, select.POLLIN)
            self._advance_opening()
        else:
            self._may_spin = message == SPIN
            self._take_server(socket.socket(fileno=descriptors[0]))

    def _advance_opening(self) -> None:
        if self._opening is not None and not self._opening.advance():
            self._end_opening(None)

    def _end_opening(self, validated: socket.socket | None) -> TlsSocket | None:
        opening, self._opening = self._opening, None
        if opening is None:
            return None
        for descriptor in opening.descriptors:
            self._poll.unregister(descriptor)
        return opening.end(validated)

    def _take_server(self, server: socket.socket) -> None:
        # If its opening has failed meanwhile, `server` is at its end, like any lost connection.
        self._tls = self._end_opening(server)
        if self._tls is not None:
            server.close()
            server = self._tls.raw
        self._server, self._server_fd = server, server.fileno()
        server.setblocking(False)
        if server.family == socket.AF_UNIX:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)
        self._unsent.extend(self._replay.unanswered())
        self._watch()

    def _send(self) -> None:
        assert self._server is not None
        unsent, tls = self._unsent, self._tls
        try:
            sent = _send_pieces(self._server_fd, unsent) if tls is None else tls.sendmsg(unsent)
        except BlockingIOError:
            return
        except OSError:
            self._drop_server()
            return
        for index, piece in enumerate(unsent):
            if sent < len(piece):
                unsent[: index + 1] = [memoryview(piece)[sent:]]
                return
            sent -= len(piece)
        self._unsent = []

    def _on_replies(self) -> None:
        assert self._server is not None
        try:
            room = self._replay.room()
            if self._tls is None:
                length = _receive_into(self._server_fd, 0, len(room), room)
            else:
                length = self._tls.recv_into(room)
            answered = self._replay.replies_in_room(length)
        except BlockingIOError:
            return
        except (ServerViolation, ssl.SSLError) as violation:
            self._drop_server(str(violation))
            return
        except OSError:
            length = 0
        if not length:
            self._drop_server()
            return
        for kept in answered:
            self._reply(self._file.reply_to(kept))

    def _drop_server(self, why: str = "") -> None:
        assert self._server is not None
        self._poll.unregister(self._server)
        self._server.close()
        self._server, self._server_fd, self._tls = None, -1, None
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
