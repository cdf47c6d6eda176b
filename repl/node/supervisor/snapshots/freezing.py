"""Freezing a volume's filesystems for a cut, so that they are thawed whatever dies.

A child process freezes them, and thaws them when this one dies. If the child dies, this one thaws
them. If both do, a file in the run directory tells the next daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

from repl.node.supervisor.services import local_device
from repl.node.supervisor.services.site import Site
from repl.system.background import in_thread
from repl.system.spawn import own_environment, own_program


def _marker(site: Site) -> Path:
    return site.run / f".frozen-{site.volume}"


@contextlib.asynccontextmanager
async def frozen(site: Site) -> AsyncIterator[list[str]]:
    """Keep the filesystems frozen. Yields the mount points that could only be synced.

    Raises OSError.
    """
    if not (points := await local_device.mount_points(site)):
        yield []
        return
    loop = asyncio.get_running_loop()
    _marker(site).touch()
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            command = [*own_program("repl.system.freezer"), *points]
            actions = [(os.POSIX_SPAWN_DUP2, theirs.fileno(), number) for number in (0, 1)]
            pid = os.posix_spawn(
                command[0], command, own_environment(), file_actions=actions, setsid=True
            )
        ended = in_thread(partial(os.waitpid, pid, 0), "wait for the freezer")
        try:
            ours.setblocking(False)
            line = (await loop.sock_recv(ours, len(points) + 1)).decode().ljust(len(points))
            yield [point for point, mark in zip(points, line, strict=False) if mark != "1"]
        finally:
            ours.close()
            # A freeze that still waits for the volume ends, and is undone, without this process.
            await asyncio.wait([ended], timeout=local_device.THAW_TIMEOUT_S)
            if ended.done() and not ended.result()[1]:
                _marker(site).unlink(missing_ok=True)
            elif ended.done():
                await thaw_leftovers(site)


async def thaw_leftovers(site: Site) -> None:
    """Thaw what a freezer may have left frozen. Call it only while none is needed."""
    if _marker(site).exists():
        await local_device.thaw(site, "the process that froze it for a snapshot has died")
        _marker(site).unlink(missing_ok=True)
