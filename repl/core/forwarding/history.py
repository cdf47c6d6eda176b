"""The history rule: whether a primary's lineage continues what this node's clients have seen."""

from __future__ import annotations

from itertools import takewhile

from repl.core.forwarding.effects import CloseReason
from repl.core.model.lineage import Lineage, Origin


class History:
    """The lineage as this gateway knows it. Replication alone teaches it nothing."""

    def __init__(self, lineage: Lineage) -> None:
        self._known: set[int] = set()
        #: The id of the newest `answered` generation under which a client got a reply, or 0.
        self._seen = 0
        #: What `_seen` becomes with the next reply.
        self._current = 0
        self.learn(lineage)

    def learn(self, lineage: Lineage) -> None:
        """Take the lineage of the primary that serves this node's clients. Ask `loss_in` first."""
        self._known = {entry.id for entry in lineage}
        if self._seen not in self._known:
            self._seen = 0
        # Only the record of a generation's own primary has its `answered` mark.
        relied_on = (entry.id for entry in lineage if entry.answered or entry.id == self._seen)
        self._current = next(relied_on, 0)

    def skip(self, lineage: Lineage) -> None:
        """Count the local replica's generations as known, because no client is older than they."""
        self._known |= {entry.id for entry in lineage}

    def on_reply(self) -> None:
        """Record that a client has seen the data of the lineage that was learned last."""
        self._seen = self._current

    def loss_in(self, lineage: Lineage) -> CloseReason | None:
        """Return why a primary with this lineage may lack data that a client has seen, or None."""
        if any(entry.origin is Origin.DATA_LOST for entry in self._news(lineage)):
            return CloseReason.DATA_LOST
        if any(entry.rollback_to for entry in self._news(lineage)):
            return CloseReason.ROLLED_BACK
        if any(entry.holder for entry in self._news(lineage)):
            return CloseReason.SUPERSEDED
        if self._seen and all(entry.id != self._seen for entry in lineage):
            return CloseReason.HISTORY_LOST
        return None

    def has_gap(self, lineage: Lineage, node_id: int, accounted_after: int | None) -> bool:
        """Return whether the peer may have gone on without this gateway, and cannot say how.

        The peer does that only while it is alone, in a generation that this gateway does not know.
        Its account covers the counters above `accounted_after`, which is None without an account.
        """
        return any(
            node_id not in entry.members
            and (accounted_after is None or entry.counter <= accounted_after)
            for entry in self._news(lineage)
        )

    def _news(self, lineage: Lineage) -> Lineage:
        return tuple(takewhile(lambda entry: entry.id not in self._known, lineage))
