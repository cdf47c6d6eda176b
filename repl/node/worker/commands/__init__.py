"""The worker's handlers of commands, one module for each feature. A new module is found."""

from __future__ import annotations

from collections.abc import Callable

from repl.api.commands import JsonObject
from repl.api.declaration import Command
from repl.node.worker.commands.call import Call, handles
from repl.node.worker.volume import ServedVolume

handles.load(__name__)


async def run(
    served: ServedVolume, command: Command, is_wanted: Callable[[], bool] = lambda: True
) -> JsonObject:
    """Run a command and return its result. Raises ReplError."""
    result = await handles.table[type(command)](Call(served, is_wanted), command)
    if "volume" in command.result and "volume" not in result:
        result["volume"] = served.status()
    return result
