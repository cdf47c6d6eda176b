"""One volume's services and switches, wired to its worker and to the peer's supervisor.

`VolumeServices` passes the worker's status to the `Tenure`, exchanges the services' state with the
peer, and reports their failures to the core as ailments. When the core says that this node gives
way, it runs the switch.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from repl.api import commands
from repl.api.declaration import Command, PeerCommand
from repl.api.replicas import is_outside_pair
from repl.api.schema import ProblemStatus, VolumeStatus
from repl.config.services import ServiceSettings
from repl.config.settings import Config, VolumeSettings
from repl.core.failover.controller import HEAD_START_S
from repl.messages.errors import Refused, ReplError
from repl.messages.settings import change_setting
from repl.messages.steps import Advice, Step
from repl.node.clock import volume_now_s
from repl.node.ipc import Message
from repl.node.supervisor.remote.peer_calls import PeerCalls, PeerHandlers
from repl.node.supervisor.services import local_device, reports
from repl.node.supervisor.services.backoff import Backoff
from repl.node.supervisor.services.corrupting_disk import CorruptingDisk
from repl.node.supervisor.services.entries import mount_point_of
from repl.node.supervisor.services.group import Group
from repl.node.supervisor.services.kinds.service import then_repeat
from repl.node.supervisor.services.lineups import notice_of, read_notice
from repl.node.supervisor.services.reports import ServicesReport
from repl.node.supervisor.services.runner import Runner
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.states import Duty, State, StopReason
from repl.node.supervisor.services.switch import Switch
from repl.node.supervisor.services.tenure import Tenure
from repl.node.supervisor.workers.worker_process import ServiceHooks, WorkerProcess

#: A status confirms the role for this long. The worker sends one every 0.5 s.
CONFIRMED_S: Final = 0.8
#: The bounds of a floating address's lifetime. A shorter one would expire on a busy machine.
LIFETIME_S_MIN: Final = 2
MANUAL_LIFETIME_S: Final = 3
#: A report may be lost, so it is repeated: seldom, or often while the peer's is missing.
REPORT_PAUSE_S: Final = 5.0
#: A report of no services matters less, and most idle volumes have that.
PLAIN_REPORT_PAUSE_S: Final = 60.0
ASK_PAUSE_S: Final = 0.4
#: The first and the longest pause after a handover that was refused or has failed.
HANDOVER_PAUSES_S: Final = (2.0, 60.0)
#: A service may fail because of a disk operation that has taken this long.
DISTURBING_WAIT_S: Final = 5.0

T = TypeVar("T")


class RetryServices(PeerCommand, verb="retry", result="warnings"):
    """Forget the failures of the services. On the primary, also start them again."""


class VolumeServices:
    """The services and switches of one volume. Call `open` in a running loop, later `close`."""

    def __init__(
        self,
        config: Config,
        volume: VolumeSettings,
        worker: WorkerProcess,
        group: Group,
        emit: Callable[..., None],
        more_handlers: PeerHandlers | None = None,
    ) -> None:
        self._more_handlers = more_handlers or {}
        self._worker = worker
        self.group = group
        self._peer = volume.peers[0] if volume.peers else ""
        #: Under Pacemaker, a mount without a `start` list may be one of its resources.
        self._moves_mounts = config.failover.engine == "etcd" and bool(self._peer)
        lease_s = config.lease_s_of(volume.name)
        lifetime_s = max(int(lease_s + min(HEAD_START_S, lease_s)), LIFETIME_S_MIN)
        self._site = site = Site(
            volume=volume.name,
            node=config.node.name,
            control=Path(config.node.control).absolute(),
            address_lifetime_s=MANUAL_LIFETIME_S
            if config.failover.engine == "manual"
            else lifetime_s,
            directory=mount_point_of(volume.start),
            is_confirmed=lambda: volume_now_s() < self._confirmed_until_s,
            is_closing=lambda: StopReason.CLOSING in self._runner.holds,
            emit=emit,
            backing=Path(volume.backing).absolute(),
            is_in_catalogue=bool(volume.entry_id),
        )
        self._runner: Runner = Runner(
            volume.start, site, group, self._on_change, self._was_disturbed
        )
        self._runner.trial.former = volume.former_start
        has_engine = config.failover.engine != "manual"
        self._tenure = Tenure(site, self._runner, has_engine, self._on_status)
        self._calls = PeerCalls(volume.name, self._peer, self._send_notice)
        self._switch = Switch(site, self._peer, worker, self._runner, self._calls)
        self._confirmed_until_s: float = 0.0
        #: The last time at which the volume was not served, or was frozen.
        self._disturbed_s = 0.0
        #: The peer's last report on the current connection.
        self._theirs: ServicesReport | None = None
        self._sent: ServicesReport | None = None
        self._sent_s = 0.0
        self._handover: asyncio.Task[None] | None = None
        self._next_handover = Backoff(*HANDOVER_PAUSES_S, self._on_change)
        self._corrupting_disk = CorruptingDisk(site.node, self._switch, self._on_change)
        self._tasks: set[asyncio.Task[Any]] = set()
        # A lineup is sent once, and the worker also replicates before `open` and after `close`.
        worker.on_any_notice = self._hear_lineup

    def open(self) -> None:
        """Start to follow the worker."""
        self._calls.handlers = {
            RetryServices: self._on_retry,
            **self._switch.peer_handlers(),
            **self._more_handlers,
        }
        self._calls.on_report = self._on_report
        hooks = ServiceHooks(
            on_status=self._on_status,
            on_notice=self._calls.on_notice,
            # A floating address is renewed only while the role is confirmed.
            is_following=lambda: bool(self._runner.services),
        )
        self._worker.connect_services(hooks)
        self.tell_lineup()
        self._runner.open()

    async def close(self) -> None:
        """Stop the services. Call it while the worker still serves the volume."""
        await self._runner.close()
        # The services were the volume's clients, so their absence must not cost it the role.
        # With an active engine the peer takes over instead.
        has_services = bool(self._runner.services or self.group.mounted_by())
        self._worker.disconnect_services(resumes_after_stop=has_services and not self._has_engine())
        self._tenure.close()
        for task in self._tasks:
            task.cancel()
        closing = (self._switch.close(), self._calls.close(), self.group.close())
        await asyncio.gather(*self._tasks, *closing, return_exceptions=True)
        self._next_handover.cancel()
        self._corrupting_disk.close()

    def change(
        self, services: Sequence[ServiceSettings], former: Sequence[ServiceSettings] | None
    ) -> None:
        """Take another `start` list from the catalogue. `former` returns if that fails."""
        self._site.is_in_catalogue = True  # it may have been imported
        self._runner.try_out(services, former)

    @property
    def trial_outcome(self) -> ReplError | bool:
        """True once the services on trial run, or the error that has ended their trial."""
        return self._runner.trial.outcome

    @property
    def are_due(self) -> bool:
        """Whether any service runs here, or would be started."""
        runner = self._runner
        return runner.has_started or (runner.duty is not Duty.LEAVE and not runner.holds)

    @property
    def has_started(self) -> bool:
        """Whether any service may be running."""
        return self._runner.has_started

    @property
    def is_overdue(self) -> bool:
        """Whether a service or the device is still here, long after this node had to let go."""
        return self._tenure.is_overdue

    def with_services(self, volume: VolumeStatus) -> VolumeStatus:
        """Return the volume's status with `services`, and with their failover blockers."""
        status = reports.status_of(self._runner, self._site, self._peer, self._theirs)
        failover = volume.get("failover")
        if failover is not None:
            own = status["blockers"] if status is not None else []
            # The core lists some of them as ailments.
            listed = {(each["node"], each["code"]) for each in own}
            blockers: list[ProblemStatus] = [
                each for each in failover["blockers"] if (each["node"], each["code"]) not in listed
            ]
            blockers += own
            told = " ".join(each["why"] for each in own)
            blockers += [each for each in self.group.failover_blockers() if each["why"] not in told]
            blockers += reports.broken_links(self._runner, self._site, self._peer, self._theirs)
            if self._moves_mounts:
                blockers += reports.hand_mounts(
                    self._runner, self._site, self._peer, self._theirs, self.group.mounted_by()
                )
            volume = volume | {"failover": failover | {"blockers": blockers}}
        return volume | {"services": status}

    @property
    def site(self) -> Site:
        return self._site

    async def run_on_peer(self, command: Command) -> Message:
        """Run a command on the volume's peer, as `PeerCalls.run` does. Raises ReplError."""
        return await self._calls.run(command)

    # The local device.

    async def sync_device(self) -> list[str]:
        """Sync the volume's local device before it loses the volume. Return the warnings."""
        if self._site.attachment() is None:
            return []
        with self._worker.instructions.limits_suspended():
            return await local_device.sync_device(self._site, await self._worker.await_volume())

    async def naming_device(self, refusal: Refused, verb: str) -> Refused:
        """Return the DEMOTE_CLIENTS refusal of `demote` or `stop`, with the local device."""
        is_service = self.has_started and any(
            service.settings.attaches_own_volume for service in self._runner.services
        )
        return await local_device.naming_device(self._site, refusal, verb, is_service=is_service)

    # Commands.

    async def demote(self, by: str) -> Message:
        """Stop the services, then demote."""
        return await self._run(commands.Demote.verb, self._switch.demote(by))

    async def switch(self, command: commands.Switch) -> Message:
        moving = self._switch.run(command.to, command.drop_clients, command.operator)
        return await self._run(command.verb, moving) | await self._result()

    async def make_secondary(self, follower: str) -> None:
        """On the primary: exchange the secondary and the follower."""
        await self._run(commands.Exchange.verb, self._switch.make_secondary(follower))

    async def check(self) -> None:
        """Raise Refused if this node could not take the volume and run its services."""
        await self._switch.check()

    async def check_giving(self, drop_clients: bool, command: str) -> None:
        """Raise Refused if this node could not give the volume to its peer, for that command."""
        await self._switch.check_giving(drop_clients, command)

    def require_idle(self) -> None:
        """Raise Refused while this node changes its role, or its daemon stops."""
        self._switch.check_idle()

    async def forget_failures(self) -> None:
        """Forget why the services have failed on this node."""
        await self._run(commands.ServicesForget.verb, self._on_retry(RetryServices()))

    async def start(self) -> Message:
        self._require_services()
        reply = await self._run(commands.ServicesStart.verb, self._retry_on_both())
        return await self._result() | {"warnings": reply["warnings"] or []}

    async def stop(self, *, closing: bool) -> Message:
        self._require_services()
        if closing or self._runner.duty is not Duty.LEAVE or self._runner.has_started:
            hold = StopReason.CLOSING if closing else StopReason.OPERATOR
            await self._run(commands.ServicesStop.verb, self._runner.stop(hold))
        return await self._result()

    @contextlib.asynccontextmanager
    async def stopped_for_good(self) -> AsyncIterator[None]:
        """Stop the services for a deletion. After any error they run again. Raises ReplError."""
        with self._switch.exclusive():
            try:
                await self._runner.stop(StopReason.DEMOTION)
                yield
                await self._runner.stop(StopReason.CLOSING)
            finally:
                self._runner.release(StopReason.DEMOTION)

    async def _run(self, verb: str, work: Coroutine[Any, Any, T]) -> T:
        """Return the result of a command's work, which runs to its end if the caller leaves."""
        task = self._spawn(work)
        await asyncio.wait([task])
        if task.cancelled():
            what, advice = f"{verb} was interrupted.", f"replctl status {self._site.volume}"
            raise Refused(what, "the daemon is stopping", advice, code="SHUTTING_DOWN")
        error = task.exception()
        if isinstance(error, ReplError) and error.code == "SERVICE_FAILED":
            command = f"replctl {verb.replace('-', ' ')} {self._site.volume}"
            raise ReplError(error.what, error.why, then_repeat(error, command), code=error.code)
        return task.result()

    async def _result(self) -> Message:
        return {"volume": self.with_services(await self._worker.ask_volume())}

    def _require_services(self) -> None:
        if not self._runner.services:
            raise Refused(
                f"{self._site.volume} has no services on {self._site.node}.",
                "its configuration has no `start` list",
                change_setting(
                    self._site.volume,
                    "start",
                    ["SERVICE"],
                    is_in_catalogue=self._site.is_in_catalogue,
                ),
                code="NO_SERVICES",
            )

    async def _retry_on_both(self) -> Message:
        """Have the primary try again, then forget the secondary's failure. Raises the primary's.

        In the other order, the primary would hand the volume over before it has tried.
        """
        status = await self._worker.await_volume()
        is_primary = status["role"] == "primary"
        retry = RetryServices()
        here, there = partial(self._on_retry, retry), partial(self._calls.run, retry)
        is_peer_primary = _is_connected(status) and status["export"]["primary"] == self._peer
        if self._theirs is None and not is_peer_primary:
            reply = await here()
            if self._peer and not (is_primary or _is_connected(status)):
                raise self._primary_not_told()
            return reply
        first, second = (here, there) if is_primary else (there, here)
        try:
            return await first()
        finally:
            with contextlib.suppress(ReplError):  # the status shows it
                await second()

    def _primary_not_told(self) -> Refused:
        volume, node, peer = self._site.volume, self._site.node, self._peer
        return Refused(
            f"The services of {volume} are not started. Only {node} has forgotten their failures.",
            f"{node} is not primary, and is not connected to {peer}",
            Advice(
                Step("repeat the command on the primary", where="the primary"),
                Step("to see which node that is", f"replctl status {volume}"),
            ),
            code="PEER_NOT_IN_SYNC",
        )

    async def _on_retry(self, _command: RetryServices) -> Message:
        former = self._runner.trial.former
        is_on_trial = former is not None and not self._runner.has_list(former)
        self._next_handover.reset()
        warnings = await self.group.accept_present_data()
        self._runner.retry()
        await self._runner.look_for_losses()
        await self._runner.check()
        await self._runner.await_start()
        if is_on_trial and former is not None and self._runner.has_list(former):
            raise Refused(
                f"The changed services of {self._site.volume} did not start.",
                "the former `start` list is put back, and its services are started",
                Step("to see which one has failed", f"replctl events {self._site.volume}"),
                code="SERVICE_REJECTED",
            )
        if self._runner.obstacles and (self._runner.is_down or self._runner.state is State.RUNNING):
            raise self._runner.obstacles[0]
        return {"warnings": warnings}

    # The worker.

    def _on_status(self) -> None:
        status = self._worker.last_volume()
        failover = status.get("failover")
        is_served = status["serving"] and status["problem"] is None
        is_confirmed = is_served and (failover is None or failover["has_lease"])
        self._confirmed_until_s = volume_now_s() + CONFIRMED_S if is_confirmed else 0.0
        disk_wait_s = status["fitness"]["disk_wait_s"] if "fitness" in status else 0.0
        if not is_confirmed or status.get("alone") or disk_wait_s > DISTURBING_WAIT_S:
            self._disturbed_s = time.monotonic()
        peer = next((each["name"] for each in status["peers"]), self._peer)
        has_moved, self._peer = peer != self._peer, peer
        self._calls.peer = self._switch.peer = peer
        if has_moved or not self._is_paired(status):
            self._theirs = self._sent = None
        self._tenure.follow(status)
        self._corrupting_disk.follow(status)
        self._on_change()

    async def _was_disturbed(self, since_s: float) -> bool:
        await self._worker.ask_volume()
        return self._disturbed_s >= since_s or await self.group.was_disturbed(since_s)

    def _has_engine(self) -> bool:
        """Return whether an engine fails the volume over, and is not paused."""
        failover = self._worker.last_volume().get("failover")
        return failover is not None and not failover["paused"]

    async def _send_notice(self, text: str) -> None:
        await self._worker.run(commands.Notice(peer=self._peer, text=text))

    # The peer.

    def _is_paired(self, status: VolumeStatus) -> bool:
        """Return whether notices reach the peer. A primary ignores those of its follower."""
        return _is_connected(status) and not is_outside_pair(status, self._site.node)

    def _on_change(self) -> None:
        self.tell_lineup()
        self._worker.instructions.set_ailments(reports.ailments_of(self._runner, self._site))
        self._worker.instructions.suspend_limits(self, self._runner.is_changing)
        has_news = self._runner.services or self._moves_mounts
        if has_news and self._is_paired(self._worker.last_volume()):
            pause_s = REPORT_PAUSE_S if self._runner.services else PLAIN_REPORT_PAUSE_S
            pause_s = ASK_PAUSE_S if self._theirs is None else pause_s
            is_due = time.monotonic() - self._sent_s > pause_s
            if is_due or self._sent != reports.report_of(self._runner, self._site):
                self._send_report(asks=self._theirs is None)
            self._give_way_if_due()
        self._leave_full_disk_if_due()
        self._leave_corrupting_disk_if_due()

    def _send_report(self, *, asks: bool) -> None:
        self._sent, self._sent_s = reports.report_of(self._runner, self._site), time.monotonic()
        self._calls.report({**self._sent, "asks": asks})

    def tell_lineup(self) -> None:
        """Have the worker send this node's lineup ahead of its data."""
        self._worker.instructions.set_standing_notice(notice_of(self.group.lineup()))

    def _hear_lineup(self, peer: str, text: str) -> None:
        if told := read_notice(peer, text):
            self.group.hear(told)

    def _on_report(self, fields: Message) -> None:
        self._theirs = reports.read_report(fields)
        if fields.get("asks") is True:
            self._send_report(asks=False)
        self._on_change()

    @property
    def _is_switching(self) -> bool:
        return self._switch.is_busy or not (self._handover is None or self._handover.done())

    @property
    def _would_peer_run_services(self) -> bool:
        """Release 0.2 sends no ailments. And a peer without services is fit, but would run none."""
        theirs = self._theirs
        return bool(theirs and theirs["state"] == State.STOPPED.value and not theirs["blockers"])

    def _give_way_if_due(self) -> None:
        """Run the switch that the core has decided on. For a sick disk, the core acts itself."""
        runner, status = self._runner, self._worker.last_volume()
        if self._is_switching:
            return
        if self._switch.waits_for_thin_disk:
            return  # a service may have failed only because its writes wait
        if not runner.is_down:
            self._next_handover.reset()
            return
        is_due = "fitness" in status and status["fitness"]["gives_way"]
        if is_due and self._would_peer_run_services and not self._next_handover.is_pending:
            self._handover = self._spawn(self._give_way("a failed service", drop_clients=True))

    def _leave_full_disk_if_due(self) -> None:
        """Try an ordinary switch, which a mount or a client that it would cut off prevents."""
        status = self._worker.last_volume()
        is_waiting = self._is_switching or self._next_handover.is_pending
        if is_waiting or not self._switch.waits_for_thin_disk:
            return
        if "fitness" in status and status["fitness"]["gives_way"]:
            self._handover = self._spawn(self._give_way("the full disk", drop_clients=False))

    def _leave_corrupting_disk_if_due(self) -> None:
        """Try an ordinary switch, unless it would start or lose services, or soon be undone."""
        if self._is_switching or not self._corrupting_disk.is_due(self._worker.last_volume()):
            return
        is_running = self._runner.state is State.RUNNING and self._would_peer_run_services
        if (is_running or not self._runner.services) and self.group.would_stay_on(self._peer):
            self._handover = self._spawn(self._corrupting_disk.leave())

    async def _give_way(self, cause: str, *, drop_clients: bool) -> None:
        try:
            await self._switch.give(drop_clients, f"{cause} on {self._site.node}", or_back=False)
        except ReplError:  # an event has reported a switch that had begun
            self._next_handover.start()

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_end)
        return task

    def _on_task_end(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, ReplError):
            context = {"message": f"A switch of {self._site.volume} failed", "exception": error}
            task.get_loop().call_exception_handler(context)


def _is_connected(status: VolumeStatus) -> bool:
    return any(peer["connection_state"] == "connected" for peer in status["peers"])
