"""Starting and stopping one volume while the daemon runs, for Pacemaker or an operator.

A stopped volume has no worker. It is not armed and does not hold its backing, so to its peer it is
the same as a daemon that is down.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable
from typing import Final

from repl.api.commands import Demote, caller_gone
from repl.api.schema import VolumeStatus
from repl.api.status import is_withheld
from repl.api.usage import dropping
from repl.config.settings import Config
from repl.messages import errors
from repl.messages.errors import Refused, ReplError, TimedOut
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor.services.volume_services import VolumeServices
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.node.tasks import Tasks

#: After this time, a stop goes on without the demotion. The worker's own stop is bounded too.
DEMOTE_TIMEOUT_S: Final = 10.0
#: The problems that end without an operator. A killed worker holds the backing for a moment.
_PASSING_CODES: Final = ("WORKER_SILENT", "BACKING_IN_USE", "RESOURCE_SHORTAGE", "SNAPSHOTS_MOVING")


def is_opening(volume: VolumeStatus) -> bool:
    """Return whether the volume is not open, for a reason that should pass by itself."""
    if volume["problem"] is None:
        return volume["disk_state"] == "diskless"
    return volume["problem"]["code"] in _PASSING_CODES


class Lifecycle:
    """The starts and stops of one volume. They run one at a time, in their order of arrival.

    `emit` takes an event's code, text and fields. `before_start` runs before a stopped volume
    starts again, and may replace `services`.
    """

    def __init__(
        self,
        config: Config,
        worker: WorkerProcess,
        services: VolumeServices,
        emit: Callable[..., None],
        before_start: Callable[[], Awaitable[None]],
    ) -> None:
        self._node = config.node.name
        self._is_managed = config.failover.engine == "pacemaker"
        self._worker = worker
        self.services = services
        self._emit = emit
        self._before_start = before_start
        self._turn = asyncio.Lock()
        self._is_closing = False
        self._restarts = Tasks()
        #: It changes at each start that applies the waiting settings, which a crash's does not.
        self.start_id = secrets.token_hex(8)

    def open(self) -> None:
        """Start the volume with the daemon, unless Pacemaker decides when it runs."""
        self.services.tell_lineup()
        if self._is_managed:
            self.mark_stopped("Pacemaker has not started it since repld started")
        else:
            self._worker.start()

    async def close(self) -> None:
        """Stop the worker for good, because the daemon stops."""
        self._is_closing = True
        await self._restarts.close()
        await self._worker.stop()

    async def retire(self) -> None:
        """End the services and the worker for good, because the volume is removed."""
        async with self._turn:
            await self.services.close()
            await self.close()

    async def start(self, by: str, timeout_s: float, is_wanted: Callable[[], bool]) -> None:
        """Start the volume unless it runs, and wait until it is open. Raises ReplError.

        A volume that cannot be opened stays started, so that `adopt` can repair it.
        """
        worker = self._worker
        async with self._turn:
            if worker.why_stopped is not None and not self._is_closing:
                await self._before_start()
            if self._is_closing:
                what, why = f"{worker.name} was not started.", "it is removed, or the daemon stops"
                raise Refused(what, why, "replctl status", code="SHUTTING_DOWN")
            if not is_wanted():
                raise caller_gone("start")
            if worker.why_stopped is not None:
                self._start_worker(by)
        while timeout_s > 0 and is_opening(worker.last_volume()):
            timeout_s -= await worker.changed(timeout_s)
        if (problem := worker.last_volume()["problem"]) is not None:
            raise errors.from_json(dict(problem))

    @property
    def is_restarting(self) -> bool:
        return bool(self._restarts)

    def begin_restart(self, by: str, check: Callable[[], Awaitable[None]]) -> None:
        """Stop and start a volume that is not primary, unless `check` raises ReplError by then.

        It needs no caller, so an interrupted command never leaves the volume stopped.
        """
        if not self.is_restarting:
            self._restarts.start(self._restart(by, check), f"restart {self._worker.name}")

    async def _restart(self, by: str, check: Callable[[], Awaitable[None]]) -> None:
        worker = self._worker
        # After an error, the command finds that the volume has not started anew, and sees why.
        with contextlib.suppress(ReplError):
            async with self._turn:
                await check()
                await worker.stop()
                self.mark_stopped(f"{by} stopped it for a restart")
                text = f"{by} stopped {worker.name} on {self._node} for a restart"
                self._emit("VOLUME_STOPPED", text, by=by)
                await self._before_start()
                self._start_worker(by)

    def _start_worker(self, by: str) -> None:
        name = self._worker.name
        try:
            self._worker.start()
        except OSError as error:
            advice = "raise the limits of repld, then repeat the command"
            raise ReplError(f"{name} cannot be started.", str(error.strerror), advice) from None
        self.start_id = secrets.token_hex(8)
        self._emit("VOLUME_STARTED", f"{by} started {name} on {self._node}", by=by)

    async def stop(self, by: str, *, drop_clients: bool) -> list[str]:
        """Demote and stop the volume, unless it is stopped. When this returns, it is not armed.

        Without `drop_clients`, it raises ReplError if clients or services hold the volume.
        Returns the warnings for the operator.
        """
        worker = self._worker
        async with self._turn:
            if worker.why_stopped is not None:
                return []
            warnings = await self._demote(by, drop_clients)
            problem = worker.last_volume()["problem"]
            await worker.stop()
            if problem is None or problem["code"] == "WORKER_SILENT":
                self.mark_stopped(f"{by} stopped it")
            else:
                self._mark_failed(by, errors.from_json(dict(problem)))
            self._emit("VOLUME_STOPPED", f"{by} stopped {worker.name} on {self._node}", by=by)
            return warnings

    async def _demote(self, by: str, drop_clients: bool) -> list[str]:
        """Give up the role first, so that the volume does not resume it at its next start."""
        volume = await self._worker.await_volume()
        if self.services.has_started and not drop_clients:
            await self.services.demote(by)
            return []
        # The clients of a worker that hangs or restarts may still wait for their answers.
        clients = self._worker.reported_clients
        if (volume["clients"] or clients) and not drop_clients:
            name, why = volume["name"], f"attached: {', '.join(clients[:8])}"
            if not self._worker.is_responsive:
                why += "; that is a silent worker's last report, so they may use the peer by now"
            raise Refused(
                f"Cannot stop {name} on {self._node}: clients hold it.",
                why,
                Advice(
                    "stop them, and run the command again", dropping(f"replctl volume stop {name}")
                ),
                code="DEMOTE_CLIENTS",
            )
        warnings = await self.services.sync_device()
        is_primary = volume["serving"] or volume.get("resume_pending") or is_withheld(volume)
        if self._worker.is_responsive and is_primary:
            with contextlib.suppress(Refused, TimedOut):
                demote = Demote(drop_clients=drop_clients, by=by)
                await self._worker.request(demote.verb, vars(demote), DEMOTE_TIMEOUT_S)
        return warnings

    def _mark_failed(self, by: str, problem: ReplError) -> None:
        """Keep the reason why the volume was not open. Pacemaker stops it after a failed start."""
        why = f"{by} stopped it after {problem.code}: {problem.what} {problem.why}"
        advice = Advice(f"replctl volume start {self._worker.name}", "follow its advice")
        if self._is_managed:
            advice += "then:  crm_resource --cleanup"
        self.mark_stopped(why, advice)

    def mark_stopped(self, why: str, advice: Steps = "") -> None:
        """Show the volume, which has no worker, as stopped for that reason."""
        name = self._worker.name
        if not advice:
            advice = f"replctl volume start {name}"
            if self._is_managed:
                advice = Advice(
                    Step("see why Pacemaker does not run it", "crm_mon -1rf"),
                    Step("by hand", f"replctl volume start {name}"),
                )
        what = f"{name} is stopped on {self._node}."
        self._worker.mark_stopped(Refused(what, why, advice, code="VOLUME_STOPPED"))
