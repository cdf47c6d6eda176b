"""One node's pending release under every short order of events.

The daemon's job, its rule and the primary's `Holds` are the shipped ones. The device, the commands
and the files are simulated.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from repl.api.commands import Release
from repl.attach.completion import complete_release
from repl.attach.host.processes import ProcessId
from repl.attach.pending.rule import Device, PendingRelease
from repl.core.model.holder import Hold, Holds
from repl.messages.errors import Refused, ReplError, TimedOut

ME = "alpha"
VOLUME = "vm"
FIRST_HOLD = Holds((Hold(ME, 1),), 1)
FIRST_DEVICE = Device(ProcessId(1, 0, ""), is_changing=False, is_in_use=False, is_frozen=False)


class Violation(AssertionError):
    """Its argument names the check."""


@dataclass(frozen=True)
class State:
    volume_id: str = "1"
    holds: Holds = FIRST_HOLD
    has_primary: bool = True
    device: Device | None = FIRST_DEVICE
    #: The volume id and the number with which the device was made.
    ticket: tuple[str, int] = ("1", 1)
    is_monitor_dead: bool = False
    pending: PendingRelease | None = None
    #: A request to the primary that has timed out, and may still arrive.
    delayed: tuple[str, int] | None = None
    #: The last word to this node was to use the volume, and not to leave it.
    is_wanted: bool = True


def _released(state: State, volume_id: str, number: int) -> State:
    """Return the state after the primary has got a release."""
    own = state.holds.of(ME)
    if own is None or number not in (0, own.number) or volume_id not in ("", state.volume_id):
        return state
    if state.is_wanted:
        raise Violation("active-hold")
    if state.device is not None and state.ticket == (state.volume_id, own.number):
        raise Violation("unflushed")
    return replace(state, holds=state.holds.without(ME))


class Job:
    """What one run of the job sees: the client, the attachments, their folder and the store."""

    def __init__(self, state: State, loses_request: bool = False) -> None:
        self.state = state
        self.pending = self
        self._loses_request = loses_request

    def outcome(self) -> State:
        with contextlib.suppress(ReplError):
            complete_release(self, self, VOLUME, ME)
        return self.state

    def folder(self, _volume: str) -> Job:
        return self

    def locked_for_daemon(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def find(self, _volume: str) -> PendingRelease | None:
        return self.state.pending

    def remove(self, _volume: str) -> None:
        self.state = replace(self.state, pending=None)

    def device_of(self, _volume: str) -> Device | None:
        return self.state.device

    def detach(self, _volume: str) -> None:
        device = self.state.device
        if device.is_in_use and not self.state.is_monitor_dead:
            raise Refused("It is open.", code="DEVICE_IN_USE")
        if device.is_in_use:
            raise Violation("open-device")
        if self.state.is_wanted:
            raise Violation("active-device")
        if device.is_frozen:
            raise Violation("blocked-activation")  # the job would wait with the lock
        self.state = replace(self.state, device=None, is_monitor_dead=False)

    def run(self, command: Release, _volume: str, _timeout_s: float) -> None:
        if not self.state.has_primary:
            raise Refused("There is no primary.", code="NOT_PRIMARY")
        if self._loses_request:
            self.state = replace(self.state, delayed=(command.volume_id, command.number))
            raise TimedOut("There is no answer.", code="NODE_SILENT")
        self.state = _released(self.state, command.volume_id, command.number)


def _with_new_hold(state: State) -> State:
    holds = Holds((Hold(ME, state.holds.last_number + 1),), state.holds.last_number + 1)
    return replace(state, holds=holds)


def _with_new_device(state: State, *, is_changing: bool = False) -> State:
    monitor = ProcessId(state.holds.last_number, int(state.volume_id), "")
    return replace(
        state,
        device=Device(monitor, is_changing, is_in_use=False, is_frozen=False),
        ticket=(state.volume_id, state.holds.last_number),
        is_monitor_dead=False,
    )


def _events(state: State) -> Iterator[State]:
    """Yield each state that can follow."""
    yield Job(state).outcome()
    yield Job(state, loses_request=True).outcome()
    yield replace(state, has_primary=not state.has_primary)
    if state.delayed and state.has_primary:
        yield replace(_released(state, *state.delayed), delayed=None)
    if state.device is None:
        yield from _events_without_device(state)
    elif state.device.is_changing:
        # The attach has failed before it got a hold.
        yield replace(state, device=None)
    else:
        yield from _events_of_device(state, state.device)
    if state.holds.current:  # another node takes the volume over, and leaves again
        yield replace(state, holds=state.holds.without(ME))


def _events_without_device(state: State) -> Iterator[State]:
    attaching = Device(ProcessId(0, 0, ""), is_changing=True, is_in_use=False, is_frozen=False)
    yield replace(state, device=attaching, ticket=("", 0))
    if not state.has_primary:
        return
    attached = replace(_with_new_device(_with_new_hold(state)), is_wanted=True)
    yield replace(attached, pending=None)
    # The command is killed just before it cancels the release.
    yield attached
    if not state.holds.current:
        # A program on another node acquires it for this one, which cancels nothing here.
        yield replace(_with_new_hold(state), is_wanted=True)
        namesake = replace(state, volume_id=str(int(state.volume_id) + 1), holds=Holds())
        yield replace(_with_new_hold(namesake), is_wanted=True)


def _events_of_device(state: State, device: Device) -> Iterator[State]:
    pending = PendingRelease(VOLUME, *state.ticket, device.monitor)
    yield replace(state, pending=pending, is_wanted=False)
    yield replace(state, device=replace(device, is_in_use=not device.is_in_use))
    yield replace(state, device=None, is_monitor_dead=False)  # it is force-detached
    if not state.is_monitor_dead:
        yield replace(state, pending=None, is_wanted=True)  # an attach finds it
        yield replace(state, device=replace(device, is_frozen=not device.is_frozen))
        yield replace(state, device=replace(device, is_frozen=False), is_monitor_dead=True)


def _check_completion(state: State) -> None:
    """Once nothing is in its way, one job must end the release, and the hold unless it's wanted."""
    device = state.device
    if device is not None:
        device = None if device.is_changing else replace(device, is_in_use=False, is_frozen=False)
    end = Job(replace(state, has_primary=True, device=device)).outcome()
    if end.pending or not (end.is_wanted or (end.device is None and not end.holds.current)):
        raise Violation("never-completed")


def explore(depth: int, on_state: Callable[[State], None] = lambda _state: None) -> None:
    """Visit each state that so many events can reach. Raises Violation."""
    seen = {State()}
    frontier = [State()]
    for _ in range(depth):
        reached = dict.fromkeys(each for state in frontier for each in _events(state))
        frontier = [each for each in reached if each not in seen]
        seen.update(frontier)
        for state in frontier:
            _check_completion(state)
            on_state(state)
