"""A relay's own TLS connection, until the monitor has validated it. See docs/internals/holder.md.

A TLS session cannot move between processes. So the relay shakes hands, and the monitor shows its
ticket and negotiates through a socket pair. The first line on that pair is the relay's: empty once
the certificate is the node's, or else the reason for the failure.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import ssl
from dataclasses import asdict
from typing import Final

from nbdserver.tls import reason_of
from repl.system.tls.files import Contexts, TlsFiles, fingerprint_of
from repl.system.tls.stream import RECORD_BYTES, TlsSocket

#: Starts the monitor's order. The TCP socket and the relay's end of the pair come with it.
SECURE: Final = b"secure "


def secure_order(files: TlsFiles, node: str, fingerprint: str, far: socket.socket) -> bytes:
    """Return the order for an opening. `far` is the monitor's end of the pair."""
    fields = [asdict(files), node, fingerprint, os.fstat(far.fileno()).st_ino]
    return SECURE + json.dumps(fields).encode()


def check_identity(session: ssl.SSLObject, node: str, fingerprint: str) -> None:
    """Raise ValueError unless the verified certificate is that node's."""
    is_named = ("DNS", node) in (session.getpeercert() or {}).get("subjectAltName", ())
    shown = fingerprint_of(session.getpeercert(binary_form=True) or b"")
    if not is_named or (fingerprint and shown not in fingerprint.split(",")):
        raise ValueError(f"its certificate is not that of {node}")


class TlsOpening:
    """It owns both descriptors. All its messages are short, so a full socket is a failure."""

    def __init__(self, order: bytes, wire: int, near: int) -> None:
        files, self._node, self._fingerprint, self._far_inode = json.loads(order[len(SECURE) :])
        self._contexts = Contexts(TlsFiles(**files))
        self.descriptors = (wire, near)
        self._wire, self._near = socket.socket(fileno=wire), socket.socket(fileno=near)
        self._wire.setblocking(False)
        self._near.setblocking(False)
        self._received, self._to_send = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session: ssl.SSLObject | None = None
        self._secured: TlsSocket | None = None

    def advance(self) -> bool:
        """Do what is possible without waiting. Return False if the opening has failed."""
        try:
            if self._secured is None:
                self._shake_hands()
            if self._secured is not None:
                self._forward(self._secured)
        except (OSError, ValueError) as error:
            if self._secured is None:
                why = reason_of(error) if isinstance(error, OSError) else error
                with contextlib.suppress(OSError):
                    self._near.send(f"the TLS handshake failed: {why}\n".encode(errors="replace"))
            return False
        return True

    def end(self, validated: socket.socket | None) -> TlsSocket | None:
        """Return the connection if `validated` is the monitor's end of the pair. Else close it."""
        self._near.close()
        if self._secured and validated and os.fstat(validated.fileno()).st_ino == self._far_inode:
            return self._secured
        self._wire.close()
        return None

    def _shake_hands(self) -> None:
        if self._session is None:
            self._session = self._contexts.get(server=False).wrap_bio(self._received, self._to_send)
        if _waiting_bytes(self._near):
            raise ValueError("the monitor has not waited for it")
        self._received.write(_waiting_bytes(self._wire))
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            return
        finally:
            self._wire.sendall(self._to_send.read())
        check_identity(self._session, self._node, self._fingerprint)
        self._near.sendall(b"\n")
        self._secured = TlsSocket(self._wire, self._session, self._received, self._to_send)

    def _forward(self, secured: TlsSocket) -> None:
        if data := _waiting_bytes(self._near):
            secured.sendmsg([data])
            if secured.backlog:
                raise ConnectionError("the node does not read")
        room = memoryview(bytearray(RECORD_BYTES))
        while True:
            try:
                count = secured.recv_into(room)
            except BlockingIOError:
                return
            if not count:
                raise ConnectionError("the connection was closed")
            self._near.sendall(room[:count])


def _waiting_bytes(sock: socket.socket) -> bytes:
    """Return what has arrived, if anything. Raises OSError, also at the end of the stream."""
    try:
        data = sock.recv(RECORD_BYTES)
    except BlockingIOError:
        return b""
    if not data:
        raise ConnectionError("the connection was closed")
    return data
