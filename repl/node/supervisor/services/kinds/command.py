"""`command:PROGRAM [ARGUMENT...]`: a program that is called with `start`, `stop` or `monitor`."""

from __future__ import annotations

import asyncio
import os
import shlex
from pathlib import Path

from repl.messages.errors import ReplError
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.kinds.needs import Lack, Prelude
from repl.node.supervisor.services.kinds.service import Service
from repl.system.background import in_thread


class CommandService(Service):
    """A service in the style of an init script. No shell interprets its arguments."""

    async def check(self) -> None:
        if not self._is_on_volume:
            await self._inspect(self._find_obstacle)

    @property
    def _is_on_volume(self) -> bool:
        """Whether the program exists only while the volume is mounted."""
        directory = self._site.directory
        return bool(directory) and Path(self.settings.words[0]).is_relative_to(directory)

    async def _find_lack(self, prelude: Prelude) -> Lack | None:
        if self._is_on_volume:
            return None
        program = self.settings.words[0]
        return await self._search_in_thread(
            lambda: prelude.lack_of_interpreter(program) or prelude.lack_of_env_interpreter(program)
        )

    def _find_obstacle(self) -> ReplError | None:
        program = self.settings.words[0]
        if os.path.isfile(program) and os.access(program, os.X_OK):
            return None
        why = f"{program} is not an executable file"
        return self._unavailable(why, f"ls -l {shlex.quote(program)}")

    async def start(self) -> None:
        await self._call("start")

    async def stop(self) -> None:
        await self._call("stop")

    async def why_lost(self) -> str:
        if not self.settings.monitor:
            return ""
        site, timeout_s = self._site, self.settings.monitor_timeout_s
        command = [*self.settings.words, "monitor"]
        try:
            async with asyncio.timeout(timeout_s):
                ran = await programs.run_on_host(command, site.variables, site.run, is_routine=True)
        except TimeoutError:
            return f"its `monitor` took longer than monitor_timeout_s, {timeout_s:g} s"
        return f"its `monitor` failed: {ran.last_line}" if ran.status else ""

    async def has_client(self, pid: int) -> bool:
        def read_environment() -> set[bytes]:
            return set(Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"))

        ours = {os.fsencode(f"{key}={value}") for key, value in self._site.variables.items()}
        try:
            return ours <= await in_thread(read_environment, "read an environment")
        except OSError:
            return False

    async def _call(self, verb: str) -> None:
        site = self._site
        ran = await programs.run_on_host([*self.settings.words, verb], site.variables, site.run)
        if ran.status:
            raise self.failure(verb, ran.last_line)
