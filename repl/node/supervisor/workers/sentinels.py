"""Choosing the volumes that stay awake, and waking those that rest.

Volumes with the same peer and the same disk form a group. One of them, its **sentinel**, keeps
pinging and probing. When it finds trouble, the others are woken and look for themselves. That is
only a hint: each volume keeps its own lease, and makes its own claim.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Final

from repl.api.declaration import Command, PeerCommand
from repl.core.rest import REST_TICK_S
from repl.messages.errors import ReplError
from repl.node.clock import volume_now_s
from repl.node.ipc import Message
from repl.node.supervisor.remote.peer_calls import PeerHandlers
from repl.node.supervisor.workers.rest import RESTING_SILENT_S, Group, Rest
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.node.tasks import Tasks

LOOK_S: Final = 0.25
#: The first by name of the volumes that have been sound for this long is the sentinel. So both
#: nodes choose the same one, and only that one stays awake.
STEADY_S: Final = 5.0

#: Takes a volume and a command, and runs the command on the volume's peer.
RunOnPeer = Callable[[str, Command], Awaitable[Message]]


class Wake(PeerCommand, verb="wake"):
    """Wake a resting volume, because its worker on the calling node is silent."""

    volume: Annotated[str, "the volume's name"] = ""


class Sentinels:
    """The sentinels of one node, from `open` to `close`."""

    def __init__(self, workers: Mapping[str, WorkerProcess], run_on_peer: RunOnPeer) -> None:
        self._workers = workers
        self._run_on_peer = run_on_peer
        self._sentinels: dict[Group, Rest] = {}
        self._tasks = Tasks()

    def open(self) -> None:
        self._tasks.start(self._follow(), "choose the sentinels", essential=True)

    async def close(self) -> None:
        await self._tasks.close()

    def peer_handlers(self) -> PeerHandlers:
        """Return what the peer's supervisor may call."""
        return {Wake: self._on_wake}

    async def _follow(self) -> None:
        while True:
            before_s = volume_now_s()
            await asyncio.sleep(LOOK_S)
            # After a pause of this process, the workers' messages have yet to be read.
            if (now_s := volume_now_s()) - before_s < 2 * LOOK_S:
                self.look(now_s)

    def look(self, now_s: float) -> None:
        """Wake the groups that have lost their sentinel, and give each group one."""
        groups: dict[Group, list[Rest]] = defaultdict(list)
        for rest in (each.rest for each in self._workers.values()):
            if rest.group is not None and now_s - rest.heard_s < RESTING_SILENT_S:
                groups[rest.group].append(rest)
            elif rest.may_rest:
                rest.allow(False)
                self._report_hang(rest)
        for group, sentinel in list(self._sentinels.items()):
            if sentinel not in groups.get(group, ()):
                del self._sentinels[group]
                for rest in groups.get(group, ()):
                    rest.wake(sentinel.peer_silent_s)
        for group, rests in groups.items():
            steady = (each for each in rests if now_s - each.grouped_s >= STEADY_S)
            present = self._sentinels.get(group, rests[0])
            sentinel = self._sentinels[group] = min(steady, key=_volume_of, default=present)
            for rest in rests:
                rest.allow(rest is not sentinel)

    def _report_hang(self, rest: Rest) -> None:
        """Have the peer of a silent worker woken. The end of a dead one closes its connection."""
        if rest.group is not None and (sentinel := self._sentinels.get(rest.group)):
            self._tasks.start(self._wake_peer(sentinel.volume, rest.volume), "wake a peer")

    async def _wake_peer(self, sentinel: str, volume: str) -> None:
        # Without this call, the peer wakes when it misses the slow ping.
        with contextlib.suppress(ReplError):
            await self._run_on_peer(sentinel, Wake(volume=volume))

    async def _on_wake(self, command: Wake) -> Message:
        if worker := self._workers.get(command.volume):
            # Until its tick was due, it only slept.
            worker.rest.wake(RESTING_SILENT_S - REST_TICK_S)
        return {}


def _volume_of(rest: Rest) -> str:
    return rest.volume
