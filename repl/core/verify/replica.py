"""The local replica's part in a comparison: it carries out requests of this node or of its peer.

A repair changes blocks without a write intent. An intent would start a crash-recovery resync after
a crash, and that could overwrite the good block with the bad one. None is needed either: an
interrupted write leaves blocks that differed before, and that are still listed.

A repair restores what a block should hold, so the snapshots share it. Two steps instead change what
it should hold, and the snapshots save the block first: a resync leaves it out, or an operator keeps
proven damage in place of a good copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from repl.core.model import verify_jobs as jobs
from repl.core.model.coverage import mask_of
from repl.core.model.damage import Seen
from repl.core.model.differences import Span, overlapping
from repl.core.model.states import Phase
from repl.core.model.verify_jobs import VerifyResult
from repl.core.model.verify_results import Results
from repl.core.state.undo import UndoCause, keep_version
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.digests import Digests
from repl.core.verify.requests import DECLINED, Then, VerifyRequest, VerifyStep
from repl.core.verify.state import VerifyState


class LocalReplica:
    """The jobs of this node's disk for comparisons."""

    def __init__(self, volume: VolumeState, state: VerifyState) -> None:
        self._volume = volume
        self.state = state
        self.digests = Digests(volume, self._number)
        self._jobs: dict[int, Then] = {}
        #: Those of `VolumeState.rewritten` that an operator's repair changes. A heal leaves the
        #: digests true.
        self.repairing: list[Span] = []
        #: Whether the next repair of a block is the first of its run.
        self.keeps_version = False
        #: Whether an operator's repair is running.
        self.is_in_repair = False
        #: Lists damage of this replica.
        self.on_seen: Callable[[Seen], None] = lambda _seen: None
        #: Returns the results, which have that list.
        self.results: Callable[[], Results] = Results

    def on_job_done(self, number: int, result: VerifyResult) -> None:
        """Continue with the result of a job."""
        self._jobs.pop(number)(result)

    def wake(self, delay_s: float, then: Callable[[], None]) -> None:
        """Call `then` after a delay that may be shorter than a tick."""
        self._volume.outbox.add_verify_job(jobs.Wake(self._number(lambda _result: then()), delay_s))

    def carry_out(
        self, request: VerifyRequest, is_valid: Callable[[], bool], then: Then, source: Peer | None
    ) -> None:
        """Carry out a request. A write is declined unless `is_valid` holds when it is issued.

        The data of a write has come from `source`.
        """
        volume, step = self._volume, request.step
        if request.offset + request.length > volume.size_bytes:
            then(DECLINED)  # the peer has grown first
        elif step is VerifyStep.DIGEST:
            job = jobs.Digest(self._number(then), request.offset, request.length, request.detail)
            volume.outbox.add_verify_job(job)
        elif step is VerifyStep.READ:
            self._mark_for_backups(request.spans)
            volume.outbox.add_verify_job(jobs.ReadBlocks(self._number(then), request.spans))
        elif step is VerifyStep.SYNC:
            volume.syncs.request(lambda: then(VerifyResult()))
        elif step is VerifyStep.REPAIR:
            assert source is not None
            self._prepare_repair(request, is_valid, then, source)
        elif step in (VerifyStep.MEND, VerifyStep.HEAL):
            assert source is not None
            self._prepare_write(request, is_valid, then, source)
        elif step is VerifyStep.SAVE:
            self._save(request.spans, lambda: then(VerifyResult()))
        elif step is VerifyStep.CONDEMN and self.digests.is_target:
            self.list_damage(request.spans)
            self.digests.carry_out(request, is_valid, then)
        elif step is VerifyStep.LOST:
            self._list_zeroes(request, is_valid, then)
        elif step is VerifyStep.ADOPT and self.digests.is_target:
            self._save(request.spans, partial(self._leave_out, request, is_valid, then))
        else:
            self._change_digests(request, is_valid, then)

    def _change_digests(
        self, request: VerifyRequest, is_valid: Callable[[], bool], then: Then
    ) -> None:
        """Carry out a request about digests. A newcomer has zeroes where it adopts damage."""
        volume = self._volume
        is_adoption = request.step is VerifyStep.ADOPT
        adopted = [each for each in request.spans if is_adoption and self._is_damaged(each)]
        newcomer = self._newcomer
        if newcomer is None or not adopted:
            self.digests.carry_out(request, is_valid, then)
            return

        def answer_once_marked(result: VerifyResult) -> None:
            volume.commits.request(lambda: then(result), with_maps=True)

        def on_adopted(_result: VerifyResult) -> None:
            self.digests.carry_out(VerifyRequest(VerifyStep.STORE), is_valid, on_stored)

        def on_stored(result: VerifyResult) -> None:
            _reconnect(newcomer, adopted)
            for span in adopted:
                volume.rewritten.remove(span)
            answer_once_marked(result)

        _mark_dirty(newcomer, adopted)
        _reconnect(newcomer, adopted)
        if self.is_in_repair:
            # A repair accepts the damage. Until its digests are stored, a resync sends zeroes.
            volume.rewritten += adopted
            self.digests.carry_out(request, is_valid, on_adopted)
        else:
            self.digests.carry_out(request, is_valid, answer_once_marked)

    def _leave_out(self, request: VerifyRequest, is_valid: Callable[[], bool], then: Then) -> None:
        if not is_valid():
            then(DECLINED)
            return
        self.digests.condemn(request.spans)
        # The source sends its list only after the resync, and may be gone by then.
        self.list_damage(request.spans)
        self._volume.intents.mark_for_unlinked(request.spans)
        if self._volume.third is not None:
            # That node may lack the blocks too. A resync from here must then tell it of the loss.
            _mark_dirty(self._volume.third, request.spans)
        for span in request.spans if self._volume.coverage.is_on else ():
            self._volume.coverage.uncover(*span)  # its old digest goes even if nothing is stored

        def on_kept(result: VerifyResult) -> None:
            if result.error or not is_valid():
                then(DECLINED)
            else:
                self.digests.carry_out(request, is_valid, then)

        # The list goes first, because a source does not ask a target again that has the digest.
        self._keep_list(on_kept)

    def _list_zeroes(
        self, request: VerifyRequest, is_valid: Callable[[], bool], then: Then
    ) -> None:
        """Keep the zeroes rule on a newcomer. Its snapshots must not save the zeroes as data."""
        if not self.digests.is_target:
            then(DECLINED)
            return
        self.list_damage(request.spans)
        every_block = mask_of(request.offset, [(request.offset, request.length)])
        adoption = replace(request, step=VerifyStep.ADOPT, detail=every_block)

        def on_adopted(result: VerifyResult) -> None:
            if result.is_declined or not request.spans:
                then(result)
            else:
                self._keep_list(lambda kept: then(DECLINED if kept.error else result))

        # The adoption must watch for changes from this turn on.
        self.digests.carry_out(adoption, is_valid, on_adopted)

    def _keep_list(self, then: Then) -> None:
        """Store the list of damage. After a restart without it, reads would get the blocks."""
        self._volume.outbox.add_verify_job(jobs.Keep(self.results(), self._number(then)))

    def list_damage(self, spans: list[Span]) -> None:
        """List these blocks as damaged on this replica."""
        node_id = self._volume.record.node_id
        for span in spans:
            self.on_seen(Seen(span[0], sum(span), (node_id,), damaged={node_id: [span]}))

    def disown(self, spans: list[Span]) -> None:
        """Condemn and list blocks that hold other data, and have each other replica resynced.

        That includes a replica in sync: its digest of that data would release the blocks. Only a
        resync replaces such a digest, and outlasts the loss of the connection.
        """
        volume = self._volume
        for span in spans if volume.coverage.is_on else ():
            volume.coverage.on_repair(*span)  # a digest of that data would release them
        self.digests.condemn_all(spans)
        self.list_damage(spans)
        volume.intents.mark_for_unlinked(spans)
        for peer in volume.others():
            _mark_dirty(peer, spans)
            peer.drop("a rollback has lost blocks that it may have: the handshake begins anew")

    def _save(self, spans: list[Span], then: Callable[[], None]) -> None:
        """Call `then` when the snapshots no longer read these blocks from the backing."""
        gate, commits = self._volume.gate, self._volume.commits
        if not gate.is_on:
            then()
            return
        # No write intent tells of this change, so the change map is stored at once.
        stored = partial(commits.request, then, with_maps=True)
        if save_number := max(gate.request(offset, length, False) for offset, length in spans):
            gate.after(save_number, stored)
        else:
            stored()

    def _is_damaged(self, span: Span) -> bool:
        return bool(overlapping(self.state.damaged, span[0], sum(span)))

    @property
    def _newcomer(self) -> Peer | None:
        return self._volume.extra if self._volume.third is None else None

    def _unreached_by(self, step: VerifyStep, source: Peer) -> Peer | None:
        """Return the node that needs a resync of the blocks which this replica gets from `source`.

        The remaining one of three replicas needs none if the same check reaches it, or if the
        blocks only get back what was written. A resync's target may supply an older write.
        """
        volume = self._volume
        if volume.third is None:
            return None if source is volume.extra else volume.extra
        remaining = next(each for each in volume.others() if each is not source)
        if step is VerifyStep.REPAIR:
            return None if remaining.is_established else remaining
        return None if step is VerifyStep.HEAL or source.is_established else remaining

    def exempt(self) -> None:
        """Keep the backing's samples out of the listed ranges, and those that a repair changes."""
        listed = [(start, end - start) for start, end, _ in self._volume.listed]
        self._volume.outbox.add_verify_job(jobs.Exempt([*listed, *self._volume.rewritten]))

    def _mark_for_backups(self, spans: Iterable[Span]) -> None:
        """Count the blocks that this replica supplies as changed here too.

        The last backup may have read the other replica, and the next one may read this one.
        """
        volume = self._volume
        if volume.gate.is_on:
            for span in spans:
                volume.gate.mark_only(*span)
            volume.commits.request(lambda: None, with_maps=True)

    def _number(self, then: Then) -> int:
        number = self._volume.next_chunk()
        self._jobs[number] = then
        return number

    def _prepare_repair(
        self, request: VerifyRequest, is_valid: Callable[[], bool], then: Then, source: Peer
    ) -> None:
        """Condemn the listed damage first, because a repair removes its digest before it writes."""
        coverage = self._volume.coverage
        damaged = [part for span in request.spans for part in coverage.uncondemned_damage(*span)]

        def on_stored() -> None:
            if is_valid():
                self._prepare_write(request, is_valid, then, source)
            else:
                then(DECLINED)

        if damaged:
            coverage.condemned.keep_for_change(request.spans)
            coverage.condemned.add_for_change(damaged)
            self._volume.commits.request(on_stored)
        else:
            self._prepare_write(request, is_valid, then, source)

    def _prepare_write(
        self, request: VerifyRequest, is_valid: Callable[[], bool], then: Then, source: Peer
    ) -> None:
        volume, spans, is_mend = self._volume, request.spans, request.step is VerifyStep.MEND
        if is_mend and not all(self.state.sectors.may_repair(*span) for span in spans):
            volume.outbox.add_verify_job(jobs.Fail(f"read at {spans[0][0]}: too many bad sectors"))
            return
        if self.keeps_version and request.step is VerifyStep.REPAIR:
            self.keeps_version = False
            keep_version(volume, UndoCause.REPAIR)

        def write() -> None:
            if is_valid():
                rewrites = request.step is not VerifyStep.REPAIR
                job = jobs.WriteBlocks(self._number(on_written), spans, request.data, rewrites)
                volume.outbox.add_verify_job(job)
            else:
                end(DECLINED)

        def on_written(result: VerifyResult) -> None:
            # Only the reservation keeps a write and a new snapshot from outdating this data.
            if result.error and request.step is not VerifyStep.REPAIR and is_valid():
                self._supply_snapshots(request)
            if unreached is not None:
                # A newcomer has the right content of a bad sector, unless that was lost.
                has_it = is_mend and unreached is self._newcomer
                _reconnect(unreached, [e for e in spans if not has_it or self._is_damaged(e)])
            volume.syncs.request(lambda: on_durable(result))

        def on_durable(result: VerifyResult) -> None:
            for offset, length in spans if is_mend and not result.error else ():
                self.state.sectors.on_repaired(offset, length, source.name)
            if result.error:
                end(result)
            else:
                self._release_replaced(request, lambda: end(result))

        def end(result: VerifyResult) -> None:
            for span in spans:
                self._volume.rewritten.remove(span)
            for span in repaired:
                self.repairing.remove(span)
            self.exempt()
            then(result)

        repaired = spans if request.step is VerifyStep.REPAIR else []
        self._volume.rewritten += spans
        self.repairing += repaired
        unreached = self._unreached_by(request.step, source)
        if unreached is not None:
            _mark_dirty(unreached, spans)
            if unreached.phase is Phase.JOINING:
                _reconnect(unreached, spans)  # its join must not end with dirty bits
        volume.intents.mark_for_unlinked(spans)
        self.exempt()
        for offset, length in spans:
            volume.gate.mark_only(offset, length)
            if request.step is not VerifyStep.REPAIR:
                # A pin may be of damaged content, or of a write that the peer has lost.
                volume.commits.pins.admits(offset, length, None)
            elif volume.coverage.is_on:
                volume.coverage.on_repair(offset, length)
        has_marks = volume.gate.is_on or volume.coverage.is_on or len(volume.maps.dirty) > 1
        volume.commits.request(write, with_maps=has_marks)

    def _supply_snapshots(self, write: VerifyRequest) -> None:
        """Let the snapshots save the good content of listed damage that a full disk cannot take."""
        position = 0
        for offset, length in write.spans:
            if self._is_damaged((offset, length)):
                self._volume.gate.supply(offset, bytes(write.data[position : position + length]))
            position += length

    def _release_replaced(self, write: VerifyRequest, then: Callable[[], None]) -> None:
        """Record a durable write. Condemned blocks are read back first: a disk may drop a write."""
        coverage = self._volume.coverage

        def release() -> None:
            for span in write.spans:
                coverage.on_replaced(*span)

        def on_read(found: VerifyResult) -> None:
            if found.data == write.data:
                release()
            then()

        if any(coverage.condemned.within(*span) for span in write.spans):
            self._volume.outbox.add_verify_job(jobs.ReadBlocks(self._number(on_read), write.spans))
        else:
            release()
            then()


def _mark_dirty(peer: Peer, spans: list[Span]) -> None:
    for offset, length in spans:
        peer.mark_dirty(offset, length)


def _reconnect(peer: Peer, spans: list[Span]) -> None:
    """End the connection of a node that may have been sent the former content of these blocks.

    A newcomer's snapshots share that content. It compares them on each new connection.
    """
    source = peer.source
    is_sent = peer.is_established if source is None else any(map(source.may_have_sent, spans))
    if spans and is_sent:
        peer.drop("a repair has changed blocks that it has: the handshake begins anew")
