"""The events that tell a hook how many of a volume's three replicas are in sync."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from repl.api import copies
from repl.api.copies import Copies
from repl.api.schema import VolumeStatus
from repl.health.features import three

#: A switch or a takeover leaves a replica out for a moment. A loss is reported if it lasts longer.
SETTLE_S: Final = 10.0


class RedundancyEvents:
    """The events of one volume. Call `on_status` whenever the result of `read` may have changed."""

    def __init__(self, read: Callable[[], VolumeStatus], emit: Callable[..., None]) -> None:
        self._read = read
        self._emit = emit
        self._seen: Copies | None = None
        self._reported = Copies.ALL
        self._timer: asyncio.TimerHandle | None = None

    def on_status(self) -> None:
        """Report a recovery at once, and a loss when it has lasted `SETTLE_S`."""
        state = copies.of_volume(self._read())
        if state is self._seen:
            return
        self._seen = state
        if self._timer is not None:
            self._timer.cancel()
        if state is None or state is Copies.UNKNOWN or state is self._reported:
            return
        if state is Copies.ALL:
            self._report(state)
        else:
            self._timer = asyncio.get_running_loop().call_later(SETTLE_S, self._report, state)

    def _report(self, state: Copies) -> None:
        self._reported = state
        volume = self._read()
        fields = {"in_sync": copies.nodes_in_sync(volume), "wanted": copies.wanted(volume)}
        if state is Copies.ALL:
            self._emit("REPLICAS_IN_SYNC", "all replicas are in sync again", **fields)
        elif state is Copies.TWO_OF_THREE:
            self._emit("REPLICA_MISSING", three.describe(volume), **fields)
        else:
            self._emit("ONE_COPY_LEFT", three.describe(volume), **fields)
