"""`mount:DIR`: the volume's filesystem, through `replctl mount` and `replctl umount`."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

from repl.attach.host import mounts, stack
from repl.attach.host.host import Host
from repl.attach.host.immutable import protect_if_bare, unprotect
from repl.attach.mount.mount import check_options
from repl.background import in_thread
from repl.config.services import ServiceSettings
from repl.errors import ReplError
from repl.node.supervisor.services.kinds.attached import BUSY_S, RETRY_PAUSE_S, AttachedService
from repl.node.supervisor.services.site import Site


def is_mounted(site: Site) -> bool:
    """Return whether the volume has a working device that is mounted on this node."""
    record = site.attachment()
    if record is None or not record.device or not record.guardian.alive:
        return False
    return bool(stack.mounts_of(Host().mounts(), record.device))


class MountService(AttachedService):
    """The filesystem on the volume. It is never created here."""

    def __init__(self, settings: ServiceSettings, site: Site) -> None:
        super().__init__(settings, site)
        self._directory = settings.words[0]
        #: The last check found files in the bare directory.
        self._has_files = False
        #: Whether the directory was immutable before the start. None until a start.
        self._was_immutable: bool | None = None

    async def check(self) -> None:
        if os.geteuid() != 0:
            raise self._unavailable("only root may mount a volume", "run repld as root")
        try:
            check_options(self.settings.options)
        except ReplError as error:
            raise self._unavailable(error.why, "correct its options in `start`") from None
        if self._site.attachment() is None:  # else the directory may be a frozen filesystem
            await self._inspect(self._find_obstacle)

    def _find_obstacle(self) -> ReplError | None:
        directory, quoted = self._directory, shlex.quote(self._directory)
        try:
            with os.scandir(directory) as entries:
                self._has_files = next(entries, None) is not None
        except FileNotFoundError:
            return self._unavailable(f"{directory} does not exist", f"mkdir -p {quoted}")
        except OSError as error:
            return self._unavailable(f"{directory}: {error.strerror}", f"ls -ld {quoted}")
        real = os.path.realpath(directory)
        if mounts.at(Host().mounts(), real) is not None and self._site.attachment() is None:
            why = f"{directory} has something else mounted on it"
            return self._unavailable(why, f"findmnt {quoted}")
        for needed in (self._site.backing, self._site.run, sys.prefix, "/etc"):
            if Path(os.path.realpath(needed)).is_relative_to(real):
                why = f"a mount on {directory} would hide {needed}"
                return self._unavailable(why, "choose another directory in `start`")
        return None

    async def start(self) -> None:
        self._is_cut_off = False
        options = [f"--options={self.settings.options}"] if self.settings.options else []
        options += ["--if-needed", "--allow-nonempty"]
        # Services outlive their mount after a crash of the daemon. Their writes must fail then.
        if self._site.attachment() is None:
            was = await in_thread(partial(protect_if_bare, self._directory), f"protect {self.name}")
            self._was_immutable = was if self._was_immutable is None else self._was_immutable
        hides_files = self._has_files and not is_mounted(self._site)
        try:
            await self._replctl("mount", self._site.volume, self._directory, *options)
        except ReplError as error:
            if error.code == "UNFORMATTED":
                raise
            raise self._failed("start", error) from None
        if hides_files:
            text = f"{self._directory} was not empty; the mount hides files that are not replicated"
            self._site.emit("MOUNT_HIDES_FILES", text, service=self.name)

    async def stop(self) -> None:
        if self._site.attachment() is not None:
            await self._take_down()
        await self._unprotect()

    async def close(self) -> None:
        if self._was_immutable is not None:  # a start has found no filesystem
            await self._unprotect()

    async def _unprotect(self) -> None:
        was_immutable, self._was_immutable = self._was_immutable, None
        if not was_immutable:
            await in_thread(partial(unprotect, self._directory), f"unprotect {self.name}")

    async def _take_down(self) -> None:
        try:
            if self._is_cut_off:
                await self._replctl("detach", self._site.volume, "--force")
            elif not (await self._unmount()).get("detached"):
                await self._replctl("detach", self._site.volume)
        except ReplError as error:
            if self.is_last_stop and error.code in ("MOUNT_BUSY", "DEVICE_IN_USE"):
                await self._release()
            elif error.code not in ("NOT_MOUNTED", "NOT_ATTACHED"):
                raise self._failed("stop", error) from None

    async def why_lost(self) -> str:
        return "" if is_mounted(self._site) else f"{self._directory} is no longer mounted"

    async def _unmount(self) -> dict[str, Any]:
        deadline_s = time.monotonic() + BUSY_S
        while True:
            try:
                return await self._replctl("umount", self._directory)
            except ReplError as error:
                if error.code != "MOUNT_BUSY" or time.monotonic() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_PAUSE_S)

    def _failed(self, verb: str, error: ReplError, next_step: str = "") -> ReplError:
        # The advice of MOUNT_BUSY is `replctl umount`, which the daemon would undo.
        if error.code == "MOUNT_BUSY":
            next_step = f"stop what uses {self._directory} on {self._site.node}"
        return super()._failed(verb, error, next_step)
