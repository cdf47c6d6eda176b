"""`command:PROGRAM [ARGUMENT...]`: a program that is called with `start`, `stop` or `monitor`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import time
from functools import partial
from pathlib import Path
from typing import Final

from repl.config.services import ServiceSettings
from repl.messages.errors import ReplError
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.kinds.attached import BUSY_S, RETRY_PAUSE_S
from repl.node.supervisor.services.kinds.needs import Lack, Prelude
from repl.node.supervisor.services.kinds.offspring import VARIABLE, Offspring
from repl.node.supervisor.services.kinds.reaper import under_reaper
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.survivors import Presence
from repl.system.background import in_thread, spawn

#: Its processes are searched for at each of the first looks after a start.
FIRST_SEARCHES: Final = 5
#: Then only at one in this many looks. A server may open its files late.
LOOKS_PER_SEARCH: Final = 15
START_SEARCH_PAUSE_S: Final = 1.0
#: How long a stop or a force-detach waits for a search. A hung filesystem can block that.
SEARCH_TIMEOUT_S: Final = 0.5


class CommandService(Service):
    """A service in the style of an init script. No shell interprets its arguments."""

    def __init__(self, settings: ServiceSettings, site: Site) -> None:
        super().__init__(settings, site)
        self._offspring = Offspring(site, settings.name)
        #: How often it has been seen to run since its last `start` began.
        self._looks = 0
        self._renewal: asyncio.Future[None] | None = None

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
        self._offspring.expect()
        self._looks = 0
        search = spawn(asyncio.get_running_loop(), self._keep_searching(), f"watch {self.name}")
        command = under_reaper([*self.settings.words, "start"])
        try:
            await self._call("start", command, {VARIABLE: self._offspring.id})
        finally:  # one that fails may leave a server too
            search.cancel()
            self._renew(must_search=True)

    async def _keep_searching(self) -> None:
        """Note the processes of a slow start, which may lose its mount before it ends."""
        while True:
            await asyncio.sleep(START_SEARCH_PAUSE_S)
            self._renew(must_search=True)

    async def stop(self) -> None:
        await self._call("stop", [*self.settings.words, "stop"], {})

    async def cut_off(self) -> None:
        # An unmarked server can be found only while the mount exists.
        with contextlib.suppress(OSError):  # the timeout too
            async with asyncio.timeout(SEARCH_TIMEOUT_S):
                await in_thread(self._offspring.look, f"find the processes of {self.name}")

    async def is_left(self) -> bool:
        if self._renewal is not None:
            await asyncio.wait([self._renewal], timeout=SEARCH_TIMEOUT_S)
        with contextlib.suppress(OSError):  # the timeout too
            async with asyncio.timeout(BUSY_S):  # it may be exiting
                while await in_thread(self._finds_own_process, "find users"):
                    await asyncio.sleep(RETRY_PAUSE_S)
                # An unmarked one is not waited for. It may be of a service that stops later.
                any_user = partial(self._offspring.keeps_volume_open, with_unmarked=True)
                if not await in_thread(any_user, "find users"):
                    self._offspring.forget()
                    return False
        return True

    def _finds_own_process(self) -> bool:
        # The pid file may be gone with the mount, or not written yet.
        if self.has_lost_data or self._looks == 0:
            return self._offspring.has_any()
        # Any other stop may spare a helper on purpose.
        return self._offspring.keeps_volume_open(with_unmarked=False)

    async def presence(self) -> Presence:
        # A `monitor` that fails proves nothing: the server may hang, or have lost its pid file.
        if self.settings.monitor and not await self._why_monitor_fails():
            return Presence.ALIVE
        return await in_thread(self._offspring.look, f"find the processes of {self.name}")

    async def may_be_stray(self) -> bool:
        if self.settings.monitor:
            if not await self._why_monitor_fails():
                return True
            note = partial(self._offspring.note_telling_monitor, self.settings.words[0])
            await in_thread(note, "note a monitor")
        return await in_thread(self._offspring.has_marked, f"find the processes of {self.name}")

    async def is_still_stray(self) -> bool:
        deadline_s = time.monotonic() + BUSY_S
        while await self.may_be_stray():  # it may be exiting
            if time.monotonic() > deadline_s:
                # A process may be a helper, and some monitors succeed whatever runs.
                read_note = partial(self._offspring.has_telling_monitor, self.settings.words[0])
                is_telling = await in_thread(read_note, "read a note")
                return self.settings.monitor and is_telling and not await self._why_monitor_fails()
            await asyncio.sleep(RETRY_PAUSE_S)
        return False

    async def why_lost(self) -> str:
        if why := await self._why_monitor_fails():
            return why
        self._looks += 1
        if self._looks == FIRST_SEARCHES:
            self._offspring.expect_no_more()
        is_due = self._looks <= FIRST_SEARCHES or self._looks % LOOKS_PER_SEARCH == 0
        self._renew(must_search=is_due)
        return ""

    def _renew(self, *, must_search: bool) -> None:
        """Note the running service's processes in the background, unless that is under way."""
        if self._renewal is None or self._renewal.done():
            renew = partial(self._offspring.renew, must_search=must_search)
            with contextlib.suppress(OSError):
                self._renewal = in_thread(renew, f"note the processes of {self.name}")

    async def _why_monitor_fails(self) -> str:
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

    async def _call(self, verb: str, command: list[str], more_variables: dict[str, str]) -> None:
        site = self._site
        ran = await programs.run_on_host(command, site.variables | more_variables, site.run)
        if ran.status:
            raise self.failure(verb, ran.last_line)
