"""The one switch that takes the primary role away from a disk that corrupts data."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from repl.api.schema import VolumeStatus
from repl.api.status import corrupting_nodes
from repl.messages.errors import ReplError
from repl.node.supervisor.services.backoff import Backoff
from repl.node.supervisor.services.switch import Switch

#: The first and the longest pause after a refusal.
PAUSES_S: Final = (2.0, 60.0)


class CorruptingDisk:
    """Runs the switch that the core asks for. `on_due` is called when a pause has ended."""

    def __init__(self, node: str, switch: Switch, on_due: Callable[[], None]) -> None:
        self._node = node
        self._switch = switch
        self._pause = Backoff(*PAUSES_S, on_due)
        self._has_begun = False

    def close(self) -> None:
        self._pause.cancel()

    def follow(self, status: VolumeStatus) -> None:
        """Forget the last switch once the finding has ended."""
        if "fitness" in status and self._node not in corrupting_nodes(status):
            self._has_begun = False
            self._pause.reset()

    def is_due(self, status: VolumeStatus) -> bool:
        """Return whether to call `leave` now."""
        is_asked = "fitness" in status and status["fitness"].get("leaves_disk", False)
        return is_asked and not (self._has_begun or self._pause.is_pending)

    async def leave(self) -> None:
        """Try the switch. It is repeated only after a refusal, which has disturbed no service."""
        try:
            await self._switch.give(False, f"the corrupting disk on {self._node}")
        except ReplError as error:
            if error.code != "SWITCH_FAILED":
                self._pause.start()
                return
        self._has_begun = True
