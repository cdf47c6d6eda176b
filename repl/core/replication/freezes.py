"""Freezes: times in which new client requests wait, for example during a snapshot or a demotion.

A freeze does not stop the requests that have begun. A caller that needs a quiet volume freezes it,
and then waits for `ClientWrites.drained`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from repl.core.model.outbox import Op
from repl.core.state.volume_state import VolumeState


class HeldRequest:
    """A request that waits for the end of a freeze. `resubmit` lets it begin."""

    __slots__ = ("op", "payload_bytes", "resubmit")

    def __init__(self, op: Op, resubmit: Callable[[], None], payload_bytes: int = 0) -> None:
        self.op = op
        self.resubmit = resubmit
        self.payload_bytes = payload_bytes


class Freezes:
    """The reasons for which a volume is frozen, and the requests that wait for its thaw."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        self.reasons: set[str] = set()
        #: The waiting requests, in the order in which they must begin.
        self.held: deque[HeldRequest] = deque()

    @property
    def is_frozen(self) -> bool:
        """Whether new requests wait. They always do unless this node is a healthy primary."""
        return not self._volume.is_primary or bool(self.reasons or self._volume.failed)

    def freeze(self, reason: str) -> None:
        """Hold new requests until `thaw` is called with the same `reason`."""
        self.reasons.add(reason)

    def thaw(self, reason: str) -> None:
        """Lift the freeze for `reason`. Held requests continue when no freeze is left."""
        self.reasons.discard(reason)
        self.release_held()

    def thaw_and_replace(self, reason: str, request: HeldRequest, then: Callable[[], None]) -> None:
        """Like `thaw`, but if `request` is the first to continue now, call `then` in its place."""
        self.reasons.discard(reason)
        if self.held and self.held[0] is request and not self.is_frozen:
            self.held.popleft()
            then()
        self.release_held()

    def hold(self, request: HeldRequest) -> None:
        """Queue a new request behind all held ones."""
        self.held.append(request)

    def hold_first(self, request: HeldRequest) -> None:
        """Queue a request that arrived before all held ones."""
        self.held.appendleft(request)

    def release_held(self) -> None:
        """Resubmit the held requests in order, until one of them freezes the volume again."""
        while self.held and not self.is_frozen:
            request = self.held.popleft()
            request.resubmit()

    def drop_held(self) -> list[Op]:
        """Remove all held requests, and return them."""
        dropped = [request.op for request in self.held]
        self.held.clear()
        return dropped
