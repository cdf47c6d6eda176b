"""Writes that replace listed damage that a snapshot may share.

A snapshot shares its unchanged blocks with the backing, and loses a damaged one when a client
overwrites it. Another node's copy may not be able to replace that snapshot: it may lose another
block in the same way, and a new replica gets the blocks long before it gets the snapshots.

**The overwrite rule.** While the volume has a snapshot, listed damage is healed before a write
replaces it. The write goes on if no connected replica supplies the block.

A secondary without space for that heal may disconnect at the write, and miss the later ones. So its
snapshots first get the good blocks for the rest of its listed damage too. A trim of whole blocks
needs no space, so it does not wait for that.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from repl.core.model.condemned import spans_within
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.states import Phase
from repl.core.replication.heals import Verdict
from repl.core.state.volume_state import Peer, ResyncObserver, VolumeState
from repl.core.verify.partial_writes import PartialWrites
from repl.core.verify.rescue import Rescue
from repl.core.verify.urgent import Urgent

#: The most that a full secondary gets at once. Its area keeps no more in memory, and clients wait.
SUPPLY_BYTES_MAX: Final = 32 << 20


@dataclass(slots=True)
class _Question:
    """A rescue for which a write waits, or has waited in vain."""

    span: Span
    resync: ResyncObserver | None
    #: The write waits until then. Each healed block gives it more time.
    until_s: float
    damaged_bytes: int
    #: Lets the write go on. None once it has been called.
    then: Callable[[], None] | None


class Overwrites:
    """The `Healer` of `replication/heals.py`. It adds this rule to that of `PartialWrites`."""

    def __init__(
        self, volume: VolumeState, partial_writes: PartialWrites, urgent: Urgent, rescue: Rescue
    ) -> None:
        self._volume = volume
        self._partial_writes = partial_writes
        self._urgent = urgent
        self._rescue = rescue
        #: Returns whether this node, or a connected replica, holds a snapshot.
        self.has_snapshots: Callable[[], bool] = lambda: False
        self._question: _Question | None = None

    def judge(self, span: Span) -> Verdict:
        """Return `PROCEED` or `HEAL_FIRST` for a write to `span`. This changes nothing."""
        if self._damage_for_peers(span) or self._damage_for_newcomer(span):
            return Verdict.HEAL_FIRST
        return self._partial_writes.judge(span)

    def rests_of(self, span: Span) -> list[tuple[int, int]]:
        """See `PartialWrites.rests_of`."""
        return self._partial_writes.rests_of(span)

    def heal(self, span: Span, then: Callable[[Verdict], None], *, is_trim: bool) -> None:
        """Heal the blocks for that write. `then` gets `PROCEED` or `REJECT`, perhaps at once."""
        last_steps = partial(self._partial_writes.heal, span, then)
        has_rests = any(start < end for start, end in self.rests_of(span))
        if has_rests or not is_trim:
            last_steps = partial(self._supply_full_replicas, span, last_steps)
        self._ask_peers(span, partial(self._ask_newcomer, span, last_steps))

    def tick(self) -> None:
        """End the wait for a newcomer that is late, has left, or has become the peer."""
        question = self._question
        if question is None:
            return
        volume = self._volume
        damaged_bytes = self._own_damage_bytes(question.span)
        if damaged_bytes < question.damaged_bytes:
            question.damaged_bytes = damaged_bytes
            question.until_s = volume.now + volume.timeouts.peer_timeout_s
        if volume.extra is None or volume.extra.source is not question.resync:
            self._question = None
        elif volume.now < question.until_s:
            return
        then, question.then = question.then, None
        if then is not None:
            self._ask_peers(question.span, then)

    def _ask_peers(self, span: Span, then: Callable[[], None]) -> None:
        self._urgent.heal_for_snapshots(self._damage_for_peers(span), then)

    def _supply_full_replicas(self, span: Span, then: Callable[[], None]) -> None:
        """Offer the replicas whose heal for a write has failed their other good blocks too."""
        full = [peer for peer in self._volume.named() if self._has_failed_heal(peer, span)]
        spans = [each for peer in full for each in self._damage_beside(peer, span)]
        self._urgent.heal_for_snapshots(spans if self.has_snapshots() else [], then)

    def _has_failed_heal(self, peer: Peer, span: Span) -> bool:
        """Return whether a replica still lists blocks of a write that are good here."""
        left = spans_within(self._partial_writes.damage_of(peer), *span)
        return any(self._own_damage_bytes(each) < each[1] for each in left)

    def _damage_beside(self, peer: Peer, span: Span) -> list[Span]:
        """Return a replica's damage outside a write, up to the limit.

        What follows the write comes first, because a large write arrives in parts.
        """
        damage = self._partial_writes.damage_of(peer)
        start = span[0] - span[0] % BLOCK_BYTES
        end = min(sum(span) + -sum(span) % BLOCK_BYTES, self._volume.size_bytes)
        within = spans_within(damage, start, end - start)
        behind = spans_within(damage, end, self._volume.size_bytes - end)
        before = spans_within(damage, 0, start)
        left_bytes = SUPPLY_BYTES_MAX - sum(length for _offset, length in within)
        return _first_bytes(behind + before, left_bytes)

    def _ask_newcomer(self, span: Span, then: Callable[[], None]) -> None:
        newcomer = self._newcomer
        damaged = self._damage_for_newcomer(span)
        if newcomer is None or not damaged:
            then()
            return
        until_s = self._volume.now + self._volume.timeouts.peer_timeout_s
        question = _Question(span, newcomer.source, until_s, self._own_damage_bytes(span), then)
        self._question = question
        self._rescue.ask(newcomer, damaged, lambda _lost, _spared: self._on_answered(question))

    def _on_answered(self, question: _Question) -> None:
        if self._question is question:
            self._question = None
        then, question.then = question.then, None
        if then is not None:
            then()

    def _damage_for_peers(self, span: Span) -> list[Span]:
        """Return the blocks of a write to heal from the other replicas, except a newcomer."""
        volume = self._volume
        damaged = self._own_damage(span) + self._partial_writes.damage_elsewhere(span)
        if not (damaged and volume.coverage.is_on):
            return []
        is_wanted = any(map(_can_supply, volume.others())) and self.has_snapshots()
        return damaged if is_wanted else []

    def _damage_for_newcomer(self, span: Span) -> list[Span]:
        """Return the blocks of a write to ask a newcomer for. One that is late is not asked."""
        if self._newcomer is None or self._question is not None or not self.has_snapshots():
            return []
        return self._own_damage(span)

    def _own_damage(self, span: Span) -> list[Span]:
        """Return the listed blocks of a write that no earlier write has replaced."""
        coverage = self._volume.coverage
        return sorted(coverage.uncondemned_damage(*span) + coverage.condemned.within(*span))

    def _own_damage_bytes(self, span: Span) -> int:
        return sum(length for _offset, length in self._own_damage(span))

    @property
    def _newcomer(self) -> Peer | None:
        """The newcomer of a move, while it is being copied to."""
        extra = self._volume.extra
        if extra is None or extra is self._volume.third or extra.source is None:
            return None
        return extra


def _first_bytes(spans: list[Span], left_bytes: int) -> list[Span]:
    first = []
    for offset, length in spans:
        if left_bytes <= 0:
            break
        first.append((offset, min(length, left_bytes)))
        left_bytes -= length
    return first


def _can_supply(peer: Peer) -> bool:
    return peer.source is not None or peer.phase in (Phase.JOINING, Phase.ESTABLISHED)
