"""All three replicas of a volume, as their primary sees them while both others are in sync.

The requests travel through the two `Pair`s, so a receiver cannot tell them from those of a pair. A
term lasts while both pairs keep theirs. Its end is the end of both, so that each receiver gets its
VERIFY_CANCEL before a reservation is released.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial

from repl.core.model.verify_jobs import UNREADABLE, VerifyResult
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.pair import Pair
from repl.core.verify.replica import LocalReplica
from repl.core.verify.replicas import Replicas
from repl.core.verify.requests import DECLINED, Then, VerifyRequest, VerifyStep
from repl.core.wire import DIGEST_BYTES

#: A replica is named by its place: this node's is 0, the secondary's 1, and the follower's 2.
HERE = 0
PLACES = range(3)


class Trio(Replicas):
    """The requests in flight to three replicas."""

    def __init__(self, volume: VolumeState, replica: LocalReplica) -> None:
        super().__init__(volume, replica)
        self._pairs: tuple[Pair, ...] = ()

    def use(self, pairs: tuple[Pair, ...]) -> None:
        """Take the pairs with the peer and with the third replica, or none."""
        former = self._pairs
        self._pairs = ()
        if self._facts is not None:
            for pair in former:
                pair.cancel()
            self.end_term()
        self._pairs = pairs
        self.other = pairs[0].peer if pairs else None

    @property
    def others(self) -> list[Peer]:
        return [pair.peer for pair in self._pairs]

    def _conditions(self) -> tuple[Hashable, ...] | None:
        if not (self._pairs and self.volume.is_primary):
            return None
        # The end of one pair's term can end the other's, so look again afterwards.
        for pair in self._pairs:
            pair.check_term()
        if all(pair.check_term() and pair.peer.is_established for pair in self._pairs):
            return tuple(self.node_ids)
        return None

    def on_pair_ended(self) -> None:
        """End the term, because that of one pair has ended."""
        if self._facts is not None:
            self.end_term()

    def _withdraw_requests(self) -> None:
        for pair in self._pairs:
            pair.cancel()
        for pair in self._pairs:
            pair.end_term()

    def name_of(self, place: int) -> str:
        """Return the node of a replica."""
        return self.volume.node if place == HERE else self.others[place - 1].name

    def ask_one(self, place: int, request: VerifyRequest, then: Then, source: int = 1) -> None:
        """Ask one replica, and call `then` once. `source` has supplied the data of a write."""
        if self._facts is None:
            then(DECLINED)  # an answer that came at once has ended the term
            return
        self._number += 1
        number = self._number
        self._open[number] = request, then, place != HERE

        def on_result(result: VerifyResult) -> None:
            if number in self._open:
                self._on_result(number, result)

        if place == HERE:
            is_valid = partial(self._is_term, self._term)
            self.replica.carry_out(request, is_valid, on_result, self.others[source - 1])
        else:
            self._pairs[place - 1].ask(request, on_result, is_remote=True)

    def ask_all(
        self,
        request: VerifyRequest,
        then: Callable[[list[VerifyResult]], None],
        on_two: Callable[[dict[int, VerifyResult]], None] = lambda _results: None,
    ) -> None:
        """Ask each replica, and call `then` with the results in the order of their places.

        `on_two` gets the first two results that are not declined, by place.
        """
        results: dict[int, VerifyResult] = {}

        def collect(place: int, result: VerifyResult) -> None:
            results[place] = result
            answers = {at: each for at, each in results.items() if not each.is_declined}
            if place in answers and len(answers) == 2:
                on_two(answers)
            if len(results) == len(PLACES):
                then([results[each] for each in PLACES])

        for place in reversed(PLACES):
            self.ask_one(place, request, partial(collect, place))

    def ask_both(
        self, request: VerifyRequest, then: Callable[[VerifyResult, VerifyResult], None]
    ) -> None:
        """Ask each replica. To a sweep, the two receivers look like one peer."""

        def on_answered(results: list[VerifyResult]) -> None:
            here, secondary, follower = results
            then(here, _joined(request, secondary, follower))

        self.ask_all(request, on_answered)


def _joined(request: VerifyRequest, one: VerifyResult, other: VerifyResult) -> VerifyResult:
    """Return one answer for two replicas. It has the flags of both, and the holes that they share.

    A unit in which they differ counts as unreadable, and so equals nothing.
    """
    if one.is_declined or other.is_declined:
        return DECLINED
    if request.step is VerifyStep.WANTED:
        data = _either(one.data, other.data)
    else:
        units = (slice(at, at + DIGEST_BYTES) for at in range(0, len(one.data), DIGEST_BYTES))
        data = b"".join(one.data[u] if one.data[u] == other.data[u] else UNREADABLE for u in units)
    hole_end = min(one.hole_end, other.hole_end)
    return VerifyResult(data, hole_end, _either(one.stored, other.stored))


def _either(one: bytes, other: bytes) -> bytes:
    """Return the bits that are set in either."""
    bits = int.from_bytes(one, "little") | int.from_bytes(other, "little")
    return bits.to_bytes(max(len(one), len(other)), "little")
