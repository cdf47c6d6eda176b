"""The hardware watchdog, which resets a node that should let go of a volume and cannot.

It is armed only while a reset would protect something: the node has the role or the services of a
volume that its peer could take over. The event loop feeds it, so a supervisor that hangs is reset.
The feeding also ends while a volume's services are overdue.

Nothing about replication depends on it. It ends services and devices that no lease can reach.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus, VolumeStatus, WatchdogStatus
from repl.config.settings import Config
from repl.config.watchdog import NO_WAY_OUT, WatchdogSettings
from repl.node.supervisor.fencing.watchdog_device import Unusable, WatchdogDevice
from repl.node.tasks import Tasks

TICK_S: Final = 0.5
#: How often a device that was unusable is tried again.
RETRY_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Holding:
    """What this node has of one volume."""

    status: VolumeStatus
    has_services: bool
    is_overdue: bool

    def is_contested(self, node: str) -> bool:
        """Return whether the peer is primary, or could be. That of a sole survivor could not."""
        if self.status["export"]["primary"] not in (None, node):
            return True
        return any(peer.get("member", True) for peer in self.status["peers"])

    @property
    def is_exposed(self) -> bool:
        """Whether an engine may give the peer something that this node still runs."""
        is_paused = (failover := self.status.get("failover")) is not None and failover["paused"]
        return not is_paused and (self.has_services or self.status["role"] == "primary")


class Watchdog:
    """The watchdog of one daemon. `emit(code, text, **fields)` emits an event."""

    def __init__(
        self, config: Config, holdings: Callable[[], Iterable[Holding]], emit: Callable[..., None]
    ) -> None:
        self._node = config.node.name
        self._has_engine = config.failover.engine != "manual"
        self._settings = config.watchdog
        self._holdings = holdings
        self._emit = emit
        self._device: WatchdogDevice | None = None
        #: The settings with which the device was last opened, and the timeout that it took.
        self._opened: WatchdogSettings | None = None
        self._timeout_s = 0
        self._why_unusable = ""
        self._retry_s = 0.0
        self._overdue: list[str] = []
        self._feeding = Tasks()

    def reconfigure(self, config: Config) -> None:
        """Use these settings from the next tick on."""
        if config.watchdog != self._settings:
            self._settings, self._why_unusable, self._retry_s = config.watchdog, "", 0.0

    def open(self) -> None:
        """Start to follow the volumes."""
        self.tick()
        self._feeding.start(self._run(), "feed watchdog", essential=True)

    def close(self) -> None:
        """Disarm the watchdog, unless a service is left that the peer will start too.

        Call it after the volumes have stopped.
        """
        self._feeding.cancel()
        if self._device is None:
            return
        if self._settings is not None and (left := self._names(self._has_left_services)):
            self._report_overdue(left)
            self._device.abandon()
        elif not self._device.stop():
            self._device.abandon()
        self._device = None

    def status(self) -> WatchdogStatus | None:
        if self._settings is None:
            return None
        return {
            "device": self._settings.device,
            "timeout_s": self._timeout_s or self._settings.timeout_s,
            "armed": self._device is not None,
            "problem": self._problem(self._settings),
        }

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self.tick()

    def tick(self) -> None:
        """Arm, feed or disarm the device, as the volumes need it now."""
        if self._opened != self._settings:
            self._disarm()
        overdue, is_needed = [], False
        if self._settings is not None:
            overdue = self._names(lambda holding: holding.is_overdue)
            is_needed = bool(overdue or (self._has_engine and self._names(lambda h: h.is_exposed)))
        try:
            self._drive(is_needed, is_fed=not overdue)
        except Unusable as why:
            self._on_unusable(str(why))
        self._report_overdue(overdue if self._device is not None else [])

    def _drive(self, is_needed: bool, is_fed: bool) -> None:
        settings = self._settings
        # Open it once even if it is not needed. That tests it, and stops the timer of a crashed
        # daemon.
        is_untested = self._opened != settings or bool(self._why_unusable)
        is_due = self._device is None and time.monotonic() >= self._retry_s
        if settings is not None and is_due and (is_needed or is_untested):
            self._device = WatchdogDevice(settings)
            self._opened, self._why_unusable = settings, ""
            self._timeout_s = self._device.timeout_s
        if not is_needed:
            self._disarm()
        if self._device is not None and is_fed:
            self._device.feed()
            if self._why_unusable != NO_WAY_OUT:
                self._why_unusable = ""

    def _disarm(self) -> None:
        if self._device is not None and not self._device.stop():
            self._on_unusable(NO_WAY_OUT)
        else:
            self._device = None

    def _names(self, condition: Callable[[Holding], bool]) -> list[str]:
        found = (each for each in self._holdings() if each.is_contested(self._node))
        return [each.status["name"] for each in found if condition(each)]

    def _has_left_services(self, holding: Holding) -> bool:
        is_replaced = holding.status["name"] in self._overdue
        return holding.has_services and (is_replaced or (self._has_engine and holding.is_exposed))

    def _on_unusable(self, why: str) -> None:
        self._retry_s = time.monotonic() + RETRY_S
        if why != self._why_unusable:
            self._why_unusable = why
            self._emit("WATCHDOG_UNUSABLE", f"the watchdog is unusable: {why}")

    def _report_overdue(self, names: list[str]) -> None:
        before, self._overdue = self._overdue, names
        if names and not before:
            self._emit("WATCHDOG_STARVED", self._why_starved(), volumes=names)
        elif before and not names:
            self._emit("WATCHDOG_CALLED_OFF", "the watchdog no longer resets this machine")

    def _why_starved(self) -> str:
        return (
            f"{self._node} cannot stop using {', '.join(self._overdue)}, so the watchdog resets "
            f"it within {self._timeout_s} s"
        )

    def _problem(self, settings: WatchdogSettings) -> ProblemStatus | None:
        if self._overdue:
            step = f"end what is left, which this shows:  replctl status {self._overdue[0]}"
            return problem_status("WATCHDOG_STARVED", self._why_starved(), step)
        if self._why_unusable:
            why = f"the watchdog {settings.device} is unusable: {self._why_unusable}"
            step = "replctl explain WATCHDOG_UNUSABLE"
            return problem_status("WATCHDOG_UNUSABLE", why, step)
        return None
