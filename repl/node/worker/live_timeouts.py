"""The core's timeouts as the settings give them, and their change while the volume runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from repl.core.model.timeouts import Timeouts
from repl.node.worker_settings import WorkerSettings


def timeouts_of(settings: WorkerSettings) -> Timeouts:
    """Return the core's timeouts."""
    given = settings.timeouts
    addresses = 1 if settings.peer is None else len(settings.peer.addresses)
    return Timeouts(
        peer_timeout_s=given.peer_timeout_s,
        reconnect_grace_s=given.reconnect_grace_s,
        ping_interval_s=given.ping_interval_s,
        meeting_s=(given.connect_timeout_s + given.reconnect_backoff_max_s) * addresses,
        disk_timeout_s=given.disk_timeout_s,
    )


class LiveTimeouts:
    """The timeouts in effect. `apply` is called with each new value of `current`.

    A shorter peer timeout takes effect only after its own length. An idle peer may have been silent
    for longer than that under the old ping interval, and would otherwise be dropped at once.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: WorkerSettings,
        apply: Callable[[Timeouts], None],
    ) -> None:
        self.current = self._wanted = timeouts_of(settings)
        self._loop = loop
        self._apply = apply
        self._timer: asyncio.TimerHandle | None = None

    def reconfigure(self, settings: WorkerSettings) -> None:
        """Move to the timeouts of `settings`."""
        wanted = timeouts_of(settings)
        if wanted == self._wanted:
            return
        self._wanted = wanted
        if self._timer is not None:
            self._timer.cancel()
        if wanted.peer_timeout_s < self.current.peer_timeout_s:
            self._timer = self._loop.call_later(wanted.peer_timeout_s, self._take, wanted)
            wanted = replace(wanted, peer_timeout_s=self.current.peer_timeout_s)
        self._take(wanted)

    def _take(self, timeouts: Timeouts) -> None:
        self.current = timeouts
        self._apply(timeouts)
