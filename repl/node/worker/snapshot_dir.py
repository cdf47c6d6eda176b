"""A worker's side of a changed `snapshot_dir`: the move before it serves, and its report."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from threading import Thread

from nbdserver.linux.shortage import is_shortage
from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus
from repl.disk.replica import access
from repl.disk.replica.errors import missing_snapshots, shortage
from repl.disk.replica.open import ReplicaFiles
from repl.disk.replica.snapshots.moving import AreaMove
from repl.disk.replica.snapshots.patience import describe
from repl.disk.replica.snapshots.place import DiskPlace, snapshot_dir_of
from repl.messages.errors import Refused
from repl.messages.steps import Step
from repl.messages.units import format_size
from repl.node.worker_settings import WorkerSettings


class SnapshotDir:
    """The directory of an open replica's snapshots. Raises Refused if it cannot be determined."""

    def __init__(self, settings: WorkerSettings, files: ReplicaFiles) -> None:
        self._name = settings.volume.name
        self._node = settings.node
        self._state_dir = settings.state_dir
        setting = settings.volume.snapshot_dir
        place = DiskPlace(setting, self._name, self._node, self._state_dir, files.backing)
        self._wanted = place.path
        record = files.record
        area = (record.snapshots_id, record.snapshots_serial)
        is_wanted = settings.volume.snapshot_bytes_max != 0
        is_rolling_back = bool(record.lineage and record.generation.rollback_to)
        try:
            self.move = AreaMove(self._state_dir, self._name, setting, *area, place.free_bytes)
            if is_wanted and record.snapshots_id:
                self._require_mounted(record.snapshots_id)
            if not self.move.is_needed:
                self.move.skip()
            elif not (is_wanted or is_rolling_back):
                # This setting is the way to serve without them, so their disk must not matter.
                self.move.abandon()
        except OSError as error:
            raise self.failure(error) from error

    def _require_mounted(self, area_id: int) -> None:
        """Raise Refused if the area is gone from a directory that an operator has named."""
        folders = self.move.candidates
        if self.move.directory and access.is_area_missing(folders, area_id):
            folder = self._wanted if self._wanted in folders else self.path
            area = os.path.join(folder, f"{self._name}@{self._node}@{area_id:016x}")
            raise missing_snapshots(self._name, self.path, area)

    @property
    def path(self) -> str:
        return snapshot_dir_of(self.move.directory, self._state_dir)

    @property
    def _restart(self) -> str:
        return f"replctl volume stop {self._name} && replctl volume start {self._name}"

    def progress(self) -> Refused:
        """Return why the volume is closed while the move runs."""
        move = self.move
        why = f"They go from {self.path} to {self._wanted}"
        if move.total_bytes:
            why += f": {format_size(move.done_bytes)} of {format_size(move.total_bytes)} are copied"
        return Refused(
            f"Volume {self._name} opens on {self._node} when its snapshots are moved.",
            f"{why}.",
            f"Wait, and look again:  replctl status {self._name}",
            code="SNAPSHOTS_MOVING",
        )

    def failure(self, error: OSError) -> Refused:
        """Return the problem for an error that keeps the volume closed."""
        if is_shortage(error):
            problem = shortage(self._name, error)
        else:
            problem = Refused(
                f"Volume {self._name} cannot record where its snapshots are. None is deleted.",
                f"{describe(error)}.",
                f"Repair that disk, or free some space on it. Then:  {self._restart}",
                code="SNAPSHOTS_NOT_MOVED",
            )
        problem.__cause__ = error
        return problem

    def not_moved(self) -> ProblemStatus | None:
        """Return why the volume is served with its snapshots in their former directory."""
        if self.move.error is None:
            return None
        cause = describe(self.move.error)
        return problem_status(
            "SNAPSHOTS_NOT_MOVED",
            f"its snapshots stay in {self.path}, and not in {self._wanted}: {cause}",
            Step(
                "correct that, or snapshot_dir, and restart the volume", self._restart, self._node
            ),
        )

    def finish(self, emit: Callable[[str, str], None]) -> None:
        """Report the result, and begin to delete the other copies. Their disk may hang."""
        if (problem := self.not_moved()) is not None:
            emit(problem["code"], problem["why"])
        elif self.move.origin is not None:
            origin = snapshot_dir_of(self.move.origin, self._state_dir)
            emit("SNAPSHOTS_MOVED", f"the snapshots were moved from {origin} to {self.path}")
        if self.move.has_leftovers:
            thread = Thread(target=self.move.remove_leftovers, name="old snapshots", daemon=True)
            with contextlib.suppress(RuntimeError):  # no thread: the next start deletes them
                thread.start()
