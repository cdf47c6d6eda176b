"""The peer's requests on the primary, from their arrival until the peer has heard the reply."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from repl.core.forwarding.effects import Effects, GatewayEntry
from repl.core.forwarding.messages import Doubt, Doubts, Forward, Reply
from repl.core.forwarding.order import WriteOrder
from repl.core.wire import PeerError


class Hosting:
    """One session in which this node is the host.

    It outlives the session. The claims keep guarding the forwarder's replays, and `writes` tells
    the forwarder later which of them were started.
    """

    def __init__(self, session: int, order: WriteOrder) -> None:
        self.session = session
        self.is_open = session != 0
        self._order = order
        #: By number: the writes that were started or announced as replays, until they are heard.
        self.writes: dict[int, GatewayEntry] = {}
        self._answered: deque[GatewayEntry] = deque()
        self._heard = 0
        #: A write was answered since the last `AskHeard`.
        self.has_unasked = False
        #: Replies that wait for the sync in progress, and for the one after it.
        self._syncing: list[tuple[GatewayEntry, object]] = []
        self._unsynced: list[tuple[GatewayEntry, object]] = []

    def unstarted(self, doubts: Doubts) -> tuple[int, ...]:
        """Return the numbers of the peer's writes in doubt that are known to have had no effect."""
        if not doubts.session or doubts.session != self.session:
            return ()
        return tuple(number for number, _, _ in doubts.writes if number not in self.writes)

    def reserve(self, replays: Iterable[Doubt]) -> tuple[int, ...]:
        """Claim the ranges of the replays. Return the numbers of those that are taken."""
        taken = []
        for number, offset, length in replays:
            entry = GatewayEntry(number, None, None, True, offset, length)
            if self._order.seize(entry):
                self.writes[number] = entry
            else:
                taken.append(number)
        return tuple(taken)

    def accept(self, forward: Forward) -> GatewayEntry:
        """Return the entry for a request of the forwarder. Raises PeerError."""
        entry = self.writes.get(forward.number)
        if entry is None:
            return GatewayEntry(
                forward.number, None, forward.op, forward.writes, forward.offset, forward.length
            )
        is_same = forward.writes and (entry.offset, entry.length) == (
            forward.offset,
            forward.length,
        )
        if entry.started or not is_same:
            raise PeerError(f"the request number {forward.number} is used twice")
        entry.op = forward.op
        return entry

    def on_ready(self) -> None:
        """Release the ranges of the announced replays that did not come."""
        for entry in [entry for entry in self.writes.values() if not entry.started]:
            self._forget(entry)

    def reply(self, entry: GatewayEntry, result: object, effects: Effects) -> None:
        """Send a reply. A write keeps its claim until the forwarder has heard it."""
        entry.op = None  # frees the payload
        if entry.writes:
            self._answered.append(entry)
            self.has_unasked = True
        effects.send.append(Reply(entry.number, result))

    def on_heard(self, count: int) -> None:
        """Release the writes whose replies the forwarder has. Raises PeerError."""
        if not 0 <= count - self._heard <= len(self._answered):
            raise PeerError(f"the peer has heard {count} replies, which cannot be")
        while self._heard < count:
            self._heard += 1
            self._forget(self._answered.popleft())

    def _forget(self, entry: GatewayEntry) -> None:
        self.writes.pop(entry.number, None)
        self._order.release(entry)

    # Replies that wait for a sync.

    @property
    def needs_sync(self) -> bool:
        """Whether a reply waits for a sync that has not begun."""
        return bool(self._unsynced)

    def hold(self, entry: GatewayEntry, result: object) -> None:
        """Keep a reply until a sync that begins after this call has ended."""
        self._unsynced.append((entry, result))

    def on_sync_started(self) -> None:
        """Record that a sync begins."""
        assert not self._syncing
        self._syncing, self._unsynced = self._unsynced, []

    def on_synced(self, effects: Effects) -> None:
        """Send the replies that the sync has covered."""
        synced, self._syncing = self._syncing, []
        for entry, result in synced:
            self.reply(entry, result, effects)

    # The end.

    def close(self, effects: Effects) -> None:
        """End the session. Its writes that have not started never will."""
        self.is_open = self.has_unasked = False
        for entry in [entry for entry in self._order.waiting if entry.client is None]:
            self._order.release(entry)
        effects.discarded += [result for _, result in (*self._syncing, *self._unsynced)]
        self._syncing, self._unsynced = [], []

    @property
    def has_claims(self) -> bool:
        """Whether a write of the forwarder holds its range."""
        return any(entry.claimed for entry in self.writes.values())

    def release_claims(self) -> None:
        """Stop guarding the replays of a session that has ended."""
        assert not self.is_open, "range-claim rule: the forwarder may still replay"
        for entry in self.writes.values():
            self._order.release(entry)
