"""Freezing the filesystems on a device of this node, so that they are thawed whatever dies.

A child process freezes them, and thaws them when this one dies. If the child dies, this one thaws
them. If both do, a marker file tells the next daemon, and the monitor of a holder's device.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

from repl.attach.host import thawing
from repl.attach.host.host import Host
from repl.attach.host.mounts import Mount
from repl.messages.errors import ReplError
from repl.node.supervisor import file_work
from repl.node.supervisor.attachment_status import device_record
from repl.node.supervisor.services.local_device import THAW_TIMEOUT_S
from repl.system.background import in_thread
from repl.system.files import opened
from repl.system.spawn import own_environment, own_program

POLL_PAUSE_S: Final = 0.1
#: How long a filesystem's sync may take.
FREEZE_S: Final = 120.0

#: The schedule looks for the marker of each volume, and making its path would cost the most.
_marker_of = lru_cache(maxsize=1024)(thawing.marker_of)


@dataclass(slots=True)
class FreezeOutcome:
    """What is known of a freeze. It is complete after the thaw."""

    has_filesystem: bool = False
    #: Each reason why a filesystem may not have been frozen throughout.
    doubts: list[str] = field(default_factory=list)

    @property
    def is_proven(self) -> bool:
        return self.has_filesystem and not self.doubts


@contextlib.asynccontextmanager
async def frozen(run: Path, volume: str, emit: Callable[..., None]) -> AsyncIterator[FreezeOutcome]:
    """Keep the volume's filesystems frozen. The caller limits the time. Raises OSError."""
    device = _device_of(run, volume)
    # A filesystem in a file of another one goes first, because its freeze writes to that one.
    mounts = (await file_work.run(thawing.filesystems_on, Host(), device))[::-1] if device else []
    # A new freezer would take an earlier one's freeze for an operator's, and leave it. Nothing is
    # awaited between this loop and the new marker, so a volume has one freezer at a time.
    while not await thaw_leftovers(run, volume, emit):
        await asyncio.sleep(POLL_PAUSE_S)
    outcome = FreezeOutcome(has_filesystem=bool(mounts))
    if not mounts:
        yield outcome
        return
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            pid = _start_freezer(thawing.marker_of(run, volume), mounts, theirs)
        ended = in_thread(partial(os.waitpid, pid, 0), "wait for the freezer")
        try:
            ours.setblocking(False)
            line = await asyncio.get_running_loop().sock_recv(ours, len(mounts) + 1)
            synced = (each.point for at, each in enumerate(mounts) if line[at : at + 1] != b"1")
            outcome.doubts += [f"{point} cannot be frozen" for point in synced]
            yield outcome
        finally:
            ours.close()
            # A freeze that still waits for the volume ends, and is undone, without this process.
            await asyncio.wait([ended], timeout=THAW_TIMEOUT_S)
            if not outcome.doubts and (not ended.done() or ended.result()[1]):
                outcome.doubts.append(f"{mounts[-1].point} is not known to have stayed frozen")
            await thaw_leftovers(run, volume, emit)


def _device_of(run: Path, volume: str) -> str:
    return record.device if (record := device_record(run, volume)) else ""


def _start_freezer(marker: Path, mounts: Sequence[Mount], link: socket.socket) -> int:
    command = [*own_program("repl.system.freezer"), str(marker.absolute())]
    command += [f"{each.device}={each.point}" for each in mounts]
    # A marker without its lock would pass for a leftover.
    (new := marker.with_name(".freezing")).touch(0o600)
    with opened(new) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        new.rename(marker)
        passed = ((link.fileno(), 0), (link.fileno(), 1), (lock, 3))
        actions = [(os.POSIX_SPAWN_DUP2, source, number) for source, number in passed]
        return os.posix_spawn(
            command[0], command, own_environment(), file_actions=actions, setsid=True
        )


async def thaw_leftovers(run: Path, volume: str, emit: Callable[..., None]) -> bool:
    """Thaw what a dead freezer may have left frozen. Return false if that must be tried again."""
    if not os.access(marker := _marker_of(run, volume), os.F_OK):
        return True
    thaw = partial(thawing.thaw_leftovers, Host(), marker, _device_of(run, volume))
    with contextlib.suppress(OSError, ReplError):
        async with asyncio.timeout(THAW_TIMEOUT_S):
            for point in await in_thread(thaw, "thaw"):
                why = "the process that froze it for a snapshot has died"
                emit("MOUNT_THAWED", f"{point} was frozen, and is thawed because {why}")
    return not marker.exists()
