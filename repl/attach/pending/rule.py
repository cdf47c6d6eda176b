"""The pending-release rule: what the daemon may do next about a release that could not finish."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from repl.attach.host.processes import ProcessId


@dataclass(frozen=True, slots=True)
class PendingRelease:
    """A hold that this node was asked to end. The names of its fields are the keys of its file."""

    volume: str
    #: As in the volume's status. A name can pass to another volume, whose numbers begin anew.
    volume_id: str
    number: int
    #: The monitor of the hold's device. None if the hold had no device.
    monitor: ProcessId | None


@dataclass(frozen=True, slots=True)
class Device:
    """The device that this node has under the volume's name."""

    monitor: ProcessId
    #: Its monitor is making or removing it.
    is_changing: bool
    is_in_use: bool
    is_frozen: bool


class Next(enum.Enum):
    """The next step of a pending release. The value describes it in the status."""

    FORGET = "a newer device has replaced the one that was to go"
    AWAIT_MONITOR = "its device is being attached or detached"
    AWAIT_CLOSE = "its device is still in use"
    AWAIT_THAW = "its device is frozen, and cannot be flushed"
    DETACH = "its device is being detached"
    RELEASE = "the primary has not confirmed the release yet"


def next_step(pending: PendingRelease, device: Device | None) -> Next:
    """Return what to do now. The hold ends only after its device, so no cached write is lost."""
    if device is None:
        return Next.RELEASE
    if device.is_changing:
        # A new device may still fail to appear, and then the hold must go after all.
        return Next.AWAIT_MONITOR
    if device.monitor != pending.monitor:
        return Next.FORGET
    if device.is_in_use:
        return Next.AWAIT_CLOSE
    if device.is_frozen:
        return Next.AWAIT_THAW
    return Next.DETACH
