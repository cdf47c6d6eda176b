"""A client write in flight."""

from __future__ import annotations

from repl.core.model.outbox import Op, WriteKind


class Write:
    """One client write in flight.

    `waiting` counts the replicas that have not applied it yet. `needs_local_sync` means that a
    peer which may have applied it has disconnected, so the write is synced locally before it is
    acknowledged (see `ClientWrites.lost`). `syncs_early` means that both nodes start to sync as
    soon as they have applied it, because a flush is certain or likely to follow.

    `holds` counts the members that must learn of a launched write before it may go to the local
    disk (the receipt rule), and its save at the gate. `is_issued` means that it has gone there.
    No frame up to `after_seq` belongs to it.

    `changes` is None unless the write is a trim of a range with holes. It then lists the parts
    (offset, length) that hold data. Intents must cover `intent_bytes` from `intent_offset`.
    """

    __slots__ = (
        "after_seq",
        "changes",
        "fua",
        "holds",
        "intent_bytes",
        "intent_offset",
        "is_issued",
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
        self.holds = 0
        self.is_issued = False
        self.after_seq = 0
        self.needs_local_sync = False
        self.changes: list[tuple[int, int]] | None = None
        self.intent_offset = offset
        self.intent_bytes = length

    def limit_changes(self, parts: list[tuple[int, int]]) -> None:
        """Record that only these ascending parts (offset, length) of the range can change."""
        self.changes = None if parts == [(self.offset, self.length)] else parts
        self.intent_offset = parts[0][0] if parts else self.offset
        self.intent_bytes = parts[-1][0] + parts[-1][1] - self.intent_offset if parts else 0


class _Waiting:
    __slots__ = ("later", "seq", "write")

    def __init__(self, seq: int, write: Write) -> None:
        self.seq = seq
        self.write = write
        self.later: _Waiting | None = None


class WriteQueue:
    """Writes that each wait for a peer's word on one frame, in the order of those frames.

    Compiled code handles a linked list natively, but not a deque.
    """

    __slots__ = ("_newest", "_oldest")

    def __init__(self) -> None:
        self._oldest: _Waiting | None = None
        self._newest: _Waiting | None = None

    def append(self, seq: int, write: Write) -> None:
        """Let a write wait for frame `seq`, which is not below that of an earlier write."""
        entry = _Waiting(seq, write)
        if self._newest is None:
            self._oldest = entry
        else:
            self._newest.later = entry
        self._newest = entry

    def pop(self, seq: int) -> Write | None:
        """Remove and return the oldest write, if it waits for a frame up to `seq`."""
        entry = self._oldest
        if entry is None or entry.seq > seq:
            return None
        self._oldest = entry.later
        if entry.later is None:
            self._newest = None
        return entry.write

    def writes(self) -> list[Write]:
        """Return the writes, oldest first."""
        found, entry = [], self._oldest
        while entry is not None:
            found.append(entry.write)
            entry = entry.later
        return found

    def clear(self) -> None:
        """Remove all writes."""
        self._oldest = self._newest = None
