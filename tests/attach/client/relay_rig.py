"""A relay in a thread, between a stand-in for /dev/fuse and the sockets of a scripted server."""

from __future__ import annotations

import os
import socket
import threading
from unittest import mock

from nbdserver import protocol as nbd
from nbdserver.net.listeners import grow_send_buffer
from repl.attach.client.fuse_file import IN_HEADER, OUT_HEADER
from repl.attach.client.native import native_loop
from repl.attach.client.relay_loop import SPIN, Relay
from repl.attach.client.tls_opening import secure_order
from repl.system.tls.files import TlsFiles, make_context
from tests.support.patience import PATIENCE

DEADLINE_S = 20.0 * PATIENCE


def pair(kind: socket.SocketKind) -> tuple[socket.socket, socket.socket]:
    ours, theirs = socket.socketpair(socket.AF_UNIX, kind)
    ours.settimeout(DEADLINE_S)
    return ours, theirs


class Rig:
    def __init__(self, tls: TlsFiles | None, *, is_native: bool) -> None:
        self._tls = tls
        self.kernel, self._fuse = pair(socket.SOCK_SEQPACKET)
        grow_send_buffer(self._fuse, 8 << 20)
        self.link, self._link = pair(socket.SOCK_SEQPACKET)
        with mock.patch.dict(os.environ, REPL_LANE="" if is_native else "off"):
            assert (native_loop() is not None) == is_native
            self.relay = Relay(self._fuse.fileno(), self._link, 1 << 30)
        self.thread = threading.Thread(target=self.relay.run, daemon=True)
        self.thread.start()
        self.server: socket.socket
        self.connect()

    def dial(self) -> socket.socket:
        """Make a new `server`, and return the socket that a monitor would validate."""
        self.server, theirs = pair(socket.SOCK_STREAM)
        if self._tls is not None:
            far, near = pair(socket.SOCK_STREAM)
            with theirs, near:
                order = secure_order(self._tls, "alpha", "", far)
                socket.send_fds(self.link, [order], [theirs.fileno(), near.fileno()])
            context = make_context(self._tls, server=True)
            self.server, theirs = context.wrap_socket(self.server, server_side=True), far
            assert far.recv(99) == b"\n"
        self._stream = self.server.makefile("rb")
        return theirs

    def connect(self) -> None:
        with self.dial() as theirs:
            socket.send_fds(self.link, [SPIN], [theirs.fileno()])

    def hang_up(self) -> None:
        self._stream.close()
        self.server.close()

    def close(self) -> None:
        self.link.close()
        self.thread.join(DEADLINE_S)
        assert not self.thread.is_alive()
        self.relay.close()
        self.hang_up()
        for sock in (self.kernel, self._fuse, self._link):
            sock.close()

    def ask(self, opcode: int, number: int, body: bytes = b"") -> None:
        self.kernel.send(IN_HEADER.pack(IN_HEADER.size + len(body), opcode, number) + body)

    def answer(self) -> tuple[int, int, bytes]:
        message = self.kernel.recv(1 << 20)
        length, error, number = OUT_HEADER.unpack_from(message)
        assert length == len(message)
        return number, -error, message[OUT_HEADER.size :]

    def request(self) -> tuple[bytes, tuple[int, int, int, int, bytes]]:
        """Return the next request's cookie, and its command, flags, offset, length and data."""
        header = self._stream.read(nbd.REQUEST_BYTES)
        _, flags, command, cookie, offset, length = nbd.REQUEST.unpack(header)
        data = self._stream.read(length) if command == nbd.NBD_CMD_WRITE else b""
        return cookie, (command, flags, offset, length, data)

    def reply(self, cookie: bytes, error: int = 0, data: bytes = b"") -> None:
        self.server.sendall(nbd.SIMPLE_REPLY.pack(nbd.NBD_SIMPLE_REPLY_MAGIC, error, cookie) + data)
