"""The lane's rules without a core: a test writes the grant, and sees each effect."""

from __future__ import annotations

import math
from typing import Any

from repl.core.model.io_limits import Allowance
from repl.core.model.lane import (
    Blocks,
    Credit,
    Decline,
    FrameGrant,
    Grant,
    Journal,
    LinkGrant,
    SyncBy,
    SyncGrant,
    WriteGrant,
)
from repl.lane import _native
from repl.lane.types import REASONS, ClientTerms, Geometry, Handed, Kind, Outcome

BLOCK = 4096
FRAME_BYTES = 64 << 10
REGION_SHIFT = 22
#: The first region is hot, and the second one is not.
COLD = 1 << REGION_SHIFT
SIZE = 2 * COLD
#: More free memory than the slots can use.
PLENTY = 1 << 40
NOW_S = 100.0
PAUSE_S = 0.5
GENERATION = 7
PEER = 0
EXTRA = 1
CLIENT = _native.LINKS
FUA = 1

LINK = LinkGrant(True, False, False, 0, 0, 0, 0, 0, 0, 0, 0)
BLOCKS = Blocks({0: 1}, set(), REGION_SHIFT, None, 0, 1, [])
SYNCS = SyncGrant(begun=0, ended=0, is_unsynced=False, by=SyncBy.LANE, wakes_core=False)
WAIT_S = 0.1
NOTHING = Grant(
    NOW_S, SIZE, GENERATION, False, math.inf, None, None, None, SYNCS, [], Allowance(), WAIT_S
)
TERMS = ClientTerms(SIZE, 1, True, 64, PLENTY, PLENTY)
READS = NOTHING._replace(may_read=True)


def writes(
    peer: LinkGrant | None = None,
    extra: LinkGrant | None = None,
    credit: Credit = Credit(),  # noqa: B008
    **changes: Any,
) -> Grant:
    """Return the grant of a primary. Without a link, it is alone."""
    grant = READS._replace(writes=WriteGrant(0, credit, peer, extra), blocks=BLOCKS)
    return grant._replace(**changes)


def frames(stream: dict[str, Any] | None = None, **changes: Any) -> Grant:
    """Return the grant of a secondary. `stream` has changes to its `FrameGrant`."""
    inbound = FrameGrant(PEER, False, GENERATION, 0, 0, 0, 0, 0, 0, 0)._replace(**stream or {})
    return NOTHING._replace(frames=inbound, blocks=BLOCKS)._replace(**changes)


class Lane:
    """A `Stepper` in a run."""

    def __init__(self, grant: Grant) -> None:
        self.rules = _native.Stepper(Geometry(512, FRAME_BYTES, PAUSE_S, ()))
        self.set_terms()
        self.rules.begin(grant)

    def set_terms(self, stream: int = CLIENT, **changes: Any) -> None:
        self.rules.set_client(stream, TERMS._replace(**changes))

    def request(self, kind: Kind, offset: int = 0, length: int = BLOCK, flags: int = 0) -> Any:
        """Give it a whole request, and return the slot or None."""
        slot = self.rules.admit(CLIENT, kind, flags, 1, offset, length, 0)
        if slot is not None:
            self.rules.fill(slot, b"x" * length if kind is Kind.WRITE else b"")
        return slot

    def read(self, offset: int = 0, length: int = BLOCK) -> Any:
        return self.request(Kind.READ, offset, length)

    def write(self, offset: int = 0, length: int = BLOCK, flags: int = 0) -> Any:
        return self.request(Kind.WRITE, offset, length, flags)

    def flush(self) -> Any:
        return self.request(Kind.FLUSH, 0, 0)

    def frame(
        self,
        seq: int,
        offset: int = 0,
        length: int = BLOCK,
        *,
        link: int = PEER,
        generation: int = GENERATION,
        kind: Kind = Kind.WRITE_FRAME,
    ) -> Any:
        payload = b"x" * length if kind is Kind.WRITE_FRAME else b""
        slot = self.rules.admit(link, kind, 0, seq, offset, length, generation, 0, len(payload))
        if slot is not None:
            self.rules.fill(slot, payload)
        return slot

    def sync_frame(self, seq: int) -> Any:
        return self.frame(seq, 0, 0, kind=Kind.SYNC_FRAME)

    def end(self, slot: int) -> None:
        """Let the transfer of one block succeed."""
        self.rules.transfer_ended(slot, BLOCK)

    def round(self) -> list[str]:
        """Advance and answer. Return the names of the effects."""
        return [effect[0] for effect in (*self.rules.advance(), *self.rules.answer())]

    @property
    def journal(self) -> Journal:
        return Journal._make(self.rules.journal())

    @property
    def outcome(self) -> Outcome:
        return Outcome._make(self.rules.outcome())

    @property
    def declined(self) -> list[Decline | None]:
        """The reason for each declined stream. None stands for a missing permission."""
        return [REASONS[number] for _stream, number in self.outcome.declines]

    def recall(self) -> list[Handed]:
        return [Handed._make(fields) for fields in self.rules.recall()]

    def take_leaving(self) -> list[int]:
        """Take the requests that leave by themselves, and return their slots."""
        return [Handed._make(fields).slot for fields in self.rules.take_leaving()]
