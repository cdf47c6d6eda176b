"""`unit:NAME`: a systemd unit."""

from __future__ import annotations

import shlex

from repl.attach.host import systemd
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.kinds.service import Service

#: The exit status of systemctl for a unit that does not exist.
_NOT_INSTALLED = 5


class UnitService(Service):
    """A unit that systemctl starts and stops. It should not be enabled."""

    @property
    def _unit(self) -> str:
        return self.settings.words[0]

    async def check(self) -> None:
        ran = await programs.run(self._show("LoadState"))
        if ran.status:
            why = f"systemd does not answer: {ran.last_line}"
            raise self._unavailable(why, 'without systemd, use "command:PROGRAM" instead')
        if (state := ran.last_line) != "loaded":
            why = "does not exist" if state == "not-found" else f"cannot be loaded ({state})"
            status = f"systemctl status {shlex.quote(self._unit)}"
            raise self._unavailable(f"the unit {self._unit} {why}", status)

    async def start(self) -> None:
        await self._systemctl("start")

    async def stop(self) -> None:
        if not self._site.is_closing():
            await self._systemctl("stop")
            return
        # The daemon's own stop job is running. If the unit is ordered before the daemon, its job
        # would wait for that one. The first call stops its dependents, the second lifts the order.
        await self._systemctl("stop", "--no-block")
        await self._systemctl("stop", "--job-mode=ignore-dependencies")

    async def why_lost(self) -> str:
        # "inactive" is also the state of a oneshot unit that has done its work.
        ran = await programs.run(self._show("ActiveState"))
        return f"the unit {self._unit} has failed" if ran.lines == ["failed"] else ""

    async def has_client(self, pid: int) -> bool:
        return systemd.unit_of(pid) == self._unit

    def _show(self, name: str) -> list[str]:
        return ["systemctl", "show", f"--property={name}", "--value", "--", self._unit]

    async def _systemctl(self, verb: str, *options: str) -> None:
        command = ["systemctl", "--no-ask-password", *options, verb, "--", self._unit]
        ran = await programs.run(command)
        if ran.status and (verb, ran.status) != ("stop", _NOT_INSTALLED):
            why = ran.lines[0] if ran.lines else ran.last_line
            raise self.failure(verb, why, f"journalctl --unit {shlex.quote(self._unit)}")
