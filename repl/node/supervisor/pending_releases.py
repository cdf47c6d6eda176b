"""Completes the releases that this node's commands could not finish.

`repl/attach/pending/rule.py` decides. A job takes the steps, because the daemon's sandbox cannot
remove every device. It is started only when it can succeed, so a long wait costs no processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from repl.api.jobs import CompleteRelease
from repl.api.schema import PendingReleaseStatus, VolumeStatus
from repl.attach.attachments import Attachments
from repl.attach.host.host import Host
from repl.attach.monitor_start import start_monitor
from repl.attach.pending.rule import Next, PendingRelease, next_step
from repl.attach.registry import DAEMON_WAIT_S
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.node.logs import logger
from repl.node.supervisor import file_work
from repl.node.supervisor.services import host_jobs
from repl.node.tasks import Tasks

POLL_PAUSE_S: Final = 1.0
#: The pause after a failed job doubles up to this.
RETRY_PAUSE_MAX_S: Final = 15.0
LOCK_PAUSE_S: Final = 0.05
_JOB_STEPS: Final = (Next.DETACH, Next.RELEASE, Next.FORGET)


class ReleaseCompleter:
    """One task for each pending release. `status_of` answers for any volume of the cluster."""

    def __init__(
        self, node: str, control: Path, status_of: Callable[[str], Awaitable[VolumeStatus]]
    ) -> None:
        self._node = node
        self._control = control
        self._status_of = status_of
        self._here = Attachments(
            control.parent, Host(), lambda settings: start_monitor(control, settings)
        )
        #: For each volume that has a task: what it waits for.
        self._why: dict[str, str] = {}
        self._tasks = Tasks()
        self._log = logger("node").bind(node=node)

    def open(self) -> None:
        self._tasks.start(self._watch(), "watch the pending releases")

    async def close(self) -> None:
        await self._tasks.close()

    def status(self) -> list[PendingReleaseStatus]:
        return [
            {
                "volume": each.volume,
                "volume_id": each.volume_id,
                "number": each.number,
                "why": self._why.get(each.volume) or "the daemon is about to try it",
            }
            for each in self._here.pending.all()
        ]

    @contextlib.asynccontextmanager
    async def activation(self, volume: str) -> AsyncIterator[None]:
        """Keep the volume's pending release waiting, and cancel it if the block succeeds."""
        if self._here.pending.find(volume) is None:
            yield
            return
        with contextlib.ExitStack() as locks:
            deadline_s = time.monotonic() + DAEMON_WAIT_S
            while True:
                try:
                    locks.enter_context(self._here.folder(volume).keeping_daemon_out(wait_s=0))
                    break
                except Refused:
                    if time.monotonic() > deadline_s:
                        raise
                await asyncio.sleep(LOCK_PAUSE_S)
            yield
            self._here.pending.remove(volume)

    async def _watch(self) -> None:
        while True:
            for each in self._here.pending.all():
                if each.volume not in self._why:
                    self._why[each.volume] = ""
                    self._tasks.start(self._complete(each.volume), f"release {each.volume}")
            await asyncio.sleep(POLL_PAUSE_S)

    async def _complete(self, volume: str) -> None:
        pause_s = POLL_PAUSE_S
        try:
            while (pending := self._here.pending.find(volume)) is not None:
                if await self._is_job_due(pending):
                    await self._run_job(pending)
                    pause_s = min(2 * pause_s, RETRY_PAUSE_MAX_S)
                else:
                    pause_s = POLL_PAUSE_S
                await asyncio.sleep(pause_s)
        finally:
            del self._why[volume]

    async def _is_job_due(self, pending: PendingRelease) -> bool:
        volume = pending.volume
        try:
            step = next_step(pending, await file_work.run(self._here.device_of, volume))
            if step not in _JOB_STEPS:
                self._why[volume] = step.value
                return False
            if step is Next.RELEASE and not (await self._status_of(volume))["export"]["primary"]:
                self._why[volume] = f"{volume} has no primary"
                return False
        except NoSuchThing:
            pass  # the job decides what that means
        except (ReplError, OSError) as error:
            self._why[volume] = _described(error)
            return False
        return True

    async def _run_job(self, pending: PendingRelease) -> None:
        volume = pending.volume
        try:
            await host_jobs.run_once(self._control, CompleteRelease(volume, self._node), {})
        except ReplError as error:
            why = _described(error)
            if why != self._why[volume]:
                self._log.warning(f"The release of {volume} is still pending.", why=why)
            self._why[volume] = why


def _described(error: ReplError | OSError) -> str:
    if isinstance(error, OSError):
        return str(error)
    return f"{error.what.rstrip('.')}: {error.why}"
