"""Freezing a volume's filesystems for a cut, so that they are thawed whatever dies.

A child process freezes them, and thaws them when this one dies. If the child dies, this one thaws
them. If both do, a marker file in the run directory tells the next daemon.

The child holds a lock on the marker until it has ended. A killed child still completes a freeze
that waits for the volume, so a thaw before its end would come too early.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import socket
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from repl.attach.host.mounts import Mount
from repl.node.supervisor.services import local_device
from repl.node.supervisor.services.site import Site
from repl.system.background import in_thread
from repl.system.files import opened
from repl.system.spawn import own_environment, own_program

POLL_PAUSE_S: Final = 0.1


def _marker(site: Site) -> Path:
    return site.run / f".frozen-{site.volume}"


@contextlib.asynccontextmanager
async def frozen(site: Site) -> AsyncIterator[list[str]]:
    """Keep the filesystems frozen. Yields the mount points that could only be synced.

    The caller limits the time. Raises OSError.
    """
    # A new freezer would take an earlier one's freeze for an operator's, and leave it.
    while not await thaw_leftovers(site):
        await asyncio.sleep(POLL_PAUSE_S)
    # A filesystem in a file of another one goes first, because its freeze writes to that one.
    if not (mounts := (await local_device.filesystems(site))[::-1]):
        yield []
        return
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            pid = _start_freezer(_marker(site), mounts, theirs)
        ended = in_thread(partial(os.waitpid, pid, 0), "wait for the freezer")
        try:
            ours.setblocking(False)
            line = await asyncio.get_running_loop().sock_recv(ours, len(mounts) + 1)
            yield [each.point for at, each in enumerate(mounts) if line[at : at + 1] != b"1"]
        finally:
            ours.close()
            # A freeze that still waits for the volume ends, and is undone, without this process.
            await asyncio.wait([ended], timeout=local_device.THAW_TIMEOUT_S)
            await thaw_leftovers(site)


def _start_freezer(marker: Path, mounts: Sequence[Mount], link: socket.socket) -> int:
    command = [*own_program("repl.system.freezer"), str(marker.absolute())]
    command += [f"{each.device}={each.point}" for each in mounts]
    marker.touch(0o600)
    with opened(marker) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        passed = ((link.fileno(), 0), (link.fileno(), 1), (lock, 3))
        actions = [(os.POSIX_SPAWN_DUP2, source, number) for source, number in passed]
        return os.posix_spawn(
            command[0], command, own_environment(), file_actions=actions, setsid=True
        )


async def thaw_leftovers(site: Site) -> bool:
    """Thaw what a dead freezer may have left frozen. Return false if that must be tried again."""
    try:
        with opened(_marker(site)) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not os.fstat(lock).st_nlink:  # the freezer has ended in order just now
                return True
    except BlockingIOError:
        return False
    except OSError:
        return not _marker(site).exists()
    if not await local_device.thaw(site, "the process that froze it for a snapshot has died"):
        return False
    _marker(site).unlink(missing_ok=True)
    return True
