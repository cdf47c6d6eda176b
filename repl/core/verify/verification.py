"""Verify and repair of one volume: the commands, the results that its nodes share, the status.

A command only changes the results, on whichever node it is given, and that node sends them to its
peer. A primary passes them on between its two receivers.

The leader then does what the results ask for. So no command is forwarded, and a run goes on
after a restart, a lost link or a change of roles. docs/internals/verify.md gives the rules.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from repl.core.handshake.decision import Action
from repl.core.handshake.hello import Hello
from repl.core.model import guards
from repl.core.model import verify_results as stored_form
from repl.core.model.coverage import ChangeWatch, Cover
from repl.core.model.damage import Damage, Seen
from repl.core.model.differences import Differences, Span, blocks_of, overlapping, union
from repl.core.model.outbox import Op
from repl.core.model.progress import Progress
from repl.core.model.read_check import Answer, Mismatches, ReadCheck
from repl.core.model.record import VolumeRecord
from repl.core.model.states import AGREED
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.model.verify_jobs import Fetched, Keep, VerifyOrder, VerifyResult
from repl.core.model.verify_results import (
    PAIR,
    Results,
    VerifyRun,
    keep_own_damage,
    merge,
    merge_returned,
)
from repl.core.replication.writes import ClientWrites
from repl.core.state.feature import Feature, Opening, PollTime
from repl.core.state.undo import keep_listed, name_damage
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify import first_verify, orders, overtaking, report
from repl.core.verify.background import Background
from repl.core.verify.checked_reads import CheckedReads
from repl.core.verify.disputed import Disputed
from repl.core.verify.failed_reads import FailedReads
from repl.core.verify.forgotten import Forgotten
from repl.core.verify.links import Link, Links
from repl.core.verify.losses import share_digests
from repl.core.verify.overwrites import Overwrites
from repl.core.verify.pair import Pair
from repl.core.verify.partial_writes import PartialWrites
from repl.core.verify.pieces import Pieces
from repl.core.verify.replica import LocalReplica
from repl.core.verify.replicas import Replicas
from repl.core.verify.rescue import Rescue
from repl.core.verify.sectors import Sectors
from repl.core.verify.state import VerifyState
from repl.core.verify.sweep import Sweep
from repl.core.verify.urgent import Urgent
from repl.core.verify.zeroes import Zeroes
from repl.core.wire import Frame, PeerError, Type, decode_body
from repl.messages.wording.reasons import operator

#: How often a run's progress is sent to the peer, and stored. All else is sent and stored at once.
SEND_INTERVAL_S = 0.5
KEEP_INTERVAL_S = 5.0


class Verification(Feature):
    """The comparisons of one volume with its other replicas."""

    frames = (Type.VERIFY_STATE, Type.VERIFY_ASK, Type.VERIFY_ANSWER, Type.VERIFY_CANCEL)
    poll_time = PollTime.BEFORE_PEERS

    def __init__(self, volume: VolumeState, writes: ClientWrites) -> None:
        self._volume = volume
        self._writes = writes
        self.state = VerifyState(Sectors(volume))
        self.results = Results()
        self._is_active = False
        self.count_client_reads: Callable[[], int] = lambda: 0
        #: Whether a node has yet to check its snapshots for a run whose cursor is at its end.
        self.awaits_snapshots: Callable[[VerifyRun], bool] = lambda _run: False
        #: Returns the status of each damaged copy of a snapshot.
        self.damaged_snapshots: Callable[[], list[dict[str, Any]]] = list
        self._sweep: Sweep | None = None
        #: Whether a clone's first verify waits for that of another clone.
        self._is_queued = False
        self._progress = Progress(volume.now)
        #: The repaired bytes of the pieces beyond the cursor, by offset.
        self._repaired: dict[int, int] = {}
        #: The results that were last stored, and when.
        self._kept, self._kept_s = self.results, volume.now
        #: Whether the volume has had three replicas in this process.
        self._has_had_three = False
        #: Whether a newcomer has joined, and this replica's damage is yet to be compared with it.
        self._has_new_peer = False
        #: The results whose damage was last told in events, and when.
        self._told, self._told_s = self.results, -KEEP_INTERVAL_S
        #: The differences, the damage and the forgotten ranges that `VolumeState.listed` has.
        self._listed: tuple[Differences, tuple[Damage, ...], Differences] = ((), (), ())
        #: The listed and the condemned damage of this replica.
        self._proven: Differences = ()
        self.replica = LocalReplica(volume, self.state)
        self.replica.on_seen = self._note
        self.replica.results = lambda: self.results
        self.digests = self.replica.digests
        self.digests.on_condemned_changed = self._note_own_damage
        #: The checks of this replica alone.
        self._alone = Pieces(Replicas(volume, self.replica), writes)
        self._alone.replicas.on_term_ended = partial(self._on_term_ended, self._alone)
        self._links = Links(volume, self.replica, writes, self._on_term_ended)
        self.urgent = Urgent(volume, self._links, self._alone, self._activate, self._note)
        self.zeroes = Zeroes(volume, self.replica, writes)
        self.rescue = Rescue(volume, self.state, self.zeroes, self._activate, self._note)
        self.failed_reads = FailedReads(volume, self.state, self.urgent)
        self.checked_reads = CheckedReads(volume, self.state, writes, self.urgent, self._note_all)
        partial_writes = PartialWrites(
            volume, self.state, lambda: self.results, self.urgent, partial(self._publish, 0.0)
        )
        self.overwrites = Overwrites(volume, partial_writes, self.urgent, self.rescue)
        writes.heals.healer = self.overwrites
        self._background = Background(volume, self.count_client_requests, self._note)
        self._forgotten = Forgotten(
            self._alone, self.count_client_requests, self._on_forgotten_checked
        )
        self._disputed = Disputed(volume)
        volume.disputed = lambda: self._disputed.blocks(self.results)
        volume.unproven = lambda: self._disputed.unproven(self.results)

    @property
    def is_active(self) -> bool:
        """Whether `poll` has work."""
        return self._is_active

    @is_active.setter
    def is_active(self, is_active: bool) -> None:
        self._is_active = is_active
        if is_active:
            self._volume.hooks.ask_for_polls()

    @property
    def _pair(self) -> Pair | None:
        """This replica and the peer's. None for a volume without a peer."""
        return None if self._links.peer is None else self._links.peer.pair

    @property
    def _all_checks(self) -> list[Pieces]:
        with_newcomer = [] if self.zeroes.checks is None else [self.zeroes.checks]
        return [*self._links.checks, self._alone, *with_newcomer]

    @property
    def _replica_count(self) -> int:
        return PAIR if self._volume.third is None else PAIR + 1

    # For the data path.

    def open(self, results: Results) -> None:
        """Offer comparisons to the peer, and continue with the results of the last process."""
        self.state.verifies = True
        self.results = self._kept = self._told = results
        self._forgotten.on_opened(results.damaged, guards.ranges_of(self._volume.record.guarded))
        self._disputed.on_opened(results)
        self._list(results)
        self._on_new_run()
        maps = self._volume.maps
        for dirty in maps.dirty.values():
            self._volume.coverage.note_unshared(dirty)
        if maps.intact_uncovered is not None and self._volume.coverage.is_on:
            self._volume.coverage.condemn_voided(maps.intact_uncovered)
        maps.intact_uncovered = None
        # The results are stored later than the record, and their file may be gone.
        listed = results.damage_of(self._volume.record.node_id).ranges
        for start, end, _ in self._volume.coverage.condemned.ranges:
            if not overlapping(listed, start, end):
                self.replica.list_damage([(start, end - start)])

    def configure_digests(self, is_wanted: bool) -> None:
        """Begin to keep digests, or drop them. Until the first call, the peer sees no support."""
        self.state.knows_digests = True
        # The lost-block rule: without its digest, a listed block would pass for data.
        coverage = self._volume.coverage
        are_needed = coverage.is_on and bool(self.state.damaged)
        are_needed |= bool(coverage.condemned.ranges)  # or else no write would release them
        self.digests.configure(is_wanted or are_needed)

    def set_read_check(self, mode: ReadCheck) -> None:
        """Take the setting `read_check`. It applies to the reads that begin from now on."""
        self._volume.outbox.changed |= mode is not self.state.read_check
        self.state.read_check = mode

    def on_digest_file_lost(self) -> None:
        """Report that the digest file is missing, damaged, or older than the record."""
        self.digests.on_file_lost()

    def watch_changes(self) -> ChangeWatch:
        """Begin a `Coverage.watch`. The caller must pass the result to `Coverage.release`."""
        return self.digests.watch()

    def job_done(self, number: int, result: VerifyResult) -> None:
        """Report the end of a job of `Outbox.verify`."""
        if not self._volume.failed:
            self.replica.on_job_done(number, result)
            self.is_active |= self._background.checks is not None  # its rest may have ended

    def fetch_damaged(self, offset: int, length: int, then: Callable[[Fetched], None]) -> bool:
        """Get what a read of a range needs beside the backing. False if it meets no known damage.

        Call it only while `Volume.damaged` has a range. `then` may be called at once.
        """
        end = offset + length
        found = overlapping(self.state.damaged, offset, end)
        cut = [(max(each.start, offset), min(each.end, end)) for each in found]

        def on_fetched(fetched: Fetched) -> None:
            fetched.lost = self.checked_reads.still_lost(fetched.lost, (offset, length))
            then(fetched)
            supplied = [(at, len(data)) for at, data in fetched.patches]
            self.checked_reads.heal_listed(blocks_of(supplied))

        if cut:
            spans = [(start, stop - start) for start, stop in cut]
            self.urgent.fetch(spans, on_fetched, is_for_client=True)
        return bool(cut)

    def share_lost(self, target: Peer, blocks: list[int], then: Callable[[bool], None]) -> None:
        """Have a resync's target store the digests of blocks that were left out."""
        link = self._links.to(target)
        if link is None:
            then(False)
            return
        self.is_active = True
        share_digests(link.pair, blocks, then)

    def condemn_unrestored(self, spans: list[Span], then: Callable[[], None]) -> None:
        """Condemn the blocks that a rollback cannot bring back, here and on the other replicas."""
        self.replica.disown(spans)
        self.urgent.heal(spans, lambda _lost: then())

    def cover_of_read(self, offset: int, length: int) -> Cover | None:
        """Return the blocks of a client's read to compare; see `CheckedReads.cover_of`."""
        return self.checked_reads.cover_of(offset, length)

    @property
    def is_read_beside_writes(self) -> bool:
        """Whether a client's read needs `defers_read`, which costs much more."""
        return self.checked_reads.is_beside_writes

    def defers_read(self, read: Op, span: Span, again: Callable[[], None]) -> bool:
        """Return whether a client's read must wait for writes; see `CheckedReads.defers`."""
        is_deferred = self.checked_reads.defers(read, span, again)
        if is_deferred:
            self.is_active = True
        return is_deferred

    def judge_read(self, read: Op, mismatches: Mismatches, again: Callable[[], None]) -> Answer:
        """Decide on a read that has met a mismatch; see `CheckedReads.judge`."""
        return self.checked_reads.judge(read, mismatches, again)

    def count_read(self, read_bytes: int, checked_bytes: int) -> None:
        """Count a read that is served."""
        self.state.reads.read_bytes += read_bytes
        self.state.reads.checked_bytes += checked_bytes

    def may_rewrite(self, offset: int, length: int) -> bool:
        """Report a bad sector under a DIGEST. Return whether the range may count as different.

        The source overwrites such a range in any case. An inconsistent replica has nothing to lose,
        and failing it again would keep it from ever rejoining. So its errors have no limit.
        """
        state = self.state
        return self._volume.record.inconsistent or (
            state.verifies and state.sectors.may_repair(offset, length)
        )

    def on_rewritten(self, peer: str, offset: int, length: int) -> None:
        """Report that a frame of the peer has overwritten a range that could not be read."""
        if self.state.verifies:
            self.state.sectors.on_repaired(offset, length, peer)

    # Commands.

    def start(self, number: int, order: VerifyOrder) -> None:
        """Begin or continue a verify or a repair, or leave it to one that is running."""
        self._volume.answer(number, self._start(order))

    def _start(self, order: VerifyOrder) -> Verdict:
        volume = self._volume
        if (refusal := orders.refusal(volume, self._pair, order)) is not None:
            return refusal
        if not order.is_alone and (unheard := self._ask_for_results()):
            return refused("VOLUME_BUSY", unheard[0].pair.peer.reason("results-awaited"))
        planned = orders.plan(volume, self.results, order)
        if isinstance(planned, Verdict):
            return planned
        if order.is_trial:
            return granted(volume.reason("run-possible", kind=planned.kind))
        self._change(self.results.begin(planned))
        self._work()
        if planned.cursor > planned.start:
            return granted(volume.reason("run-continued", kind=planned.kind))
        return granted(volume.reason("run-started", kind=planned.kind))

    def _ask_for_results(self) -> list[Link]:
        """Return the links in sync over which no results have come yet, and ask for them."""
        links = self._links.all
        unheard = [link for link in links if link.pair.peer.is_established and not link.is_heard]
        for link in unheard:
            self._send(link)
        return unheard

    def stop(self, number: int, by: str) -> None:
        """Stop the run. That needs no peer, which learns of it when it is connected."""
        volume, run = self._volume, self.results.running
        self._change(self.results.stop(volume.wall_clock_s, f"{operator(by)} stopped it"))
        cause = volume.reason("run-stopped", kind=run.kind) if run else volume.reason("no-run")
        volume.answer(number, granted(cause))

    # `Feature`, where the methods without a docstring are described.

    def on_opening(self, opening: Opening) -> None:
        self.digests.on_opened(has_crashed=opening.has_crashed, trust=opening.trust)
        self.digests.on_damage_found(opening.damaged)

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        self.checked_reads.on_record_stored()

    def hello_fields(self) -> dict[str, Any]:
        return {"verifies": self.state.verifies, "digests": self.state.knows_digests}

    @property
    def needs_poll(self) -> bool:
        return self._is_active

    @property
    def prevents_dozing(self) -> bool:
        return self._is_active or self._background.checks is not None

    @property
    def prevents_rest(self) -> bool:
        return self.prevents_dozing or self.results.running is not None

    def on_frame(self, peer: Peer, frame: Frame) -> None:
        """Handle a frame of a comparison. Raises `PeerError` if it breaks the protocol."""
        kind = frame[0]
        if peer.is_extra and peer is not self._volume.third:
            if kind is Type.VERIFY_ANSWER:
                self.zeroes.on_answer(peer, frame)
            return
        link = self._links.to(peer)
        if link is None or not (peer.phase in AGREED and link.pair.peer_verifies):
            raise PeerError(f"{kind.name}: not expected now")
        if kind is Type.VERIFY_ASK:
            self.is_active = True
            link.pair.on_ask(frame)
        elif kind is Type.VERIFY_ANSWER:
            link.pair.on_answer(frame)
        elif kind is Type.VERIFY_CANCEL:
            link.pair.on_cancel()
        else:
            body = decode_body(kind, frame[6])  # type: ignore[arg-type]
            self._on_results(link, stored_form.from_json(body))

    def _on_results(self, link: Link, theirs: Results) -> None:
        volume = self._volume
        is_first_of_three = volume.third is not None and not link.is_heard
        has_returned = is_first_of_three and volume.is_primary
        if not link.pair.peer_knows_digests:
            theirs = theirs.with_damage_of(self.results)
        link.heard_on = link.pair.peer.connection_number
        link.sent = theirs
        if has_returned:
            merged = merge_returned(self.results, theirs)
        else:
            merged = merge(self.results, theirs, self._replica_count)
        if is_first_of_three:
            merged = keep_own_damage(merged, self.results, volume.record.node_id)
        if merged != self.results:
            if merged != replace(self.results, has_news=False):
                self._end_sweep()
            self._change(merged)
        self._publish()
        self._work()

    def on_handshake_recorded(self, peer: Peer, theirs: Hello) -> None:
        """Forget the damage of the one of three replicas to which a full resync begins."""
        is_full = peer.decision is not None and peer.decision.action is Action.FULL_SOURCE
        if is_full and self._volume.third is not None:
            self._change(self.results.without_damage_of(peer.node_id))

    def on_handshake_agreed(self, peer: Peer) -> None:
        """Forget the differences if a full resync begins. Its target keeps them for an undo."""
        decision = peer.decision
        if decision is not None and decision.action in (Action.FULL_SOURCE, Action.FULL_TARGET):
            if decision.action is Action.FULL_TARGET and self.results.differences:
                keep_listed(self._volume)
            volume, is_source = self._volume, decision.action is Action.FULL_SOURCE
            if not is_source:
                # The list and the digests go now, and the resync may never reach the blocks.
                volume.coverage.condemn_listed([(0, volume.size_bytes)])
            if not is_source and not volume.record.has_known_content:
                self.digests.restart()  # the backing may be another one
            if volume.third is None:
                source_id = volume.record.node_id if is_source else peer.node_id
                self._change(self.results.void(volume.wall_clock_s, source_id))
            elif not is_source:
                # The remaining replica may differ as before.
                self._change(self.results.without_damage_of(volume.record.node_id))

    def on_peer_changed(self, peer: Peer) -> None:
        """Compare with another node from now on. A newcomer is a copy of this replica."""
        volume = self._volume
        self._links.on_peer_changed(peer)
        self.zeroes.forget()
        if peer.connected and volume.third is None:
            self._change(self.results.void(volume.wall_clock_s, volume.record.node_id))
            self._has_new_peer = bool(self.state.damaged)

    def _examine_zeroes(self) -> None:
        """Check the damage with a new peer. One of release 0.5 learns only so of its zeroes."""
        pair = self._pair
        if pair is not None and pair.peer.is_established and pair.check_term() and pair.is_leader:
            self._has_new_peer = False
            spans = [(start, end - start) for start, end, _ in self.state.damaged]
            self.urgent.heal(spans, lambda _lost: None)

    def on_peer_in_sync(self, peer: Peer) -> None:
        """Report what a full resync has found, if one has just ended."""
        report.emit_full_resync(peer)
        self._disputed.on_peer_in_sync()

    def poll(self) -> None:
        """End the term as soon as its conditions change. Called in each turn while `is_active`."""
        for checks in self._all_checks:
            checks.replicas.check_term()
        self.rescue.poll()
        self.checked_reads.poll()
        overtaking.begin_checks(self._volume, self._writes, self._links.checks, self._alone)
        is_checking = any(checks or checks.replicas.is_busy for checks in self._all_checks)
        # A background pass rests nearly always, and a poll would then only slow the clients.
        is_checking |= self._forgotten.is_checking or self.checked_reads.awaits_writes
        self.is_active = is_checking or bool(self._sweep) or self.rescue.is_running

    def tick(self) -> None:
        """Watch the time limit and the reservations, share the progress, and resume the work."""
        volume, run = self._volume, self.results.running
        for checks in self._all_checks:
            if checks:
                checks.tick()
        self.urgent.tick()
        self.checked_reads.tick()
        self.overwrites.tick()
        if self._has_new_peer:
            self._examine_zeroes()
        self.digests.tick()
        self._forgotten.work()
        self.is_active |= self._forgotten.is_checking
        self._forget_former_replicas()
        if volume.now - self._told_s >= KEEP_INTERVAL_S:
            self._tell_damage()
        if run is not None and 0 < run.until_s <= volume.wall_clock_s:
            self._change(self.results.stop(volume.wall_clock_s, "its time is up"))
        if run is not None and self._obstacle():
            self._progress.begin(volume.now)
        self._progress.measure(volume.now)
        self._publish()
        self._begin_first_verify()
        self._work()

    def _begin_first_verify(self) -> None:
        """On the leader, begin the verify of a clone that was created from two seeds."""
        volume = self._volume
        third = volume.third
        lacks_a_replica = third is not None and not third.is_established
        if not first_verify.is_due(volume.record, self.results, lacks_a_replica=lacks_a_replica):
            return
        if orders.refusal(volume, self._pair, VerifyOrder()) or self._checks_for(None) is None:
            return
        if not self._ask_for_results():
            run = first_verify.new_run(volume.record, volume.wall_clock_s)
            self._change(self.results.begin(run))

    def _forget_former_replicas(self) -> None:
        """Take the damage of a third replica off the list when the volume no longer has it."""
        self._has_had_three |= self._volume.third is not None
        if self._volume.is_primary and (results := self._without_former()) is not self.results:
            self._change(results)

    def _without_former(self) -> Results:
        """Return the results without the damage of a third replica that has left."""
        volume, results = self._volume, self.results
        # A new replica has no generation until its copy ends.
        if volume.record.fresh or not (self._has_had_three and results.damage):
            return results
        present = {*report.node_names(volume), *volume.record.generation.named}
        for each in self.results.damage:
            if each.node_id not in present:
                results = results.without_damage_of(each.node_id)
        return results

    # The leader's work.

    def _work(self) -> None:
        run = self.results.running
        checks = self._checks_for(run)
        self._background.work(checks if run is None and self.state.knows_digests else None)
        self.is_active |= self._background.checks is not None
        self._is_queued = False
        if run is None:
            return
        if checks is not None and not run.alone_id:
            run = self._note_replicas(checks)
        if run.alone_id and self._is_peer_older:
            self.on_sweep_failed("a peer of an older release has connected")
        elif checks is None or self._must_queue(run):
            self._end_sweep()
        elif run.is_whole and not run.source_id and run.end < self._volume.size_bytes:
            self._end_sweep()
            self._change(self.results.extend(self._volume.size_bytes))
        elif self._sweep is not None and not self._sweep.is_over:
            self._sweep.advance()
        elif run.end > self._volume.size_bytes or run.source_id not in self._source_ids():
            self.on_sweep_failed("the volume has changed since it began")
        elif self._is_checking_snapshots or self._lacks_source(checks, run):
            return
        elif not (checks or (not run.alone_id and any(self._links.checks))):
            # An earlier sweep's repairs must be durable first.
            known = self.results.ranges
            # The overflow rule condemns blocks that no check has listed.
            only = union(known, self.state.damaged) if run.source_id else None
            self._sweep = Sweep(checks, run, self.count_client_requests, self, only)
            self.is_active = True
            self._sweep.start(has_known_ranges=bool(known))

    def _must_queue(self, run: VerifyRun) -> bool:
        """Return whether the run is a clone's first verify, and another clone has the turn."""
        volume = self._volume
        if first_verify.is_first_verify(volume.record, run):
            self._is_queued = not volume.budget.take_verify_turn(volume.now, run.id)
        return self._is_queued

    def _note_replicas(self, checks: Pieces) -> VerifyRun:
        """Record in the run which replicas it goes on with, and return it."""
        before = self.results.running
        third = self._volume.third
        if third is not None and checks.replicas.lacks_a_replica:
            self._change(self.results.leave_out(third.name))
        else:
            self._change(self.results.include_all(checks.replicas.node_ids))
        run = self.results.running
        assert before is not None and run is not None
        if self._sweep and (self._sweep.checks is not checks or run.cursor != before.cursor):
            self._end_sweep()
        return run

    @staticmethod
    def _lacks_source(checks: Pieces, run: VerifyRun) -> bool:
        """Return whether a repair must wait for the third replica, which it is to keep."""
        is_read = run.source_id in (0, *checks.replicas.node_ids)
        return checks.replicas.lacks_a_replica and not is_read

    def _checks_for(self, run: VerifyRun | None) -> Pieces | None:
        """Return the checks with which this node may lead a run now; without one, a pass."""
        volume, pair = self._volume, self._pair
        if run is None and not self.state.knows_digests:
            return None
        if run is not None and run.alone_id:
            is_alone = run.alone_id == volume.record.node_id
        elif pair is not None and pair.check_term() and pair.peer.is_established:
            return self._checks_in_sync(needs_results=run is not None) if pair.is_leader else None
        else:
            has_sole_copies = pair is None or (volume.is_primary and not pair.peer.connected)
            is_alone = run is None and has_sole_copies
        return self._alone if is_alone and self._alone.replicas.check_term() else None

    def _checks_in_sync(self, *, needs_results: bool) -> Pieces | None:
        """Return the checks of all replicas that are in sync, if each of them can be asked.

        A follower that cannot is either back or dropped within seconds.
        """
        links = self._links
        assert links.peer is not None
        third = links.third
        has_follower = third is not None and third.pair.peer.is_named and self._volume.is_primary
        asked = links.all if has_follower else [links.peer]
        if needs_results and not all(link.has_exchanged for link in asked):
            return None
        checks = links.of_three if has_follower else links.peer.checks
        return checks if checks.replicas.check_term() else None

    @property
    def _is_peer_older(self) -> bool:
        pair = self._pair
        return pair is not None and pair.peer_verifies and not pair.peer_knows_digests

    @property
    def _is_checking_snapshots(self) -> bool:
        run = self.results.running
        return run is not None and run.cursor == run.end and self.awaits_snapshots(run)

    def _activate(self) -> None:
        self.is_active = True

    def _note(self, seen: Seen) -> None:
        """List what a check outside a run has found."""
        self._note_all([seen])

    def _note_all(self, findings: list[Seen]) -> None:
        """Like `_note`, with one change of the results for all these findings."""
        for seen in findings:
            self._tell_sweeps(seen)
        results = self.results
        for seen in findings:
            results = results.note(seen, self._volume.wall_clock_s, self._replica_count)
        # A change of a long list takes milliseconds, in which no client is served.
        self._change(results)

    def _tell_sweeps(self, seen: Seen) -> None:
        for sweep in (self._sweep, self._background, self._forgotten):
            if sweep is not None:
                sweep.on_noted(seen)

    def _source_ids(self) -> tuple[int, ...]:
        return 0, *self._volume.record.generation.named

    def count_client_requests(self) -> int:
        """Return a number that grows with each request of a client."""
        return self._writes.number + self.count_client_reads()

    def _end_sweep(self) -> None:
        if self._sweep is not None:
            self._sweep.is_over, self._sweep = True, None

    def _on_term_ended(self, checks: Pieces) -> None:
        run = self.results.running
        if run is None or (self._sweep is not None and self._sweep.checks is checks):
            self._end_sweep()
        if self._background.checks is checks:
            self._background.stop()
        if checks is self._alone:
            self._forgotten.stop()
        checks.abort()

    # `sweep.Listener`, where these methods are described.

    def on_compared(self, seen: Seen) -> None:
        passed = [offset for offset in self._repaired if offset < seen.end]
        repaired_bytes = sum(self._repaired.pop(offset) for offset in passed)
        now_s = self._volume.wall_clock_s
        revised = self.results.record(seen, repaired_bytes, now_s, self._replica_count)
        advanced = revised.advance(seen.end, repaired_bytes)
        self._change(advanced.stop_on_new_damage(self.results, now_s))
        self._stop_serving(seen)

    def _stop_serving(self, seen: Seen) -> None:
        self.checked_reads.stop_serving(seen.damaged.get(self._volume.record.node_id, []))

    def on_damage_seen(self, seen: Seen) -> None:
        self._stop_serving(seen)  # the run may be stopped before its cursor passes
        if self._sweep is None or self._sweep.is_over:
            self._note(seen)
            return
        self._tell_sweeps(seen)
        now_s = self._volume.wall_clock_s
        revised = self.results.record(seen, 0, now_s, self._replica_count)
        if revised != self.results:
            revised = replace(revised, revision=revised.revision + 1)
            self._change(revised.stop_on_new_damage(self.results, now_s))

    def on_repaired(self, offset: int, count_bytes: int) -> None:
        self._repaired[offset] = self._repaired.get(offset, 0) + count_bytes

    def on_swept(self) -> None:
        run = self.results.running
        assert run is not None
        has_read_all = not run.alone_id or self._pair is None
        at_end = self.results.advance(run.end, 0)
        if self.awaits_snapshots(run):
            self._change(at_end)  # a later sweep finds nothing to do, and finishes the run
            return
        self._change(at_end.finish(self._volume.wall_clock_s, has_read_all=has_read_all))

    def on_sweep_failed(self, reason: str) -> None:
        self._change(self.results.stop(self._volume.wall_clock_s, reason))

    # The results.

    def _change(self, new: Results) -> None:
        old, self.results = self.results, new
        if new is old:
            return
        self._list(new)
        if _is_same_run(old, new):
            assert old.run is not None and new.run is not None
            gained = report.done_bytes(new.run) - report.done_bytes(old.run)
            self._progress.done(max(0, gained), self._volume.now)
            if self._may_have_repaired_here(new.run):
                self.replica.keeps_version = False  # an earlier process may have done that
            return
        self._end_sweep()
        self._on_new_run()
        # Reads can heal hundreds of blocks a second. `tick` then tells of them together.
        has_only_healed = new.run == old.run and not new.ranges and not old.ranges
        if not has_only_healed or self._volume.now - self._told_s >= KEEP_INTERVAL_S:
            self._tell_damage()
        report.emit_changes(self._volume, old, new)
        if new.run == old.run and new.differences and not old.differences:
            report.emit_differences(self._volume, new)
        self._volume.outbox.changed = True
        self._publish()

    def _tell_damage(self) -> None:
        if self.results.damage != self._told.damage:
            report.emit_damage(self._volume, self._told, self.results)
            self._told, self._told_s = self.results, self._volume.now
            self._volume.outbox.changed = True

    def _list(self, results: Results) -> None:
        """Guard the differences against resyncs. Known damage must not refute the backing."""
        volume = self._volume
        forgotten = self._forgotten.ranges
        listed = (results.differences, results.damage, forgotten)
        self._note_own_damage()
        if listed != self._listed:
            self._disputed.on_listed(results)
        if listed != self._listed or not results.damage:
            self.digests.guard(union(results.damaged, forgotten))
        if listed != self._listed:
            self._listed = listed
            volume.listed = union(results.ranges, forgotten)
            for start, end, _ in volume.listed:
                volume.commits.pins.admits(start, end - start, None)
            self.replica.exempt()
            self.checked_reads.on_listed()
            if volume.listed:
                volume.commits.request()

    def _on_forgotten_checked(self, seen: Seen) -> None:
        self._note(seen)
        self._forgotten.settle(seen)
        self._list(self.results)

    def _note_own_damage(self) -> None:
        """No merge of the results takes a condemned block off this replica's damage."""
        coverage = self._volume.coverage
        listed = self.results.damage_of(self._volume.record.node_id).ranges
        coverage.listed = union(listed, self._forgotten.ranges)
        coverage.damaged = coverage.listed
        coverage.lost = self.results.lost
        proven = union(listed, coverage.condemned.ranges)
        if proven != self._proven:
            name_damage(self._volume, tuple(sorted(set(proven) - set(self._proven))))
            self._proven = proven
        before = self.state.damaged
        self.state.damaged = union(proven, self._forgotten.ranges)
        self._volume.gate.on_damage_changed(before, self.state.damaged)
        if before and not self.state.damaged:
            coverage.condemned.on_no_damage_left()

    def _on_new_run(self) -> None:
        run = self.results.running
        self._progress = Progress(self._volume.now)
        self._repaired.clear()
        self.replica.is_in_repair = run is not None and bool(run.source_id)
        if run is not None:
            self.replica.keeps_version = not self._may_have_repaired_here(run)

    def _may_have_repaired_here(self, run: VerifyRun) -> bool:
        """With three replicas, the count of bytes does not tell which of them was overwritten."""
        return bool(run.repaired_bytes) and self._volume.third is None

    def _publish(self, send_interval_s: float = SEND_INTERVAL_S) -> None:
        """Send and store the results if they have changed, mere progress only at intervals."""
        volume, results = self._volume, self.results
        if _is_due(self._kept, results, volume.now - self._kept_s >= KEEP_INTERVAL_S):
            self._kept, self._kept_s = results, volume.now
            volume.outbox.add_verify_job(Keep(results))
        for link in self._links.all:
            if not (link.pair.peer.is_established and link.pair.peer_verifies):
                continue
            if link.sent_on != link.pair.peer.connection_number:
                if not results.is_blank or link.is_heard:
                    self._send(link)
            elif _is_due(link.sent, results, volume.now - link.sent_s >= send_interval_s):
                self._send(link)

    def _send(self, link: Link) -> None:
        peer = link.pair.peer
        link.sent = self.results
        link.sent_s = self._volume.now
        link.sent_on = peer.connection_number
        knows_three = peer.their_hello is not None and peer.their_hello.follows
        results = self.results if knows_three else self.results.for_a_pair()
        peer.send_control(Type.VERIFY_STATE, stored_form.to_json(results))

    # Status.

    def _obstacle(self) -> str:
        run = self.results.running
        order = VerifyOrder()
        if run is not None and run.alone_id == self._volume.record.node_id:
            order = VerifyOrder(is_alone=True, needs_digests=False)
        elif run is not None and self._volume.third is not None:
            order = VerifyOrder(source=report.node_names(self._volume).get(run.source_id, ""))
        refusal = orders.refusal(self._volume, self._pair, order)
        if refusal is None and self._is_queued:
            return self._volume.reason("other-clone-first").why
        if refusal is None and self._is_checking_snapshots:
            return self._volume.reason("checking-snapshots").why
        return "" if refusal is None else refusal.reason

    def status(self, ranges_max: int = report.STATUS_RANGES) -> dict[str, Any] | None:
        """Return the `verify` object of the status; None without a verify and without damage."""
        snapshots = self.damaged_snapshots()
        if self.results.is_blank and not snapshots:
            return None
        obstacle = self._obstacle()
        # Until the primary has taken it off the list, such damage would seem to be this replica's.
        results = self._without_former()
        found = report.status(self._volume, results, self._progress, obstacle, ranges_max)
        return found | {"damaged_snapshots": snapshots[:ranges_max]}

    def status_fields(self) -> dict[str, Any]:
        return {
            "verify": self.status(),
            "digests": report.digests_status(self._volume, self.digests.error),
            "read_check": report.read_check_status(self.state.read_check, self.state.reads),
            "repaired_sectors": self.state.sectors.status(),
        }


def _is_same_run(old: Results, new: Results) -> bool:
    """Return whether `new` differs from `old` only by the progress of a run that goes on."""
    before = old.running
    return before is not None and new.running is not None and new.running.id == before.id


def _is_due(last: Results, now: Results, is_interval_over: bool) -> bool:
    is_progress = _is_same_run(last, now) and _found_bytes(last) == _found_bytes(now)
    return now != last and (is_interval_over or not is_progress)


def _found_bytes(results: Results) -> int:
    return sum(each.found_bytes for each in results.damage)
