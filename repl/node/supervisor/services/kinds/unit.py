"""`unit:NAME`: a systemd unit."""

from __future__ import annotations

import shlex

from repl.attach.host import systemd
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.kinds.needs import Lack, Prelude
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.kinds.unit_needs import PROPERTIES, UnitNeeds
from repl.node.supervisor.services.survivors import Presence

#: The exit status of systemctl for a unit that does not exist.
_NOT_INSTALLED = 5
_WATCHED = "ActiveState,SubState,Type,RemainAfterExit"


class UnitService(Service):
    """A unit that systemctl starts and stops. It should not be enabled."""

    #: At the last look, the unit had ended and systemd was going to restart it.
    _is_waiting = False

    @property
    def _unit(self) -> str:
        return self.settings.words[0]

    async def check(self) -> None:
        ran = await programs.run(
            ["systemctl", "show", "--property=LoadState", "--value", "--", self._unit]
        )
        if ran.status:
            why = f"systemd does not answer: {ran.last_line}"
            raise self._unavailable(why, 'without systemd, use "command:PROGRAM" instead')
        if (state := ran.last_line) != "loaded":
            why = "does not exist" if state == "not-found" else f"cannot be loaded ({state})"
            status = f"systemctl status {shlex.quote(self._unit)}"
            raise self._unavailable(f"the unit {self._unit} {why}", status)

    async def _find_lack(self, prelude: Prelude) -> Lack | None:
        needs = UnitNeeds(self._unit, await _show(self._unit, PROPERTIES))
        if needs.is_active:
            return None
        # An earlier command may install a unit.
        if not prelude.runs_commands:
            for required in needs.required_units():
                if lack := await _lack_of_unit(required):
                    return lack
        return await self._search_in_thread(lambda: needs.first_lack(prelude))

    async def start(self) -> None:
        self._is_waiting = False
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
        ran = await programs.run(["systemctl", "show", f"--property={_WATCHED}", "--", self._unit])
        found = {key: value for key, _, value in (line.partition("=") for line in ran.lines)}
        state = found.get("ActiveState")
        was_waiting, self._is_waiting = self._is_waiting, found.get("SubState") == "auto-restart"
        if state == "failed":
            return f"the unit {self._unit} has failed"
        # With a long RestartSec=, a unit can crash for ever and never reach the state "failed".
        if was_waiting and self._is_waiting:
            return f"the unit {self._unit} has ended, and systemd waits to restart it"
        has_done_its_work = (found.get("Type"), found.get("RemainAfterExit")) == ("oneshot", "no")
        if state != "inactive" or has_done_its_work:
            return ""
        # At a shutdown, systemd may stop the unit before the daemon.
        if (await programs.run(["systemctl", "is-system-running"])).lines == ["stopping"]:
            return ""
        return f"the unit {self._unit} is not active"

    async def presence(self) -> Presence:
        found = await _show(self._unit, "ActiveState")
        if not found:
            return Presence.UNKNOWN
        has_ended = "ActiveState=inactive" in found or "ActiveState=failed" in found
        return Presence.GONE if has_ended else Presence.ALIVE

    async def has_client(self, pid: int) -> bool:
        return systemd.unit_of(pid) == self._unit

    async def _systemctl(self, verb: str, *options: str) -> None:
        command = ["systemctl", "--no-ask-password", *options, verb, "--", self._unit]
        ran = await programs.run(command)
        if ran.status and (verb, ran.status) != ("stop", _NOT_INSTALLED):
            why = ran.lines[0] if ran.lines else ran.last_line
            raise self.failure(verb, why, f"journalctl --unit {shlex.quote(self._unit)}")


async def _show(unit: str, properties: str) -> list[str]:
    """Return the lines NAME=VALUE for these properties; none if systemd does not answer."""
    ran = await programs.run(["systemctl", "show", f"--property={properties}", "--", unit])
    return [] if ran.status else ran.lines


async def _lack_of_unit(required: str) -> Lack | None:
    found = await _show(required, "ActiveState,LoadState")
    if "ActiveState=active" in found:
        return None
    for state, words in (("not-found", "does not exist"), ("masked", "is masked")):
        if f"LoadState={state}" in found:
            why = f"it requires the unit {required}, which {words}"
            return Lack(why, f"systemctl status {shlex.quote(required)}")
    return None
