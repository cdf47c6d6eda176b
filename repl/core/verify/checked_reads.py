"""The rule for a client's read whose data differs from the stored digests.

The replicas examine those blocks under a reservation, and heal what is proven to be damaged. The
read then begins anew, and is compared again. So a race or a misread costs a round trip, and nothing
else. No mismatch counts as a sector error. docs/internals/verify.md gives the rules.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, TypeVar

from repl.core.model.coverage import Cover, mask_of, spans_of
from repl.core.model.damage import Seen
from repl.core.model.differences import BLOCK_BYTES, Span, blocks_of, overlapping
from repl.core.model.outbox import Op
from repl.core.model.read_check import Answer, Mismatches, ReadCheck
from repl.core.model.write import Write
from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import VolumeState
from repl.core.verify import pieces
from repl.core.verify.served_damage import ServedDamage
from repl.core.verify.state import VerifyState
from repl.core.verify.suspicion import Conclusion
from repl.core.verify.urgent import Urgent

#: A read that still meets a mismatch after so many checks fails, unless `heal` has no peer.
ATTEMPTS_MAX: Final = 3
#: So many blocks, and so many reads, are remembered.
REMEMBERED_MAX: Final = 4096
#: The checks that run at once. A peer declines requests beyond `pair.SERVED_MAX`.
CHECKS_MAX: Final = 16
#: How often the remembered blocks are checked again, and how many of each kind.
RETRY_S = 10.0
RETRIED_MAX: Final = 256
#: The least time between two events.
EVENT_GAP_S: Final = 60.0

_Key = TypeVar("_Key")
_Value = TypeVar("_Value")


class _Check(NamedTuple):
    """A piece to check, and the call that gets the result. That is None after an interruption."""

    span: Span
    then: Callable[[Conclusion | None], None]
    #: So many attempts have ended before a replica in sync had answered.
    unanswered: int = 0


@dataclass(slots=True)
class _Read:
    """What the checks for one read have shown."""

    attempts: int = 0
    agreed: Mismatches = field(default_factory=dict)
    unhealed: Mismatches = field(default_factory=dict)
    #: For each check that has left a block unhealed, the replicas that were in sync at its end.
    suppliers: list[set[int]] = field(default_factory=list)


class CheckedReads:
    """The mismatches of one volume. `on_seen` gets what is proven."""

    def __init__(
        self,
        volume: VolumeState,
        state: VerifyState,
        writes: ClientWrites,
        urgent: Urgent,
        on_seen: Callable[[list[Seen]], None],
    ) -> None:
        self._volume = volume
        self._state = state
        self._writes = writes
        self._urgent = urgent
        self._on_seen = on_seen
        self._reads: dict[Op, _Read] = {}
        #: The reads that wait for writes: those writes, and the call that begins the read anew.
        self._behind: list[tuple[list[Write], Callable[[], None]]] = []
        #: For each such read, the mask of its blocks that were covered when it began to wait.
        self._covered_then: dict[Op, int] = {}
        self._agreed: Mismatches = {}
        self._unhealed: Mismatches = {}
        self._served = ServedDamage(volume, state)
        #: The checks that have not begun, and the number of those that have.
        self._queue: deque[_Check] = deque()
        self._running = 0
        #: The checks that begin anew at the next tick. Their blocks stay suspected.
        self._interrupted: list[_Check] = []
        self._is_starting = False
        #: The pieces in `_queue`, or being checked, for which no read waits.
        self._unawaited: set[Span] = set()
        #: When the last round of such checks began, and how many blocks were remembered then.
        self._retried_s = volume.now
        self._retried_of = 0
        self._told_s = volume.now - EVENT_GAP_S
        #: Listed damage is not healed before this time, because a heal has not lasted.
        self._heals_listed_s = volume.now

    @property
    def is_on(self) -> bool:
        """Whether reads are compared with the digests."""
        return self._state.read_check is not ReadCheck.OFF and self._volume.coverage.is_on

    def cover_of(self, offset: int, length: int) -> Cover | None:
        """Describe the whole blocks of a read, if any is to be compared.

        Call it when the read goes to the disk. Each earlier write has then uncovered its blocks.
        """
        if not self.is_on:
            return None
        coverage = self._volume.coverage
        start, end = offset + -offset % BLOCK_BYTES, offset + length
        if end < coverage.uncovered.size_bytes:
            end -= end % BLOCK_BYTES
        return coverage.cover_if_any(start, end - start) if start < end else None

    @property
    def awaits_writes(self) -> bool:
        """Whether `poll` has work."""
        return bool(self._behind)

    @property
    def is_beside_writes(self) -> bool:
        """Whether a read needs `defers`. This test costs much less."""
        writes = self._writes
        return bool(writes.in_flight or writes.locks.in_lane or self._covered_then)

    def defers(self, read: Op, span: Span, again: Callable[[], None]) -> bool:
        """Return whether a read must wait for writes. A later `poll` then calls `again`.

        A write uncovers its blocks before it changes them, so their old content would go unchecked.
        A read waits anew only if a further block has lost its digest, so writes cannot starve it.
        """
        covered_then = self._covered_then.pop(read, None)
        writes = self._writes.unapplied_in(span[0], sum(span)) if self._may_defer else []
        if not writes:
            return False
        cover = self.cover_of(*span)
        covered = 0 if cover is None else cover.covered
        if covered_then is not None and not covered_then & ~covered:
            return False
        _add(self._covered_then, {read: covered})
        self._behind.append((writes, again))
        return True

    def writes_before_reads(self) -> list[Write]:
        """Return the writes in Python for which an overlapping read in the lane must wait."""
        writes = self._writes
        if not (writes.in_flight and self._may_defer):
            return []
        return [write for write in writes.in_flight.values() if writes.is_unapplied(write)]

    def poll(self) -> None:
        """Begin the reads anew whose writes have reached the backing."""
        behind, self._behind = self._behind, []
        for writes, again in behind:
            if self._may_defer and any(map(self._writes.is_unapplied, writes)):
                self._behind.append((writes, again))
            else:
                again()

    def judge(self, read: Op, mismatches: Mismatches, again: Callable[[], None]) -> Answer:
        """Decide on a read. After `WAIT`, `again` is called once, and perhaps at once."""
        past = self._reads.pop(read, None) or _Read()
        if any(self._urgent.supplier_ids - each for each in past.suppliers):
            past = _Read()  # a replica has returned while the read was waiting for something else
        doubted = {
            offset: digest
            for offset, digest in mismatches.items()
            if digest not in (self._agreed.get(offset), past.agreed.get(offset))
        }
        if not doubted:
            return Answer.SERVE
        is_unhealed = doubted.items() <= past.unhealed.items()
        if past.attempts == ATTEMPTS_MAX or is_unhealed:
            self._remember(doubted, {})
            if self._urgent.supplier_ids and not is_unhealed:
                return Answer.FAIL  # no check has shown that the replicas in sync lack the block
            return Answer.FAIL if self._state.read_check is ReadCheck.STRICT else Answer.SERVE
        _add(self._reads, {read: past})
        self._check_for(past, self._pieces_around(doubted), again)
        return Answer.WAIT

    def still_lost(self, lost: list[Span], read: Span) -> list[Span]:
        """Return the listed blocks for which a read fails; see `ServedDamage.still_lost`."""
        return self._served.still_lost(lost, read, has_supplier=bool(self._urgent.supplier_ids))

    def stop_serving(self, spans: list[Span]) -> None:
        """Let the reads of these listed blocks fail, as a verify or a read error confirms them."""
        if spans and self._served:
            aligned = [(at - at % BLOCK_BYTES, size + at % BLOCK_BYTES) for at, size in spans]
            self._served.discard(blocks_of(aligned))
            self.on_listed()

    def on_record_stored(self) -> None:
        """Notice a change of the role. No promotion ends without a new record."""
        self._served.check_role()

    def heal_listed(self, blocks: Iterable[int]) -> None:
        """Heal listed damage that another replica has supplied to a read."""
        if self.is_on and self._volume.now >= self._heals_listed_s:
            self._check_unawaited(blocks)

    def on_listed(self) -> None:
        """Forget the blocks that are now listed as damaged, and that reads no longer get."""
        if self._agreed or self._unhealed:
            self._forget(filter(self._is_settled, [*self._agreed, *self._unhealed]))

    def tick(self) -> None:
        """Repeat the interrupted checks, and those of the remembered blocks."""
        if self._interrupted:
            self._queue += self._interrupted
            self._interrupted.clear()
            self._start_checks()
        self._served.tick()
        # A peer may be back, or the blocks may have changed.
        if not (self._agreed or self._unhealed):
            return
        volume = self._volume
        if not self.is_on:
            self._forget([*self._agreed, *self._unhealed])
        elif not self._unawaited and self._is_retry_due:
            self._retried_s = volume.now
            self._retried_of = self._remembered_count
            self._forget(filter(self._is_settled, [*self._agreed, *self._unhealed]))
            for blocks in (self._unhealed, self._agreed):
                self._check_unawaited(list(islice(blocks, RETRIED_MAX)))

    @property
    def _may_defer(self) -> bool:
        """Whether reads wait for writes. On a full disk that can take hours, so it needs strict."""
        return self.is_on and (self._is_strict or not self._volume.full)

    def _repeats_check(self, span: Span) -> bool:
        """Return whether an interrupted check begins anew, and keeps partial writes waiting."""
        volume = self._volume
        if not (self.is_on and volume.is_primary) or volume.failed:
            return False
        # A write that waits for space can keep the check from its reservation for hours. Both ends
        # of a span are mismatches. While they keep their digests, the read would only come back.
        ends = span[0], sum(span) - 1
        return self._may_defer or not any(volume.coverage.uncovered.any_in(at, 1) for at in ends)

    @property
    def _is_strict(self) -> bool:
        return self._state.read_check is ReadCheck.STRICT

    @property
    def _lists_unhealed(self) -> bool:
        """Whether an unhealed block is listed. Without a peer, there is no good copy to protect."""
        return self._is_strict or bool(self._volume.peers)

    @property
    def _remembered_count(self) -> int:
        return len(self._agreed) + len(self._unhealed)

    @property
    def _is_retry_due(self) -> bool:
        """Whether a round is due. One that has settled a block is followed by the next at once."""
        has_settled_any = self._remembered_count < self._retried_of
        return has_settled_any or self._volume.now - self._retried_s >= RETRY_S

    def _is_settled(self, offset: int) -> bool:
        """Return whether a block has lost its digest, or is listed and awaits no heal."""
        is_of_a_read = self._is_strict or offset in self._served
        awaits_heal = is_of_a_read and offset in self._unhealed and self._volume.peers
        is_listed = not awaits_heal and bool(overlapping(self._state.damaged, offset, offset + 1))
        return is_listed or self._volume.coverage.uncovered.any_in(offset, 1)

    def _pieces_around(self, blocks: Iterable[int]) -> list[Span]:
        """Return spans that hold these blocks, and of which one check takes each."""
        groups: dict[int, list[int]] = {}
        for offset in sorted(blocks):
            groups.setdefault(offset // pieces.PIECE_BYTES, []).append(offset)
        size_bytes = self._volume.size_bytes
        return [
            (group[0], min(group[-1] + BLOCK_BYTES, size_bytes) - group[0])
            for group in groups.values()
        ]

    def _check_for(self, read: _Read, spans: list[Span], again: Callable[[], None]) -> None:
        ended: list[Conclusion | None] = []

        def on_checked(conclusion: Conclusion | None) -> None:
            ended.append(conclusion)
            if conclusion is not None:
                read.agreed |= conclusion.agreed
                read.unhealed |= conclusion.unhealed
                if conclusion.unhealed:
                    read.suppliers.append(self._urgent.supplier_ids)
            if len(ended) == len(spans):
                # A change of the role proves nothing, however often it interrupts.
                read.attempts += None not in ended
                again()

        self._enqueue([_Check(span, on_checked) for span in spans])

    def _check_unawaited(self, blocks: Iterable[int]) -> None:
        checks: list[_Check] = []
        for span in self._pieces_around(blocks):
            if span not in self._unawaited and len(self._unawaited) < 2 * RETRIED_MAX:
                self._unawaited.add(span)
                checks.append(_Check(span, partial(self._on_unawaited_ended, span)))
        self._enqueue(checks)

    def _on_unawaited_ended(self, span: Span, _conclusion: Conclusion | None) -> None:
        self._unawaited.remove(span)

    def _enqueue(self, checks: list[_Check]) -> None:
        # A check has no reservation while it waits for its turn, for a peer or for a new term.
        for check in checks:
            self._writes.heals.suspect(check.span)
        if checks:
            # A write that waits already would get its lock before the check.
            self._writes.on_damage_listed()
        self._state.reads.open_checks += len(checks)
        self._queue += checks
        self._start_checks()

    def _start_checks(self) -> None:
        if self._is_starting:
            return  # a check has ended at once, and a long queue must not become a deep stack
        self._is_starting = True
        while self._queue and self._running < CHECKS_MAX:
            self._running += 1
            self._start(self._queue.popleft())
        self._is_starting = False

    def _start(self, check: _Check) -> None:
        span, then, unanswered = check
        conclusions: list[Conclusion] = []

        def on_concluded(conclusion: Conclusion) -> None:
            conclusions.append(conclusion)
            self._record(conclusion)

        def on_ended(is_complete: bool) -> None:
            has_result = is_complete and not self._gives_up_early(conclusions)
            last = conclusions[-1] if has_result else None
            if last is not None:
                self._revise(span, last)
            self._running -= 1
            if last is None and self._repeats_check(span):
                self._interrupted.append(_Check(span, then, unanswered + is_complete))
            else:
                self._state.reads.open_checks -= 1
                then(last)
                self._writes.heals.end_suspicion(span)
            self._start_checks()

        # A crash could hide the damage during a wait. Once it is listed, the read waits.
        is_pressing = self._is_strict or (self._lists_unhealed and not unanswered)
        # The second attempt asks the replicas in turn, so that a slow one does not delay the other.
        is_patient = unanswered > 1
        self._urgent.suspect(
            span, on_concluded, on_ended, is_pressing=is_pressing, is_patient=is_patient
        )

    def _gives_up_early(self, conclusions: list[Conclusion]) -> bool:
        """Return whether a check would have damage served that a replica in sync may yet heal."""
        if self._is_strict or not conclusions[-1].unhealed:
            return False
        answered = {node_id for each in conclusions for node_id in each.node_ids}
        return self._volume.is_primary and not self._urgent.supplier_ids <= answered

    def _record(self, conclusion: Conclusion) -> None:
        self._state.reads.healed_blocks += conclusion.healed_blocks
        if any(seen.damaged[seen.node_ids[0]] for seen in conclusion.proven):
            self._heals_listed_s = self._volume.now + RETRY_S
        self._on_seen(conclusion.proven)
        if self._lists_unhealed:
            self._list(conclusion)

    def _revise(self, span: Span, conclusion: Conclusion) -> None:
        """Replace what is remembered of a span."""
        # All replicas had this content, and that still holds while one of them is away.
        agreed = conclusion.agreed | {
            offset: digest
            for offset, digest in conclusion.unhealed.items()
            if self._agreed.get(offset) == digest
        }
        unhealed = {at: digest for at, digest in conclusion.unhealed.items() if at not in agreed}
        is_told = unhealed.keys() <= self._unhealed.keys()
        checked = range(span[0], sum(span), BLOCK_BYTES)
        self._served.discard(at for at in checked if at not in unhealed and at not in agreed)
        self._forget(checked)
        self._remember(unhealed, agreed, is_told=is_told)

    def _list(self, conclusion: Conclusion) -> None:
        """List the unhealed blocks, so that no partial write or crash turns them into data."""
        seen = conclusion.seen_here
        unhealed = (at for at, it in conclusion.unhealed.items() if self._agreed.get(at) != it)
        damaged = blocks_of(seen.damaged[seen.node_ids[0]]).intersection(unhealed)
        new = [at for at in damaged if not overlapping(self._state.damaged, at, at + 1)]
        if not self._is_strict:
            self._served.add(new)
        mask = mask_of(seen.start, [(at, 1) for at in new])
        spans = spans_of(seen.start, seen.end - seen.start, mask)
        self._on_seen([seen.within(span) for span in spans])

    def _remember(self, unhealed: Mismatches, agreed: Mismatches, *, is_told: bool = False) -> None:
        volume = self._volume
        is_new = not is_told and not unhealed.keys() <= self._unhealed.keys()
        if not all(overlapping(self._state.damaged, at, at + 1) for at in unhealed):
            self._state.reads.has_left_unlisted = True
        _add(self._unhealed, unhealed)
        _add(self._agreed, agreed)
        self._count()
        if is_new and volume.now - self._told_s >= EVENT_GAP_S:
            self._told_s = volume.now
            volume.emit("READ_MISMATCH", offset=min(unhealed), bytes=len(unhealed) * BLOCK_BYTES)

    def _forget(self, blocks: Iterable[int]) -> None:
        for offset in blocks:
            self._agreed.pop(offset, None)
            self._unhealed.pop(offset, None)
        self._count()

    def _count(self) -> None:
        reads = self._state.reads
        counts = len(self._unhealed), len(self._agreed)
        if counts != (reads.unhealed_blocks, reads.agreed_blocks):
            reads.unhealed_blocks, reads.agreed_blocks = counts
            self._volume.outbox.changed = True


def _add(remembered: dict[_Key, _Value], new: dict[_Key, _Value]) -> None:
    """Add entries, and drop the oldest beyond `REMEMBERED_MAX`."""
    remembered |= new
    for key in list(islice(remembered, max(0, len(remembered) - REMEMBERED_MAX))):
        del remembered[key]
