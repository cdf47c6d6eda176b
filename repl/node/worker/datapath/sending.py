"""Encoding of a turn's frames for one peer, which are passed to its connection in one call.

Payloads are never copied: each is sent from the buffer into which it was received or read. The core
decides what is sent.
"""

from __future__ import annotations

from typing import Any, Final

from nbdserver.requests import Request
from repl.core import wire
from repl.core.model.outbox import SendJob
from repl.core.wire import Type
from repl.link.connection import Owner, PeerConnection, Piece
from repl.node.worker.datapath.resync_reads import Copier

_WRITE: Final = Type.WRITE


def send_frames(peer: PeerConnection, jobs: list[SendJob], copier: Copier) -> None:
    """Send `jobs` in order. `copier` supplies the payloads of resync writes."""
    pieces: list[Piece] = []
    owners: list[Owner] = []
    for kind, seq, offset, length, generation, flags, source in jobs:
        payload: Any = b""
        if kind is _WRITE:
            assert isinstance(source, Request) and source.payload is not None
            payload = source.payload
            if length != source.length:
                start = offset - source.offset
                payload = payload[start : start + length]
            if source.chunk is not None:
                owners.append(source.chunk)
        elif kind == Type.RESYNC_WRITE:
            payload = copier.take(source, owners)
        elif source is not None:
            payload = source
        pieces.append(wire.encode_header(kind, payload, seq, offset, length, generation, flags))
        if payload:
            pieces.append(payload)
    peer.send(pieces, owners)
