"""Start a volume's services in order while it is served here, and stop them in reverse.

One task brings the services in line with the `Duty` and the holds. Another watches them: it looks
for obstacles while they are stopped, and for services that have died while they run. The runner
knows nothing of the peer.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

from repl.background import spawn
from repl.config.services import ServiceSettings
from repl.errors import ReplError
from repl.node.supervisor.services import local_device, programs
from repl.node.supervisor.services.kinds.address import AddressService
from repl.node.supervisor.services.kinds.attached import AttachedService
from repl.node.supervisor.services.kinds.command import CommandService
from repl.node.supervisor.services.kinds.device import DeviceService
from repl.node.supervisor.services.kinds.mount import MountService, is_mounted
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.kinds.unit import UnitService
from repl.node.supervisor.services.leftovers import Leftovers
from repl.node.supervisor.services.site import Site

WATCH_PAUSE_S: Final = 2.0
#: The same while the runner waits for an operator to create the filesystem.
UNFORMATTED_PAUSE_S: Final = 0.2
CHECK_TIMEOUT_S: Final = 10.0
#: How long the device of a lost volume stays frozen while the addresses are removed.
CUT_OFF_TIMEOUT_S: Final = 2.0
#: The pause after a start that failed because the volume was not served for a moment.
RETRY_PAUSE_S: Final = 0.5
#: Services that die are restarted, but not more than `RESTARTS_MAX` times in `RESTARTS_SPAN_S`.
RESTARTS_MAX: Final = 2
RESTARTS_SPAN_S: Final = 600.0

_KINDS: Final[Mapping[str, Callable[[ServiceSettings, Site], Service]]] = {
    "mount": MountService,
    "device": DeviceService,
    "unit": UnitService,
    "ip": AddressService,
    "command": CommandService,
}

Emit = Callable[..., None]


class Duty(enum.Enum):
    """What the volume's state demands of its services."""

    RUN = enum.auto()
    #: The worker is silent, or may resume as primary. The services stay as they are.
    WAIT = enum.auto()
    #: This node does not serve the volume, so its device answers no request.
    LEAVE = enum.auto()
    #: This node may have been replaced. It lets go as for `LEAVE`, but the role may return.
    YIELD = enum.auto()

    @property
    def lets_go(self) -> bool:
        return self in (Duty.LEAVE, Duty.YIELD)


class Hold(enum.Enum):
    """A reason to keep the services stopped on a primary."""

    OPERATOR = enum.auto()
    DEMOTION = enum.auto()
    CLOSING = enum.auto()


class State(enum.Enum):
    """The state of one service, or of all. Status shows the value."""

    STOPPED = "stopped"
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    FAILED = "failed"
    UNFORMATTED = "unformatted"
    #: Of one service: a crashed daemon has left it.
    UNKNOWN = "unknown"
    #: Of all: an operator has stopped them on the primary.
    HELD = "held"


class Runner:
    """The services of one volume on this node. Call `open` in a running loop, later `close`.

    was_disturbed: whether the volume was not served at some moment since the given monotonic time.
    """

    def __init__(
        self,
        settings: Sequence[ServiceSettings],
        site: Site,
        emit: Emit,
        on_change: Callable[[], None],
        was_disturbed: Callable[[float], Awaitable[bool]],
    ) -> None:
        self.services = [_KINDS[each.kind](each, site) for each in settings]
        self.duty = Duty.WAIT
        self.holds: set[Hold] = set()
        #: The last failure. It stays until a start succeeds or an operator asks for a retry.
        self.error: ReplError | None = None
        #: When `error` happened, by the wall clock.
        self.error_time_s = 0.0
        #: Why a start would fail, as found by the last check.
        self.obstacles: list[ReplError] = []
        self._site = site
        self._emit = emit
        self._on_change = on_change
        self._was_disturbed = was_disturbed
        self._leftovers = Leftovers(site.run, site.volume)
        #: The services that may be running, in the order of their start. `_leftovers` lists them.
        self._started: dict[Service, State] = {}
        #: No start is tried until the duty or an operator asks again. `error` has the reason.
        self._has_given_up = False
        #: What is started must be stopped before anything else starts.
        self._must_restart = False
        #: The failure of the last stop. It is not repeated until the duty or a caller asks again.
        self._stop_error: ReplError | None = None
        self._restarts_s: list[float] = []
        self._is_first_start = True
        self._is_working = False
        self._starting: asyncio.Task[None] | None = None
        self._cutting: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def open(self) -> None:
        """Take over what a crashed daemon has left, and start to follow the duty."""
        configured = [service.settings for service in self.services]
        left = self._leftovers.load()
        left = configured if left is None else left
        self._must_restart = left != configured[: len(left)]
        for each in left:
            known = [service for service in self.services if service.settings == each]
            self._started[known[0] if known else _KINDS[each.kind](each, self._site)] = (
                State.UNKNOWN
            )
        if self.services or left:
            self._tasks = [self._spawn(self._work(), "run"), self._spawn(self._watch(), "watch")]

    async def close(self) -> None:
        """Stop the services as far as possible, and end the tasks."""
        for service in self._started:
            service.is_last_stop = True
        with contextlib.suppress(ReplError):  # an event has reported it
            await self.stop(Hold.CLOSING)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for service in self.services:
            if service not in self._started:
                with contextlib.suppress(ReplError):
                    await _limited(service, "stop", service.close(), CHECK_TIMEOUT_S)

    # State.

    @property
    def state(self) -> State:
        """The state of the services as a whole."""
        if self._is_stop_due or State.STOPPING in self._started.values():
            return State.STOPPING
        if self._is_start_due or self._starting is not None:
            return State.STARTING
        if self._is_all_running:
            return State.RUNNING
        if self.error is not None and self.error.code != "UNFORMATTED":
            return State.FAILED
        if self.holds - {Hold.DEMOTION} and self.duty is Duty.RUN:
            return State.HELD
        return State.STOPPED if self.error is None else State.UNFORMATTED

    def state_of(self, service: Service) -> State:
        """Return the state of one service."""
        return self._started.get(service, State.STOPPED)

    @property
    def has_started(self) -> bool:
        """Whether any service may be running."""
        return bool(self._started)

    @property
    def stop_timeout_s(self) -> float:
        """How long it may take to stop the services that may be running."""
        return sum(each.settings.stop_timeout_s + programs.CANCEL_S for each in self._started)

    @property
    def _is_all_running(self) -> bool:
        return bool(self.services) and all(
            self.state_of(service) is State.RUNNING for service in self.services
        )

    @property
    def _is_stop_due(self) -> bool:
        if not self._started or self._stop_error is not None:
            return False
        is_restarting = self._must_restart and self.duty is Duty.RUN
        return self.duty.lets_go or bool(self.holds) or is_restarting

    @property
    def _is_start_due(self) -> bool:
        is_wanted = self.duty is Duty.RUN and not self.holds and not self._has_given_up
        return is_wanted and bool(self.services) and not self._is_all_running

    # Orders.

    def follow(self, duty: Duty) -> None:
        """Take the volume's current state."""
        if duty is self.duty:
            return
        self.duty = duty
        if duty is Duty.LEAVE:
            self.holds.discard(Hold.OPERATOR)
        if duty.lets_go:
            self._has_given_up, self._stop_error = False, None
            if self.error is not None and self.error.code == "UNFORMATTED":
                self.error = None
            if self._started:
                self.cut_off()
        self._notify()

    def cut_off(self) -> None:
        """Take the addresses and the device away now. The services stop without their data."""
        self._must_restart = True
        self._cancel_start()
        if self._cutting is None or self._cutting.done():
            self._cutting = self._spawn(self._cut_off(), "cut off")

    async def stop(self, hold: Hold) -> None:
        """Stop the services until `release`. Raises ReplError if one of them does not stop."""
        self.holds.add(hold)
        self._stop_error = None
        self._cancel_start()
        self._notify()
        await self._settled()
        if self._stop_error is not None:
            raise self._stop_error

    def release(self, hold: Hold) -> None:
        """End a hold. The services start again if the volume is still served here."""
        self.holds.discard(hold)
        self._notify()

    def retry(self) -> None:
        """Forget all failures, and end the holds that an operator's command has made."""
        self.holds -= {Hold.OPERATOR, Hold.CLOSING}
        self.error = self._stop_error = None
        self._has_given_up = False
        self._restarts_s.clear()
        self._notify()

    async def await_start(self) -> None:
        """Return when no start is due or under way. Raises the error that has ended it."""
        await self._settled()
        if self._has_given_up and self.error is not None:
            raise self.error

    async def check(self) -> list[ReplError]:
        """Look for obstacles now, and return them."""
        obstacles = []
        for service in self.services:
            try:
                if service not in self._started:
                    await _limited(service, "start", service.check(), CHECK_TIMEOUT_S)
            except ReplError as error:
                obstacles.append(error)
        self.obstacles = obstacles
        self._on_change()
        return obstacles

    async def _settled(self) -> None:
        while self._is_working or self._is_stop_due or self._is_start_due:
            await self._changed.wait()

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()
        self._on_change()

    def _spawn(self, work: Coroutine[Any, Any, None], verb: str) -> asyncio.Task[None]:
        name = f"{verb} the services of {self._site.volume}"
        return spawn(asyncio.get_running_loop(), work, name, essential=True)

    # Starting and stopping.

    async def _work(self) -> None:
        while True:
            if not (self._is_stop_due or self._is_start_due):
                await self._changed.wait()
                continue
            self._is_working = True
            if self._is_stop_due:
                await self._stop_all()
            else:
                self._starting = self._spawn(self._start_all(), "start")
                await asyncio.wait([self._starting])
                self._starting = None
            self._is_working = False
            self._notify()

    def _cancel_start(self) -> None:
        if self._starting is not None and not self._starting.cancelling():
            self._starting.cancel()

    async def _start_all(self) -> None:
        self._must_restart, self._stop_error = False, None
        is_first, self._is_first_start = self._is_first_start, False
        if is_first and await self._has_lost_device():
            self._must_restart = True
            return
        for service in self.services:
            if self.state_of(service) is not State.RUNNING and not await self._start(service):
                return
        self.error, self.obstacles = None, []

    async def _has_lost_device(self) -> bool:
        """Return whether a crashed daemon has left services whose mount or device is gone."""
        left = [service for service, state in self._started.items() if state is State.UNKNOWN]
        return any([await each.why_lost() for each in left if isinstance(each, AttachedService)])

    async def _start(self, service: Service) -> bool:
        began_s = time.monotonic()
        try:
            await _limited(service, "start", service.check(), CHECK_TIMEOUT_S)
            self._enter(service, State.STARTING)
            await _limited(service, "start", service.start(), service.settings.start_timeout_s)
        except ReplError as error:
            if await self._was_disturbed(began_s):
                await asyncio.sleep(RETRY_PAUSE_S)
                return False
            if error.code == "UNFORMATTED":
                self._enter(service, State.STOPPED)
            elif service in self._started:
                self._enter(service, State.FAILED)
            self._give_up(service, error)
            return False
        self._enter(service, State.RUNNING)
        self._emit("SERVICE_STARTED", f"{service.name} is started", service=service.name)
        return True

    def _give_up(self, service: Service, error: ReplError) -> None:
        if error.code == "SERVICE_UNAVAILABLE":  # it is remembered after the obstacle has gone
            what = service.failure("start", error.why).what
            error = type(error)(what, error.why, error.next_step, code=error.code)
        self.error, self.error_time_s = error, time.time()
        self._has_given_up = self._must_restart = True
        if error.code == "UNFORMATTED":
            text = f"{service.name} waits for a filesystem: {error.why}; {error.next_step}"
            self._emit("SERVICES_UNFORMATTED", text, service=service.name)
        else:
            self._report(service, error)

    def _report(self, service: Service, error: ReplError) -> None:
        text = f"{error.what.rstrip('.')}: {error.why}"
        self._emit("SERVICE_FAILED", text, service=service.name, error=error.code)

    async def _stop_all(self) -> None:
        first_error = None
        for service in reversed(list(self._started)):
            if self._cutting is not None:
                await asyncio.wait([self._cutting])
            has_failed = self._started[service] is State.FAILED
            self._enter(service, State.STOPPING)
            try:
                await _limited(service, "stop", service.stop(), service.settings.stop_timeout_s)
            except ReplError as error:
                self._report(service, error)
                # What could not start often cannot stop either. That must not pin the volume here.
                if not (has_failed and self._has_given_up):
                    first_error = first_error or error
                    self._enter(service, State.UNKNOWN)
                    if self.holds == {Hold.DEMOTION} and not self.duty.lets_go:
                        break  # the demotion is called off, and the rest keeps running
                    continue
            else:
                self._emit("SERVICE_STOPPED", f"{service.name} is stopped", service=service.name)
            self._enter(service, State.STOPPED)
        self._stop_error = first_error
        if self.error is None:
            self.error, self.error_time_s = first_error, time.time()

    async def _cut_off(self) -> None:
        """Remove the addresses, then fail the device's requests so that no stop hangs on them.

        In the other order a server would pass the errors on to its clients, which would not retry.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CUT_OFF_TIMEOUT_S):
                await asyncio.gather(*(service.cut_off() for service in self._started))
        await local_device.force_off(self._site)

    def _enter(self, service: Service, state: State) -> None:
        before = list(self._started)
        self._started[service] = state
        if state is State.STOPPED:
            del self._started[service]
        if list(self._started) != before:
            # After a failed stop, a service may have been started again behind a later one.
            if all(each in self.services for each in self._started):
                order = [each for each in self.services if each in self._started]
                self._started = {each: self._started[each] for each in order}
            self._leftovers.save([each.settings for each in self._started])
        self._notify()

    # Watching.

    async def _watch(self) -> None:
        while True:
            if self.state is State.RUNNING:
                self.obstacles = []  # a check may have ended after the start
                await self._look_for_losses()
            elif self.state is not State.STARTING:
                await self.check()
            deadline_s = time.monotonic() + WATCH_PAUSE_S
            while time.monotonic() < deadline_s:
                await asyncio.sleep(UNFORMATTED_PAUSE_S)
                if self.state is State.UNFORMATTED and is_mounted(self._site):
                    self.retry()

    async def _look_for_losses(self) -> None:
        for service in self.services:
            why = ""
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_TIMEOUT_S):
                    why = await service.why_lost()
            if not why or self.state is not State.RUNNING or self.duty is not Duty.RUN:
                continue
            now_s = time.monotonic()
            self._restarts_s = [at for at in self._restarts_s if now_s - at < RESTARTS_SPAN_S]
            self._restarts_s.append(now_s)
            error = service.failure("keep running", why)
            if len(self._restarts_s) > RESTARTS_MAX:
                self._give_up(service, error)
            else:
                self._must_restart = True
                self._report(service, error)
            self._enter(service, State.FAILED)
            return


async def _limited(service: Service, verb: str, step: Awaitable[None], timeout_s: float) -> None:
    """Run one step of a service. Raises ReplError, also at its time limit."""
    try:
        async with asyncio.timeout(timeout_s):
            await step
    except TimeoutError:
        why = f"it took longer than {timeout_s:g} s"
        raise service.failure(verb, why, f"find the cause, or raise {verb}_timeout_s") from None
    except OSError as error:
        raise service.failure(verb, error.strerror or str(error)) from None
