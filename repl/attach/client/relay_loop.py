"""The loop of the relay, whose program is `repl/attach/client/fuse_relay.py`.

The data of a write is copied once, into the request that is kept. The data of a read goes to the
kernel from the buffer that received it.

The Python code here is complete. If there is a native loop, that takes all turns in which nothing
but ordinary requests and replies occur.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import select
import socket
import ssl
from collections.abc import Callable
from typing import Final

from nbdserver.linux import calls
from nbdserver.linux.transfers import Buffer
from repl.attach.client.fuse_file import REQUEST_BYTES_MAX, FuseFile, Reply
from repl.attach.client.native import NativeLoop, Stop, native_loop
from repl.attach.client.read_polling import READ_BYTES_MAX, Events, ReadPolling
from repl.attach.client.replay_buffer import ReplayBuffer, ServerViolation, read_bytes_of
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


class Ended(Exception):
    """The filesystem is gone, or the monitor has closed the link."""


class Connection:
    """A validated connection to the daemon. `tls` is its session, if the relay itself encrypts."""

    def __init__(self, sock: socket.socket, tls: TlsSocket | None, *, may_spin: bool) -> None:
        self.sock = sock
        self.descriptor = sock.fileno()
        self.tls = tls
        self.may_spin = may_spin
        #: What the socket has not accepted yet.
        self.unsent: list[Buffer] = []
        self.send: Callable[[list[Buffer]], int]
        self.receive: Callable[[memoryview], int]
        if tls is None:
            self.send = functools.partial(calls.send_pieces, self.descriptor)
            self.receive = sock.recv_into
        else:
            self.send = tls.sendmsg
            self.receive = tls.recv_into
        sock.setblocking(False)
        if sock.family == socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)

    def has_unsent(self) -> bool:
        """Return whether any bytes wait for the socket, encrypted or not."""
        return len(self.unsent) > 0 or (self.tls is not None and self.tls.backlog)

    def on_sent(self, count: int) -> None:
        """Remove this many bytes from the front of `unsent`."""
        for index, piece in enumerate(self.unsent):
            if count < len(piece):
                self.unsent[: index + 1] = [memoryview(piece)[count:]]
                return
            count -= len(piece)
        self.unsent.clear()


class Relay:
    """Forwards between the kernel and the current connection to the daemon, if there is one."""

    def __init__(self, fuse: int, link: socket.socket, size_bytes: int) -> None:
        self._fuse = fuse
        self._link = link
        self._file = FuseFile(size_bytes)
        self._replay = ReplayBuffer()
        self._server: Connection | None = None
        self._opening: TlsOpening | None = None
        self._message = memoryview(bytearray(REQUEST_BYTES_MAX))
        self._native = native_loop()
        self._poll = select.poll()
        self._polling = ReadPolling(self._poll.poll)
        #: This turn has taken a small read, and no other request is outstanding.
        self._has_lone_read = False
        #: What `_end_turn` has last registered for: a full `_replay`, and unsent bytes.
        self._was_full = False
        self._had_unsent = False
        self._poll.register(fuse, select.POLLIN)
        self._poll.register(link, select.POLLIN)
        os.set_blocking(fuse, False)

    def run(self) -> None:
        """Serve until the filesystem is gone or the monitor closes the link."""
        with contextlib.suppress(Ended):
            while True:
                self._take_turn()
                if self._native is not None and self._server is not None and self._is_ordinary():
                    self._run_native(self._native, self._server)

    def close(self) -> None:
        """Close the connection to the daemon, if there is one."""
        self._end_opening(None)
        if self._server is not None:
            self._server.sock.close()

    def _take_turn(self) -> None:
        """Wait for the kernel, the daemon or the monitor, and serve what is ready."""
        ready: Events = []
        if self._has_lone_read:
            self._has_lone_read = False
            ready = self._polling.after_read()
        for descriptor, events in ready or self._poll.poll():
            if descriptor == self._fuse:
                self._on_requests()
            elif self._server is not None and descriptor == self._server.descriptor:
                if events != select.POLLOUT:
                    self._receive(self._server)
            elif descriptor == self._link.fileno():
                self._on_link()
            else:
                self._advance_opening()
        self._end_turn()

    def _end_turn(self) -> None:
        """Finish what no event will announce, and prepare the next wait."""
        while (server := self._server) and server.tls is not None and server.tls.pending:
            self._receive(server)
        has_unsent = False
        if server is not None and server.has_unsent():
            self._send(server)
            has_unsent = server is self._server and server.has_unsent()
        if self._replay.full != self._was_full:
            self._was_full = self._replay.full
            self._poll.modify(self._fuse, 0 if self._was_full else select.POLLIN)
        if has_unsent != self._had_unsent and self._server is not None:
            self._had_unsent = has_unsent
            events = select.POLLIN | (select.POLLOUT if has_unsent else 0)
            self._poll.modify(self._server.descriptor, events)

    # The native loop.

    def _is_ordinary(self) -> bool:
        """Return whether the last turn has left nothing that only the Python code can finish."""
        return not (self._was_full or self._had_unsent)

    def _run_native(self, run: NativeLoop, server: Connection) -> None:
        """Let the native loop serve, and then take up whatever has stopped it."""
        self._has_lone_read = False
        try:
            stop, stop_bytes, failure, held_bytes, self._replay.free_bytes = run(
                (self._fuse, self._link.fileno(), server.descriptor),
                server.send,
                server.tls,
                self._polling.after_read if server.may_spin else None,
                self._replay.requests,
                self._replay.free_bytes,
                server.unsent,
                self._message,
                self._replay.lend(),
            )
        except OSError as error:
            end_unless_passing(error)
            raise
        if server.tls is not None:
            server.tls.on_used()
        if stop == Stop.OTHER_REQUEST:
            self._on_request(stop_bytes)
        elif stop == Stop.PARTLY_SENT:
            server.on_sent(stop_bytes)
        if stop == Stop.SERVER_FAILED:
            self._drop_server(failure)
        elif held_bytes:
            self._on_received(held_bytes)
        self._end_turn()

    # The kernel.

    def _on_requests(self) -> None:
        """Take the waiting requests. The kernel gives one for each read."""
        taken_bytes = 0
        while taken_bytes < _TURN_BYTES:
            try:
                length = os.readv(self._fuse, [self._message])
            except OSError as error:
                end_unless_passing(error)
                return
            taken_bytes += length
            self._on_request(length)
            # A lone request rarely has another behind it, and would wait for a read that fails.
            if len(self._replay.requests) <= 1 or self._replay.full:
                return

    def _on_request(self, length: int) -> None:
        """Answer the request in `_message`, or keep it for the daemon."""
        found = self._file.request_in(self._message, length)
        if not isinstance(found, bytes):
            if found:
                self._reply(found)
            return
        self._replay.keep(found)
        if self._server is not None:
            self._server.unsent.append(found)
            may_poll = self._server.may_spin and len(self._replay.requests) == 1
            self._has_lone_read = may_poll and 0 < read_bytes_of(found) <= READ_BYTES_MAX

    def _reply(self, reply: Reply) -> None:
        try:
            os.writev(self._fuse, reply)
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
            self._take_server(socket.socket(fileno=descriptors[0]), may_spin=message == SPIN)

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

    def _take_server(self, sock: socket.socket, *, may_spin: bool) -> None:
        # If its opening has failed meanwhile, `sock` is at its end, like any lost connection.
        tls = self._end_opening(sock)
        if tls is not None:
            sock.close()
            sock = tls.raw
        self._server = Connection(sock, tls, may_spin=may_spin)
        self._server.unsent.extend(self._replay.unanswered())
        self._poll.register(sock, select.POLLIN)
        self._had_unsent = False

    def _send(self, server: Connection) -> None:
        try:
            server.on_sent(server.send(server.unsent))
        except BlockingIOError:
            pass
        except OSError as error:
            self._drop_server(error)

    def _receive(self, server: Connection) -> None:
        try:
            count = server.receive(self._replay.space())
        except BlockingIOError:
            return
        except OSError as error:
            self._drop_server(error)
            return
        if count:
            self._on_received(count)
        else:
            self._drop_server(None)

    def _on_received(self, count: int) -> None:
        try:
            answers = self._replay.on_received(count)
        except ServerViolation as violation:
            self._drop_server(violation)
            return
        for request, error, data in answers:
            self._reply(self._file.reply_to(request, error, data))

    def _drop_server(self, failure: Exception | None) -> None:
        assert self._server is not None
        self._poll.unregister(self._server.sock)
        self._server.sock.close()
        self._server = None
        self._replay.on_server_lost()
        # A reset is how a daemon's restart looks, so it needs no line in the log.
        why = str(failure) if isinstance(failure, ServerViolation | ssl.SSLError) else ""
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
