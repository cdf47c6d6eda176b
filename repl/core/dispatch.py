"""Dispatch of a peer's frames to the parts of the core that handle them.

Frames of the ordered stream go to `Receiver`, which processes them strictly in order and may hold
them back. All other frames take effect at once. A protocol violation raises `PeerError`.
This module names only the frames of replication itself. A `Feature` declares its own.
"""

from __future__ import annotations

from typing import Any, Final

from repl.core.membership.connect import Session
from repl.core.model.states import Phase
from repl.core.parts import Parts
from repl.core.wire import JSON_TYPES, Fields, Frame, PeerError, Type, decode_body

_STREAM: Final = frozenset(
    {
        Type.WRITE,
        Type.ZERO,
        Type.RESYNC_WRITE,
        Type.RESYNC_ZERO,
        Type.DIGEST,
        Type.SYNC,
        Type.GENERATION,
        Type.SETTLED,
        Type.CLEAR_INTENTS,
        Type.START,
        Type.PROMOTE_ASK,
        Type.LEAVE,
    }
)


def route(parts: Parts, peer_name: str, frames: list[Frame]) -> None:
    """Dispatch, in order, the checksum-verified frames that one wake-up read from a peer."""
    volume, session = parts.state, parts.sessions[peer_name]
    peer = session.peer
    index, count = 0, len(frames)
    while index < count and peer.phase is not _DOWN:
        peer.live.on_received(volume.now)
        frame = frames[index]
        if frame[0] is _WRITE and not volume.failed:
            behind = session.receiver.writes(frames, index)
            if behind > index:
                index = behind
                continue
        if not volume.failed or frame[0] is Type.LEAVE_STORED:
            _route(parts, session, frame)
        index += 1


_DOWN: Final = Phase.DOWN
_WRITE: Final = Type.WRITE


def _route(parts: Parts, session: Session, frame: Frame) -> None:
    kind, seq, offset, length, generation, flags, payload = frame
    if kind is Type.ACK:
        parts.writes.on_ack(session.peer, seq, offset, length)
    elif kind in _STREAM or kind in parts.stream_owners:
        if kind in JSON_TYPES:
            payload = decode_body(kind, payload)  # type: ignore[arg-type]
        session.receiver.frame((kind, seq, offset, length, generation, flags, payload))
    elif kind is Type.MAP:
        if session.source is not None:
            session.source.map_page(offset, bytes(payload))  # type: ignore[call-overload]
        elif session.split is not None:
            session.split.divergence.map_page(offset, bytes(payload))  # type: ignore[call-overload]
        else:
            session.receiver.frame((kind, 0, offset, 0, 0, 0, payload))
    elif kind is Type.DIFFERENT:
        if session.source is None:
            raise PeerError("DIFFERENT: nothing is being compared")
        session.source.different(seq, bytes(payload))  # type: ignore[call-overload]
    elif kind in parts.frame_owners:
        parts.frame_owners[kind].on_frame(session.peer, frame)
    elif kind is Type.PINNED:
        session.on_pinned(seq, offset, flags)
    elif kind in _BARE:
        _bare(parts, session, kind, seq)
    elif kind in _SPLIT_BARE or kind in _SPLIT_OBJECTS:
        _split(session, kind, seq, payload)
    else:
        _object(parts, session, kind, decode_body(kind, payload))  # type: ignore[arg-type]


_BARE = frozenset({Type.PING, Type.PONG, Type.GENERATION_STORED, Type.LEAVE_STORED})
#: These frames are valid only while both nodes know that they are in a split-brain.
_SPLIT_BARE = frozenset({Type.DISCARD, Type.DISCARDED})
_SPLIT_OBJECTS = frozenset({Type.FORK, Type.RESOLVE_ASK, Type.RESOLVE_ANSWER})


def _bare(parts: Parts, session: Session, kind: Type, seq: int) -> None:
    peer = session.peer
    if kind is Type.PING:
        peer.send(Type.PONG)
    elif kind is Type.PONG:
        parts.process_pause.on_pong(peer, peer.live.on_pong(parts.state.now))
        parts.lease.update()
        if parts.failover is not None:
            parts.failover.arbiter.on_pong(peer)
    elif kind is Type.GENERATION_STORED:
        parts.generations.confirmed(peer, seq)
    elif kind is Type.LEAVE_STORED:
        parts.roles.on_leave_stored(peer)


def _split(session: Session, kind: Type, seq: int, payload: object) -> None:
    split = session.split
    if split is None:
        raise PeerError(f"{kind.name}: there is no split-brain")
    if kind is Type.DISCARD:
        split.on_discard(seq)
    elif kind is Type.DISCARDED:
        split.on_discarded(seq)
    else:
        fields = Fields(kind.name, decode_body(kind, payload))  # type: ignore[arg-type]
        if kind is Type.FORK:
            split.divergence.on_fork(fields)
        elif kind is Type.RESOLVE_ASK:
            split.on_ask(fields)
        else:
            split.on_answer(fields)


def _object(parts: Parts, session: Session, kind: Type, body: dict[str, Any]) -> None:
    fields = Fields(kind.name, body)
    if kind is Type.HELLO:
        session.on_hello(body)
    elif kind is Type.DECISION:
        session.on_decision(fields)
    elif kind is Type.READY:
        if session.source is None:
            raise PeerError("READY: nothing was started")
        session.source.ready(fields)
    elif kind is Type.PROMOTE_ANSWER:
        parts.roles.on_answer(session.peer, fields)
    elif kind is Type.STATUS:
        session.on_status(fields)
        if parts.readiness is not None:
            parts.readiness.on_status(session.peer, fields)
        for feature in parts.features:
            feature.on_status(session.peer, fields)
    elif kind is Type.GOODBYE:
        session.on_goodbye(fields)
