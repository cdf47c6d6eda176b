"""A client write in flight."""

from __future__ import annotations

from bisect import insort
from collections import deque
from enum import Enum, auto
from typing import Final

from repl.core.model.outbox import Op, WriteKind


class Stage(Enum):
    """How far a write has come. It passes through these in order."""

    #: No replica has it. It may wait for its range, for intent slots or for its intents.
    UNSENT = auto()
    #: It has been sent to the peers, or marked dirty for them. The local disk does not have it.
    LAUNCHED = auto()
    #: It has also been sent to the local disk.
    ISSUED = auto()


#: An alias for use in every write: looking up an enum member is several times slower.
_UNSENT: Final = Stage.UNSENT


class Write:
    """One client write in flight.

    `waiting` counts the replicas that have not applied it yet. `needs_local_sync` means that a
    peer which may have applied it has disconnected, so the write is synced locally before it is
    acknowledged (see `ClientWrites.lost`). `syncs_early` means that both nodes start to sync as
    soon as they have applied it, because a flush is certain or likely to follow.

    `holds` counts the members that must learn of a launched write before it may go to the local
    disk (the receipt rule), and its save at the gate. No frame up to `after_seq` belongs to it.

    `changes` is None unless the write is a trim of a range with holes. It then lists the parts
    (offset, length) that hold data. Intents must cover `intent_bytes` from `intent_offset`.

    `has_tried_heal` means that it has waited for a heal, and so goes on even if damage is left.
    """

    __slots__ = (
        "after_seq",
        "changes",
        "fua",
        "has_tried_heal",
        "holds",
        "intent_bytes",
        "intent_offset",
        "kind",
        "length",
        "needs_local_sync",
        "number",
        "offset",
        "op",
        "stage",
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
        self.stage = _UNSENT
        self.holds = 0
        self.after_seq = 0
        self.needs_local_sync = False
        self.has_tried_heal = False
        self.changes: list[tuple[int, int]] | None = None
        self.intent_offset = offset
        self.intent_bytes = length

    def limit_changes(self, parts: list[tuple[int, int]]) -> None:
        """Record that only these ascending parts (offset, length) of the range can change."""
        self.changes = None if parts == [(self.offset, self.length)] else parts
        self.intent_offset = parts[0][0] if parts else self.offset
        self.intent_bytes = parts[-1][0] + parts[-1][1] - self.intent_offset if parts else 0


class WriteQueue:
    """Writes that each wait for a peer's word on one frame, in the order of those frames."""

    __slots__ = ("_entries",)

    def __init__(self) -> None:
        self._entries: deque[tuple[int, Write]] = deque()

    @property
    def first_seq(self) -> int:
        """The frame that the oldest write waits for, or 0."""
        return self._entries[0][0] if self._entries else 0

    def append(self, seq: int, write: Write) -> None:
        """Let a write wait for frame `seq`, which is not below that of an earlier write."""
        self._entries.append((seq, write))

    def insert(self, seq: int, write: Write) -> None:
        """Let a write wait for any frame."""
        insort(self._entries, (seq, write), key=lambda entry: entry[0])

    def pop(self, seq: int) -> Write | None:
        """Remove and return the oldest write, if it waits for a frame up to `seq`."""
        entries = self._entries
        if not entries or entries[0][0] > seq:
            return None
        return entries.popleft()[1]

    def writes(self) -> list[Write]:
        """Return the writes, oldest first."""
        return [write for _seq, write in self._entries]

    def clear(self) -> None:
        """Remove all writes."""
        self._entries.clear()
