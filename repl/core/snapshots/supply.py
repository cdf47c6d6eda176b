"""Getting good content for blocks that a snapshot shares with a damaged backing.

The leader of the pair gets them from the peer's replica. Any node can ask for them from the peer's
snapshot, because that never changes, and a primary then asks its follower. The reader refuses what
contradicts its stored digests.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from repl.core import wire
from repl.core.model.coverage import mask_of, spans_of
from repl.core.model.differences import Span
from repl.core.model.procedure import Procedure, Steps
from repl.core.model.verify_jobs import Fetched
from repl.core.snapshots.exchange import Exchange
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.urgent import Urgent

#: Gets (offset, data) for the blocks that could be supplied.
Then = Callable[[list[tuple[int, bytes]]], None]


class Supply:
    """The readers that wait for blocks. One at a time asks the peer's snapshot."""

    def __init__(self, volume: VolumeState, exchange: Exchange, urgent: Urgent) -> None:
        self._volume = volume
        self._exchange = exchange
        self._urgent = urgent
        self._procedure = Procedure()
        self._waiting: deque[Steps] = deque()

    def fetch(
        self, snapshot_id: int, spans: list[Span], then: Then, *, is_unreadable: bool = False
    ) -> None:
        """List the damage in these ascending spans, and get their content from the peer.

        For an unreadable block only the peer's snapshot will do, because no digest may show that
        the peer's replica still has that content.
        """

        def on_fetched(fetched: Fetched) -> None:
            fetched = Fetched() if is_unreadable else fetched
            start, end = spans[0][0], sum(spans[-1])
            got = [(offset, len(data)) for offset, data in fetched.patches]
            left = spans_of(start, end - start, mask_of(start, spans) & ~mask_of(start, got))
            if left:
                self._waiting.append(self._ask(snapshot_id, left, fetched.patches, then))
                self.poll()
            else:
                then(fetched.patches)

        self._urgent.fetch(spans, on_fetched)

    def poll(self) -> None:
        self._procedure.advance()
        while self._waiting and not self._procedure.is_running:
            self._procedure.start(self._waiting.popleft())
            self._procedure.advance()

    def _ask(
        self, snapshot_id: int, spans: list[Span], patches: list[tuple[int, bytes]], then: Then
    ) -> Steps:
        step = wire.PAYLOAD_BYTES_MAX
        parts = [
            (at, min(step, offset + length - at))
            for offset, length in spans
            for at in range(offset, offset + length, step)
        ]
        volume, exchange = self._volume, self._exchange
        for offset, length in parts:
            for source in (exchange.peer, volume.third):
                if source is None or not exchange.can_lend(source, snapshot_id):
                    continue
                # A release that does not know `length` holds no snapshot 0, and so refuses.
                body = {"id": snapshot_id, "base": 0, "length": length}
                answer = exchange.ask(source, offset, body)
                until_s = volume.now + volume.timeouts.peer_timeout_s
                yield partial(self._has_waited, answer, source, snapshot_id, until_s)
                if answer() and not answer.value.error:
                    patches.append((offset, answer.value.payload[:length]))
                    break
            else:
                break  # the read fails without this part
        then(patches)

    def _has_waited(
        self, answer: Callable[[], bool], source: Peer, snapshot_id: int, until_s: float
    ) -> bool:
        is_gone = not self._exchange.can_lend(source, snapshot_id)
        return answer() or is_gone or self._volume.now > until_s
