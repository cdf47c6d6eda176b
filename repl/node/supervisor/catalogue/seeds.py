"""Having a clone's replica built from this node's own snapshot, before that replica starts.

The source's worker does the work. If it cannot, the replica starts blank, and gets its data from
another node. Nothing is stored here: after a crash, a seed is either finished or made again.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from repl.api.commands import JsonObject, SnapshotSeed
from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import PlacedReplica, Trouble, VolumeEntry
from repl.cluster.catalogue.placement import clones
from repl.config.settings import Config
from repl.disk.replica import seed
from repl.disk.replica.metadata.file import metadata_path
from repl.messages.errors import NoSuchThing, ReplError
from repl.node.supervisor import file_work
from repl.node.supervisor.catalogue.copy import Copy
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.tasks import Tasks

#: How long a source that starts, restarts or is busy is waited for.
SOURCE_WAIT_S: Final = 20.0
RETRY_PAUSE_S: Final = 0.2
REMOVAL_TIMEOUT_S: Final = 30.0
#: The refusals that no wait changes.
_DEFINITE: Final = ("SNAPSHOT_FAILED", "SNAPSHOT_NOT_HELD")


class State(enum.Enum):
    """How far a new replica is."""

    #: It is not known yet whether the replica needs a seed, or the source builds one.
    SEEDING = enum.auto()
    #: The replica may start: it exists, has its seed, or is to be blank.
    READY = enum.auto()
    #: The seed could not be written, so a blank replica would fare no better.
    FAILED = enum.auto()


@dataclass(slots=True)
class Seeding:
    """The preparation of one replica."""

    #: The `began_s` of the request. Only a repeated request leads to another attempt.
    began_s: int
    state: State = State.SEEDING
    percent: int | None = None
    #: Why it has failed.
    trouble: Trouble | None = None
    task: asyncio.Task[None] | None = None


class Seeds:
    """The seeds of this node's new replicas. `on_change` is called when one has advanced."""

    def __init__(
        self,
        config: Callable[[], Config],
        volumes: SupervisedVolumes,
        copy: Copy,
        on_change: Callable[[], None],
    ) -> None:
        self._config = config
        self._volumes = volumes
        self._copy = copy
        self._on_change = on_change
        #: By the id of a replica that has not started.
        self._seedings: dict[int, Seeding] = {}
        self._tasks = Tasks()

    async def close(self) -> None:
        await self._tasks.close()

    def of(self, replica: PlacedReplica) -> Seeding | None:
        """Return the preparation that keeps a replica from starting, if there is one."""
        found = self._seedings.get(replica.id)
        return found if found and found.state is not State.READY else None

    def prepare(self, entry: VolumeEntry, replica: PlacedReplica) -> Seeding | None:
        """Begin the seed that a replica needs before its start. Return like `of`."""
        creation = entry.creation
        found = self._seedings.get(replica.id)
        if creation is None and found is not None and found.state is State.FAILED:
            # The others have ended the creation, so no request is repeated. A peer has the data.
            found.state = State.READY
        if creation is not None and creation.is_local:
            is_repeated = found and found.trouble and found.began_s != creation.began_s
            if found is None or is_repeated:
                seeding = self._seedings[replica.id] = Seeding(creation.began_s)
                work = self._prepare(entry, replica, seeding)
                seeding.task = self._tasks.start(work, f"seed {entry.name}")
        return self.of(replica)

    def on_started(self, replica: PlacedReplica) -> None:
        self._seedings.pop(replica.id, None)

    async def discard(self, entry: VolumeEntry, replica: PlacedReplica) -> None:
        """Remove the seed of a replica that is deleted or retired. Raises OSError."""
        seeding = self._seedings.get(replica.id)
        if seeding is not None and seeding.task is not None:
            seeding.task.cancel()
            await asyncio.wait([seeding.task])
            await self._cancel(entry, replica)
        if entry.source_id and not replica.is_device:
            await file_work.run(seed.remove, self._config().node.state_dir, replica.backing)
        self._seedings.pop(replica.id, None)

    async def _prepare(self, entry: VolumeEntry, replica: PlacedReplica, seeding: Seeding) -> None:
        state_dir = self._config().node.state_dir
        try:
            if await file_work.run(_needs_seed, state_dir, entry.name, replica.backing):
                await self._build_or_go_without(entry, replica, seeding)
        except ReplError as error:
            self._fail(seeding, Trouble(error.code, error.why, error.advice, is_final=True))
        except OSError as error:
            why = f"{replica.backing} cannot be made: {error.strerror or 'its disk hangs'}"
            self._fail(seeding, Trouble("DISK_UNUSABLE", why, "check that disk", is_final=True))
        else:
            seeding.state = State.READY
        self._on_change()

    @staticmethod
    def _fail(seeding: Seeding, trouble: Trouble) -> None:
        seeding.state = State.FAILED
        seeding.trouble = trouble

    async def _build_or_go_without(
        self, entry: VolumeEntry, replica: PlacedReplica, seeding: Seeding
    ) -> None:
        """Raises ReplError or OSError if the replica's own disk is at fault."""
        try:
            await self._build(entry, replica, seeding)
        except ReplError as error:
            if error.code == "DISK_UNUSABLE":
                raise
            await self._cancel(entry, replica)
            async with asyncio.timeout(REMOVAL_TIMEOUT_S):  # the source may hang on this very disk
                await file_work.run(seed.remove, self._config().node.state_dir, replica.backing)
            text = f"{entry.name} is not cloned within this node: {error.why or error.what}"
            self._volumes.emit(entry.name, "CLONE_NOT_LOCAL", text, error=error.code)

    async def _build(self, entry: VolumeEntry, replica: PlacedReplica, seeding: Seeding) -> None:
        assert entry.creation is not None
        command = SnapshotSeed(
            snapshot_id=entry.creation.source_id,
            backing=replica.backing,
            size_bytes=entry.size_bytes,
            may_share=self._may_share(entry),
        )
        until_s = time.monotonic() + SOURCE_WAIT_S
        while True:
            try:
                reply = await self._run_on_source(entry, command)
            except ReplError as error:
                if error.code in (*_DEFINITE, "DISK_UNUSABLE") or time.monotonic() > until_s:
                    raise
                await asyncio.sleep(RETRY_PAUSE_S)
                continue
            if reply["done"]:
                return
            until_s = time.monotonic() + SOURCE_WAIT_S
            seeding.percent = reply["percent"]
            self._on_change()
            await self._keep_current(entry, seeding)

    def _may_share(self, entry: VolumeEntry) -> bool:
        """Return whether the seed may be a reflink, which passes unnoticed damage on.

        The clone must then be able to find and heal all damage that its source could.
        """
        settings = keys.parsed(entry)
        source = self._config().volumes.get(entry.source_name)
        origin = self._copy.view().catalogue.named(entry.source_name)
        drops_digests = source is not None and source.digests and not settings.digests
        drops_third = origin is not None and origin.has_three and not entry.has_three
        return not (settings.preallocate or drops_digests or drops_third)

    async def _keep_current(self, entry: VolumeEntry, seeding: Seeding) -> None:
        """Renew the request, which would otherwise expire during a long copy."""
        if clones.renewed(self._copy.view(), entry, int(time.time())) is None:
            return
        with contextlib.suppress(ReplError):  # the next step tries again
            renewed = await self._copy.change(
                lambda view: clones.renewed(view, entry, int(time.time()))
            )
            if renewed is not None and renewed.creation is not None:
                seeding.began_s = renewed.creation.began_s

    async def _cancel(self, entry: VolumeEntry, replica: PlacedReplica) -> None:
        # A source that does not answer keeps only a file that has been removed.
        with contextlib.suppress(ReplError):
            await self._run_on_source(entry, SnapshotSeed(backing=replica.backing, cancels=True))

    async def _run_on_source(self, entry: VolumeEntry, command: SnapshotSeed) -> JsonObject:
        name = entry.source_name
        if name not in self._config().volumes:
            why = f"it has no replica of {name}"
            raise NoSuchThing(f"{entry.name} gets no seed.", why, code="SNAPSHOT_NOT_HELD")
        if name not in self._volumes.workers:
            raise ReplError(f"{name} has not started.", code="VOLUME_BUSY")
        return await self._volumes.workers[name].run(command)


def _needs_seed(state_dir: str, name: str, backing: str) -> bool:
    """Return whether a replica has no files yet, and no finished seed. Blocks."""
    has_files = any(map(os.path.lexists, (metadata_path(state_dir, name), backing)))
    return not has_files and not seed.is_ready(backing)
