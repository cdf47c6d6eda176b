"""The `[hook]` command: one run for each selected event, one at a time and in their order.

Nothing waits for a run. An event reaches the command only through environment variables, so the
text of a client or a peer is never part of a command line that a shell reads.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from repl.api.commands import JsonObject
from repl.api.schema import HookStatus
from repl.config.settings import Config
from repl.messages.events import SEVERITIES
from repl.messages.sanitize import escaped
from repl.node.supervisor.services import programs
from repl.node.tasks import Tasks

#: The most events that wait for a run.
WAITING_MAX: Final = 64
#: How long a stop of the daemon waits for the remaining runs. A restart pauses clients meanwhile.
CLOSE_TIMEOUT_S: Final = 1.0
#: A longer value is cut. Linux refuses to start a program with a variable of 128 KiB.
VALUE_CHARACTERS_MAX: Final = 4096
#: The events about the hook itself. Running it for them could never end.
_OWN_EVENTS: Final = frozenset({"HOOK_FAILED", "HOOK_OVERLOADED"})


class Hook:
    """The hook of one daemon. `emit(code, text, **fields)` emits an event."""

    def __init__(self, config: Config, emit: Callable[..., None]) -> None:
        self._config = config
        self._emit = emit
        self._waiting: list[JsonObject] = []
        self._running = Tasks()
        self._has_reported_overload = False
        self._status = HookStatus(succeeded=0, failed=0, timed_out=0, dropped=0, last_failure="")

    def reconfigure(self, config: Config) -> None:
        """Use these settings from the next run on."""
        self._config = config

    def status(self) -> HookStatus | None:
        return None if self._config.hook is None else self._status.copy()

    def on_event(self, event: JsonObject) -> None:
        """Queue a run if the settings select the event."""
        settings, code = self._config.hook, event["code"]
        if settings is None or code in _OWN_EVENTS or not settings.selects(code, event["severity"]):
            return
        self._waiting.append(event)
        if len(self._waiting) > WAITING_MAX:
            self._drop_one()
        if not self._running:
            self._running.start(self._run_waiting(), "run the hook")

    async def close(self) -> None:
        """Give the remaining runs `CLOSE_TIMEOUT_S`, then end the command."""
        await self._running.wait(CLOSE_TIMEOUT_S)
        await self._running.close()

    def _drop_one(self) -> None:
        """Drop the oldest waiting event of the lowest severity."""
        self._waiting.remove(min(self._waiting, key=lambda e: SEVERITIES.index(e["severity"])))
        self._status["dropped"] += 1
        if not self._has_reported_overload:
            self._has_reported_overload = True
            text = f"{WAITING_MAX} events wait for the hook; it misses the least severe ones"
            # Not at once, because the event log is in the middle of adding an event.
            asyncio.get_running_loop().call_soon(self._emit, "HOOK_OVERLOADED", text)

    async def _run_waiting(self) -> None:
        try:
            while self._waiting:
                await self._run(self._waiting.pop(0))
        finally:
            self._has_reported_overload = False

    async def _run(self, event: JsonObject) -> None:
        node, settings = self._config.node, self._config.hook
        if settings is None:
            return
        values = variables_of(event) | {"REPL_NODE": node.name, "REPL_SOCKET": node.control}
        try:
            async with asyncio.timeout(settings.timeout_s):
                folder = Path(node.control).parent
                ran = await programs.run_on_host(settings.command, values, folder)
        except TimeoutError:
            self._status["timed_out"] += 1
            failure = f"was killed after {settings.timeout_s:g} s"
        else:
            if ran.status == 0:
                self._status["succeeded"] += 1
                self._status["last_failure"] = ""
                return
            self._status["failed"] += 1
            failure = f"ended with status {ran.status}"
            failure += f": {ran.last_line[:200]}" if ran.output.strip() else ""
        text = escaped(f"the hook {settings.command[0]} for {event['code']} {failure}")
        self._status["last_failure"] = text
        self._emit("HOOK_FAILED", text, for_code=event["code"], for_number=event["number"])


def variables_of(event: JsonObject) -> dict[str, str]:
    """Return the environment variables that describe an event."""
    values: dict[str, Any] = {
        "EVENT": event["code"],
        "SEVERITY": event["severity"],
        "VOLUME": event["volume"],
        "TEXT": event["text"],
        "NUMBER": event["number"],
        "TIME": event["time_s"],
        "SUPPRESSED": event.get("suppressed", 0),
    }
    for key, value in event["fields"].items():
        values["FIELD_" + re.sub(r"[^A-Z0-9]", "_", key.upper())] = value
    return {f"REPL_{name}": _as_text(value) for name, value in values.items()}


def _as_text(value: Any) -> str:
    return (value if isinstance(value, str) else json.dumps(value))[:VALUE_CHARACTERS_MAX]
