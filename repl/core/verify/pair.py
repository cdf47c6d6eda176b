"""The two replicas as the leader of a comparison sees them, and the other node's side of that.

Requests are valid for one *term*. A term lasts while the replicas are in sync on one connection,
and neither the roles nor the generation change. During a term, only the leader can issue client
writes, so its reservations hold for both replicas. The other node declines every request while it
is primary or changes its role.

A running resync has terms too, in which its source leads. They serve only for read repairs.

**No repair is written after its reservation has ended.** The leader ends a term with VERIFY_CANCEL
before it releases a reservation. That frame precedes every write that the release lets through.
A repair that is already in the disk's queue is ordered before those writes by the queue.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import replace
from functools import partial

from repl.core.model.coverage import spans_of
from repl.core.model.differences import Span
from repl.core.model.states import Phase
from repl.core.model.verify_jobs import VerifyResult
from repl.core.state.volume_state import Peer
from repl.core.verify import requests
from repl.core.verify.proof import judge, matching
from repl.core.verify.replica import LocalReplica
from repl.core.verify.replicas import Replicas
from repl.core.verify.requests import DECLINED, Then, VerifyRequest, VerifyStep
from repl.core.wire import Frame, PeerError, Type

#: The most requests of the peer that this node works on. Further ones are declined.
SERVED_MAX = 128
_READS_OF_A_CHECK = (VerifyStep.EXAMINE, VerifyStep.READ)


class Pair(Replicas):
    """The requests in flight to both replicas, and those of the peer to this one."""

    def __init__(self, peer: Peer, replica: LocalReplica) -> None:
        super().__init__(peer.volume, replica)
        self.peer = self.other = peer
        self._served = 0
        #: For a leader that cannot condemn: the last answer about each piece with condemned blocks.
        self._examined: dict[Span, VerifyResult] = {}

    @property
    def peer_knows_digests(self) -> bool:
        """Whether the connected peer knows the requests about stored digests."""
        hello = self.peer.their_hello
        return hello is not None and hello.digests

    @property
    def peer_verifies(self) -> bool:
        """Whether the connected peer knows the frames of a comparison."""
        hello = self.peer.their_hello
        return hello is not None and hello.verifies

    @property
    def is_resync_with_digests(self) -> bool:
        """Whether this node resyncs a peer that knows the requests about stored digests."""
        return self.peer.source is not None and self.peer.keeps_log and self.peer_knows_digests

    @property
    def is_leader(self) -> bool:
        """Whether this node leads: the primary does, and without one the lower member."""
        if self.volume.record.is_follower:
            return False
        if self.peer is self.volume.third:
            return self.volume.is_primary
        if not self.peer.is_established:
            return self.peer.phase is Phase.SOURCE
        if self.volume.is_primary or self.peer.status.role == "primary":
            return self.volume.is_primary
        return self.volume.record.node_id < self.peer.node_id

    @property
    def is_busy(self) -> bool:
        """Whether a request is in flight."""
        return bool(self._open or self._served)

    def _conditions(self) -> tuple[Hashable, ...] | None:
        volume, peer = self.volume, self.peer
        is_changing = volume.is_changing_role or volume.is_changing_generation or peer.is_leaving
        is_healthy = not (volume.failed or volume.abandoned_writes)
        is_resyncing = peer.keeps_log and peer.phase in (Phase.SOURCE, Phase.TARGET)
        is_paired = (peer.is_established or is_resyncing) and self.peer_verifies
        if not is_paired or not is_healthy or is_changing:
            return None
        if peer is volume.third and peer.is_established and not peer.is_named:
            return None  # no write waits for it, so a reservation would not hold for its replica
        generation = volume.record.generation.id if volume.record.lineage else 0
        return peer.connection_number, peer.phase, volume.is_primary, generation, volume.size_bytes

    def end_term(self) -> None:
        """Decline all requests in flight, on both nodes."""
        self.cancel()
        super().end_term()

    def cancel(self) -> None:
        """Have the peer decline the requests that it has."""
        is_connected = self._facts is not None and self._facts[0] == self.peer.connection_number
        if is_connected and any(is_remote for _request, _then, is_remote in self._open.values()):
            self.peer.send(Type.VERIFY_CANCEL)

    # The leader.

    def ask(self, request: VerifyRequest, then: Then, *, is_remote: bool) -> None:
        if not is_remote:
            super().ask(request, then, is_remote=False)
            return
        assert self._facts is not None, "a request outside a term"
        if request.step is VerifyStep.SAVE and not (
            self.peer.their_hello and self.peer.their_hello.saves
        ):
            then(VerifyResult())
            return
        if request.step is VerifyStep.CONDEMN and not requests.can_condemn(self.peer):
            then(VerifyResult())
            return
        if request.step > VerifyStep.SYNC and not self.peer_knows_digests:
            if request.step not in requests.OLDER_STEPS:
                then(VerifyResult(bytes(request.result_bytes), self.volume.size_bytes))
                return
            request = replace(request, step=requests.OLDER_STEPS[request.step])
        self._number += 1
        self._open[self._number] = request, then, True
        requests.send_request(self.peer, self._number, request)

    def ask_both(
        self, request: VerifyRequest, then: Callable[[VerifyResult, VerifyResult], None]
    ) -> None:
        results: dict[bool, VerifyResult] = {}

        def collect(is_remote: bool, result: VerifyResult) -> None:
            results[is_remote] = result
            if len(results) == 2:
                then(results[False], results[True])

        self.ask(request, partial(collect, True), is_remote=True)
        self.ask(request, partial(collect, False), is_remote=False)

    def on_answer(self, frame: Frame) -> None:
        """Handle VERIFY_ANSWER. One to a request of an earlier term only counts as progress."""
        number = frame[1]
        entry = self._open.get(number)
        if number > self._number or (entry is not None and not entry[2]):
            raise PeerError("VERIFY_ANSWER: it answers no request")
        answered_s = self.replica.state.answered_s
        if entry is None:
            # Only a request that has waited for the disk outlasts its term.
            answered_s[self.peer.name] = self.volume.now
            return
        result = requests.result_from(frame, entry[0])
        if entry[0].step is VerifyStep.EXAMINE and not requests.can_condemn(self.peer):
            result = replace(result, can_condemn=False)
        if entry[0].step in _READS_OF_A_CHECK and not result.is_declined:
            answered_s[self.peer.name] = self.volume.now
        self._on_result(number, result)

    # The node that is asked.

    def on_ask(self, frame: Frame) -> None:
        """Handle VERIFY_ASK. Each one gets its answer, unless the connection ends."""
        peer, number, request = self.peer, frame[1], requests.request_from(frame)
        if not self.check_term() or self.volume.is_primary or self._served >= SERVED_MAX:
            requests.send_result(peer, number, DECLINED)
            return
        is_valid, connection = partial(self._is_term, self._term), peer.connection_number

        def answer(result: VerifyResult) -> None:
            self._served -= 1
            if request.step is VerifyStep.EXAMINE and not requests.can_condemn(peer):
                self._note_examined(request, result)
                result = requests.without_condemned(result)
            if peer.connection_number == connection:
                requests.send_result(peer, number, result if is_valid() else DECLINED)

        self._served += 1
        if request.step is VerifyStep.ADOPT:
            self._release_accepted(request)
        self.replica.carry_out(request, is_valid, answer, peer)

    def _note_examined(self, request: VerifyRequest, result: VerifyResult) -> None:
        """Release what matches its digest, because a leader that cannot condemn never does."""
        span = request.offset, request.length
        self._examined.pop(span, None)
        if requests.condemned_in(result):
            self._examined[span] = result
            proof = judge(result, result, is_in_sync=True)
            self._release(span, result, ~(proof.damaged_here | proof.unreadable_here))

    def _release_accepted(self, adoption: VerifyRequest) -> None:
        """Release what that leader's repair accepts. Its reservation has kept the content."""
        span = adoption.offset, adoption.length
        if (examined := self._examined.pop(span, None)) is not None:
            self._release(span, examined, adoption.detail & matching(examined, adoption.data))

    def _release(self, span: Span, examined: VerifyResult, blocks: int) -> None:
        for each in spans_of(*span, blocks & requests.condemned_in(examined)):
            self.volume.coverage.release_condemned(*each)

    def on_cancel(self) -> None:
        """Handle VERIFY_CANCEL: write nothing more for the peer's earlier requests."""
        if not self.volume.is_primary:
            self.end_term()
