"""`mount:DIR`: the volume's filesystem, through `replctl mount` and `replctl umount`."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import time
from typing import Any, Final

from repl import errors
from repl.attach.host import stack
from repl.attach.host.host import Host
from repl.attach.mount.mount import check_options
from repl.config.services import ServiceSettings
from repl.errors import ReplError
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.site import Site
from repl.spawn import own_environment, own_program

RETRY_PAUSE_S: Final = 0.3
#: How long an unmount is retried. A user that was just stopped may still be exiting.
BUSY_S: Final = 3.0


def is_mounted(site: Site) -> bool:
    """Return whether the volume has a working device that is mounted on this node."""
    record = site.attachment()
    if record is None or not record.device or not record.guardian.alive:
        return False
    return bool(stack.mounts_of(Host().mounts(), record.device))


class MountService(Service):
    """The filesystem on the volume. It is never created here."""

    def __init__(self, settings: ServiceSettings, site: Site) -> None:
        super().__init__(settings, site)
        self._directory = settings.words[0]
        self._is_cut_off = False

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
                is_empty = next(entries, None) is None
        except FileNotFoundError:
            return self._unavailable(f"{directory} does not exist", f"mkdir -p {quoted}")
        except OSError as error:
            return self._unavailable(f"{directory}: {error.strerror}", f"ls -ld {quoted}")
        if not is_empty and self._site.attachment() is None:
            return self._unavailable(f"{directory} is not empty", f"ls -A {quoted}")
        return None

    async def start(self) -> None:
        self._is_cut_off = False
        options = [f"--options={self.settings.options}"] if self.settings.options else []
        try:
            await self._replctl(
                "mount", self._site.volume, self._directory, "--if-needed", *options
            )
        except ReplError as error:
            if error.code == "UNFORMATTED":
                raise
            raise self._failed("start", error) from None

    async def stop(self) -> None:
        if self._site.attachment() is None:
            return
        try:
            if self._is_cut_off:
                await self._replctl("detach", self._site.volume, "--force")
            elif not (await self._unmount()).get("detached"):
                await self._replctl("detach", self._site.volume)
        except ReplError as error:
            if error.code not in ("NOT_MOUNTED", "NOT_ATTACHED"):
                raise self._failed("stop", error) from None

    async def cut_off(self) -> None:
        self._is_cut_off = True

    async def why_lost(self) -> str:
        return "" if is_mounted(self._site) else f"{self._directory} is no longer mounted"

    async def has_client(self, pid: int) -> bool:
        record = self._site.attachment()
        return record is not None and record.guardian.pid == pid

    async def _unmount(self) -> dict[str, Any]:
        deadline_s = time.monotonic() + BUSY_S
        while True:
            try:
                return await self._replctl("umount", self._directory)
            except ReplError as error:
                if error.code != "MOUNT_BUSY" or time.monotonic() > deadline_s:
                    raise
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _replctl(self, *arguments: str) -> dict[str, Any]:
        """Run a command and return its result. Waits while another one works on the device."""
        site = self._site
        command = [*own_program("repl.cli.main"), "--json", *arguments]
        variables = site.variables | {"PYTHONPATH": own_environment()["PYTHONPATH"]}
        while True:
            ran = await programs.run_on_host(command, variables, site.run)
            try:
                # Progress lines may come before the object.
                start = ("\n" + ran.output).rindex("\n{\n")
                result: dict[str, Any] = json.JSONDecoder().raw_decode(ran.output, start)[0]
            except ValueError:
                raise ReplError(f"replctl {arguments[0]} failed.", ran.last_line) from None
            if "error" not in result:
                return result
            if (error := errors.from_json(result["error"])).code != "ATTACH_BUSY":
                raise error
            await asyncio.sleep(RETRY_PAUSE_S)

    def _failed(self, verb: str, error: ReplError) -> ReplError:
        why = f"{error.what.rstrip('.')}: {error.why} [{error.code}]"
        return self.failure(verb, why, error.next_step)
