"""Telling the newcomer of a replacement which of its blocks are only zeroes for lost ones.

It lists them as its own damage, and stores the digests of their right content. The swap waits for
that, because the newcomer can be promoted from then on. See the zeroes rule in
`docs/internals/moves.md`.

No reservation is needed, so no client waits for the newcomer. A digest is sent in the turn in which
it is known to be valid, and the newcomer watches for changes before it applies a later frame.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.verify_jobs import VerifyResult
from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import Peer, ResyncObserver, VolumeState
from repl.core.verify.losses import certainly_lost, condemn_there, share_digests
from repl.core.verify.pair import Pair
from repl.core.verify.pieces import Pieces
from repl.core.verify.replica import LocalReplica
from repl.core.verify.requests import (
    PIECE_BYTES_MAX,
    VerifyRequest,
    VerifyStep,
    stored_of,
)
from repl.core.wire import Frame

#: The least time between the beginnings of two attempts.
RETRY_S: Final = 0.5


class Zeroes:
    """The staying node's side. The newcomer's is `LocalReplica._list_zeroes`."""

    def __init__(self, volume: VolumeState, replica: LocalReplica, writes: ClientWrites) -> None:
        self._volume = volume
        self._replica = replica
        self._writes = writes
        self._pair: Pair | None = None
        #: The checks of this replica against the newcomer's, for `Rescue`.
        self.checks: Pieces | None = None
        self._procedure = Procedure()
        self._retry_at_s = 0.0
        #: The resync of whose zeroes the newcomer has been told, and its `zeroed_chunks` then.
        self._told: tuple[ResyncObserver, int] | None = None

    def are_known_to(self, newcomer: Peer) -> bool:
        """Return whether the newcomer knows all its zeroes, or its release cannot be told."""
        source = newcomer.source
        assert source is not None and newcomer.their_hello is not None
        if not (source.zeroed_chunks and newcomer.their_hello.digests_level):
            return True
        return self._told == (source, source.zeroed_chunks)

    def is_telling(self, newcomer: Peer) -> bool:
        """Return whether an attempt runs, and keeps the swap back. A missing digest ends it."""
        return self._procedure.is_running and not self.are_known_to(newcomer)

    def checks_with(self, newcomer: Peer) -> Pieces:
        """Return the checks with this newcomer. They share their terms with the telling."""
        if self.checks is None or self.checks.replicas.other is not newcomer:
            self.forget()
            self._pair = Pair(newcomer, self._replica)
            self.checks = Pieces(self._pair, self._writes)
            self._pair.on_term_ended = partial(self._on_term_ended, self.checks)
        return self.checks

    def _on_term_ended(self, checks: Pieces) -> None:
        self._procedure.abort()
        checks.abort()

    def tell(self, newcomer: Peer) -> None:
        """Begin or continue to tell a newcomer whose copy is complete. Call it in each turn."""
        if not self.checks_with(newcomer).replicas.check_term():
            return
        assert self._pair is not None
        if not self._procedure.is_running and self._volume.now >= self._retry_at_s:
            self._retry_at_s = self._volume.now + RETRY_S
            self._procedure.start(self._tell(self._pair))
        self._procedure.advance()

    def on_answer(self, extra: Peer, frame: Frame) -> None:
        """Handle an extra node's VERIFY_ANSWER. Raises `PeerError`."""
        if self._pair is not None and self._pair.peer is extra:
            self._pair.on_answer(frame)

    def forget(self) -> None:
        """Forget the newcomer."""
        if self._pair is not None:
            self._pair.end_term()
        self._pair = None
        self.checks = None
        self._told = None

    def _tell(self, pair: Pair) -> Steps:
        source = pair.peer.source
        assert source is not None
        zeroed_chunks = source.zeroed_chunks
        for span, mask in self._pieces_with(source.lost_blocks):
            is_taken: Awaited[bool] = Awaited()
            examination = VerifyRequest(VerifyStep.EXAMINE, *span, BLOCK_BYTES)
            pair.ask(
                examination, partial(_send, pair, examination, mask, is_taken), is_remote=False
            )
            yield is_taken
            if not is_taken.value:
                return
        if 1 << self._volume.coverage.uncovered.block_shift > PIECE_BYTES_MAX:
            # No piece has all the blocks of a bit.
            are_shared: Awaited[bool] = Awaited()
            share_digests(pair, source.lost_blocks, are_shared.set)
            yield are_shared
            if not are_shared.value:
                return
        stored: Awaited[VerifyResult] = Awaited()
        pair.ask(VerifyRequest(VerifyStep.STORE), stored.set, is_remote=True)
        yield stored
        if not stored.value.is_declined:
            self._told = (source, zeroed_chunks)

    def _pieces_with(self, blocks: Iterable[int]) -> list[tuple[Span, int]]:
        """Return ranges that hold these blocks, each with the mask of those that are in it."""
        # A bit of `uncovered` is cleared only by the digests of all its blocks.
        bit_bytes = 1 << self._volume.coverage.uncovered.block_shift
        unit_bytes = min(max(bit_bytes, BLOCK_BYTES), PIECE_BYTES_MAX)
        found: list[tuple[Span, int]] = []
        for offset in sorted(blocks):
            start = offset - offset % unit_bytes
            end = min(start + unit_bytes, self._volume.size_bytes)
            mask = 0
            if found and sum(found[-1][0]) >= start and end - found[-1][0][0] <= PIECE_BYTES_MAX:
                (start, _length), mask = found.pop()
            found.append(((start, end - start), mask | 1 << (offset - start) // BLOCK_BYTES))
        return found


def _send(
    pair: Pair, examination: VerifyRequest, mask: int, is_taken: Awaited[bool], here: VerifyResult
) -> None:
    digests = [stored_of(here, block) for block in range(examination.units)]
    offset = examination.offset
    span = offset, examination.length
    if not all(digests):
        # `Moves` has a block copied again that has no digest, and is not condemned.
        condemn_there(pair, span, mask, here, is_taken.set)
        return
    # The answer to `LOST` comes after a later commit.
    condemn_there(pair, span, mask & certainly_lost(here), here, lambda _is_done: None)
    request = VerifyRequest(VerifyStep.LOST, offset, examination.length, mask, b"".join(digests))
    pair.ask(request, lambda there: is_taken.set(not there.is_declined), is_remote=True)
