"""`device`: the volume as the block device `RUN/devices/VOL`, without a mount."""

from __future__ import annotations

import asyncio
import os
import time
from functools import partial

from repl.api.jobs import (
    AttachVolume,
    DetachVolume,
)
from repl.attach.host.host import Host
from repl.attach.registry import Folder, Record
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.services.kinds.attached import BUSY_S, RETRY_PAUSE_S, AttachedService
from repl.system.background import in_thread


class DeviceService(AttachedService):
    """The raw device, for an iSCSI target, LVM or LUKS."""

    async def check(self) -> None:
        if os.geteuid() != 0:
            raise self._unavailable("only root may attach a volume", "run repld as root")
        await self._check_drivers()

    async def start(self) -> None:
        self._is_cut_off = False
        try:
            await self._run_job(AttachVolume(self._site.volume))
        except ReplError as error:
            raise self._failed("start", error) from None
        # A device that an older release has attached has no link.
        if why := await self.why_lost():
            raise self.failure("start", why)

    async def stop(self) -> None:
        if (record := self._site.attachment()) is None:
            return
        try:
            if self._is_cut_off:
                await self._run_job(DetachVolume(self._site.volume, force=True))
            else:
                await self._await_closed(record)
                await self._run_job(DetachVolume(self._site.volume))
        except ReplError as error:
            if error.code != "NOT_ATTACHED":
                await self._force_or_fail(error)

    async def why_lost(self) -> str:
        folder = Folder(self._site.run, self._site.volume)
        # The link returns if an operator's detach is refused.
        if folder.is_linked() or folder.is_attempting_detach():
            return ""
        return f"{folder.link} does not lead to a working device"

    async def _await_closed(self, record: Record) -> None:
        """Raise Refused if a process keeps the device open.

        A detach would wait for it, and could not be called off with the switch.
        """
        deadline_s, monitor = time.monotonic() + BUSY_S, f"{record.guardian.pid} ("
        while record.device and record.guardian.alive:
            holders = await in_thread(partial(Host().holders, [record.device]), "find users")
            users = [each for each in holders if not each.startswith(monitor)]
            if not users:
                return
            if time.monotonic() > deadline_s:
                raise Refused(
                    f"{record.device}, the device of {record.volume}, is in use.",
                    f"these processes have it open: {', '.join(users[:8])}",
                    f"stop them on {self._site.node}",
                    code="DEVICE_IN_USE",
                )
            await asyncio.sleep(RETRY_PAUSE_S)
