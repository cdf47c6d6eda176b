"""The interface between the runner and a service of any kind."""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from repl.config.services import ServiceSettings
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor.services.kinds.needs import Lack, Prelude
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.survivors import Presence
from repl.system.background import in_thread

#: How long a routine check trusts that a service has its needs. Finding that out starts programs.
NEEDS_PAUSE_S: Final = 30.0
NEEDS_TIMEOUT_S: Final = 2.0


class Service(ABC):
    """One entry of `start`. No method blocks the event loop, and each may be cancelled.

    `start` and `stop` succeed if the service is already in that state. The runner relies on this
    to adopt or clean up what a crash has left.
    """

    def __init__(self, settings: ServiceSettings, site: Site) -> None:
        self.settings = settings
        self.name = settings.name
        #: The next `stop` must use force if the service is busy.
        self.must_force = False
        #: A later service has failed to stop before the next `stop`, and may keep running.
        self.is_outlived = False
        #: A mount or a device before it was gone during the last `stop`.
        self.has_lost_data = False
        #: The next `start` finds the service started, perhaps with later ones on top of it.
        self.is_resumed = False
        #: A mount of a former list, with other files, is still in the way of the next `start`.
        self.must_replace = False
        #: An operator has asked for the next `start`, so it may take time for maintenance.
        self.is_attended = False
        self._site = site
        self._inspection: asyncio.Future[ReplError | None] | None = None
        self._search: asyncio.Future[Lack | None] | None = None
        self._needs_due_s = 0.0

    @abstractmethod
    async def check(self) -> None:
        """Raise SERVICE_UNAVAILABLE if a start on this node is bound to fail. Changes nothing."""

    async def check_needs(self, prelude: Prelude, *, is_routine: bool) -> None:
        """Raise SERVICE_UNAVAILABLE if this node lacks something that the start is going to use.

        This is a forecast, so no start waits for it. What cannot be found out counts as present.
        """
        if is_routine and time.monotonic() < self._needs_due_s:
            return
        try:
            async with asyncio.timeout(NEEDS_TIMEOUT_S):
                lack = await self._find_lack(prelude)
        except OSError:  # the timeout too
            lack = None
        if lack is not None:
            self._needs_due_s = 0.0
            raise self._unavailable(lack.why, lack.advice)
        self._needs_due_s = time.monotonic() + NEEDS_PAUSE_S

    async def _find_lack(self, prelude: Prelude) -> Lack | None:
        """Return what this node lacks beyond what `check` has found. Raises OSError."""
        return None

    async def _search_in_thread(self, find_lack: Callable[[], Lack | None]) -> Lack | None:
        """Run a search that may block. While an earlier one hangs, start no other."""
        if self._search is None or self._search.done():
            self._search = in_thread(find_lack, f"find the needs of {self.name}")
        return await asyncio.shield(self._search)

    async def check_running(self) -> None:  # noqa: B027
        """Raise SERVICE_UNAVAILABLE if the service is of no use, and a restart would not help."""

    @abstractmethod
    async def start(self) -> None:
        """Start the service. Raises ReplError."""

    @abstractmethod
    async def stop(self) -> None:
        """Stop the service. Raises ReplError."""

    async def cut_off(self) -> None:  # noqa: B027  (most kinds have nothing to do)
        """Do what cannot wait for `stop`, because this node has lost the volume."""

    async def bar(self) -> None:  # noqa: B027
        """Have writes to the place of this stopped service fail, until its `close` or `stop`."""

    async def close(self) -> None:  # noqa: B027
        """Undo what the stopped service has left for later ones. None of them runs any more."""

    async def clean_up(self) -> None:  # noqa: B027
        """Like `close`, for what a run before the last boot has left."""

    @property
    def has_lapsed(self) -> bool:
        """Whether it has ended by itself for now, and returns without a start."""
        return False

    async def why_lost(self) -> str:
        """Return why a service that was started no longer runs; "" if it does, or may."""
        return ""

    async def presence(self) -> Presence:
        """Return what is known of its processes, after a stop that has failed."""
        return Presence.UNKNOWN

    async def hides_user(self) -> bool:
        """Return whether a process uses a directory or a file that this service covers."""
        return False

    async def may_be_stray(self) -> bool:
        """Return whether there is a sign that it runs, although it counts as stopped."""
        return await self.presence() is Presence.ALIVE

    async def is_still_stray(self) -> bool:
        """Return whether it is certain to run after the stop that `may_be_stray` has caused."""
        return await self.may_be_stray()

    async def is_left(self) -> bool:
        """Return whether a process of it could still write to a volume, after its stop."""
        return False

    async def has_client(self, pid: int) -> bool:
        """Return whether the process, an NBD client, belongs to this service."""
        return False

    def failure(self, verb: str, why: str, next_step: Steps = "") -> ReplError:
        """Return the error for a failure to "start", "stop" or "keep running"."""
        what = f"{self.name} did not {verb} on {self._site.node}."
        return ReplError(what, why, next_step, code="SERVICE_FAILED")

    async def _inspect(self, find_obstacle: Callable[[], ReplError | None]) -> None:
        """Look at files in a thread, and raise the obstacle that it finds.

        A hung filesystem keeps that thread. The next check then waits for it, and starts no other.
        """
        if self._inspection is None or self._inspection.done():
            self._inspection = in_thread(find_obstacle, f"check {self.name}")
        if (obstacle := await asyncio.shield(self._inspection)) is not None:
            raise obstacle

    def _unavailable(self, why: str, next_step: Steps) -> Refused:
        what = f"{self.name} cannot start on {self._site.node}."
        return Refused(what, why, next_step, code="SERVICE_UNAVAILABLE")


def then_repeat(error: ReplError, command: str) -> Advice:
    """Return the advice for a command that has failed because a service did."""
    return Advice(error.advice or "remove the cause", Step("then", command))
