"""Run `replctl backup update` for each standby of which this node is primary."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from repl.api.schema import ProblemStatus, VolumeStatus
from repl.node.supervisor.backups import child
from repl.node.supervisor.worker_process import WorkerProcess
from repl.node.tasks import Tasks
from repl.vocabulary.errors import ReplError

LOOK_S: Final = 1.0
#: After failures the pause doubles up to this, because each attempt may fetch much.
RETRY_S_MAX: Final = 900.0


@dataclass(slots=True)
class _Follower:
    task: asyncio.Task[None] | None = None
    due_s: float = 0.0
    failures: int = 0
    problem: ProblemStatus | None = None
    #: The backup that the standby held at that failure.
    failed_at: str = ""


class Standbys:
    """`workers` are this node's at any time. `emit` takes a volume's name and an event."""

    def __init__(
        self, control: Path, workers: Mapping[str, WorkerProcess], emit: Callable[..., None]
    ) -> None:
        self._control = control
        self._workers = workers
        self._emit = emit
        self._tasks = Tasks()
        self._followers: dict[str, _Follower] = {}

    def open(self) -> None:
        self._tasks.start(self._watch(), "follow the backups of standbys")

    async def close(self) -> None:
        await self._tasks.close()

    def with_problem(self, volume: VolumeStatus) -> VolumeStatus:
        """Return the status with the failure of the last update, unless one has succeeded since."""
        if not (standby := volume.get("standby")):
            return volume
        follower = self._followers.get(volume["name"], _Follower())
        problem = follower.problem if follower.failed_at == standby["backup"] else None
        return volume | {"standby": standby | {"problem": problem}}

    async def _watch(self) -> None:
        while True:
            volumes = {name: worker.last_volume() for name, worker in self._workers.items()}
            led = {
                name: standby
                for name, volume in volumes.items()
                if (standby := volume.get("standby")) and volume["role"] == "primary"
            }
            for name in self._followers.keys() - led.keys():
                if (task := self._followers.pop(name).task) is not None:
                    task.cancel()
            for name, standby in led.items():
                follower = self._followers.setdefault(name, _Follower())
                if follower.task is None and time.monotonic() >= follower.due_s:
                    work = self._update(name, follower, standby["backup"], standby["every_s"])
                    follower.task = self._tasks.start(work, f"update the standby {name}")
            await asyncio.sleep(LOOK_S)

    async def _update(self, name: str, follower: _Follower, held: str, pause_s: float) -> None:
        try:
            await child.run(self._control, ["backup", "update", name])
        except ReplError as error:
            if error.code != "NOT_STANDBY":
                self._note_failure(name, follower, held, error)
            pause_s = max(pause_s, min(pause_s * 2 ** min(follower.failures - 1, 16), RETRY_S_MAX))
        else:
            follower.failures, follower.problem = 0, None
        follower.task, follower.due_s = None, time.monotonic() + pause_s

    def _note_failure(self, name: str, follower: _Follower, held: str, error: ReplError) -> None:
        why = f"the standby is not updated. {error.what} Why: {error.why}"
        if follower.problem is None or follower.problem["code"] != error.code:
            self._emit(name, "STANDBY_FAILED", why, error=error.code)
        follower.problem = {"code": error.code, "why": why, "next": error.next_step}
        follower.failures, follower.failed_at = follower.failures + 1, held
