"""This node's disks and paths: measuring them for its report, and an operator's work on them."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import Final

from repl.api.status import problem_code
from repl.cluster.catalogue.model.entries import PlacedReplica
from repl.cluster.catalogue.model.reports import (
    DiskReport,
    FileVolume,
    UsedPath,
)
from repl.config import disk_marks
from repl.config.settings import Config
from repl.messages import units
from repl.messages.errors import NoSuchThing, Refused
from repl.messages.steps import Step, Steps
from repl.node.supervisor import file_work
from repl.node.supervisor.catalogue import reporting, thin_disks
from repl.node.supervisor.catalogue.disks import Contents, Disks
from repl.node.supervisor.catalogue.loads import Loads
from repl.node.supervisor.catalogue.pace import Pace
from repl.node.supervisor.catalogue.reconciler import Reconciler
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.wastebasket.keeper import Wastebasket
from repl.node.tasks import set_within

#: The pause between two measurements: usually, and while something is missing or short.
MEASURE_PAUSE_S: Final = 10.0
LACKING_PAUSE_S: Final = 2.0
#: How long a command waits for a disk.
DISK_TIMEOUT_S: Final = 10.0


@dataclass(slots=True)
class Measured:
    """What was last found on this node's disks. Only `Storage` changes it."""

    disks: tuple[DiskReport, ...] = ()
    #: These three are as in `NodeReport`.
    overcommitted_paths: dict[str, bool] = field(default_factory=dict)
    files: dict[str, FileVolume] = field(default_factory=dict)
    paths: tuple[UsedPath, ...] = ()
    #: By `snapshot_dir` of any volume: why this node cannot use it, or "".
    dir_problems: dict[str, str] = field(default_factory=dict)
    #: The backings that were missing when their replicas were opened, and exist now.
    returned: set[str] = field(default_factory=set)

    @property
    def missing_dirs(self) -> tuple[str, ...]:
        return tuple(sorted(path for path, why in self.dir_problems.items() if why))

    @property
    def is_lacking(self) -> bool:
        """Whether a directory is missing, or a disk is unusable or fills up."""
        return bool(self.missing_dirs) or any(each.trouble or each.warning for each in self.disks)


class Storage:
    """The last measurements of all that needs a disk. Run `follow` as a task."""

    def __init__(
        self,
        reloader: Reloader,
        volumes: SupervisedVolumes,
        reconciler: Reconciler,
        wastebasket: Wastebasket,
        pace: Pace,
    ) -> None:
        self._node = reloader.config.node.name
        self._reloader = reloader
        self._volumes = volumes
        self._reconciler = reconciler
        self._copy = reconciler.copy
        self._wastebasket = wastebasket
        self._pace = pace
        self._gauges = Disks()
        self._loads = Loads()
        #: Each is set when a measurement has ended that began after it was added.
        self._awaited: list[asyncio.Event] = []
        self.measured = Measured()

    async def close(self) -> None:
        await self._gauges.close()

    async def follow(self) -> None:
        """Keep `measured` current. A disk that hangs holds up only this task."""
        while True:
            self._pace.measurement_due.clear()
            awaited = self._awaited
            self._awaited = []
            missing = self._missing_backings()
            await self._measure(missing)
            self._pace.look_soon()
            for each in awaited:
                each.set()
            pause_s = LACKING_PAUSE_S if self.measured.is_lacking or missing else MEASURE_PAUSE_S
            await set_within(self._pace.measurement_due, pause_s)

    async def measure_again(self) -> bool:
        """Wait for a measurement that begins now. Return False if a disk does not answer."""
        ended = asyncio.Event()
        self._awaited.append(ended)
        self._pace.measure_soon()
        return await set_within(ended, DISK_TIMEOUT_S)

    @property
    def has_unchecked_dirs(self) -> bool:
        """Whether the catalogue names a `snapshot_dir` that no measurement has looked at."""
        return not self._snapshot_dirs() <= self.measured.dir_problems.keys()

    async def _measure(self, missing: list[str]) -> None:
        config = self._reloader.config
        held = self._reconciler.held
        replicas = {name: self._reconciler.replica_of(each) for name, each in held.items()}
        with contextlib.suppress(OSError):
            await self._check_paths(config, missing)
        contents = Contents(
            [each.backing for each in replicas.values() if not each.is_device],
            self._verified(),
            self._wastebasket.spare_bytes(),
            self._volumes.usage.sharing.shares,
            self._sufficient_disks(),
        )
        disks = await self._gauges.measure(config, contents)
        await self._take_disks(disks, replicas)

    async def _check_paths(self, config: Config, missing: list[str]) -> None:
        """Raises OSError, and keeps what it has found until then."""
        measured = self.measured
        if missing or measured.returned:
            measured.returned = await file_work.run(reporting.existing, missing)
        measured.files = await file_work.run(reporting.file_volumes, config)
        measured.paths = await file_work.run(reporting.used_paths, config)
        if (folders := self._snapshot_dirs()) or measured.dir_problems:
            measured.dir_problems = await file_work.run(reporting.dir_problems, folders)

    async def _take_disks(
        self, disks: tuple[DiskReport, ...], replicas: dict[str, PlacedReplica]
    ) -> None:
        """Make these measurements the node's own, with what over-commit adds to them."""
        if not any(each.is_thin for each in disks):
            self.measured.overcommitted_paths = {}
            self.measured.disks = disks
            return
        with contextlib.suppress(OSError):  # the next measurement tries again
            config = self._reloader.config
            self.measured.overcommitted_paths = await thin_disks.paths_of(
                config, self._snapshot_dirs()
            )
        loads = thin_disks.loads_of(self._loads, self._volumes, replicas)
        self.measured.disks = thin_disks.with_warnings(self._copy.view(), self._node, disks, loads)

    def _sufficient_disks(self) -> list[str]:
        """Return the disks whose replicas are known to fit even when they are full."""
        view = self._copy.view()
        if not self._reconciler.is_informed or self._node not in view.reports:
            return []
        usable = (each for each in view.reports[self._node].disks if each.trouble is None)
        return [each.path for each in usable if not view.is_overcommitted(self._node, each)]

    def _missing_backings(self) -> list[str]:
        return [
            self._volumes[name].settings.backing
            for name, worker in self._volumes.workers.items()
            if problem_code(worker.last_volume()) == "BACKING_MISSING"
        ]

    def _verified(self) -> list[str]:
        """Return the backings that their workers have identified, and that have data."""
        statuses = {name: worker.last_volume() for name, worker in self._volumes.workers.items()}
        names = [n for n, each in statuses.items() if each.get("lineage") and not each["problem"]]
        return [self._volumes[name].settings.backing for name in names]

    def _snapshot_dirs(self) -> set[str]:
        volumes = self._copy.catalogue.volumes.values()
        return {each.settings.get("snapshot_dir", "") for each in volumes} - {""}

    # Commands.

    async def release_reserve(self, path: str, by: str) -> int:
        """Free the reserve of one of this node's disks, and return its size. Raises ReplError."""
        freed_bytes = await thin_disks.release(self._reloader.config, self.measured.disks, path)
        if freed_bytes:
            text = f"{by} released {units.format_size(freed_bytes)} of {path} on {self._node}"
            self._volumes.emit("", "RESERVE_RELEASED", text, path=path, by=by)
            self._pace.stay_busy()
            self._pace.measure_soon()
        return freed_bytes

    async def mark_disk(self, path: str, by: str) -> bool:
        """Mark one of this node's disks. Return whether it lacked its mark. Raises ReplError."""
        config = self._reloader.config
        what = f"{path} on {self._node} is not registered."
        assert config.cluster is not None
        if path not in config.cluster.disks:
            advice: Steps = Step("add it, then", "replctl config reload", node=self._node)
            raise NoSuchThing(what, "it is not in [cluster] backings", advice, code="NO_SUCH_DISK")
        place = config.node.state_dir, self._node, path
        try:
            async with asyncio.timeout(DISK_TIMEOUT_S):
                if (await file_work.run(disk_marks.check, *place))[0] == disk_marks.OK:
                    return False
                await file_work.run(disk_marks.mark, *place)
        except OSError as error:
            why = error.strerror or "it does not answer"
            advice = "mount it, then repeat the command"
            raise Refused(what, why, advice, code="DISK_UNUSABLE") from None
        self._volumes.emit(
            "", "DISK_MARKED", f"{by} marked {path} on {self._node}", path=path, by=by
        )
        self._pace.stay_busy()
        self._pace.measure_soon()
        return True
