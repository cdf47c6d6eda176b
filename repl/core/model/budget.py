"""The budget that a node's resyncs, moves, verifies and backups share.

Without clients it sets no limit. With clients, background work goes in pieces, and a rest follows
each. The pieces of all volumes queue for one share of the time. That share follows how much the
clients lose, and never falls below 1 / (1 + `FACTOR_MAX`). A resync that restores redundancy
can have a guaranteed share beside that one.

The budget guards no data. Workers change its cells without a lock: a lost update costs one rest.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

#: The clients may lose this share of their time to background work.
LOSS_MAX: Final = 0.15
#: A rest lasts so many times as long as its piece: until the clients' loss is known, and at most.
FACTOR_FIRST: Final = 7.0
FACTOR_MAX: Final = 15.0
REST_S_MAX: Final = 2.0
#: Clients count as present for this long after a tick in which they made a request.
PRESENT_S: Final = 0.5
#: All work stops this long so often, so that a whole tick shows the clients' latency without it.
GAP_S: Final = 0.5
GAP_INTERVAL_S: Final = 5.0
#: The factor does not fall for this long after any volume has suffered, or after it has fallen.
HOLD_S: Final = 0.35
#: A clone keeps its turn to be verified for this long after it has last asked for it.
VERIFY_TURN_S: Final = 1.5

#: The cells, which are all 0 at first. The second row holds the `Leader`.
_PRESENT_UNTIL, _FACTOR_ADDED, _HELD_UNTIL, _WORKED_AT, _FREE_AT, _GAP_AT = range(6)
_LEADER_RANK, _LEADER_SPEED, _LEADER_UNTIL = range(6, 9)
_VERIFIER, _VERIFIER_UNTIL = range(9, 11)
CELLS: Final = 11


class Leader(NamedTuple):
    """The resync for which the node's other resyncs wait. The lowest rank goes first."""

    rank: float
    speed_bytes_per_s: float
    until_s: float


class Cells(Protocol):
    """`CELLS` numbers that all volumes of a node see."""

    def __getitem__(self, index: int, /) -> float: ...
    def __setitem__(self, index: int, value: float, /) -> None: ...


class Budget:
    """One volume's view of the budget. Without `cells`, the volume has a budget of its own."""

    def __init__(self, cells: Cells | None = None) -> None:
        self._cells: Cells = [0.0] * CELLS if cells is None else cells
        #: The mean latency of this volume's requests without background work; 0 while unknown.
        self._usual_s = 0.0

    @property
    def factor(self) -> float:
        """How many times as long as its piece a rest lasts."""
        return FACTOR_FIRST + self._cells[_FACTOR_ADDED]

    def has_clients(self, now_s: float) -> bool:
        """Return whether any volume of the node is in use."""
        return now_s < self._cells[_PRESENT_UNTIL]

    def on_clients(self, now_s: float, span_s: float, replies: int, latency_s: float) -> None:
        """Take a tick of `span_s` in which clients, here or on the peer, have used this replica.

        `latency_s` is the sum over the `replies` that this node has timed, which may be none.
        """
        cells = self._cells
        cells[_PRESENT_UNTIL] = now_s + PRESENT_S
        if not replies or span_s <= 0:
            return
        if cells[_WORKED_AT] <= now_s - span_s:
            mean_s = latency_s / replies
            # It falls at once: the latency of an earlier, heavier load would hide every loss.
            self._usual_s = min(mean_s, (self._usual_s + mean_s) / 2) if self._usual_s else mean_s
        elif self._usual_s:
            # A client with few requests loses little, however slow each of them is.
            self._follow(now_s, (latency_s - replies * self._usual_s) / max(span_s, latency_s))

    def _follow(self, now_s: float, loss: float) -> None:
        cells = self._cells
        if loss > LOSS_MAX or now_s >= cells[_HELD_UNTIL]:
            # The loss is about proportional to the share of the time, 1 / (1 + factor).
            factor = (1 + self.factor) * min(max(loss / LOSS_MAX, 0.7), 1.5) - 1
            cells[_FACTOR_ADDED] = min(max(factor, 0.0), FACTOR_MAX) - FACTOR_FIRST
            cells[_HELD_UNTIL] = now_s + HOLD_S

    def on_work(self, now_s: float) -> None:
        """Record background work that takes no rest."""
        self._cells[_WORKED_AT] = now_s

    def rest_after(self, now_s: float, piece_s: float) -> float:
        """Record a piece of work beside clients that has just ended. Return how long to rest."""
        cells = self._cells
        cells[_WORKED_AT] = now_s
        if not self.has_clients(now_s):
            return min(piece_s * self.factor, REST_S_MAX)
        next_s = max(now_s, cells[_FREE_AT]) + piece_s * self.factor
        next_s = max(next_s, self._gap_end_s(now_s))
        next_s = min(next_s, now_s + REST_S_MAX)
        cells[_FREE_AT] = next_s + piece_s
        return next_s - now_s

    def guaranteed_rest_after(self, now_s: float, piece_s: float, rest_s_max: float) -> float:
        """Like `rest_after`, for work that does not queue behind other work and rests less."""
        self._cells[_WORKED_AT] = now_s
        rest_s = min(piece_s * self.factor, rest_s_max, REST_S_MAX)
        return max(rest_s, self._gap_end_s(now_s) - now_s)

    def _gap_end_s(self, now_s: float) -> float:
        """Begin a gap if one is due. Return when the latest gap ends."""
        cells = self._cells
        if now_s >= cells[_GAP_AT]:
            cells[_GAP_AT] = now_s + GAP_INTERVAL_S
        return cells[_GAP_AT] - GAP_INTERVAL_S + GAP_S

    def take_verify_turn(self, now_s: float, volume_id: int) -> bool:
        """Take or keep the turn of the node's new clones. Return False if another one has it."""
        cells = self._cells
        verifier = float(volume_id)  # if two ids round to the same number, both have the turn
        if cells[_VERIFIER] != verifier and now_s < cells[_VERIFIER_UNTIL]:
            return False
        cells[_VERIFIER] = verifier
        cells[_VERIFIER_UNTIL] = now_s + VERIFY_TURN_S
        return True

    def leader(self, now_s: float) -> Leader | None:
        """Return the resync that goes first on this node, if there is one."""
        cells = self._cells
        if now_s >= cells[_LEADER_UNTIL]:
            return None
        return Leader(cells[_LEADER_RANK], cells[_LEADER_SPEED], cells[_LEADER_UNTIL])

    def set_leader(self, leader: Leader) -> None:
        """Name the resync that goes first on this node."""
        cells = self._cells
        cells[_LEADER_RANK] = leader.rank
        cells[_LEADER_SPEED] = leader.speed_bytes_per_s
        cells[_LEADER_UNTIL] = leader.until_s
