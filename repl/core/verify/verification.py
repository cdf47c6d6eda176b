"""Verify and repair of one volume: the commands, the findings that both nodes share, the status.

A command only changes the findings, on whichever node it is given, and that node sends them to its
peer. The leader then does what the findings ask for. So no command is forwarded, and a run goes on
after a restart, a lost link or a change of roles. docs/internals/verify.md gives the rules.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from repl.core.handshake.decision import Action
from repl.core.model import findings as stored_form
from repl.core.model.differences import BLOCK_BYTES, Span, revise
from repl.core.model.findings import Findings, merge
from repl.core.model.progress import Progress
from repl.core.model.states import AGREED
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.model.verify_jobs import Keep, Result
from repl.core.replication.writes import ClientWrites
from repl.core.state.undo import keep_listed
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify import orders, pieces, report
from repl.core.verify.orders import Order
from repl.core.verify.pair import Pair
from repl.core.verify.pieces import Outcome, Pieces
from repl.core.verify.sweep import Sweep
from repl.core.wire import Frame, PeerError, Type, decode_body
from repl.wording.reasons import operator

#: How often a run's progress is sent to the peer, and stored. All else is sent and stored at once.
SEND_INTERVAL_S = 0.5
KEEP_INTERVAL_S = 5.0


class Verification:
    """The comparisons of one volume with its peer."""

    def __init__(self, volume: VolumeState, writes: ClientWrites) -> None:
        self._volume = volume
        self._writes = writes
        self.findings = Findings()
        #: Whether `poll` has work. `Volume` reads this in every turn.
        self.is_active = False
        self.count_client_reads: Callable[[], int] = lambda: 0
        self._sweep: Sweep | None = None
        #: The read repairs that wait for a term on a resync's source, or on the peer.
        self._postponed: list[Callable[[], None]] = []
        self._progress = Progress(volume.now)
        #: The repaired bytes of the pieces beyond the cursor, by offset.
        self._repaired: dict[int, int] = {}
        #: The findings that were last sent and stored, and when.
        self._sent, self._sent_s = self.findings, volume.now
        self._kept, self._kept_s = self.findings, volume.now
        #: The last connection on which this node has sent its findings, and received the peer's.
        self._sent_on = self._heard_on = 0
        #: Both are None for a volume without a peer.
        self._pair: Pair | None = None
        self._pieces: Pieces | None = None
        for peer in volume.peers.values():
            self._pair = Pair(peer)
            self._pair.on_term_ended = self._on_term_ended
            self._pieces = Pieces(self._pair, writes)

    def open(self, findings: Findings) -> None:
        """Offer comparisons to the peer, and continue with the findings of the last process."""
        self._volume.verifies = True
        self.findings = self._kept = findings
        self._list(findings)
        self._on_new_run()

    # Commands.

    def start(self, number: int, order: Order) -> None:
        """Begin or continue a verify or a repair, or leave it to one that is running."""
        self._volume.answer(number, self._start(order))

    def _start(self, order: Order) -> Verdict:
        volume, pair = self._volume, self._pair
        if (refusal := orders.refusal(volume, pair, order)) is not None:
            return refusal
        assert pair is not None
        if self._heard_on != pair.peer.connection_number:
            self._send()
            return refused("VOLUME_BUSY", pair.peer.reason("findings-awaited"))
        planned = orders.plan(volume, self.findings, order)
        if isinstance(planned, Verdict):
            return planned
        if order.is_trial:
            return granted(volume.reason("run-possible", kind=planned.kind))
        self._change(self.findings.begin(planned))
        self._work()
        return granted(volume.reason("run-started", kind=planned.kind))

    def stop(self, number: int, by: str) -> None:
        """Stop the run. That needs no peer, which learns of it when it is connected."""
        volume, run = self._volume, self.findings.running
        self._change(self.findings.stop(volume.wall_clock_s, f"{operator(by)} stopped it"))
        cause = volume.reason("run-stopped", kind=run.kind) if run else volume.reason("no-run")
        volume.answer(number, granted(cause))

    def mend(self, offset: int, length: int, then: Callable[[bool], None]) -> None:
        """Rewrite the blocks of a range that this node cannot read, from the peer.

        `then` learns whether all of the range can be read now. It may be called at once.
        """
        pair, checks = self._pair, self._pieces
        end = min(offset + length + -(offset + length) % BLOCK_BYTES, self._volume.size_bytes)
        spans = pieces.split(offset - offset % BLOCK_BYTES, end)[::-1]
        retry_until_s = self._volume.now + self._volume.timeouts.peer_timeout_s

        def on_checked(span: Span, outcome: Outcome) -> None:
            if outcome.is_declined and self._volume.now < retry_until_s:
                # The peer declines until it has stored a promotion. Ask again at the next tick.
                spans.append(span)
                self._postponed.append(lambda: check_next(Outcome(is_readable_here=True)))
            else:
                check_next(outcome)

        def check_next(outcome: Outcome) -> None:
            if not outcome.is_readable_here or not spans:
                then(outcome.is_readable_here)
            elif pair is not None and checks is not None and pair.check_term() and pair.is_leader:
                self.is_active = True
                span = spans.pop()
                checks.check(span, 0, partial(on_checked, span))
            elif pair is not None and pair.peer.source is not None and not self._volume.failed:
                # The resync is starting or ending, or this node is being promoted.
                self._postponed.append(lambda: check_next(outcome))
            else:
                then(False)

        check_next(Outcome(is_readable_here=True))

    # Inputs.

    def job_done(self, number: int, result: Result) -> None:
        """Report the end of a job of `Outbox.verify`."""
        assert self._pair is not None
        if not self._volume.failed:
            self._pair.replica.on_job_done(number, result)

    def on_frame(self, frame: Frame) -> None:
        """Handle a frame of a comparison. Raises `PeerError` if it breaks the protocol."""
        kind, pair = frame[0], self._pair
        if pair is None or not (pair.peer.phase in AGREED and pair.peer_verifies):
            raise PeerError(f"{kind.name}: not expected now")
        if kind is Type.VERIFY_ASK:
            self.is_active = True
            pair.on_ask(frame)
        elif kind is Type.VERIFY_ANSWER:
            pair.on_answer(frame)
        elif kind is Type.VERIFY_CANCEL:
            pair.on_cancel()
        else:
            theirs = stored_form.from_json(decode_body(kind, frame[6]))  # type: ignore[arg-type]
            self._heard_on, self._sent = pair.peer.connection_number, theirs
            merged = merge(self.findings, theirs)
            if merged != self.findings:
                self._end_sweep()
                self._change(merged)
            self._publish()
            self._work()

    def on_handshake_agreed(self, peer: Peer) -> None:
        """Forget the differences if a full resync begins. Its target keeps them for an undo."""
        decision = peer.decision
        if decision is not None and decision.action in (Action.FULL_SOURCE, Action.FULL_TARGET):
            if decision.action is Action.FULL_TARGET and self.findings.differences:
                keep_listed(self._volume)
            self._change(self.findings.void(self._volume.wall_clock_s))

    def on_peer_in_sync(self, peer: Peer) -> None:
        """Report what a full resync has found, if one has just ended."""
        report.emit_full_resync(peer)

    def poll(self) -> None:
        """End the term as soon as its conditions change. Called in each turn while `is_active`."""
        assert self._pair is not None
        self._pair.check_term()
        self.is_active = bool(self._pair.is_busy or self._pieces or self._sweep)

    def tick(self) -> None:
        """Watch the time limit and the reservations, share the progress, and resume the work."""
        volume, run = self._volume, self.findings.running
        if self._pieces:
            self._pieces.tick()
        postponed, self._postponed = self._postponed, []
        for resume in postponed:
            resume()
        if run is not None and 0 < run.until_s <= volume.wall_clock_s:
            self._change(self.findings.stop(volume.wall_clock_s, "its time is up"))
        if run is not None and self._obstacle():
            self._progress.begin(volume.now)
        self._progress.measure(volume.now)
        self._publish()
        self._work()

    # The leader's work.

    def _work(self) -> None:
        pair, run = self._pair, self.findings.running
        if pair is None or run is None:
            return
        is_heard = self._heard_on == pair.peer.connection_number == self._sent_on
        if not (pair.check_term() and pair.peer.is_established and is_heard and pair.is_leader):
            self._end_sweep()
        elif run.is_whole and not run.source_id and run.end < self._volume.size_bytes:
            self._end_sweep()
            self._change(self.findings.extend(self._volume.size_bytes))
        elif self._sweep is not None and not self._sweep.is_over:
            self._sweep.advance()
        elif run.end > self._volume.size_bytes or run.source_id not in self._source_ids():
            self.on_sweep_failed("the volume has changed since it began")
        elif not self._pieces:  # an earlier sweep's repairs must be durable first
            assert self._pieces is not None
            known, count = self.findings.differences, self._count_client_requests
            self._sweep = Sweep(pair, self._pieces, run, known, count, self)
            self.is_active = True
            self._sweep.start()

    def _source_ids(self) -> tuple[int, ...]:
        return 0, *self._volume.record.generation.members

    def _count_client_requests(self) -> int:
        return self._writes.number + self.count_client_reads()

    def _end_sweep(self) -> None:
        if self._sweep is not None:
            self._sweep.is_over, self._sweep = True, None

    def _on_term_ended(self) -> None:
        assert self._pieces is not None
        self._end_sweep()
        self._pieces.abort()

    # `sweep.Listener`, where these methods are described.

    def on_compared(self, start: int, end: int, left: list[Span]) -> None:
        passed = [offset for offset in self._repaired if offset < end]
        repaired_bytes = sum(self._repaired.pop(offset) for offset in passed)
        differences = revise(self.findings.differences, start, end, left, repaired_bytes)
        self._change(self.findings.advance(end, differences, repaired_bytes))

    def on_repaired(self, offset: int, count_bytes: int) -> None:
        self._repaired[offset] = self._repaired.get(offset, 0) + count_bytes

    def on_swept(self) -> None:
        run = self.findings.running
        assert run is not None
        at_end = self.findings.advance(run.end, self.findings.differences, 0)
        self._change(at_end.finish(self._volume.wall_clock_s))

    def on_sweep_failed(self, reason: str) -> None:
        self._change(self.findings.stop(self._volume.wall_clock_s, reason))

    # The findings.

    def _change(self, new: Findings) -> None:
        old, self.findings = self.findings, new
        if new is old:
            return
        self._list(new)
        if _is_same_run(old, new):
            assert old.run is not None and new.run is not None
            gained = report.done_bytes(new.run) - report.done_bytes(old.run)
            self._progress.done(max(0, gained), self._volume.now)
            if self._pair is not None and new.run.repaired_bytes:
                self._pair.replica.keeps_version = False  # an earlier process may have done that
            return
        self._end_sweep()
        self._on_new_run()
        report.emit_changes(self._volume, old, new)
        self._volume.outbox.changed = True
        self._publish()

    def _list(self, findings: Findings) -> None:
        """Guard the differences against resyncs. Known damage must not refute the backing."""
        volume = self._volume
        if findings.differences is not volume.listed:
            volume.listed = findings.differences
            free = [volume.pins.admits(start, end - start, None) for start, end, _ in volume.listed]
            if not all(free):
                volume.commits.request()

    def _on_new_run(self) -> None:
        run = self.findings.running
        self._progress = Progress(self._volume.now)
        self._repaired.clear()
        if self._pair is not None and run is not None:
            self._pair.replica.keeps_version = not run.repaired_bytes

    def _publish(self) -> None:
        """Send and store the findings if they have changed, mere progress only at intervals."""
        volume, pair, findings = self._volume, self._pair, self.findings
        if _is_due(self._kept, findings, volume.now - self._kept_s >= KEEP_INTERVAL_S):
            self._kept, self._kept_s = findings, volume.now
            volume.outbox.add_verify_job(Keep(findings))
        if pair is None or not (pair.peer.is_established and pair.peer_verifies):
            return
        connection = pair.peer.connection_number
        if self._sent_on != connection:
            if findings.number or self._heard_on == connection:
                self._send()
        elif _is_due(self._sent, findings, volume.now - self._sent_s >= SEND_INTERVAL_S):
            self._send()

    def _send(self) -> None:
        assert self._pair is not None
        peer = self._pair.peer
        self._sent, self._sent_s = self.findings, self._volume.now
        self._sent_on = peer.connection_number
        peer.send_control(Type.VERIFY_STATE, stored_form.to_json(self.findings))

    # Status.

    def _obstacle(self) -> str:
        refusal = orders.refusal(self._volume, self._pair, Order())
        return "" if refusal is None else refusal.reason

    def status(self, ranges_max: int = report.STATUS_RANGES) -> dict[str, Any] | None:
        """Return the `verify` object of the status; None if the volume was never verified."""
        if not self.findings.number:
            return None
        obstacle = self._obstacle()
        return report.status(self._volume, self.findings, self._progress, obstacle, ranges_max)


def _is_same_run(old: Findings, new: Findings) -> bool:
    """Return whether `new` differs from `old` only by the progress of a run that goes on."""
    before = old.running
    return before is not None and new.running is not None and new.running.id == before.id


def _is_due(last: Findings, now: Findings, is_interval_over: bool) -> bool:
    return now != last and (is_interval_over or not _is_same_run(last, now))
