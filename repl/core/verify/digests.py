"""The stored digests of the local replica: reading with them, and taking new ones.

A scan of uncovered blocks leaves an **offer**. The leader accepts those parts of it in which the
replicas agree. Accepted digests are stored in batches, one at a time, in this order: the digest
file is synced, a commit stores its serial and its new tables, the backing is synced where it may
have to be, and only then are the blocks covered. So a crash at any point leaves a block uncovered,
or covered by a durable digest of durable content.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from repl.core.model import guards
from repl.core.model import verify_jobs as jobs
from repl.core.model.condemned import spans_within
from repl.core.model.coverage import (
    EXTENT_SHIFT,
    STORED_BYTES,
    ChangeWatch,
    Cover,
    extents_of,
    mask_of,
    set_blocks,
    spans_in,
    spans_of,
)
from repl.core.model.differences import BLOCK_BYTES, Differences, Span, overlapping, union
from repl.core.model.outbox import MapName
from repl.core.model.pins import Trust
from repl.core.model.states import Phase
from repl.core.model.verify_jobs import DigestEntry, DigestOffer, VerifyResult
from repl.core.state.volume_state import VolumeState
from repl.core.verify import requests
from repl.core.verify.hot_extents import HotExtents
from repl.core.verify.proof import matching
from repl.core.verify.requests import Then, VerifyRequest, VerifyStep
from repl.core.wire import DIGEST_BYTES

#: A batch begins with this many offers, or when the oldest has waited this long.
BATCH_OFFERS = 256
BATCH_WAIT_S = 2.0
#: While clients write, it waits so many times as long, because its syncs delay theirs.
BUSY_WAIT_FACTOR = 5
#: An offer that the leader has not decided on is dropped after this time.
OFFER_KEPT_S = 30.0


@dataclass(slots=True)
class _Scanned:
    """The offers of one scan, each for the blocks that were uncovered when it began."""

    watch: ChangeWatch
    entries: list[DigestEntry]
    hole_end: int
    ended_s: float


@dataclass(slots=True)
class _Accepted:
    """Digests that wait for a batch. `holes` need none, unless their extent has a table."""

    watch: ChangeWatch
    entries: list[DigestEntry]
    holes: list[Span]
    #: Whether they also replace valid digests.
    replaces: bool = False
    #: Whether they are those of lost blocks.
    proves_loss: bool = False


class Digests:
    """The digests of one replica. `number` registers a callback for the result of a job."""

    def __init__(self, volume: VolumeState, number: Callable[[Then], int]) -> None:
        self._volume = volume
        self._coverage = volume.coverage
        self._number = number
        #: Yields the changes that have begun and may not have reached the backing.
        self.in_flight: Callable[[], Iterable[Span]] = tuple
        #: Why the last batch could not be stored. Empty if it was.
        self.error = ""
        #: Called when `Coverage.condemned` has changed.
        self.on_condemned_changed: Callable[[], None] = lambda: None
        self._coverage.condemned.on_changed = self._store_condemned
        self._hot = HotExtents()
        self._scanned: dict[int, _Scanned] = {}
        self._queue: list[_Accepted] = []
        self._queued_s = 0.0
        self._is_storing = False
        #: Called when the queue is in a batch, and when that batch has ended.
        self._after_start: list[Callable[[], None]] = []
        self._after_end: list[Callable[[], None]] = []

    def on_opened(self, *, has_crashed: bool, trust: Trust) -> None:
        """Drop the digests that the way in which the last process ended makes doubtful.

        A backing that is merely unproven keeps them. If it is the wrong one, they keep its content
        from the peer.
        """
        if self._coverage.is_on and trust is Trust.REFUTED:
            self.release_all()
            self.restart()
        elif self._coverage.is_on and has_crashed:
            # The bits of a change are stored only before its intent is cleared.
            self._coverage.guards.uncover_after_crash(self._volume.intents.suspect)

    def guard(self, damaged: Differences) -> None:
        """Let the digests of these ranges, and of no others, outlive a crash."""
        volume, kept = self._volume, self._coverage.guards
        wanted = guards.stored_form(damaged)
        if wanted == volume.record.guarded:
            return

        def on_stored() -> None:
            if volume.commits.stored.guarded == volume.record.guarded:
                kept.ranges = guards.ranges_of(volume.record.guarded)

        kept.ranges = union(kept.ranges, guards.ranges_of(wanted))
        volume.change_record(volume.record.with_guarded(wanted))
        volume.commits.request(on_stored, with_maps=True)

    def _store_condemned(self) -> None:
        volume, condemned = self._volume, self._coverage.condemned

        def on_stored() -> None:
            if volume.commits.stored.condemned == volume.record.condemned:
                condemned.on_stored()

        edges = tuple([at for each in condemned.recorded for at in each[:2]])
        record = volume.record.with_condemned(edges)
        volume.change_record(record.with_overflow(condemned.has_overflowed))
        volume.commits.request(on_stored, with_maps=True)
        self.on_condemned_changed()

    def release_all(self) -> None:
        """Forget the condemned blocks, because this may be another backing."""
        self._coverage.release_condemned(0, self._coverage.uncovered.size_bytes)

    def condemn(self, spans: list[Span]) -> None:
        """Record that these blocks are not the data."""
        if spans:
            self._keep_for_loss()
        if self._coverage.is_on:
            self._coverage.condemn(spans)

    def condemn_all(self, spans: list[Span]) -> None:
        """Like `condemn`, for blocks that have no digest and get none."""
        self._keep_for_loss()
        if self._coverage.is_on:
            self._coverage.condemned.add_all(spans)

    def _keep_for_loss(self) -> None:
        """Override `digests = false`. Only a replica with digests tells lost blocks from data."""
        self.configure(True)

    def _set_condemned(self, request: VerifyRequest, then: Then) -> None:
        for span in spans_of(request.offset, request.length, ~request.detail):
            self._coverage.release_condemned(*span)
        self.condemn(request.spans)
        self._volume.commits.request(lambda: then(VerifyResult()))

    def on_damage_found(self, blocks: Collection[int]) -> None:
        """Take the blocks that the start has listed. Their digests hold, also under an intent."""
        volume = self._volume
        for offset in blocks if self._coverage.is_on else ():
            self._coverage.uncovered.clear(offset, BLOCK_BYTES)
        if blocks:
            volume.emit("DAMAGE_FOUND", damaged_on=volume.node, bytes=len(blocks) * BLOCK_BYTES)

    def configure(self, is_wanted: bool) -> None:
        """Begin to keep digests, or drop them."""
        volume = self._volume
        is_wanted = is_wanted and volume.maps.uncovered.block_shift <= EXTENT_SHIFT
        if is_wanted != self._coverage.is_on:
            self._restart(volume.random_id() if is_wanted else 0)

    def restart(self) -> None:
        """Drop all digests, because they may not describe this backing."""
        if self._coverage.is_on:
            self._restart(self._volume.random_id())

    def on_file_lost(self) -> None:
        """Begin again, because the digest file is missing, damaged, or older than the record."""
        self._volume.emit("DIGESTS_DROPPED")
        self._coverage.condemn_listed([(0, self._coverage.uncovered.size_bytes)])
        self.restart()

    def _restart(self, digests_id: int) -> None:
        volume = self._volume
        if not digests_id:
            self.release_all()  # no write would release them from now on
        volume.commits.empty(MapName.UNCOVERED)
        volume.commits.empty(MapName.TABLED)
        self._coverage.restart(digests_id, is_zeroes=volume.record.known_zeroes)
        volume.change_record(volume.record.with_digests(digests_id, 0))
        volume.outbox.changed = True

    def carry_out(self, request: VerifyRequest, is_valid: Callable[[], bool], then: Then) -> None:
        """Carry out a request about stored digests."""
        step = request.step
        if step is VerifyStep.WANTED:
            then(self._wanted(request.offset, is_alone=bool(request.detail)))
        elif step in (VerifyStep.SCAN, VerifyStep.EXAMINE):
            self._scan(request, is_valid, then)
        elif step is VerifyStep.CONDEMN:
            self._set_condemned(request, then)
        elif step is VerifyStep.ADOPT and self.is_target:
            self._record_loss(request, then)
        else:
            if step is VerifyStep.ADOPT:
                self._adopt(request)
            else:
                self._accept(request)
            self._answer_in_time(not request.length, lambda: then(VerifyResult()))

    def _record_loss(self, request: VerifyRequest, then: Then) -> None:
        """Keep the lost-block rule: store the digests of blocks that are left out, or decline."""
        volume = self._volume
        self._keep_for_loss()
        # The old digests must go even if the file cannot be written.
        for span in request.spans if self._coverage.is_on else ():
            self._coverage.uncover(*span)
        self._adopt(request)

        def on_batch_ended() -> None:
            is_declined = bool(self.error) or any(map(self._has_uncovered_bit, request.spans))
            answer = partial(then, VerifyResult(is_declined=is_declined))
            volume.commits.request(answer, with_maps=True)

        self._answer_in_time(True, on_batch_ended)

    def _has_uncovered_bit(self, span: Span) -> bool:
        """Return whether a bit of `uncovered` is set whose blocks all lie in a span."""
        uncovered = self._coverage.uncovered
        bit_bytes = 1 << uncovered.block_shift
        start, end = span[0] + -span[0] % bit_bytes, sum(span)
        if end < uncovered.size_bytes:
            end -= end % bit_bytes
        return start < end and uncovered.any_in(start, end - start)

    @property
    def is_target(self) -> bool:
        """Whether this replica is being resynced."""
        return any(peer.phase is Phase.TARGET for peer in self._volume.peers.values())

    @property
    def is_storing(self) -> bool:
        """Whether a batch has begun, and has not covered its blocks yet."""
        return self._is_storing

    # Reading.

    def watch(self, exact: Iterable[Span] = ()) -> ChangeWatch:
        """Begin a `Coverage.watch`. The caller must pass the result to `Coverage.release`."""
        return self._coverage.watch(self._volume.now, self._in_flight(), exact)

    def _in_flight(self) -> Iterator[Span]:
        yield from self.in_flight()  # a generator, because most watches are shared and ask nothing

    def _scan(self, request: VerifyRequest, is_valid: Callable[[], bool], then: Then) -> None:
        offset, length, cover = request.offset, request.length, None
        if self._coverage.is_on:
            cover = self._coverage.cover(offset, length)
            # A proof needs every stored digest, also one that is newer than a shared watch.
            is_proof = request.step is VerifyStep.EXAMINE
            watch = self.watch(spans_of(offset, length, cover.covered) if is_proof else ())
            then = partial(self._on_scanned, request, cover, watch, is_valid, then)
            if not is_proof and self._volume.maps.intents.count:
                self._note_hot(offset, length)
        offers = request.step is VerifyStep.SCAN
        job = jobs.Digest(self._number(then), offset, length, request.detail, cover, offers)
        self._volume.outbox.add_verify_job(job)

    def _note_hot(self, offset: int, length: int) -> None:
        """Record a scan for each extent that begins in its range, and has a write intent."""
        for extent in extents_of(offset, length):
            span = self._coverage.span_of(extent)
            if span[0] >= offset and self._has_intent(*span):
                uncovered = set_blocks(self._coverage.uncovered, *span)
                self._hot.on_read(extent, uncovered, self._volume.now)

    def _has_intent(self, offset: int, length: int) -> bool:
        return self._volume.maps.intents.any_in(offset, length)

    def _on_scanned(
        self,
        request: VerifyRequest,
        cover: Cover,
        watch: ChangeWatch,
        is_valid: Callable[[], bool],
        then: Then,
        result: VerifyResult,
    ) -> None:
        offset, length, found = request.offset, request.length, result.checked
        assert found is not None
        if watch.is_void and request.step is VerifyStep.EXAMINE and is_valid():
            # Without its digests, listed damage would pass for data.
            self._coverage.release(watch)
            self._scan(request, is_valid, then)
            return
        untouched = mask_of(offset, watch.untouched(offset, length))
        # A change of the block itself would have released it, so one beside it does not count.
        condemned = mask_of(offset, spans_within(cover.condemned, offset, length))
        released = condemned & ~mask_of(offset, self._coverage.condemned.within(offset, length))
        condemned &= ~released
        untouched = (untouched | condemned) & ~released
        missing = spans_of(offset, length, cover.covered & ~found.valid & untouched)
        self._coverage.condemn_listed(missing)
        for span in missing:
            self._coverage.uncover(*span)
        # Another read, or a change beside the range, may have condemned a block meanwhile.
        condemned_now = mask_of(offset, self._coverage.condemned.within(offset, length))
        has_lost_proof = condemned_now & ~condemned & ~(found.valid & untouched)
        if has_lost_proof and is_valid():
            # This read has taken the listed damage for data.
            self._coverage.release(watch)
            self._scan(request, is_valid, then)
            return
        if request.step is VerifyStep.EXAMINE:
            self._coverage.release(watch)
            has_overflowed = self._coverage.condemned.has_overflowed
            if self._coverage.listed or has_overflowed:
                intact = found.valid & untouched & matching(result, found.digests)
                contradicted = found.valid & untouched & ~intact
                self._coverage.on_examined(offset, length, intact)
                for span in spans_of(offset, length, contradicted):
                    self._coverage.on_contradicted(*span)
                # A resync's source would take a target's condemned block for a recorded loss.
                if has_overflowed and not self.is_target:
                    condemned |= contradicted
            stored = requests.pack_stored(found.digests, found.valid & untouched, condemned)
            then(VerifyResult(result.data, result.hole_end, stored))
            return
        lacking = spans_of(offset, length, ~found.valid & untouched)
        entries = [
            DigestEntry(each, _within(lacking, each.offset, each.length)) for each in found.offers
        ]
        hole_end = 0 if watch.is_void else result.hole_end
        has_offer = bool(entries) or self._coverage.uncovered.any_in(offset, hole_end - offset)
        if has_offer and is_valid():
            self._drop_scan(offset)
            if hole_end <= offset + length:
                watch = self._coverage.narrow(watch, offset, length)
            self._scanned[offset] = _Scanned(watch, entries, hole_end, self._volume.now)
        else:
            self._coverage.release(watch)
        damaged = spans_of(offset, length, found.contradicted & untouched)
        flags = bytes(
            requests.HAS_OFFER * has_offer
            | requests.CONTRADICTS * bool(_within(damaged, start, request.detail))
            for start in range(offset, offset + length, request.detail)
        )
        then(VerifyResult(result.data, result.hole_end, flags))

    def _wanted(self, offset: int, *, is_alone: bool) -> VerifyResult:
        """Answer `VerifyStep.WANTED`."""
        volume, coverage = self._volume, self._coverage
        first, extents = offset >> EXTENT_SHIFT, requests.WINDOW_BYTES >> EXTENT_SHIFT
        if not coverage.is_on:
            return VerifyResult(bytes(extents // 8), volume.size_bytes)
        mask = sum(
            1 << extent - first
            for extent, uncovered in coverage.uncovered_extents(first, first + extents)
            if self._is_due(extent, uncovered)
            and self.may_pass_over(extent)
            and not (is_alone and not self._has_sole_copy(extent, uncovered))
        )
        shift = coverage.uncovered.block_shift
        behind = coverage.uncovered.next_run(offset + requests.WINDOW_BYTES >> shift)
        next_offset = volume.size_bytes if behind is None else behind[0] << shift
        return VerifyResult(mask.to_bytes(extents // 8, "little"), next_offset)

    def may_pass_over(self, extent: int) -> bool:
        """Return whether the background pass may take the digests of an extent now.

        A node of release 0.5 does not keep the durability rule, so it gets none under an intent.
        """
        hellos = [peer.their_hello for peer in self._volume.others()]
        if all(hello is None or hello.digests_level for hello in hellos):
            return True
        return not self._has_intent(*self._coverage.span_of(extent))

    def _is_due(self, extent: int, uncovered: int) -> bool:
        if not self._hot.must_wait(extent, uncovered, self._volume.now):
            return True
        return not self._has_intent(*self._coverage.span_of(extent))

    def _has_sole_copy(self, extent: int, uncovered: int) -> bool:
        return bool(uncovered & self._sole_blocks(*self._coverage.span_of(extent)))

    # Accepting.

    def _accept(self, request: VerifyRequest) -> None:
        scanned = self._scanned.pop(request.offset, None) if request.length else None
        if scanned is None:
            return
        digests, hole_end = requests.agreed_in(request)
        accepted = _Accepted(scanned.watch, [], [])
        for entry in scanned.entries:
            at = (entry.offer.offset - request.offset) // request.detail * DIGEST_BYTES
            if digests[at : at + DIGEST_BYTES] == entry.offer.digest:
                accepted.entries.append(entry)
        if (hole_end := min(hole_end, scanned.hole_end)) > request.offset:
            accepted.holes.append((request.offset, hole_end - request.offset))
        self._enqueue(accepted)

    def keep_sole_copies(self, offset: int) -> None:
        """Limit the offer of the scan at `offset` to the blocks that need no peer's agreement."""
        if (scanned := self._scanned.get(offset)) is None:
            return
        scanned.entries = [
            _limited(entry, self._sole_blocks(entry.offer.offset, entry.offer.length))
            for entry in scanned.entries
        ]
        if scanned.hole_end:
            parts = self._sole_copies((offset, scanned.hole_end - offset))
            scanned.hole_end = sum(parts[0]) if parts and parts[0][0] == offset else 0

    @property
    def _may_have_sole_copies(self) -> bool:
        volume = self._volume
        return not volume.peers or (volume.is_primary and volume.record.alone)

    def _sole_blocks(self, offset: int, length: int) -> int:
        """Return `_sole_copies` of a short range as a mask, which is much faster."""
        volume = self._volume
        mask = mask_of(offset, [(offset, length)]) if self._may_have_sole_copies else 0
        for dirty in volume.maps.dirty.values():
            mask &= set_blocks(dirty, offset, length)
        listed = overlapping(volume.listed, offset, offset + length)
        spans = [(start, end - start) for start, end, _ in listed]
        return mask & ~mask_of(offset, _within(spans, offset, length))

    def _sole_copies(self, span: Span) -> list[Span]:
        """Return the parts of a span that no other replica has, and that are not listed as bad.

        Any other block may be damaged here and good on the peer, which a digest would then accuse.
        """
        volume, spans = self._volume, [span]
        if not self._may_have_sole_copies:
            return []
        for dirty in volume.maps.dirty.values():
            spans = [part for each in spans for part in spans_in(dirty, *each, True)]
        for start, end, _ in overlapping(volume.listed, span[0], sum(span)):
            spans = _within(spans, 0, start) + _within(spans, end, volume.size_bytes)
        return spans

    def _adopt(self, request: VerifyRequest) -> None:
        if self._coverage.is_on:
            assert len(request.data) == -(-request.length // BLOCK_BYTES) * STORED_BYTES
            entry = DigestEntry(
                DigestOffer(request.offset, request.length, b"", request.data), request.spans
            )
            # Other adoptions can be left to a later scan, and are too many for a watch each.
            proves_loss = request.proves_loss or self.is_target
            watch = self.watch(request.spans if proves_loss else ())
            watch = self._coverage.narrow(watch, request.offset, request.length)
            self._enqueue(_Accepted(watch, [entry], [], replaces=True, proves_loss=proves_loss))

    def _enqueue(self, accepted: _Accepted) -> None:
        if not self._queue:
            self._queued_s = self._volume.now
        self._queue.append(accepted)

    def _answer_in_time(self, is_flush: bool, answer: Callable[[], None]) -> None:
        """Answer a flush when all is stored, and hold others back only while the queue is full."""
        if is_flush:
            self._after_start.append(lambda: self._after_end.append(answer))
        elif sum(len(each.entries) or 1 for each in self._queue) >= BATCH_OFFERS:
            self._after_start.append(answer)
        else:
            answer()
            return
        self._start_batch()

    def _drop_scan(self, offset: int) -> None:
        if (scanned := self._scanned.pop(offset, None)) is not None:
            self._coverage.release(scanned.watch)

    def tick(self) -> None:
        """Drop old offers, and store the digests that have waited long enough."""
        now = self._volume.now
        for offset, scanned in list(self._scanned.items()):
            if now - scanned.ended_s >= OFFER_KEPT_S:
                self._drop_scan(offset)
        if self._queue and now - self._queued_s >= self._batch_wait_s:
            self._start_batch()

    @property
    def _batch_wait_s(self) -> float:
        # Beside listed damage, a digest that waits may be its proof.
        may_wait = self._volume.intents.hot and not self._volume.listed
        return BATCH_WAIT_S * BUSY_WAIT_FACTOR if may_wait else BATCH_WAIT_S

    # Storing.

    def _start_batch(self) -> None:
        volume, coverage = self._volume, self._coverage
        if self._is_storing or volume.failed:
            return
        batch, self._queue, self._is_storing = self._queue, [], True
        extents: dict[int, Cover] = {}
        for accepted in batch:
            entries = [self._still_true(accepted, entry) for entry in accepted.entries]
            accepted.entries = []
            for entry in entries:
                needed = _extents_of(entry.spans)
                if not entry.offer.digests and not any(map(coverage.tabled.is_set, needed)):
                    accepted.holes += entry.spans
                    continue
                accepted.entries.append(entry)
                for extent in needed - extents.keys():
                    extents[extent] = coverage.cover_to_keep(extent)
        started, self._after_start = self._after_start, []
        for then in started:
            then()
        if not extents:
            self._end_when_durable(batch)
            return
        entries = [entry for accepted in batch for entry in accepted.entries]
        digests_id, serial = coverage.digests_id, volume.record.digests_serial + 1
        number = self._number(lambda result: self._on_written(batch, job, result))
        proves_loss = any(accepted.proves_loss for accepted in batch)
        job = jobs.StoreDigests(number, digests_id, serial, extents, entries, proves_loss)
        volume.outbox.add_verify_job(job)

    def _still_true(self, accepted: _Accepted, entry: DigestEntry) -> DigestEntry:
        offset = entry.offer.offset
        length = entry.offer.length
        mask = mask_of(offset, accepted.watch.untouched(offset, length))
        if mask and not accepted.replaces:
            # A covered block never gets a fresh digest: it may be damaged.
            mask &= set_blocks(self._coverage.uncovered, offset, length)
        return _limited(entry, mask)

    def _on_written(
        self, batch: list[_Accepted], job: jobs.StoreDigests, result: VerifyResult
    ) -> None:
        volume = self._volume
        if result.error and not self.error:
            volume.emit("DIGESTS_NOT_STORED", reason=result.error)
        self.error = result.error
        if result.error or job.digests_id != self._coverage.digests_id:
            for accepted in batch:
                accepted.entries = []
            self._end_when_durable(batch)
            return
        for extent in job.extents:
            self._coverage.on_tabled(extent)
        volume.change_record(volume.record.with_digests(job.digests_id, job.serial))
        volume.commits.request(lambda: self._end_when_durable(batch), with_maps=True)

    def _end_when_durable(self, batch: list[_Accepted]) -> None:
        """Keep the durability rule: a power loss must not take back what a digest describes."""
        offers = [entry.offer for accepted in batch for entry in accepted.entries if entry.spans]
        spans = [(offer.offset, offer.length) for offer in offers]
        spans += [hole for accepted in batch for hole in accepted.holes]
        if any(self._has_intent(*span) for span in spans):
            self._volume.syncs.request(lambda: self._end_batch(batch))
        else:
            self._end_batch(batch)

    def _end_batch(self, batch: list[_Accepted]) -> None:
        coverage, before = self._coverage, self._coverage.uncovered.count
        for accepted in batch:
            spans = [span for entry in accepted.entries for span in entry.spans]
            for hole in () if accepted.watch.is_void else accepted.holes:
                spans += spans_in(coverage.tabled, *hole, False)
            for span in spans:
                coverage.on_stored(accepted.watch, *span)
            coverage.release(accepted.watch)
        if coverage.uncovered.count != before:
            self._volume.commits.request(with_maps=True)
        ended, self._after_end, self._is_storing = self._after_end, [], False
        for then in ended:
            then()
        if self._after_start:
            self._start_batch()


def _limited(entry: DigestEntry, mask: int) -> DigestEntry:
    """Return an entry for only those of its blocks that a mask of its offer selects."""
    offer = entry.offer
    mask &= mask_of(offer.offset, entry.spans)
    return replace(entry, spans=spans_of(offer.offset, offer.length, mask))


def _within(spans: list[Span], offset: int, length: int) -> list[Span]:
    """Return the parts of the spans that lie in a range."""
    cut = [(max(at, offset), min(at + size, offset + length)) for at, size in spans]
    return [(start, end - start) for start, end in cut if start < end]


def _extents_of(spans: list[Span]) -> set[int]:
    return {extent for span in spans for extent in extents_of(*span)}
