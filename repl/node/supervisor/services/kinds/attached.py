"""What `mount:DIR` and `device` share: both attach the volume, through jobs."""

from __future__ import annotations

from typing import Any, Final

from repl.api.jobs import (
    DetachVolume,
    Job,
)
from repl.attach.drivers import nbd_control
from repl.attach.drivers.fuse_mount import why_no_fuse
from repl.attach.host.processes import has_capability
from repl.config.services import ServiceSettings
from repl.messages.errors import ReplError
from repl.node.supervisor.services import host_jobs, local_device, programs
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.site import Site

RETRY_PAUSE_S: Final = 0.3
#: How long a stop waits for a user of the device. One that was just stopped may still be exiting.
BUSY_S: Final = 3.0


class AttachedService(Service):
    """A service that owns the volume's block device on this node."""

    def __init__(self, settings: ServiceSettings, site: Site) -> None:
        super().__init__(settings, site)
        self._is_cut_off = False
        #: The host has shown that it can load the nbd module.
        self._has_nbd_module = False

    async def _check_drivers(self) -> None:
        """Raise SERVICE_UNAVAILABLE unless some driver could make the volume's block device."""
        if self._site.attachment() is not None or not (why := why_no_fuse()):
            return
        if not await self._can_use_nbd():
            why = f"no driver can make its block device: nbd is not available, and {why}"
            raise self._unavailable(why, "modprobe nbd || modprobe -a fuse loop")

    async def _can_use_nbd(self) -> bool:
        if not has_capability(nbd_control.CAP_SYS_ADMIN):
            return False
        if nbd_control.LOADED.exists() or self._has_nbd_module:
            return True
        # The daemon's unit hides the modules' files, but not from the job that attaches.
        command = ["modprobe", "--quiet", "--dry-run", nbd_control.MODULE]
        ran = await programs.run_on_host(command, {}, self._site.run, is_routine=True)
        self._has_nbd_module = not ran.status
        return self._has_nbd_module

    async def cut_off(self) -> None:
        self._is_cut_off = True

    async def has_client(self, pid: int) -> bool:
        record = self._site.attachment()
        return record is not None and record.guardian.pid == pid

    async def _force_or_fail(self, refusal: ReplError) -> None:
        """End a stop that could not remove the device. Raises ReplError unless it may use force.

        A device that stays would show old data after a takeover.
        """
        site = self._site
        if not (self.must_force or self._is_cut_off):
            raise self._failed("stop", refusal) from None
        why = ""
        try:
            if site.is_closing():  # this gives the holders more time
                await self._run_job(DetachVolume(site.volume, release=True))
            else:
                if not self._is_cut_off:
                    await local_device.try_sync(site)
                await self._run_job(DetachVolume(site.volume, force=True))
                why = refusal.why
        except ReplError as error:
            if error.code == "WRITES_LOST":
                why = error.why
            elif error.code != "NOT_ATTACHED":
                raise self._failed("stop", error) from None
        finally:
            if (record := site.attachment()) is not None:  # the command failed or timed out
                record.guardian.signal(record.force_signal)
        if why:
            what = site.directory or f"the device of {site.volume}"
            site.emit("MOUNT_FORCED_OFF", f"{what} was force-detached: {why}", service=self.name)

    async def _run_job(self, job: Job) -> dict[str, Any]:
        return await host_jobs.run(self._site, job)

    def _failed(self, verb: str, error: ReplError, next_step: str = "") -> ReplError:
        why = f"{error.what.rstrip('.')}: {error.why} [{error.code}]"
        return self.failure(verb, why, next_step or error.advice)
