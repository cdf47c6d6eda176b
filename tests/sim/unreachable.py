"""Cells of the coverage table that cannot be hit, each with its reason; tests hold both against
what the swarm hits.

Most reasons are of one form: an event belongs to certain states, and to no other.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

from repl.core.model.states import ChangeKind, Phase, Role, Task
from repl.core.wire import Type
from tests.sim.cells import (
    NEVER_ENTERED,
    STATES,
    Cell,
    Column,
    Coverage,
    Event,
    Row,
    all_cells,
    named,
)

_PRIMARY, _SECONDARY = Role.PRIMARY, Role.SECONDARY
_CONNECTED = tuple(phase for phase in Phase if phase is not Phase.DOWN)


def _rows(role: Role, *phases: Phase) -> frozenset[Row]:
    return frozenset((phase, role) for phase in phases)


def _both(*phases: Phase) -> frozenset[Row]:
    return _rows(_PRIMARY, *phases) | _rows(_SECONDARY, *phases)


_PRIMARIES = _rows(_PRIMARY, *Phase)
_TARGET = _rows(_SECONDARY, Phase.TARGET)
_RECEIVERS = _rows(_SECONDARY, Phase.TARGET, Phase.ESTABLISHED)
_SOURCES = _both(Phase.SOURCE)
_VERIFY_FRAMES = (Type.VERIFY_STATE, Type.VERIFY_ASK, Type.VERIFY_ANSWER, Type.VERIFY_CANCEL)
_GROW_FRAMES = (Type.GROW, Type.GROW_ANSWER, Type.RESIZED)
_MOVE_FRAMES = (Type.RETIRE, Type.RETIRE_STORED, Type.LEVEL, Type.LEVEL_STORED)
_SNAPSHOT_FRAMES = (
    Type.SNAPSHOTS,
    Type.CUT,
    Type.CUT_ANSWER,
    Type.SNAPSHOT_ASK,
    Type.SNAPSHOT_DATA,
)

#: (events, the only states in which they happen, why in no other)
_ONLY: tuple[tuple[tuple[Column, ...], frozenset[Row], str], ...] = (
    (
        (Event.WRITE, Event.ZERO, Event.FLUSH, Event.READ, Event.CLIENT_GONE),
        _PRIMARIES,
        "only a primary serves clients, and it closes them when it ceases to be one",
    ),
    (
        (Event.PEER_UP,),
        _both(Phase.DOWN),
        "a connection ends before the next one begins",
    ),
    (
        (Event.PEER_DOWN,),
        _both(*_CONNECTED),
        "without a connection there is none to lose",
    ),
    (
        (Event.CHUNK_READ,),
        _SOURCES,
        "only a source reads chunks; a late answer to an earlier connection is ignored",
    ),
    (
        (Event.DISK_FULL,),
        _PRIMARIES | _RECEIVERS | _rows(_SECONDARY, Phase.DOWN),
        "a secondary's disk is written by its receiver only, which then refuses connections",
    ),
    (
        (Type.HELLO, Type.DECISION),
        _both(Phase.HANDSHAKE),
        "peer protocol: each side sends one as the first thing on a connection",
    ),
    (
        (Type.MAP,),
        _both(Phase.SOURCE_STARTING, Phase.SPLIT_BRAIN) | _rows(_SECONDARY, Phase.TARGET_STARTING),
        "peer protocol: maps go with START, READY and FORK",
    ),
    (
        (Type.START,),
        _rows(_SECONDARY, Phase.TARGET_STARTING),
        "peer protocol: the source's first word to its target, behind its decision",
    ),
    (
        (Type.READY,),
        _both(Phase.SOURCE_STARTING),
        "peer protocol: the target's answer to START",
    ),
    (
        (Type.WRITE, Type.ZERO, Type.SYNC, Type.GENERATION),
        _RECEIVERS,
        "peer protocol: the ordered stream goes to a secondary that is a target or established",
    ),
    (
        (Type.CLEAR_INTENTS,),
        _RECEIVERS | _rows(_PRIMARY, Phase.ESTABLISHED),
        "the same, but a former primary's last one can arrive after this node's promotion",
    ),
    (
        (Type.PINNED,),
        _both(Phase.SOURCE_STARTING, Phase.SOURCE, Phase.JOINING, Phase.ESTABLISHED)
        | _rows(_SECONDARY, Phase.TARGET_STARTING, Phase.TARGET),
        "peer protocol: a node reports only after an agreed handshake",
    ),
    (
        (Type.RESYNC_WRITE, Type.RESYNC_ZERO, Type.DIGEST, Type.SETTLED),
        _TARGET,
        "peer protocol: a copy goes to its target, and ends before it is established",
    ),
    (
        (Type.DIFFERENT,),
        _SOURCES,
        "peer protocol: the answer to a digest, all of which are answered before a source ends",
    ),
    (
        (Type.ACK,),
        _both(Phase.SOURCE, Phase.ESTABLISHED) | _rows(_PRIMARY, Phase.JOINING),
        "whoever sent numbered frames gets acknowledgements; a source that is secondary has all "
        "of them before it joins its target",
    ),
    (
        (Type.GENERATION_STORED,),
        _both(Phase.JOINING) | _rows(_PRIMARY, Phase.ESTABLISHED),
        "the answer to GENERATION, which only a joining side or a primary sends",
    ),
    (
        (Type.PROMOTE_ASK,),
        _both(Phase.ESTABLISHED) | _rows(_SECONDARY, Phase.TARGET_STARTING, Phase.TARGET),
        "a side that is being copied to, or whose handshake goes on, does not ask",
    ),
    (
        (Type.PROMOTE_ANSWER,),
        _rows(_SECONDARY, Phase.SOURCE, Phase.JOINING, Phase.ESTABLISHED),
        "only a secondary asks, and a target answers behind READY",
    ),
    (
        (Type.LEAVE,),
        _both(Phase.ESTABLISHED) | _TARGET,
        "only an established node hands over",
    ),
    (
        (Type.LEAVE_STORED,),
        _rows(_SECONDARY, Phase.ESTABLISHED),
        "the answer to LEAVE, which a primary sends after its demotion",
    ),
    (
        (Type.GOODBYE,),
        _both(Phase.HANDSHAKE, Phase.SOURCE, Phase.JOINING, Phase.ESTABLISHED),
        "a copy that failed or has no room refuses a new connection or stops applying",
    ),
    (
        (Type.FORK, Type.RESOLVE_ASK, Type.RESOLVE_ANSWER, Type.DISCARD, Type.DISCARDED),
        _both(Phase.SPLIT_BRAIN),
        "peer protocol: only while both sides know that they are in a split-brain",
    ),
    (
        _VERIFY_FRAMES,
        _both(Phase.ESTABLISHED, Phase.SOURCE, Phase.JOINING) | _TARGET,
        "peer protocol: replicas are compared in sync, and for a read repair during a resync",
    ),
    (
        (Event.COMPARE,),
        _rows(_SECONDARY, Phase.TARGET_STARTING) | _RECEIVERS,
        "elsewhere it is refused (full_compare.py)",
    ),
    (
        (Type.PING, Type.PONG, Type.STATUS, *_GROW_FRAMES, *_SNAPSHOT_FRAMES, *_MOVE_FRAMES),
        _both(*_CONNECTED),
        "frames of an ended connection are discarded",
    ),
)

#: (states, events, why they never meet)
_NEVER: tuple[tuple[Iterable[Row], Iterable[Column], str], ...] = (
    (
        NEVER_ENTERED,
        (*Event, *Type),
        "a primary is never the target of anything",
    ),
    (
        (Task.LEAVING,),
        (
            Event.PROMOTE,
            Event.VOUCH,
            Event.LOSE_DATA,
            Event.DEMOTE,
            Event.CONTINUE,
            Event.RESOLVE,
            Event.LEAVE,
        ),
        "no operator of the simulator gives orders to a process that he is stopping",
    ),
    (
        (Task.COMPARING, Task.ASKING, Task.PROMOTING, ChangeKind.PROMOTE, ChangeKind.CREATE),
        (Event.CLIENT_GONE,),
        "a secondary has no clients",
    ),
    (
        (Task.LEAVING,),
        (Event.CLIENT_GONE,),
        "whoever leaves closes the connections of its clients first",
    ),
)

#: (states, events, by what coincidence they meet): neither demanded nor forbidden.
_RARE: tuple[tuple[Iterable[Row], Iterable[Column], str], ...] = (
    (
        _rows(_SECONDARY, *Phase),
        (Event.DISK_FULL,),
        "the last write of a primary that steps down in the turn that carries the write out",
    ),
    (
        _rows(_SECONDARY, Phase.JOINING, Phase.ESTABLISHED),
        (Type.ACK,),
        "a last watermark that crosses the announcement",
    ),
    (
        _rows(_SECONDARY, Phase.JOINING, Phase.ESTABLISHED),
        (Type.GOODBYE,),
        "the other one has just stepped down too, and that last write of its own finds no room",
    ),
    (
        _rows(_PRIMARY, Phase.SPLIT_BRAIN),
        (Type.DISCARD,),
        "a copy that agreed to be given up is promoted with --lose-data before it is told to",
    ),
    (
        _rows(_PRIMARY, Phase.IDLE),
        (Type.PONG,),
        "a primary that both sides let wait does so for a moment",
    ),
    (
        _both(Phase.IDLE),
        (Type.STATUS,),
        "a role that changes in the moment in which both sides wait",
    ),
    (
        (ChangeKind.CREATE,),
        (Event.PEER_DOWN,),
        "a link that breaks during the one commit that makes the first generation",
    ),
    (
        _rows(_SECONDARY, Phase.SOURCE_STARTING),
        (Type.PROMOTE_ANSWER,),
        "a target answers behind READY, and this node still stores its own part",
    ),
    (
        _both(Phase.SOURCE_STARTING),
        (Type.GOODBYE,),
        "the target's copy fails in the same moment",
    ),
    (
        _rows(_PRIMARY, Phase.DOWN),
        (Event.DROPS,),
        "a primary refuses a peer that it has left behind as slow, as the connection comes up",
    ),
    (
        _rows(_SECONDARY, Phase.TARGET_STARTING, Phase.TARGET),
        (Type.GOODBYE,),
        "the source's disk is stuck or fails during the resync",
    ),
    (
        _rows(_PRIMARY, Phase.ESTABLISHED),
        (Type.CLEAR_INTENTS,),
        "the last checkpoint of a former primary, which arrives after this node's promotion",
    ),
    (
        _both(Phase.SOURCE, Phase.JOINING) | _TARGET,
        _VERIFY_FRAMES,
        "a read repair during a resync, or a source that is in sync before its target",
    ),
    (
        _both(Phase.SOURCE_STARTING) | _rows(_SECONDARY, Phase.TARGET_STARTING, Phase.JOINING),
        (Type.PINNED,),
        "a round of pinning that ends in the moment in which a resync starts or ends",
    ),
    (
        _rows(_PRIMARY, Phase.ESTABLISHED),
        (Type.VERIFY_ASK, Type.VERIFY_CANCEL),
        "a secondary that has not yet heard of this node's promotion still leads a verify",
    ),
    (
        _both(*_CONNECTED),
        _GROW_FRAMES,
        "only the seeds of growth.py grow the volume",
    ),
    (
        _both(*_CONNECTED),
        _MOVE_FRAMES,
        "only the seeds of moves.py have moves",
    ),
    (
        _both(*_CONNECTED),
        _SNAPSHOT_FRAMES,
        "only the seeds of snapshots/seeds.py have snapshots",
    ),
    (
        (ChangeKind.RENEW,),
        (*Event, *Type),
        "only those seeds roll back",
    ),
)


@cache
def _rare() -> frozenset[Cell]:
    return frozenset(
        (row, column) for rows, columns, _ in _RARE for row in rows for column in columns
    )


@cache
def _reasons() -> dict[Cell, str]:
    reasons: dict[Cell, str] = {}
    for rows, columns, reason in _NEVER:
        for row in rows:
            for column in columns:
                reasons[row, column] = reason
    for events, allowed, reason in _ONLY:
        for row in STATES:
            if row not in allowed:
                for column in events:
                    reasons.setdefault((row, column), reason)
    return reasons


def reason_for(cell: Cell) -> str:
    """Return why a cell cannot be hit; empty if it can."""
    return _reasons().get(cell, "")


def missing_cells(coverage: Coverage) -> list[Cell]:
    """The reachable cells that were not hit."""
    return [
        cell
        for cell in all_cells()
        if cell not in coverage.hits and not reason_for(cell) and cell not in _rare()
    ]


def wrongly_unreachable(coverage: Coverage) -> list[str]:
    """The cells that were hit although a reason says that they cannot be."""
    return [
        f"{named(cell)} ({reason})"
        for cell in coverage.hits
        if (reason := reason_for(cell)) and cell not in _rare()
    ]
