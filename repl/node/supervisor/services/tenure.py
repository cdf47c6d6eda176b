"""Decide from the worker's status whether this node may keep a volume's services and device.

A node that is no longer primary stops its services at once. A node that only may have been
replaced lets go after `DOUBT_S`, so that a short outage stays a pause. A sole survivor cannot be
replaced, and neither can a node without an engine, except by an operator's word.

A device that no service owns stays frozen on a demoted node, because the role may return. It is
cut off when the peer is primary, or may be.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from repl.api.schema import VolumeStatus
from repl.api.status import is_withheld
from repl.attach.attachments import FORCE_TIMEOUT_S
from repl.node.supervisor.attachment_status import attachment_of
from repl.node.supervisor.services.runner import Runner
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.states import Duty
from repl.system.background import spawn

DOUBT_S: Final = 30.0
GONE_PAUSE_S: Final = 0.5
#: The problems that leave the role open. A killed worker holds the backing until its last write.
_UNDECIDED_CODES: Final = ("WORKER_SILENT", "BACKING_IN_USE")


class Tenure:
    """Gives the runner its duty, and sees to it that a node which has lost the volume lets go.

    on_due: called when `follow` needs the status again although the worker has sent none.
    """

    def __init__(
        self, site: Site, runner: Runner, has_engine: bool, on_due: Callable[[], None]
    ) -> None:
        self._site = site
        self._runner = runner
        self._has_engine = has_engine
        self._on_due = on_due
        #: Whether the last status that told had no peer in the in-sync set.
        self._is_sole_survivor = False
        #: Runs from the moment at which the volume was last served.
        self._absence: asyncio.TimerHandle | None = None
        self._is_long_absent = False
        #: The volume may be in use on the peer, so this node must not keep a device.
        self._is_lost = False
        #: Runs until the services and the device are gone. It should have ended at `_gone_by_s`.
        self._letting_go: asyncio.Task[None] | None = None
        self._gone_by_s = 0.0

    def close(self) -> None:
        for pending in (self._absence, self._letting_go):
            if pending is not None:
                pending.cancel()

    @property
    def is_overdue(self) -> bool:
        """Whether a service or the device has outlasted the time that letting go may take."""
        is_at_work = self._letting_go is not None and not self._letting_go.done()
        return is_at_work and time.monotonic() > self._gone_by_s

    def follow(self, status: VolumeStatus) -> None:
        """Take the volume's current status."""
        duty = _duty_of(status)
        if status["problem"] is None and all("member" in peer for peer in status["peers"]):
            self._is_sole_survivor = not any(peer["member"] for peer in status["peers"])
        self._time_absence(status["serving"] or is_withheld(status))
        why = self._why_lost(status)
        if why and duty is not Duty.LEAVE:
            duty = Duty.YIELD
        is_news = duty.lets_go != self._runner.duty.lets_go or bool(why) != self._is_lost
        is_stopping = self._runner.duty.lets_go and self._runner.has_started
        if is_news and why and not is_stopping and self._has_remains():
            text = f"{self._site.node} cuts off its device and stops its services: {why}"
            self._site.emit("LETTING_GO", text)
        self._is_lost = bool(why)
        self._runner.follow(duty)
        if is_news:
            if self._letting_go is not None:
                self._letting_go.cancel()
            self._letting_go = None
            if duty.lets_go:
                self._gone_by_s = time.monotonic() + FORCE_TIMEOUT_S + self._runner.stop_timeout_s
                name = f"let go of {self._site.volume}"
                self._letting_go = spawn(asyncio.get_running_loop(), self._let_go(), name)

    def _why_lost(self, status: VolumeStatus) -> str:
        """Return why the peer is primary or may be; "" if there is no reason to fear that yet."""
        primary = status["export"]["primary"]
        if status["problem"] is None and primary not in (None, self._site.node):
            return f"{primary} is primary"
        if "fitness" in status and status["fitness"]["in_doubt"]:
            return "it has lost its peer and the arbiter, and may have been replaced"
        if self._is_long_absent and self._has_engine and not self._is_sole_survivor:
            return f"it has not served for {DOUBT_S:g} s, and may have been replaced"
        return ""

    def _time_absence(self, is_serving: bool) -> None:
        if is_serving and self._absence is not None:
            self._absence.cancel()
            self._absence, self._is_long_absent = None, False
        elif not is_serving and self._absence is None:
            self._absence = asyncio.get_running_loop().call_later(DOUBT_S, self._on_long_absence)

    def _on_long_absence(self) -> None:
        self._is_long_absent = True
        self._on_due()

    def _has_remains(self) -> bool:
        site = self._site
        return self._runner.has_started or attachment_of(site.run, site.volume) is not None

    async def _let_go(self) -> None:
        if self._is_lost and not self._runner.has_started and self._has_remains():
            self._runner.cut_off()
        while self._runner.has_started or (self._is_lost and self._has_remains()):
            await asyncio.sleep(GONE_PAUSE_S)


def _duty_of(status: VolumeStatus) -> Duty:
    if (problem := status["problem"]) is not None:
        return Duty.WAIT if problem["code"] in _UNDECIDED_CODES else Duty.LEAVE
    if status["serving"]:
        return Duty.RUN
    return Duty.WAIT if status.get("resume_pending") or is_withheld(status) else Duty.LEAVE
