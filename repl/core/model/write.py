"""A client write in flight."""

from __future__ import annotations

from repl.core.model.outbox import Op, WriteKind


class Write:
    """One client write in flight.

    `waiting` counts the replicas that have not applied it yet. `needs_local_sync` means that a
    peer which may have applied it has disconnected, so the write is synced locally before it is
    acknowledged (see `ClientWrites.lost`). `syncs_early` means that both nodes start to sync as
    soon as they have applied it, because a flush is certain or likely to follow.
    """

    __slots__ = (
        "fua",
        "kind",
        "launched",
        "length",
        "needs_local_sync",
        "number",
        "offset",
        "op",
        "syncs_early",
        "waiting",
    )

    def __init__(self, op: Op, kind: WriteKind, offset: int, length: int, fua: bool) -> None:
        self.op = op
        self.kind = kind
        self.offset = offset
        self.length = length
        self.fua = fua
        self.syncs_early = fua
        self.number = 0
        self.waiting = 0
        self.launched = False
        self.needs_local_sync = False
