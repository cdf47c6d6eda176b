"""Run the job `UpdateStandby` for each standby of which this node is primary.

After an activation, run `MarkActivation` until the store knows of it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from repl.api.jobs import (
    MarkActivation,
    UpdateStandby,
)
from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus, StandbyStatus, VolumeStatus
from repl.api.standby import EVERY_S
from repl.messages.errors import ReplError
from repl.node.supervisor.backups import child
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.node.tasks import Tasks

LOOK_S: Final = 1.0
#: After failures the pause doubles up to this, because each attempt may fetch much.
RETRY_S_MAX: Final = 900.0


@dataclass(slots=True)
class _Follower:
    task: asyncio.Task[None] | None = None
    due_s: float = 0.0
    failures: int = 0
    problem: ProblemStatus | None = None
    #: The backup that the standby held at that failure, or the line if that is the cause.
    failed_at: str = ""


class Standbys:
    """The updates of this node's standbys from their stores.

    `workers` are this node's at any time. `emit` takes a volume's name and an event.
    """

    def __init__(
        self, control: Path, workers: Mapping[str, WorkerProcess], emit: Callable[..., None]
    ) -> None:
        self._control = control
        self._workers = workers
        self._emit = emit
        self._tasks = Tasks()
        #: By the command, and the volume's name.
        self._followers: dict[tuple[str, str], _Follower] = {}

    def open(self) -> None:
        self._tasks.start(self._watch(), "follow the backups of standbys")

    async def close(self) -> None:
        await self._tasks.close()

    def with_problem(self, volume: VolumeStatus) -> VolumeStatus:
        """Return the status with the failure of the last update, unless one has succeeded since."""
        if not (standby := volume.get("standby")):
            return volume
        follower = self._followers.get(("update", volume["name"]), _Follower())
        is_current = follower.failed_at in (standby["backup"], standby["line"])
        problem = follower.problem if is_current else None
        return volume | {"standby": standby | {"problem": problem}}

    async def _watch(self) -> None:
        while True:
            volumes = {name: worker.last_volume() for name, worker in self._workers.items()}
            led = {
                (verb, name): standby
                for name, volume in volumes.items()
                for verb, standby in (
                    ("update", volume.get("standby")),
                    ("mark", volume.get("unmarked")),
                )
                if standby and volume["role"] == "primary"
            }
            for key in self._followers.keys() - led.keys():
                if (task := self._followers.pop(key).task) is not None:
                    task.cancel()
            for (verb, name), standby in led.items():
                follower = self._followers.setdefault((verb, name), _Follower())
                if follower.task is None and time.monotonic() >= follower.due_s:
                    if verb == "mark":
                        work = self._mark(name, follower, min(standby["every_s"], EVERY_S))
                    else:
                        work = self._update(name, follower, standby)
                    follower.task = self._tasks.start(work, f"{verb} the standby {name}")
            await asyncio.sleep(LOOK_S)

    async def _mark(self, name: str, follower: _Follower, pause_s: float) -> None:
        try:
            await child.run(self._control, MarkActivation(name))
        except ReplError as error:
            if not follower.failures:
                why = (
                    f"its store does not know of the activation yet. {error.what} Why: {error.why}"
                )
                self._emit(name, "ACTIVATION_UNMARKED", why, error=error.code)
            follower.failures += 1
        follower.task, follower.due_s = None, time.monotonic() + pause_s

    async def _update(self, name: str, follower: _Follower, standby: StandbyStatus) -> None:
        held, pause_s = standby["backup"], float(standby["every_s"])
        try:
            await child.run(self._control, UpdateStandby(name))
        except ReplError as error:
            # It was activated meanwhile, or it was lost and its restore has yet to finish.
            if error.code not in ("NOT_STANDBY", "VOLUME_NOT_SERVED"):
                self._note_failure(name, follower, held, error)
            if error.code == "STANDBY_OTHER_LINE":  # it may have applied a backup of its own line
                follower.failures, follower.failed_at = 0, standby["line"]
            pause_s = max(pause_s, min(pause_s * 2 ** min(follower.failures - 1, 16), RETRY_S_MAX))
        else:
            follower.failures, follower.problem = 0, None
        follower.task, follower.due_s = None, time.monotonic() + pause_s

    def _note_failure(self, name: str, follower: _Follower, held: str, error: ReplError) -> None:
        why = f"the standby is not updated. {error.what} Why: {error.why}"
        if follower.problem is None or follower.problem["code"] != error.code:
            self._emit(name, "STANDBY_FAILED", why, error=error.code)
        follower.problem = problem_status(error.code, why, error.advice)
        follower.failures, follower.failed_at = follower.failures + 1, held
