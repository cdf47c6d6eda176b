"""`mount:DIR` with `volume`: the filesystem of another volume, of which this node is the holder."""

from __future__ import annotations

import contextlib
import shlex
import time
from typing import Any, Final

from repl.api.jobs import AttachVolume, DetachVolume, MountVolume
from repl.attach.host.host import Host
from repl.cluster.catalogue.requests.group_start import Cause
from repl.config.services import ServiceSettings
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Step
from repl.node.supervisor.services import local_device
from repl.node.supervisor.services.group import LASTING_S, WAITING, Group
from repl.node.supervisor.services.kinds.mount import MountService, is_mounted
from repl.node.supervisor.services.mount_rule import take_and_mount
from repl.node.supervisor.services.site import Site

#: A replaced primary can take the hold once more, and a switch of the volume can meet any step.
ATTEMPTS: Final = 3
_PASSING_CODES: Final = ("HOLD_LOST", "NOT_ATTACHED", "VOLUME_BUSY", "ATTACH_FROZEN")


class OtherMountService(MountService):
    """The mount of a volume that the leader's services need. It implements `MountSteps`."""

    def __init__(self, settings: ServiceSettings, leader: Site, group: Group) -> None:
        self.site = leader.of_other(settings.volume, settings.words[0])
        super().__init__(settings, self.site)
        self._group = group
        #: Since when every check has found the device frozen.
        self._frozen_s: float | None = None

    # Checking.

    async def check(self) -> None:
        await super().check()
        self._refuse_if(Cause.UNREACHABLE)

    async def check_running(self) -> None:
        self._time_frozen_s()
        self._refuse_if(Cause.UNSERVED)

    def _refuse_if(self, cause: Cause) -> None:
        found = self._group.lasting_hindrance()
        if found is not None and (found.volume, found.cause) == (self.site.volume, cause):
            raise self._group.refusal(found)

    def _filesystem(self, host: Host) -> str:
        entry = self._group.entry_of(self.site.volume)  # this node may have no replica to read
        return "" if entry is None else entry.filesystem

    async def why_lost(self) -> str:
        found = self._group.lasting_hindrance()
        if found is not None and found.cause is Cause.FORKED:
            return found.why
        if found is not None and found.cause is Cause.UNREACHABLE and self._is_stuck():
            return found.why
        return await super().why_lost()

    def _is_stuck(self) -> bool:
        """Return whether the device has had no primary for so long that no stop may wait for it."""
        if (frozen_s := self._time_frozen_s()) is None:
            return False
        # The group no longer asks about a volume that an operator has taken out.
        found = self._group.lasting_hindrance()
        return frozen_s >= LASTING_S or (found is not None and found.volume == self.site.volume)

    def _time_frozen_s(self) -> float | None:
        """Look at the device. Return for how long it has been frozen, or None if it is not."""
        record = self.site.attachment()
        if record is None or not record.frozen:
            self._frozen_s = None
            return None
        if self._frozen_s is None:
            self._frozen_s = time.monotonic()
        return time.monotonic() - self._frozen_s

    # Starting.

    async def _mount(self) -> dict[str, Any]:
        self._frozen_s = None
        attempts_left = ATTEMPTS
        while True:
            attempts_left -= 1
            was_mounted = is_mounted(self.site)
            try:
                return await take_and_mount(self) | {"attached": not was_mounted}
            except ReplError as error:
                if error.code == WAITING:
                    raise
                is_passing = error.code in _PASSING_CODES or self.site.attachment() is None
                # Later services may run on the mount, and must stop before it is replaced.
                if was_mounted or not (is_passing and attempts_left):
                    raise self._start_failure(error) from None

    def _start_failure(self, error: ReplError) -> ReplError:
        if error.code != "UNFORMATTED" or not any("--mkfs" in e.command for e in error.advice):
            return self._failed("start", error)
        volume = self.site.volume
        directory = shlex.quote(self.site.directory)
        command = f"replctl mount {volume} {directory} --mkfs ext4 && replctl umount {directory}"
        return self.failure("start", f"{volume} has no filesystem", Step(command=command))

    async def flush_leader(self) -> None:
        await self._group.flush_leader()

    async def take_hold(self) -> None:
        await self._run_job(AttachVolume(self.site.volume, takes_hold=True))

    async def mount_device(self) -> dict[str, Any]:
        await self._confirm_hold()
        site = self.site
        job = MountVolume(site.volume, site.directory, self.settings.options, is_attached=True)
        return await self._run_job(job)

    async def _confirm_hold(self) -> None:
        """Judge the data that the device has. A forced promotion after this ends the hold."""
        await self._group.await_clearance()
        site = self.site
        record = site.attachment()
        answer = self._group.primary_answer(site.volume)
        if record is None or answer is None or answer.hold != (site.node, record.holder):
            await self.release_hold()
            why = f"its primary does not know the hold of {site.node}"
            advice = f"replctl status {site.volume}"
            raise Refused(f"{site.volume} is not mounted.", why, advice, code="HOLD_LOST")

    async def release_hold(self) -> None:
        if is_mounted(self.site):
            return  # services may still run on it, and the runner stops those first
        with contextlib.suppress(ReplError):  # the stop repeats it
            await self._run_job(DetachVolume(self.site.volume, force=True))

    # Stopping.

    async def prepare_stop(self) -> None:
        """See to it that no later service hangs on the filesystem while it stops."""
        # A stop that fails is repeated, and by then the volume may have another user.
        if self.site.volume not in self._group.names and (record := self.site.attachment()):
            self.site.last_monitor = record.guardian
        if not self._is_stuck():
            await local_device.thaw(self.site)
            return
        await self.cut_off()
        await local_device.force_off(self.site)
        text = f"{self.site.directory} was force-detached: {self.site.volume} takes no writes"
        self.site.emit("MOUNT_FORCED_OFF", text, service=self.name)

    def _is_left(self) -> bool:
        return self.site.attachment() is not None and not is_mounted(self.site)
