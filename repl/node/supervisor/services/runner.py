"""Start a volume's services in order while it is served here, and stop them in reverse.

One task brings the services in line with the `Duty` and the holds. Another watches them: it looks
for obstacles while they are stopped, and for services that have died while they run. The runner
knows nothing of the peer.

No failure is final. A primary repeats a failed start, any node repeats a failed stop, and a
secondary forgets its failed start so that the volume can come back. Each has its `Backoff`.
The exception is a newly changed `start` list. If it fails, the runner goes back to the previous
list, unless that could miss what the new one has written.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from itertools import takewhile
from typing import Any, Final

from repl.cluster.catalogue.model.groups import KEPT
from repl.cluster.catalogue.requests.group_start import Hindrance
from repl.config.services import (
    ServiceSettings,
    other_mounts,
)
from repl.messages.errors import ReplError
from repl.messages.steps import Advice, Step
from repl.node.supervisor.services import local_device, programs
from repl.node.supervisor.services.backoff import Backoff
from repl.node.supervisor.services.calls import (
    CHECK_TIMEOUT_S,
    close_quietly,
    hides_user,
    is_stopped_in_vain,
    limited,
    presence_of,
    why_lost,
)
from repl.node.supervisor.services.entries import (
    attached_among,
    directories_among,
    is_around,
    make_service,
    mount_point_of,
    other_mounts_among,
)
from repl.node.supervisor.services.group import WAITING, Group
from repl.node.supervisor.services.kinds.attached import AttachedService
from repl.node.supervisor.services.kinds.mount import is_mounted
from repl.node.supervisor.services.kinds.needs import Prelude
from repl.node.supervisor.services.kinds.parts import replaces_other_part
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.leftovers import Leftovers
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.states import Duty, State, StopReason
from repl.node.supervisor.services.survivors import (
    Presence,
    Survivors,
    is_program,
    of_former_list,
    without_data,
)
from repl.node.supervisor.services.trial import Trial
from repl.system.background import spawn

WATCH_PAUSE_S: Final = 2.0
#: The same while the runner waits for an operator to create the filesystem.
UNFORMATTED_PAUSE_S: Final = 0.2
#: How long the device of a lost volume stays frozen while the addresses are removed.
CUT_OFF_TIMEOUT_S: Final = 2.0
#: The pause after a start that failed because the volume was not served for a moment.
RETRY_PAUSE_S: Final = 0.5
#: Services that die are restarted, but not more than `RESTARTS_MAX` times in `RESTARTS_SPAN_S`.
RESTARTS_MAX: Final = 2
RESTARTS_SPAN_S: Final = 600.0
#: The first and the longest pause before a failed start or stop is repeated.
REPEAT_PAUSES_S: Final = (5.0, 60.0)
#: The same until a secondary forgets its failure. Two failing nodes pass the volume on this seldom.
FORGET_PAUSES_S: Final = (120.0, 1920.0)
#: The errors that the peer would meet too, so that they make no node unfit.
BLAMELESS_CODES: Final = ("UNFORMATTED", WAITING)


class Runner:
    """The services of one volume on this node. Call `open` in a running loop, later `close`.

    was_disturbed: whether the volume was not served at some moment since the given monotonic time.
    """

    def __init__(
        self,
        settings: Sequence[ServiceSettings],
        site: Site,
        group: Group,
        on_change: Callable[[], None],
        was_disturbed: Callable[[float], Awaitable[bool]],
    ) -> None:
        self._site = site
        self._group = group
        group.start, group.mounts = settings, other_mounts(settings)
        site.other_mounts = other_mounts(settings)
        self.services = [self._make(each) for each in settings]
        self.duty = Duty.WAIT
        self.holds: set[StopReason] = set()
        #: The last failure. It stays until the step succeeds, a `retry`, or `_forgetting` ends.
        self.error: ReplError | None = None
        #: When `error` happened, by the wall clock.
        self.error_time_s = 0.0
        #: Why a start would fail, or running services are of no use, as found by the last check.
        self.obstacles: list[ReplError] = []
        self.trial = Trial(settings, self.has_list)
        self._emit = site.emit
        self._on_change = on_change
        self._was_disturbed = was_disturbed
        self._leftovers = Leftovers(site.run, site.volume)
        #: The mount points in that record.
        self._directories: set[str] = set()
        #: The services that may be running, in the order of their start. `_leftovers` lists them.
        self._started: dict[Service, State] = {}
        #: No start is tried until `_next_start`, the duty or a `retry` asks. `error` says why.
        self._has_given_up = False
        #: The start that is due or under way repeats a failed one. The state stays FAILED.
        self._is_repeating = False
        #: What is started must be stopped before anything else starts, except for `_kept`.
        self._must_restart = False
        #: The services before the one that has died.
        self._kept: list[Service] = []
        #: Those that were stopped after a later one had failed to, and are not closed yet.
        self._outlived: set[Service] = set()
        self._survivors = Survivors[Service]()
        self._is_cut_off = False
        self._is_attended = False
        #: The failure of the last stop. `_next_stop`, the duty or a caller has it repeated.
        self._stop_error: ReplError | None = None
        #: Whether `error` is the failure of a stop, and ends with the next stop that succeeds.
        self._is_stop_failure = False
        self._next_start = Backoff(*REPEAT_PAUSES_S, self._repeat_start)
        self._next_stop = Backoff(*REPEAT_PAUSES_S, self._repeat_stop)
        self._forgetting = Backoff(*FORGET_PAUSES_S, self._forget)
        #: When the last start of all services succeeded.
        self._running_since_s = 0.0
        self._restarts_s: list[float] = []
        self._is_first_start = True
        self._is_working = False
        self._starting: asyncio.Task[None] | None = None
        self._cutting: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def _make(self, settings: ServiceSettings) -> Service:
        return make_service(settings, self._site, self._group)

    def open(self) -> None:
        """Take over what a crashed daemon has left, and start to follow the duty."""
        configured = [service.settings for service in self.services]
        self.trial.note_unwatched()  # before the restart, or on another node
        left = self._leftovers.load()
        left = configured if left is None else left
        self._must_restart = left != configured[: len(left)]
        for each in left:
            known = [service for service in self.services if service.settings == each]
            service = known[0] if known else self._make(each)
            self._started[service] = State.UNKNOWN
            self._survivors.note_run(service)
        if left:
            self._directories = self._leftovers.load_directories()
            self._save_leftovers()  # the record may be damaged, or of release 0.5
        if self.services or left:
            self._start_tasks()

    def _start_tasks(self) -> None:
        if not self._tasks:
            self._tasks = [self._spawn(self._work(), "run"), self._spawn(self._watch(), "watch")]

    async def close(self) -> None:
        """Stop the services as far as possible, and end the tasks."""
        with contextlib.suppress(ReplError):  # an event has reported it
            await self.stop(StopReason.CLOSING, force=True)
        self._reset_backoffs()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._survivors.lingering:
            await self._close_outlived()
        for service in self.services:
            if service not in self._started and service not in self._outlived:
                await close_quietly(service)

    # State.

    @property
    def state(self) -> State:
        """The state of the services as a whole."""
        if self._is_repeating and not self.holds:
            return State.FAILED
        if self._is_stop_due or State.STOPPING in self._started.values():
            return State.STOPPING
        if self._is_start_due or self._starting is not None:
            return State.STARTING
        if self._is_all_running:
            return State.RUNNING
        if self.error is not None and self.error.code not in BLAMELESS_CODES:
            return State.FAILED
        if self.holds - {StopReason.DEMOTION} and self.duty is Duty.RUN:
            return State.HELD
        if self._is_waiting:
            return State.WAITING
        return State.STOPPED if self.error is None else State.UNFORMATTED

    def has_list(self, settings: Sequence[ServiceSettings]) -> bool:
        """Return whether this `start` list is in effect."""
        return [each.settings for each in self.services] == list(settings)

    def state_of(self, service: Service) -> State:
        """Return the state of one service."""
        return self._started.get(service, State.STOPPED)

    @property
    def is_changing(self) -> bool:
        """Whether a start or a stop is due or under way."""
        return self._is_working or self._is_stop_due or self._is_start_due

    @property
    def has_started(self) -> bool:
        """Whether any service may be running."""
        return bool(self._started)

    @property
    def survivors(self) -> list[Service]:
        """The programs that have not stopped, although a mount or a device before them has."""
        stopped = [each for each in self._attached if each not in self._started]
        return without_data(self._in_doubt, self.services, stopped)

    @property
    def _in_doubt(self) -> list[Service]:
        states = (State.UNKNOWN, State.STOPPING)
        return [each for each, state in self._started.items() if state in states]

    @property
    def _running(self) -> list[Service]:
        return [each for each, state in self._started.items() if state is State.RUNNING]

    @property
    def _attached(self) -> list[Service]:
        return attached_among(self.services)

    async def _without_data(self, services: Sequence[Service]) -> list[Service]:
        """Return the programs among them that follow a mount or a device which is gone."""
        if not any(map(is_program, services)):
            return []
        missing = [e for e in self._attached if e not in self._started or await e.why_lost()]
        return without_data(services, self.services, missing)

    async def _has_lost_data(self, service: Service) -> bool:
        """Return whether a program has lost a mount or a device on which it was started."""
        if not is_program(service):
            return False
        if self._is_cut_off:
            return bool(without_data([service], self.services, self._attached))
        if service not in self.services and (former := attached_among(self._started)):
            return any([await each.why_lost() for each in former])
        return bool(await self._without_data([service]))

    @property
    def is_down(self) -> bool:
        """Whether the services should run here, and a restart has not helped or would not."""
        if self.duty is not Duty.RUN or self.holds - {StopReason.DEMOTION}:
            return False
        if self._has_given_up or self._is_repeating:
            return self.error is not None and self.error.code not in BLAMELESS_CODES
        return self._is_all_running and any(each.code != WAITING for each in self.obstacles)

    @property
    def unreached_node(self) -> str:
        """A node that a mount may need after a failover, and that does not answer; or ""."""
        return self._group.unreached_successor()

    @property
    def outdated_list(self) -> Hindrance | None:
        """Why this node's list must not follow that of the last primary, if so."""
        return self._group.outdated_list()

    @property
    def _is_waiting(self) -> bool:
        return self.error is not None and self.error.code == WAITING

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
        # A dropped entry that has failed to stop may come before those that have started since.
        due = takewhile(lambda each: not self._stays(each), reversed(self._started))
        return self._stop_error is None and any(map(self._must_stop, due))

    @property
    def _is_only_unmounting(self) -> bool:
        """Whether nothing but mounts of other volumes is to stop."""
        due = list(filter(self._must_stop, self._started))
        return due == other_mounts_among(due)

    def _stays(self, service: Service) -> bool:
        return service in self._kept and not self._must_stop(service)

    def _must_stop(self, service: Service) -> bool:
        is_restarting = self._must_restart and self.duty is Duty.RUN and service not in self._kept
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
        self.duty, self._is_attended = duty, False
        if duty is not Duty.WAIT:
            self._stop_error = None
        if duty is Duty.RUN:
            self._forgetting.cancel()
        if duty is Duty.LEAVE:
            self.holds.discard(StopReason.OPERATOR)
            self._group.forget_forks()
        if duty.lets_go:
            self._survivors.forget_telling()
            self._forget_undoing()
            self.trial.note_unwatched()  # on the next primary
            self._has_given_up = self._is_repeating = False
            self._next_start.reset()
            self._restarts_s.clear()
            if self.error is not None and self.error.code in BLAMELESS_CODES:
                self.error = None
            if self.error is not None and not self._is_stop_failure:
                self._forgetting.start()
            self._cancel_start()
            if self._started:
                self.cut_off()
        self._notify()

    def try_out(
        self, settings: Sequence[ServiceSettings], former: Sequence[ServiceSettings] | None
    ) -> None:
        """Take another list, which is on trial unless `former` is None."""
        if (list(settings), former) != (self.trial.ordered, self.trial.former):
            # A list that is set again after a loss of etcd has run before, here or elsewhere.
            is_set_again = self.has_list(settings) or self._group.knows_later_list()
            # etcd may also have lost the record that the list in effect has run.
            is_former_known = former is None or former == self.trial.former or self.has_list(former)
            is_watched = self.duty is Duty.RUN and is_former_known and not is_set_again
            self.trial.begin(settings, former)
            self.change(settings)
            if not is_watched:
                self.trial.note_unwatched()

    def _reject_if_on_trial(self, service: Service, error: ReplError) -> bool:
        """Restore the former `start` list if the failure may be due to a service on trial.

        Return whether the list was restored.
        """
        former, earlier = self.trial.former, self.services[: self.services.index(service) + 1]
        if former is None or self.trial.outcome or all(e.settings in former for e in earlier):
            return False
        # A service that dies after its start may be followed by programs that have run already.
        later = self.services[len(earlier) :]
        has_later_run = any(is_program(each) and each in self._started for each in later)
        started = self.services if has_later_run else earlier[:-1]
        self.trial.note_started([each.settings for each in started])
        if self.trial.is_final:
            return False
        if error.code == "UNFORMATTED" and not former:
            return False  # no other service waits for the operator's mkfs
        self.trial.outcome = error
        text = f"{service.name} is taken out again: {error.why}"
        self._emit("SERVICE_REJECTED", text, service=service.name, error=error.code)
        self.change(former)
        return True

    def _forget_undoing(self) -> None:
        """Return to a rejected list that the catalogue still has. The next primary may run it."""
        if self.trial.former is not None and not self.has_list(self.trial.ordered):
            self.trial.outcome = False
            self.change(self.trial.ordered)

    def _with_way_back(self, error: ReplError) -> ReplError:
        """Return the error, with the command that undoes the change if that is final."""
        if error.code == "UNFORMATTED" or self.outdated_list:
            return error
        self.trial.note_started(self.trial.ordered)  # by a repeated start, or after a handover
        if not self.trial.is_final:
            return error
        self.trial.outcome = ReplError(error.what, error.why, error.advice, code=KEPT)
        why = f"{error.why}; the new `start` list stays, because the former one could miss writes"
        advice = Advice(error.advice or "correct that", self._group.way_back())
        return type(error)(error.what, why, advice, code=error.code)

    def change(self, settings: Sequence[ServiceSettings]) -> None:
        """Take another list. The services before the first one that differs keep running."""
        old, self._site.directory = self.services, mount_point_of(settings)
        self._site.other_mounts = other_mounts(settings)
        if self.has_list(settings):
            return
        self._group.start, self._group.mounts = settings, other_mounts(settings)
        same = 0
        while same < min(len(old), len(settings)) and old[same].settings.runs_like(settings[same]):
            old[same].settings = settings[same]
            same += 1
        if any(each in self._started for each in old[:same]):
            self._save_leftovers()
        self.services = old[:same] + [self._make(each) for each in settings[same:]]
        if same < len(old):
            kept = self._kept if self._must_restart else old
            self._must_restart, self._kept = True, [each for each in kept if each in old[:same]]
            self._cancel_start()
        self.error, self.obstacles, self._stop_error = None, [], None
        self._has_given_up = self._is_repeating = False
        self._reset_backoffs()
        self._start_tasks()
        self._notify()

    def cut_off(self) -> None:
        """Take the addresses and the device away now. The services stop without their data."""
        self._must_restart, self._kept, self._is_cut_off = True, [], True
        self._cancel_start()
        if self._cutting is None or self._cutting.done():
            self._cutting = self._spawn(self._cut_off(), "cut off")

    async def stop(self, hold: StopReason, *, force: bool = False) -> None:
        """Stop the services until `release`. Raises ReplError if one of them does not stop.

        force: sync and force-detach a device that another process holds.
        """
        for service in self._started:
            service.must_force |= force
        self.holds.add(hold)
        self._stop_error = None
        self._cancel_start()
        self._notify()
        await self._settled()
        if self._stop_error is not None:
            raise self._stop_error

    def release(self, hold: StopReason) -> None:
        """End a hold. The services start again if the volume is still served here."""
        self.holds.discard(hold)
        self._notify()

    def retry(self) -> None:
        """Forget all failures, and end the holds that an operator's command has made."""
        self.holds -= {StopReason.OPERATOR, StopReason.CLOSING}
        self.error = self._stop_error = None
        self._has_given_up = self._is_repeating = False
        self._is_attended = self.duty is Duty.RUN
        self._restarts_s.clear()
        self._reset_backoffs()
        self._notify()

    def _reset_backoffs(self) -> None:
        for backoff in (self._next_start, self._next_stop, self._forgetting):
            backoff.reset()

    def _repeat_start(self) -> None:
        self._has_given_up, self._is_repeating = False, True
        self._notify()

    def _repeat_stop(self) -> None:
        self._stop_error = None
        self._notify()

    def _forget(self) -> None:
        if not self._is_stop_failure:
            self.error = None
            self._notify()

    async def await_start(self) -> None:
        """Return when no start is due or under way. Raises the error that has ended it."""
        await self._settled()
        if self._has_given_up and self.error is not None:
            raise self.error

    async def check(self, *, is_routine: bool = False) -> list[ReplError]:
        """Look for obstacles now, and return them. A routine check repeats less of the last one."""
        obstacles, before = [], (dict(self._started), self._running_since_s)
        earlier: list[ServiceSettings] = []
        for service in self.services:
            prelude = Prelude.of(earlier)
            earlier.append(service.settings)
            try:
                if service in self._started:
                    await limited(service, "start", service.check_running(), CHECK_TIMEOUT_S)
                else:
                    await limited(service, "start", service.check(), CHECK_TIMEOUT_S)
                    await service.check_needs(prelude, is_routine=is_routine)
            except ReplError as error:
                obstacles.append(error)
        if before == (self._started, self._running_since_s):  # else they may be out of date
            self.obstacles = obstacles
            self._on_change()
        return obstacles

    async def _settled(self) -> None:
        while self.is_changing:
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
        if not self._started:  # else a crashed daemon has left programs, which may still write
            await asyncio.gather(*(each.clean_up() for each in self._attached))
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
        self._must_restart, self._kept, self._is_cut_off = False, [], False
        self._stop_error = None
        is_first, self._is_first_start = self._is_first_start, False
        if is_first and await self._has_lost_device():
            self._must_restart = True
            return
        await self._stop_abandoned()
        await self._stop_strays()
        if not await self._are_survivors_gone() or not await self._is_group_ready():
            return
        for index, service in enumerate(self.services):
            if self.state_of(service) is State.RUNNING:
                continue
            if not await self._is_data_there(self.services[:index]):
                return
            if not await self._start(service):
                return
        self.error, self.obstacles = None, []
        self._is_repeating = self._is_attended = False
        self._running_since_s = time.monotonic()
        self._resume_unmounting()
        await self._close_dropped()

    def _resume_unmounting(self) -> None:
        """Have the stop repeated of each busy mount whose volume has left the group."""
        mounts = other_mounts_among(self._started)
        for each in (e for e in mounts if e.site.volume not in self._site.other_mounts):
            self._started[each] = self._started.pop(each)  # the last one stops first
            self._must_restart, self._kept = True, list(self.services)

    async def _stop_abandoned(self) -> None:
        for service in list(self._survivors.abandoned):
            try:
                await self._stop(service)
            except ReplError:
                self._survivors.abandon(service, await presence_of(service))
            self._save_leftovers()

    async def _stop_strays(self) -> None:
        """Stop the programs that run without their data. Their `start` would adopt them.

        Someone else has started such a program, or its stop has missed it.
        """
        known = {each.name for each in (*self._started, *self._survivors.abandoned)}
        stopped = [each for each in self.services if is_program(each) and each.name not in known]
        attached = self._attached if stopped else []
        missing = [each for each in attached if each not in self._started and await why_lost(each)]
        # A program on a present mount is adopted, unless it may be older than that mount.
        covering = [each for each in attached if each not in missing and await hides_user(each)]
        if not (suspects := without_data(stopped, self.services, [*missing, *covering])):
            return
        try:
            # A `monitor` or a `stop` may write, or wake a daemon that does.
            for each in missing:
                with contextlib.suppress(ReplError):  # its start reports that
                    await limited(each, "start", each.bar(), CHECK_TIMEOUT_S)
            for service in reversed(suspects):
                if await is_stopped_in_vain(service):
                    self._survivors.abandon(service, Presence.ALIVE)
                    self._save_leftovers()
        finally:
            if self._survivors.abandoned or self._in_doubt:
                self._outlived.update(missing)
            else:
                await asyncio.gather(*map(close_quietly, missing))

    async def _are_survivors_gone(self) -> bool:
        """Give up if a program could overwrite data, unless an operator has ended that."""
        stripped = await self._without_data([*self._in_doubt, *self._survivors.abandoned])
        former = of_former_list(self._in_doubt, self._survivors, self.services)
        former = [e for e in former if e not in stripped and await presence_of(e) is Presence.ALIVE]
        survivors = [*stripped, *former]
        if self._survivors.admit_start(survivors, self.services, is_attended=self._is_attended):
            for each in survivors:
                self._enter(each, State.STOPPED)
            self._save_leftovers()
            return True
        names = " and ".join(each.name for each in survivors)
        since = "its data was taken away" if stripped else "the `start` list has changed"
        why = f"it has not stopped since {since}, and could overwrite newer data"
        start = f"replctl services start {self._site.volume}"
        step = Step(f"end all processes of {names}, then", start, node=self._site.node)
        self._give_up(survivors[0], survivors[0].failure("start", why, step))
        if not stripped:  # the program that still runs keeps its data
            self._kept = [each for each in self.services if self.state_of(each) is State.RUNNING]
        return False

    async def _is_group_ready(self) -> bool:
        """Wait briefly for the other volumes that are to be mounted. No service starts without."""
        if outdated := self.outdated_list:
            self._give_up(self.services[0], self._group.refusal(outdated))
            return False
        due = [
            e for e in other_mounts_among(self.services) if self.state_of(e) is not State.RUNNING
        ]
        try:
            if due:
                await self._group.await_clearance()
        except ReplError as error:
            self._give_up(due[-1], error)
            return False
        return True

    async def _is_data_there(self, earlier: list[Service]) -> bool:
        """Have a lost mount or device restarted. Nothing watches it during a stop or a start."""
        for each in attached_among(earlier):
            if why := await why_lost(each):
                self._on_loss(each, why, earlier[: earlier.index(each)])
                return False
        return True

    async def _has_lost_device(self) -> bool:
        """Return whether a crashed daemon has left services whose mount or device is gone."""
        left = [service for service, state in self._started.items() if state is State.UNKNOWN]
        return any([await each.why_lost() for each in left if isinstance(each, AttachedService)])

    async def _start(self, service: Service) -> bool:
        began_s = time.monotonic()
        service.is_resumed, service.is_attended = service in self._started, self._is_attended
        service.must_force = False
        replaced = [e for e in self._started if replaces_other_part(service.settings, e.settings)]
        service.must_replace = bool(replaced)
        try:
            await limited(service, "start", service.check(), CHECK_TIMEOUT_S)
            self._survivors.note_adoption(service)
            self._enter(service, State.STARTING)
            await limited(service, "start", service.start(), service.settings.start_timeout_s)
        except ReplError as error:
            if await self._was_disturbed(began_s):
                await asyncio.sleep(RETRY_PAUSE_S)
                return False
            if error.code == "UNFORMATTED":
                self._enter(service, State.STOPPED)
            elif service in self._started:
                self._enter(service, State.FAILED)
            if service in self.services and not self._reject_if_on_trial(service, error):
                self._give_up(service, error)
            return False
        for each in replaced:  # or a later start would take the new mount for theirs
            self._enter(each, State.STOPPED)
        self._survivors.note_run(service)
        self._enter(service, State.RUNNING)
        self._emit("SERVICE_STARTED", f"{service.name} is started", service=service.name)
        return True

    def _give_up(self, service: Service, error: ReplError) -> None:
        if error.code == "SERVICE_UNAVAILABLE":  # it is remembered after the obstacle has gone
            what = service.failure("start", error.why).what
            error = type(error)(what, error.why, error.advice, code=error.code)
        error = self._with_way_back(error)
        self.error, self.error_time_s, self._is_stop_failure = error, time.time(), False
        self._has_given_up, self._must_restart, self._kept = True, True, []
        self._is_attended = False
        if error.code == "UNFORMATTED":
            self._is_repeating = False
            text = f"{service.name} waits for a filesystem: {error.why}; {error.advice}"
            self._emit("SERVICES_UNFORMATTED", text, service=service.name)
        elif error.code == WAITING:
            self._is_repeating = False
            self._emit("SERVICES_WAITING", f"The services wait: {error.why}", service=service.name)
        else:
            self._next_start.start()
            self._report(service, error)

    def _report(self, service: Service, error: ReplError) -> None:
        text = f"{error.what.rstrip('.')}: {error.why}"
        self._emit("SERVICE_FAILED", text, service=service.name, error=error.code)

    async def _stop_all(self) -> None:
        first_error, has_given_up = None, self._has_given_up
        has_survivor, has_failed_stop = bool(self._survivors.abandoned), False
        self._next_stop.cancel()
        self.trial.note_started([each.settings for each in self._running])
        if not self._is_cut_off:  # the force-detach thaws by itself
            if not self._is_only_unmounting:
                await local_device.thaw(self._site)
            for each in filter(self._must_stop, other_mounts_among(self._started)):
                await each.prepare_stop()
        for service in reversed(list(self._started)):
            if self._stays(service):
                break
            if self._cutting is not None:
                await asyncio.wait([self._cutting])
            has_failed = self._started[service] is State.FAILED
            self._enter(service, State.STOPPING)
            # The mount that has taken a dropped one's directory needs its protection.
            has_successor = is_around(service, directories_among(self._running))
            service.is_outlived = has_survivor or has_successor
            if service.is_outlived:
                self._outlived.add(service)
            try:
                await self._stop(service)
            except ReplError as error:
                has_survivor = has_failed_stop = True
                self._report(service, error)
                # What could not start often cannot stop either. That must not pin the volume here.
                if not (has_failed and (has_given_up or service not in self.services)):
                    first_error = first_error or error
                    self._enter(service, State.UNKNOWN)
                    if self.holds == {StopReason.DEMOTION} and not self._is_cut_off:
                        break  # the demotion is called off, and the rest keeps running
                    continue
                self._survivors.abandon(service, await presence_of(service))
            else:
                has_survivor |= service in self._survivors.abandoned
                self._emit("SERVICE_STOPPED", f"{service.name} is stopped", service=service.name)
            self._enter(service, State.STOPPED)
        self._stop_error = first_error
        if self.survivors:
            self._must_restart = True  # the next start tries their stop first
        if self.error is None or self._is_stop_failure:
            self.error, self.error_time_s, self._is_stop_failure = first_error, time.time(), True
        if first_error is None:
            self._next_stop.reset()
        else:
            self._next_stop.start()
        if not has_failed_stop:
            await self._close_outlived()

    async def _close_outlived(self) -> None:
        """Close the services that were outlived, unless a program may still run."""
        if self._started:
            await self._close_dropped()
            return
        for service in list(self._survivors.lingering):
            self._survivors.note_stop(service, is_left=await service.is_left())
            self._save_leftovers()
        while self._outlived and not self._survivors.abandoned:
            await close_quietly(self._outlived.pop())

    async def _close_dropped(self) -> None:
        """Close the outlived services of former lists whose directories no program may need."""
        if self._survivors.abandoned or any(map(is_program, self._in_doubt)):
            return
        needed = self._directories | directories_among(self.services)
        for service in self._outlived - {*self.services, *self._started}:
            if not is_around(service, needed):
                await close_quietly(service)
                self._outlived.discard(service)

    async def _stop(self, service: Service) -> None:
        """Stop one service. Raises ReplError."""
        try:
            await limited(service, "stop", service.stop(), service.settings.stop_timeout_s)
        except ReplError:
            # A stop that needs a file on the volume would fail for ever.
            if service in self.services and not await self._without_data([service]):
                raise
            if await presence_of(service) is not Presence.GONE:
                raise
        # Or it succeeds, because it takes the missing pid file for the end of the server.
        service.has_lost_data = await self._has_lost_data(service)
        self._survivors.note_stop(service, is_left=await service.is_left())

    async def _cut_off(self) -> None:
        """Remove the addresses, then fail the device's requests so that no stop hangs on them.

        In the other order a server would pass the errors on to its clients, which would not retry.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CUT_OFF_TIMEOUT_S):
                await asyncio.gather(*(service.cut_off() for service in self._started))
        sites = [self._site, *(each.site for each in other_mounts_among(self._started))]
        await asyncio.gather(*map(local_device.force_off, sites))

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
            self._save_leftovers()
        self._notify()

    def _save_leftovers(self) -> None:
        survivors = self._survivors
        left = (*self._started, *survivors.abandoned)
        mounted = directories_among(self._started)
        bare = (self._directories | directories_among(self.services)) - mounted
        remembered = survivors.remember(bare, self._in_doubt, left)
        self._directories = mounted | remembered if any(map(is_program, left)) else set()
        lingering = [each.name for each in survivors.lingering]
        self._leftovers.save([each.settings for each in left], self._directories, lingering)

    # Watching.

    async def _watch(self) -> None:
        while True:
            await self._group.look()
            self._review_failure()
            self._review_wait()
            await self.look_for_losses()
            if self._starting is None and not self._is_start_due:
                await self.check(is_routine=True)
            looked_s = time.monotonic()
            if self.state is State.RUNNING and looked_s - self._running_since_s > RESTARTS_SPAN_S:
                self._reset_backoffs()
            # A service that has just been started gets a whole pause to come up.
            while time.monotonic() < max(looked_s, self._running_since_s) + WATCH_PAUSE_S:
                await asyncio.sleep(UNFORMATTED_PAUSE_S)
                if self.state is State.UNFORMATTED and is_mounted(self._site):
                    self.retry()

    def _review_failure(self) -> None:
        """Repeat a failed start now if it would end in a wait for an operator.

        The advice for a failure is `services start`, which would accept the volumes unchecked.
        """
        if self._next_start.is_pending and self._group.is_forked():
            self._next_start.cancel()
            self._repeat_start()

    def _review_wait(self) -> None:
        """Start the services that wait if they may, or else keep their reason up to date."""
        if not self._is_waiting:
            return
        hindrance = self._group.lasting_hindrance()
        refusal = None if hindrance is None else self._group.refusal(hindrance)
        if refusal is not None and refusal.code == WAITING:
            self.error = self._with_way_back(refusal)
        elif refusal is not None or not self._group.hindrances():
            self.error = None
            self._has_given_up = False
        self._notify()

    async def look_for_losses(self) -> None:
        """Have the first running service that has died restarted, with the ones after it."""
        began_s = time.monotonic()

        def is_running() -> bool:
            is_same_run = self._running_since_s <= began_s
            return self.state is State.RUNNING and self.duty is Duty.RUN and is_same_run

        for index, service in enumerate(self.services):
            if not is_running():
                return
            why = await why_lost(service)
            # A service that waits for the volume is not to blame.
            if why and not await self._was_disturbed(began_s) and is_running():
                self._on_loss(service, why, self.services[:index])
        is_proven = is_running() and began_s - self._running_since_s >= WATCH_PAUSE_S / 2
        if is_proven:
            self.trial.note_proven()

    def _on_loss(self, service: Service, why: str, earlier: list[Service]) -> None:
        now_s = time.monotonic()
        self._restarts_s = [at for at in self._restarts_s if now_s - at < RESTARTS_SPAN_S]
        self._restarts_s.append(now_s)
        self._stop_error = None  # a dropped entry's, which would let the start skip the stops
        error = service.failure("keep running", why)
        if self._reject_if_on_trial(service, error):
            self._restarts_s.pop()
        elif len(self._restarts_s) > RESTARTS_MAX:
            self._give_up(service, error)
        else:
            self._must_restart, self._kept = True, earlier
            self._report(service, error)
        self._enter(service, State.FAILED)
