"""The node's volumes, each with its worker, services and lifecycle. A reload changes the set."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from repl.api.declaration import Command
from repl.api.schema import AttachmentStatus, VolumeStatus
from repl.api.usage import in_use, local_use
from repl.config.settings import Config, VolumeSettings
from repl.messages.errors import ReplError
from repl.messages.events import event
from repl.node.ipc import Message
from repl.node.supervisor import file_work, removed_volumes
from repl.node.supervisor.arbiter import EtcdArbiter
from repl.node.supervisor.attachment_status import attachment_of
from repl.node.supervisor.backups.backups import SCHEDULED_MAX, Backups
from repl.node.supervisor.backups.standbys import Standbys
from repl.node.supervisor.fencing.device_syncs import DeviceSyncs
from repl.node.supervisor.lifecycle import Lifecycle, is_opening
from repl.node.supervisor.meters.usage_meter import UsageMeter
from repl.node.supervisor.monitoring.dropouts import Dropouts
from repl.node.supervisor.monitoring.redundancy import RedundancyEvents
from repl.node.supervisor.pacemaker.link import PacemakerLink
from repl.node.supervisor.remote.follower_links import FollowerLinks
from repl.node.supervisor.remote.peer_calls import PeerHandlers
from repl.node.supervisor.restarts import replica
from repl.node.supervisor.services.group import Cluster, Group
from repl.node.supervisor.services.lineups import Lineups
from repl.node.supervisor.services.volume_services import VolumeServices
from repl.node.supervisor.snapshots.holder_freezes import HolderFreezes, RunOn
from repl.node.supervisor.snapshots.snapshots import NodeSnapshots
from repl.node.supervisor.snapshots.taking import Subject
from repl.node.supervisor.workers import sampling
from repl.node.supervisor.workers.launcher import Launcher
from repl.node.supervisor.workers.sentinels import Sentinels
from repl.node.supervisor.workers.worker_process import WorkerProcess, WorkerTimes
from repl.node.worker_settings import WorkerSettings

#: How long a reload waits for the volumes that it has started to open.
OPEN_TIMEOUT_S: Final = 30.0
STATE_DIR_TIMEOUT_S: Final = 30.0


@dataclass(slots=True)
class SupervisedVolume:
    """One volume's parts. `settings` and `lease_s` are those of its last start."""

    settings: VolumeSettings
    lease_s: float
    worker: WorkerProcess
    lifecycle: Lifecycle
    backups: Backups
    #: Tells it from a volume that is added under the same name, while neither has an id.
    token: str = field(default_factory=lambda: secrets.token_hex(8))


class SupervisedVolumes:
    """All volumes. `record` takes a volume's name and an event or log line."""

    def __init__(
        self,
        config: Config,
        record: Callable[[str, Message], None],
        worker_command: Sequence[str],
        worker_times: WorkerTimes | None,
        run_on: RunOn,
    ) -> None:
        self._node = config.node.name
        self._state_dir = config.node.state_dir
        self._run = Path(config.node.control).parent
        self._record = record
        self._launcher = Launcher(worker_command)
        self._times = worker_times
        self._volumes: dict[str, SupervisedVolume] = {}
        #: The listeners share this dictionary, and so see added and removed volumes.
        self.workers: dict[str, WorkerProcess] = {}
        self._path_ranking: dict[str, list[str]] = {}
        self.arbiter: EtcdArbiter | PacemakerLink | None = None
        #: None without a `[cluster]` table.
        self.cluster: Cluster | None = None
        #: Returns the configuration with which the named volume starts now.
        self.config_for_start: Callable[[str], Config] = lambda _name: config
        #: Returns the keys of the named volume that wait for its next start.
        self.pending_keys: Callable[[str], tuple[str, ...]] = lambda _name: ()
        #: Returns the store into which another volume's schedule backs the named one up, or "".
        self.covering_store: Callable[[str], str] = lambda _name: ""
        self._config = config
        self.snapshots = NodeSnapshots(self._volumes, self._subject_of, run_on, self._state_dir)
        self.holder_freezes = HolderFreezes(self._run, self.emit)
        self.device_syncs = DeviceSyncs(self._run)
        self.sentinels = Sentinels(self.workers, self._run_on_peer)
        self.follower_links = FollowerLinks(self._node, self._with_three_replicas, run_on)
        self.usage = UsageMeter(self._node, self._state_dir, self._settings)
        self.dropouts = Dropouts(self._node, self.emit)
        self.lineups = Lineups()
        self._backup_turns = asyncio.Semaphore(SCHEDULED_MAX)
        self.standbys = Standbys(Path(config.node.control), self.workers, self.emit)
        for name in config.volumes:
            self._make(config, name)

    def __getitem__(self, name: str) -> SupervisedVolume:
        return self._volumes[name]

    def __iter__(self) -> Iterator[SupervisedVolume]:
        return iter(self._volumes.values())

    def _settings(self) -> list[VolumeSettings]:
        return [volume.settings for volume in self]

    def _subject_of(self, name: str) -> Subject:
        volume = self[name]
        settings = self._config.volumes.get(name, volume.settings)
        return Subject(settings, volume.worker, volume.lifecycle.services)

    def _with_three_replicas(self) -> list[VolumeStatus]:
        return [volume.worker.last_volume() for volume in self if volume.settings.others]

    async def _run_on_peer(self, name: str, command: Command) -> Message:
        volume = self._volumes.get(name)
        return {} if volume is None else await volume.lifecycle.services.run_on_peer(command)

    def _peer_handlers(self, worker: WorkerProcess, backups: Backups) -> PeerHandlers:
        handlers = self.snapshots.peer_handlers(worker.name) | backups.peer_handlers()
        handlers |= sampling.peer_handlers(self._node, worker)
        handlers |= replica.peer_handlers(partial(self.replica_of, worker.name))
        return handlers | self.sentinels.peer_handlers()

    def replica_of(self, name: str) -> replica.Replica:
        """Return this node's side of a restart of the volume."""
        volume = self[name]
        pending = partial(self.pending_keys, name)
        return replica.Replica(self._node, volume.worker, volume.lifecycle, volume.backups, pending)

    # With the daemon.

    def declare(self, config: Config) -> None:
        """Add the volumes of the stored catalogue, before any volume has started."""
        self._config = config
        for name, settings in config.volumes.items():
            if settings.entry_id:
                self._make(config, name)

    async def free_names(self) -> None:
        """Deal with the metadata of volumes that were removed, and are configured again."""
        for volume in self:
            await self._free_name(self._config, volume.settings, is_new=False)

    async def _free_name(self, config: Config, volume: VolumeSettings, *, is_new: bool) -> str:
        configured = tuple(config.volumes.values())
        free_name = removed_volumes.free_name
        return await self._in_state_dir(free_name, volume, is_new, configured, self._node)

    async def stop_services(self) -> None:
        """Stop the services, and sync the devices that were attached by hand."""

        async def stop(services: VolumeServices) -> None:
            await services.close()
            await services.sync_device()

        await asyncio.gather(*(volume.backups.close() for volume in self))
        await self.snapshots.close()
        await self.holder_freezes.close()
        await self.device_syncs.close()
        await self.sentinels.close()
        await self.follower_links.close()
        await self.usage.close()
        await self.standbys.close()
        await asyncio.gather(*(stop(volume.lifecycle.services) for volume in self))

    async def stop_workers(self) -> None:
        await asyncio.gather(*(volume.lifecycle.close() for volume in self))
        await self._launcher.close()
        await self.lineups.close()

    # Adding and changing.

    async def add(self, config: Config, name: str, by: str, is_new: bool) -> str:
        """Start a volume, unless Pacemaker decides that. Return a note for the operator."""
        note = await self._free_name(config, config.volumes[name], is_new=is_new)
        volume = self._make(config, name)
        if self.arbiter is not None:
            self.arbiter.add(config, volume.worker, volume.lifecycle)
        self.emit(name, "VOLUME_ADDED", f"{by} added {name} on {self._node}", by=by)
        try:
            volume.lifecycle.open()
        except OSError as error:
            volume.lifecycle.mark_stopped(f"it could not be started: {error.strerror}")
        volume.lifecycle.services.open()
        volume.backups.open()
        return note

    def reconfigure(self, config: Config, *, only_changed: bool = False) -> None:
        """Give each worker the settings that can change while it runs."""
        before, self._config = self._config, config
        for name, worker in self.workers.items():
            volume = config.volumes[name]
            self[name].backups.on_settings()
            if only_changed and (volume, config.peers) == (before.volumes.get(name), before.peers):
                continue
            if volume.entry_id:
                self[name].settings = volume
                self[name].lifecycle.services.change(volume.start, volume.former_start)
            settings = WorkerSettings.of(config, config.volumes[name])
            worker.reconfigure(settings, self._times_of(config))

    def rank_paths(self, ranking: dict[str, list[str]]) -> None:
        """Pass the order of each peer's addresses to the workers, also those of later volumes."""
        self._path_ranking = ranking
        for worker in self.workers.values():
            worker.instructions.rank_paths(ranking)

    async def reopen(self, name: str, by: str) -> None:
        """Restart a volume that could not be opened, so that it tries its new settings."""
        lifecycle = self[name].lifecycle
        with contextlib.suppress(ReplError):  # `problems` reports it
            await lifecycle.stop(by, drop_clients=False)
            await lifecycle.start(by, OPEN_TIMEOUT_S, lambda: True)

    async def settle(self, started: Sequence[str]) -> None:
        """Wait until the workers have taken their settings, and the `started` ones have opened."""
        await asyncio.gather(*(worker.ask_volume() for worker in self.workers.values()))
        left_s = OPEN_TIMEOUT_S
        for worker in (self.workers[name] for name in started):
            while left_s > 0 and is_opening(worker.last_volume()):
                left_s -= await worker.changed(left_s)

    def problems(self, names: Sequence[str]) -> Iterator[str]:
        """Yield the notes on each of these volumes that is not open."""
        for name in names:
            if (problem := self.workers[name].last_volume()["problem"]) is not None:
                yield problem["what"]
                yield f"Why   {problem['why']}"
                yield f"Next  {problem['next']}"

    def _make(self, config: Config, name: str) -> SupervisedVolume:
        settings, emit = config.volumes[name], partial(self.emit, name)
        times, record = self._times_of(config), partial(self._record, name)
        worker = WorkerProcess(WorkerSettings.of(config, settings), self._launcher, times, record)
        worker.instructions.rank_paths(self._path_ranking)
        subject = partial(self._subject_of, name)
        backups = Backups(
            name,
            settings.entry_id,
            subject,
            lambda: self._config,
            self._backup_turns,
            lambda: self.covering_store(name),
        )
        handlers = self._peer_handlers(worker, backups)
        services = VolumeServices(config, settings, worker, self._group_of(worker), emit, handlers)
        lifecycle = Lifecycle(config, worker, services, emit, partial(self._before_start, name))
        worker.watchers.append(RedundancyEvents(worker.last_volume, emit).on_status)
        worker.watchers.append(lambda: self.usage.on_status(worker.last_volume()))
        worker.watchers.append(lambda: self.dropouts.on_status(worker.last_volume()))
        self.workers[name] = worker
        lease_s = config.lease_s_of(name)
        self._volumes[name] = SupervisedVolume(settings, lease_s, worker, lifecycle, backups)
        return self[name]

    def _group_of(self, worker: WorkerProcess) -> Group:
        def cluster() -> Cluster:
            assert self.cluster is not None, "only a volume of the catalogue mounts others"
            return self.cluster

        def entry_id() -> int:
            volume = self._volumes.get(worker.name)  # a command may outlast the volume's removal
            return 0 if volume is None else volume.settings.entry_id

        return Group(self._node, worker, cluster, entry_id, self.lineups)

    async def _before_start(self, name: str) -> None:
        """Give a stopped volume the settings that have waited for its start."""
        volume = self[name]
        config = self.config_for_start(name)
        if (config.volumes[name], config.lease_s_of(name)) == (volume.settings, volume.lease_s):
            return
        await volume.lifecycle.services.close()
        config = self.config_for_start(name)
        volume.settings = settings = config.volumes[name]
        volume.lease_s = config.lease_s_of(name)
        volume.worker.reconfigure(WorkerSettings.of(config, settings), self._times_of(config))
        emit = partial(self.emit, name)
        handlers = self._peer_handlers(volume.worker, volume.backups)
        group = self._group_of(volume.worker)
        services = VolumeServices(config, settings, volume.worker, group, emit, handlers)
        volume.lifecycle.services = services
        services.open()
        if self.arbiter is not None:
            self.arbiter.add(config, volume.worker, volume.lifecycle)

    def _times_of(self, config: Config) -> WorkerTimes:
        return self._times or WorkerTimes(silent_s=config.timeouts.worker_timeout_s)

    # Removing.

    async def check_removal(self, name: str, is_confirmed: bool) -> None:
        """Raise Refused if the volume is in use.

        Unless an operator has confirmed the removal, a primary peer counts as a use too. The
        volume may be missing only because a file was cut off between two tables.
        """
        volume = self[name]
        status, stop = await volume.worker.await_volume(), f"replctl volume stop {name}"
        if volume.lifecycle.services.has_started:
            raise in_use(name, "its services are running", f"replctl services stop {name}")
        is_running = volume.worker.why_stopped is None
        if (
            is_running
            and isinstance(self.arbiter, PacemakerLink)
            and self.arbiter.is_managing(name)
        ):
            raise in_use(name, "Pacemaker runs it", f"delete its resource;  then:  {stop}")
        refusal = local_use(status | {"attachment": self.attachment_of(name)})
        if refusal is not None:
            raise refusal
        if not is_running:
            return
        if is_opening(status) or status.get("resume_pending"):
            raise in_use(name, "it is starting, and clients may be waiting for it", stop)
        for peer in status["peers"]:
            if peer["role"] == "primary" and not is_confirmed:
                why = f"{peer['name']} is primary, and would lose its redundancy"
                raise in_use(name, why, stop)

    async def stop_for_removal(self, name: str, by: str, undo: AsyncExitStack) -> None:
        """Stop the volume. Raises ReplError if it has come into use since `check_removal`."""
        await self.check_removal(name, is_confirmed=True)
        volume = self[name]
        if volume.worker.why_stopped is None:
            await volume.lifecycle.stop(by, drop_clients=False)
            undo.push_async_callback(self.reopen, name, by)

    def attachment_of(self, name: str) -> AttachmentStatus | None:
        """Return the volume's local block device, if it has one."""
        return attachment_of(self._run, name)

    async def forget(self, name: str, *, is_renamed: bool = False) -> None:
        """Forget a stopped volume, and leave its replica's files as they are.

        is_renamed: it starts again under another name, and needs what is known of its backups.
        """
        await self[name].backups.close()
        if not is_renamed:
            await self[name].backups.memory.forget()
        await self[name].lifecycle.retire()
        # etcd keeps the volume's record, because the peer may still need it. Its key is the
        # volume's random id, so it is in the way of no later volume.
        if isinstance(self.arbiter, PacemakerLink):
            await self.arbiter.remove(name)
        del self._volumes[name], self.workers[name]
        self.usage.forget(name)
        self.dropouts.forget(name)

    async def remove(self, name: str, by: str, delete_data: bool) -> str:
        """Forget a stopped volume. Return a note on its data for the operator."""
        volume = self[name]
        volume_id = int(volume.worker.last_volume().get("volume_id") or "0", 16)
        await self.forget(name)
        if delete_data:
            note = await self._in_state_dir(
                removed_volumes.delete_data, volume.settings, self._node, volume_id
            )
        else:
            note = await self._in_state_dir(removed_volumes.mark_removed, volume.settings)
        self.emit(name, "VOLUME_REMOVED", f"{by} removed {name} from {self._node}. {note}", by=by)
        return note

    async def _in_state_dir(
        self, work: Callable[..., str], volume: VolumeSettings, *args: object
    ) -> str:
        """Return the note of a function of `removed_volumes`, or a note on its failure."""
        try:
            async with asyncio.timeout(STATE_DIR_TIMEOUT_S):
                return await file_work.run(work, self._state_dir, volume, *args)
        except (OSError, ReplError) as error:
            why = str(error) or "the disk does not respond"
            return f"Cannot update the files of {volume.name} in {self._state_dir}: {why}"

    def emit(self, volume: str, code: str, text: str, **fields: Any) -> None:
        """Record an event of a volume."""
        self._record(volume, event(code, text, fields)._asdict())
