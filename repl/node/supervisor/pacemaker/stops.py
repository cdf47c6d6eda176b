"""The evidence that a peer has stopped, from which `PacemakerView.stops` is counted.

The core lets a node continue degraded when the count rises. So a doubtful event is not counted, and
the node then waits. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from repl.node.supervisor.pacemaker.output import FenceHistory, Fencing, NodeState

#: How long a new entry of the history waits for the CIB to show the node as down. If the fenced
#: node was the DC, that takes an election.
CONFIRM_WITHIN_S: Final = 20.0


class FencingCount:
    """The fencings of one node since the daemon first read its history.

    An entry that is new here may be old. A node that joins the cluster gets the others' entries
    some seconds later, each with the time at which the sending node saw it end. So a new entry
    counts only if the CIB also shows the node as down.
    """

    def __init__(self) -> None:
        self.count = 0
        #: Every entry that was ever listed, even if the history has been cleaned up since.
        self._seen: Counter[Fencing] | None = None
        #: When the newest entry appeared, while it is neither counted nor discarded.
        self._unconfirmed_since_s: float | None = None

    @property
    def needs_node_state(self) -> bool:
        """Whether a new entry waits for `on_node_state`. Until then, the count may still rise."""
        return self._unconfirmed_since_s is not None

    def on_history(self, history: FenceHistory, now_s: float) -> None:
        """Take a reading of the history."""
        listed = Counter(history.successes)
        if self._seen is None:
            self._seen = listed
        elif listed - self._seen:
            self._seen |= listed
            self._unconfirmed_since_s = now_s

    def on_node_state(self, state: NodeState, now_s: float) -> bool:
        """Take the node's state, read after the history. Return whether the count rose.

        Entries that wait together count as one, because requests that overlap share a fencing.
        """
        assert self._unconfirmed_since_s is not None
        if state.is_down:
            self.count += 1
        if state.is_down or now_s - self._unconfirmed_since_s > CONFIRM_WITHIN_S:
            self._unconfirmed_since_s = None
        return state.is_down


class StopCount:
    """The stops of one volume on its peer, as Pacemaker's notifications announce them.

    Pacemaker also sends that notification if the stop has failed, or if it only assumes the stop
    of a node that is away. So the CIB must show an online node whose last operation is a
    successful stop.
    """

    def __init__(self) -> None:
        self.count = 0
        self._last_key: str | None = None

    @staticmethod
    def is_premature(state: NodeState, resource: str) -> bool:
        """Return whether this node's CIB may still lack the result of the stop."""
        last = state.operations.get(resource)
        return state.is_online and last is not None and (last.name != "stop" or last.is_pending)

    def on_notification(self, state: NodeState, resource: str) -> bool:
        """Take the peer's state, read during a notification. Return whether the count rose."""
        last = state.operations.get(resource)
        if not state.is_online or last is None or last.name != "stop" or not last.is_success:
            return False
        if last.key == self._last_key:
            return False
        self._last_key = last.key
        self.count += 1
        return True
