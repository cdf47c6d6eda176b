"""The command `grow` in the worker, and what a new size means for the connected clients."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Any, Final

from nbdserver.connection import Connection
from repl.config import kinds
from repl.core import actions
from repl.core.model.growth import GrowOrder
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.node.worker import commands
from repl.node.worker.datapath.loop import DataPath
from repl.vocabulary.errors import UsageError

#: A request for a grow that takes longer returns the progress. The caller then repeats it.
WAIT_S: Final = 1.0
#: How long the result of such a grow waits for the repeated request.
KEPT_S: Final = 10.0
_SMALLER: Final = "the volume is smaller than the client was told"


class GrowCommand:
    """The grow that runs on this node. It goes on if its caller leaves."""

    def __init__(self, data_path: DataPath) -> None:
        self._data_path = data_path
        self._tasks: dict[GrowOrder, asyncio.Task[Verdict]] = {}

    async def request(self, args: commands.Args) -> dict[str, Any]:
        """Start or continue to wait for the grow to `size_bytes`. Raises ReplError."""
        volume, size_bytes = self._data_path.volume, int(args["size_bytes"])
        _check_size(volume.name, size_bytes)
        nodes = frozenset(filter(None, str(args.get("overwrite", "")).split(",")))
        order = GrowOrder(size_bytes, nodes, bool(args.get("strict")))
        task = self._tasks.get(order) or self._start(order)
        await asyncio.wait([task], timeout=WAIT_S)
        if not task.done():
            return {"done": False, "size_bytes": volume.served_bytes, "reason": ""}
        self._forget(order, task)
        verdict = task.result()
        what = f"Cannot grow {volume.name} to {size_bytes} bytes"
        if volume.size_bytes == size_bytes:
            what = f"Growing {volume.name} to {size_bytes} bytes is not finished"
        commands.require_granted(what, verdict)
        return {"done": True, "size_bytes": volume.served_bytes, "reason": verdict.reason}

    async def stop(self) -> dict[str, Any]:
        """Stop a grow that is still checking. Raises ReplError."""
        volume = self._data_path.volume
        verdict = await commands.ask(
            lambda answer: self._data_path.command(actions.StopGrow(), answer)
        )
        commands.require_granted(f"Cannot stop a grow of {volume.name}", verdict)
        return {"reason": verdict.reason}

    def _start(self, order: GrowOrder) -> asyncio.Task[Verdict]:
        data_path, loop = self._data_path, asyncio.get_running_loop()

        def ask(answer: commands.Answer) -> None:
            data_path.command(actions.Grow(order), answer)

        task = loop.create_task(commands.ask_with_retries(ask))
        task.add_done_callback(lambda _: loop.call_later(KEPT_S, self._forget, order, task))
        self._tasks[order] = task
        return task

    def _forget(self, order: GrowOrder, task: asyncio.Task[Verdict]) -> None:
        if self._tasks.get(order) is task:
            del self._tasks[order]


def _check_size(name: str, size_bytes: int) -> None:
    try:
        why = kinds.volume_size(size_bytes)[1] and f"is no multiple of {kinds.BLOCK_BYTES}"
    except ValueError as problem:
        why = str(problem)
    if why:
        raise UsageError(
            f"Cannot grow {name} to {size_bytes} bytes.",
            f"the size {why}",
            "replctl volume grow --help",
        )


class ClientSizes:
    """Keeps the size of each NBD connection valid.

    NBD cannot tell a client of a new size, so a connection keeps the size that it negotiated. The
    exception is a block device of `replctl`, which its monitor enlarges without reconnecting.
    """

    def __init__(self, connections: Callable[[], Collection[Connection]]) -> None:
        self._connections = connections
        self._devices: set[Connection] = set()
        self._seen: tuple[Volume | None, int, bool] = (None, 0, False)

    def admits(self, connection: Connection, is_device: bool, volume: Volume) -> bool:
        """Take a new connection, or close it if it was negotiated with a size from the past."""
        if connection.export.size_bytes > volume.served_bytes:
            connection.abandon(_SMALLER)
            return False
        if is_device:
            self._devices.intersection_update(self._connections())
            self._devices.add(connection)
            connection.enlarge(volume.served_bytes)
        return True

    def update(self, volume: Volume) -> None:
        """Act on the volume's size and role. Call it before any waiting request can start."""
        seen_volume, seen_bytes, _was_primary = seen = self._seen
        size_bytes = volume.served_bytes
        self._seen = (volume, size_bytes, volume.is_primary)
        if self._seen == seen:
            return
        # A gateway's clients outlive a discard, after which the replica may be smaller for a while.
        is_final = volume.is_primary or (volume is seen_volume and size_bytes < seen_bytes)
        for connection in list(self._connections()):
            if connection in self._devices:
                connection.enlarge(size_bytes)
            if is_final and connection.export.size_bytes > size_bytes:
                connection.abandon(_SMALLER)
