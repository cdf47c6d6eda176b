"""Mutually authenticated TLS 1.3 between two nodes.

A peer's certificate is accepted if the configured CA signed it and one of its DNS subject
alternative names equals the peer's node name. If the peer's configuration has a `fingerprint`, the
certificate must match one of its values too. There is no fallback to plaintext.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Sequence

from repl.core import wire
from repl.link import causes, preamble
from repl.link.causes import LinkFailure
from repl.system.tls.files import fingerprint_of
from repl.system.tls.stream import RECEIVE_BYTES, TlsSocket

#: The longest list of certificate names that an error message quotes.
MESSAGE_CHARACTERS_MAX = 200
#: How long a node that has rejected a certificate waits for the other side to read why.
LINGER_S = 0.5


def check_identity(session: ssl.SSLObject, name: str, fingerprint: str) -> None:
    """Raise `LinkFailure` unless the verified certificate is the peer's.

    `fingerprint` lists the accepted ones, separated by commas. If it is empty, any is accepted.
    """
    raw = session.getpeercert(binary_form=True)
    try:
        shown = session.getpeercert()
    except ValueError as error:
        why = f"its certificate has a name that cannot be read: {error}"
        raise LinkFailure("LINK_TLS_NAME", why) from error
    if raw is None or shown is None:
        raise LinkFailure("LINK_TLS_FAILED", "it showed no certificate")
    alternatives = shown.get("subjectAltName", ())
    names = [str(entry[1]) for entry in alternatives if entry[0] == "DNS"]
    if name not in names:
        raise LinkFailure("LINK_TLS_NAME", f"its certificate is of {_told(names)}, not of {name}")
    if fingerprint and fingerprint_of(raw) not in fingerprint.split(","):
        why = f"its certificate has the fingerprint {fingerprint_of(raw)}, not the configured one"
        raise LinkFailure("LINK_TLS_PIN", why)


def _told(names: Sequence[str]) -> str:
    """Format untrusted certificate names for a message: escaped, on one line and truncated."""
    told = ", ".join(ascii(name)[1:-1] for name in names) or "an unnamed node"
    return told if len(told) <= MESSAGE_CHARACTERS_MAX else f"{told[:MESSAGE_CHARACTERS_MAX]}…"


async def secure(
    loop: asyncio.AbstractEventLoop,
    sock: socket.socket,
    context: ssl.SSLContext,
    name: str,
    fingerprint: str,
    *,
    server: bool,
) -> TlsSocket:
    """Run the TLS handshake on a connected, non-blocking socket and verify the peer's identity.

    The caller must enforce a timeout, and must close the socket after a failure. Raises LinkFailure
    or OSError.
    """
    received, to_send = ssl.MemoryBIO(), ssl.MemoryBIO()
    session = context.wrap_bio(received, to_send, server_side=server)
    try:
        await _shake_hands(loop, sock, session, received, to_send)
    except ssl.SSLError as error:
        await _send_last(loop, sock, to_send, lingers=server)
        cause = causes.of_error(error)
        raise LinkFailure(cause.code, cause.why) from error
    try:
        check_identity(session, name, fingerprint)
    except LinkFailure as failure:
        if server:
            # TLS has no alert for this once its handshake is over.
            sentence = f"it rejects this node, because {failure}."
            session.write(preamble.encode_refusal("certificate", sentence))
            await _send_last(loop, sock, to_send, lingers=True)
        raise
    return TlsSocket(sock, session, received, to_send)


async def _shake_hands(
    loop: asyncio.AbstractEventLoop,
    sock: socket.socket,
    session: ssl.SSLObject,
    received: ssl.MemoryBIO,
    to_send: ssl.MemoryBIO,
) -> None:
    is_first = True
    while True:
        is_done = False
        with contextlib.suppress(ssl.SSLWantReadError):
            session.do_handshake()
            is_done = True
        if to_send.pending:
            await loop.sock_sendall(sock, to_send.read())
        if is_done:
            return
        data = await loop.sock_recv(sock, RECEIVE_BYTES)
        if not data and is_first and not session.server_side:
            # It has not begun TLS, so its certificates are not the cause.
            raise LinkFailure(causes.UNANSWERED.code, causes.UNANSWERED.why)
        if not data:
            raise LinkFailure("LINK_CLOSED", "it closed the connection during the TLS handshake")
        if is_first and data.startswith(wire.MAGIC):
            raise refusal_in(data)
        is_first = False
        received.write(data)


async def _send_last(
    loop: asyncio.AbstractEventLoop, sock: socket.socket, to_send: ssl.MemoryBIO, *, lingers: bool
) -> None:
    """Send the reason for a failure. A close with unread data would reset the connection first."""
    with contextlib.suppress(OSError):
        async with asyncio.timeout(LINGER_S):
            if to_send.pending:
                await loop.sock_sendall(sock, to_send.read())
                sock.shutdown(socket.SHUT_WR)
                while lingers and await loop.sock_recv(sock, RECEIVE_BYTES):
                    await asyncio.sleep(0)


def refusal_in(data: bytes) -> LinkFailure:
    """Return the failure for a GOODBYE frame, or else one that says that this is no peer."""
    try:
        if len(data) < wire.HEADER_BYTES:
            raise wire.PeerError("no complete frame")
        header = wire.decode_header(data)
        payload = memoryview(data)[wire.HEADER_BYTES : wire.HEADER_BYTES + header.payload_bytes]
        wire.verify(header, data, payload)
        if header.type is not wire.Type.GOODBYE:
            raise wire.PeerError("no GOODBYE")
        fields = wire.Fields("GOODBYE", wire.decode_body(header.type, payload))
        code, sentence = fields.text("code", 40), fields.text("sentence")
    except wire.PeerError:
        return LinkFailure("LINK_NOT_A_PEER", "it does not speak TLS or the peer protocol")
    return LinkFailure(causes.code_of_refusal(code), sentence, (code, sentence))
