"""Fencing a peer at the request of a primary that has lost it."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Final

from repl.node.supervisor.pacemaker import tools
from repl.node.supervisor.pacemaker.output import PacemakerError, Summary
from repl.node.tasks import Tasks

BACKOFF_FIRST_S: Final = 5.0
BACKOFF_MAX_S: Final = 60.0
#: After a success, the core needs time to see it. Until then it still asks.
SETTLE_S: Final = 30.0


class Fencer:
    """The fencing of one peer, shared by all volumes. `emit` takes a code, a text and fields.

    `stonith_admin` fences whatever the cluster's quorum and options are. So this class holds back
    where Pacemaker itself would. `is_managed` tests a volume against the cluster's summary.
    """

    def __init__(
        self, peer: str, is_managed: Callable[[str, Summary], bool], emit: Callable[..., None]
    ) -> None:
        self._peer = peer
        self._is_managed = is_managed
        self._emit = emit
        #: The volumes whose last request asked for the fencing.
        self._volumes: set[str] = set()
        self._fencing = Tasks()
        self._not_before_s = -math.inf
        self._backoff_s = BACKOFF_FIRST_S

    @property
    def is_busy(self) -> bool:
        return bool(self._fencing)

    def want(self, volume: str, is_wanted: bool) -> None:
        """Record whether the volume needs the peer fenced."""
        if is_wanted:
            self._volumes.add(volume)
        else:
            self._volumes.discard(volume)
        if not self._volumes:
            self._not_before_s, self._backoff_s = -math.inf, BACKOFF_FIRST_S

    def start_if_due(self) -> None:
        """Start to fence the peer in the background, if a volume needs that."""
        if self._volumes and not self.is_busy and time.monotonic() >= self._not_before_s:
            self._fencing.start(self._fence(), f"fence {self._peer}")

    async def close(self) -> None:
        """Stop waiting for a fencing. Pacemaker completes one that has begun."""
        await self._fencing.close()

    async def _fence(self) -> None:
        peer = self._peer
        try:
            summary = await tools.read_summary()
            if not self._volumes:
                return
            self._check_allowed(summary)
            volumes = ", ".join(sorted(self._volumes))
            text = (
                f"{peer} is being fenced: it has not consented that {volumes} continue without it"
            )
            self._emit("FENCING_REQUESTED", text, peer=peer)
            await tools.fence(peer)
        except PacemakerError as error:
            advice = (
                "switch it off, because writes are lost if it still runs; then:  "
                f"stonith_admin --confirm {peer}"
            )
            self._emit("FENCING_FAILED", f"{peer} was not fenced: {error}; {advice}", peer=peer)
            self._not_before_s = time.monotonic() + self._backoff_s
            self._backoff_s = min(2 * self._backoff_s, BACKOFF_MAX_S)
        else:
            self._not_before_s = time.monotonic() + SETTLE_S

    def _check_allowed(self, summary: Summary) -> None:
        if not summary.is_fencing_enabled:
            raise PacemakerError("fencing is switched off")
        if not summary.may_act:
            raise PacemakerError("this node has no quorum")
        if not any(self._is_managed(volume, summary) for volume in self._volumes):
            raise PacemakerError("Pacemaker does not manage the volume now")
