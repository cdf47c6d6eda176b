"""Making this node's volumes match the catalogue: starting, changing and removing replicas.

An entry is stored before it takes effect, so a restart never goes back behind what has run. A
replica stops only for its volume's tombstone, or because its own id is retired. It then goes into
the wastebasket. For a rename it stops, and starts again once its files have the new name.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
import uuid
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from nbdserver.linux.shortage import is_shortage, retrying
from repl.cluster.catalogue.model import forgetting, keys
from repl.cluster.catalogue.model.encoding import Unreadable
from repl.cluster.catalogue.model.entries import (
    CREATION_VALID_S,
    Catalogue,
    PlacedReplica,
    Trouble,
    VolumeEntry,
)
from repl.cluster.catalogue.placement import degraded
from repl.cluster.catalogue.requests import list_history, renaming
from repl.config.settings import PeerSettings, VolumeSettings
from repl.messages.errors import ReplError
from repl.node.supervisor import file_work
from repl.node.supervisor.catalogue import addresses, disks, removal, stored, thin_disks
from repl.node.supervisor.catalogue.copy import Copy
from repl.node.supervisor.catalogue.renamed_files import rename_files
from repl.node.supervisor.catalogue.reporting import accepting
from repl.node.supervisor.catalogue.seeds import Seeds
from repl.node.supervisor.catalogue.stored import Stored
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.services.lineups import FILE_NAME as LINEUPS_FILE
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.wastebasket.keeper import Wastebasket
from repl.node.tasks import Tasks

BY: Final = "the catalogue"
FILES_TIMEOUT_S: Final = 10.0
RETRY_PAUSE_S: Final = 2.0
#: Each attempt to detach a device starts a process, and the device may stay open for days.
DETACH_PAUSE_S: Final = 15.0
#: In place of a volume's name, for what concerns the whole node.
_OF_NODE: Final = ""
_FREE_SPACE: Final = "free some space, or check that disk"


class Reconciler:
    """This node's replicas of the catalogue's volumes. `on_change` is called after each step."""

    def __init__(
        self,
        reloader: Reloader,
        volumes: SupervisedVolumes,
        wastebasket: Wastebasket,
        on_change: Callable[[], None],
    ) -> None:
        self._reloader, self._volumes, self._wastebasket = reloader, volumes, wastebasket
        self._node = reloader.config.node.name
        self._state_dir = reloader.config.node.state_dir
        self._on_change = on_change
        self.copy = Copy(self._node, Catalogue(), on_change)
        self.seeds = Seeds(lambda: reloader.config, volumes, self.copy, on_change)
        #: By name: the last entry that named this node's replica.
        self.held: dict[str, VolumeEntry] = {}
        #: By name: the counter of the entry that is in effect.
        self.counters: dict[str, int] = {}
        #: By name: what keeps it from matching the catalogue.
        self.troubles: dict[str, Trouble] = {}
        #: False on a blank machine, until etcd has told it what it should have.
        self.is_informed = False
        #: See `NodeReport.state_id`. It is stored with the first entry.
        self.state_id = uuid.uuid4().int >> 65
        self._stored = Stored(state_id=self.state_id)
        #: `forgetting.digest_of` the catalogue that is stored.
        self.stored_digest = ""
        #: The catalogue that `held` follows, and the replicas that are put away.
        self._followed: Catalogue | None = None
        self._gone: set[int] = set()
        #: The names of the replicas that a task is stopping, for their removal or their rename.
        self._stopping: set[str] = set()
        #: See `Stored.file_names`. `_renamed` has those of its keys whose files are done.
        self._file_names: dict[str, str] = {}
        self._renamed: set[str] = set()
        #: By volume id: the `snapshot_dir` with which it ran. Its entry may have a pending one.
        self._snapshot_dirs: dict[int, str] = {}
        #: Those that an entry newly asks for, and that this node refuses.
        self._overcommitted_dirs: dict[str, bool] = {}
        self._retry_s: dict[str, float] = {}
        self._detach_s: dict[str, float] = {}
        self._tasks = Tasks()
        #: Returns when no duty works on the volume of this name any more.
        self.await_duty: Callable[[str], Awaitable[None]] = lambda _name: asyncio.sleep(0)

    async def load(self) -> None:
        """Read the stored catalogue, and declare its volumes. Call it before any volume starts."""
        try:
            found = await file_work.run(retrying, stored.load, self._state_dir)
        except (OSError, Unreadable) as error:
            path = stored.path_of(self._state_dir)
            if is_shortage(error):  # the file is intact, and the next store would replace it
                advice = f"allow it, or raise the limits of repld. Look at:  ls -l {path}"
                what = f"{path} cannot be read."
                raise ReplError(what, str(error), advice, code="RESOURCE_SHORTAGE") from error
            self._volumes.emit(_OF_NODE, "CATALOGUE_DAMAGED", f"{path} is ignored: {error}")
            found = None
        if found is not None:
            self._stored, self.is_informed = found, True
            self.state_id = found.state_id or self.state_id
            self.copy.catalogue = Catalogue().merged([found.horizon, *found.nodes, *found.volumes])
            self._volumes.lineups.hold(found.held)
            self.held = {each.name: each for each in found.held}
            self._file_names = dict(found.file_names)
        wanted = await self._wanted({})
        self._reloader.set_catalogue(self._settings_of(wanted), self._peers())
        self._volumes.declare(self._reloader.config)
        self.counters = {name: each.counter for name, each in wanted.items()}

    async def close(self) -> None:
        await self._tasks.close()
        await self.seeds.close()

    @property
    def is_settled(self) -> bool:
        """Whether `held` follows the newest catalogue that this node knows."""
        return self._followed is self.copy.catalogue

    def replica_of(self, held: VolumeEntry) -> PlacedReplica:
        """Return this node's replica in an entry that it holds."""
        replica = held.replica_on(self._node)
        assert replica is not None
        return replica

    def held_of(self, volume: VolumeEntry) -> VolumeEntry | None:
        """Return the entry that this node holds for a volume. It may have a former name."""
        names = (volume.name, *(each.name for each in volume.former_names))
        found = (self.held[name] for name in names if name in self.held)
        return next((each for each in found if each.id == volume.id), None)

    def is_doomed(self, held: VolumeEntry) -> bool:
        """Return whether the catalogue has deleted the volume, or retired this very replica."""
        catalogue, replica = self.copy.catalogue, self.replica_of(held)
        if (entry := catalogue.volumes.get(held.id)) is None:
            # Of the entries behind the horizon, only a tombstone is dropped.
            return catalogue.horizon.has_forgotten(held) and held.id not in catalogue.strays
        return entry.is_deleted or any(each.replica.id == replica.id for each in entry.retired)

    def is_superseded(self, name: str) -> bool:
        """Return whether the replica of this name is of a volume whose name another has by now."""
        held = self.held.get(name)
        entry = self.copy.catalogue.named(name)
        if held is None or entry is None:
            return False
        return held.id != entry.id and self._is_leaving(held)

    def is_running(self, name: str) -> bool:
        """Return whether the node has a volume of this name that is the catalogue's."""
        return name in self._volumes.workers and bool(self._volumes[name].settings.entry_id)

    async def step(self) -> None:
        """Store what is new, apply it, and begin the removals that are due."""
        await self._take_new_names()
        catalogue, troubles = self.copy.catalogue, dict[str, Trouble]()
        file_names = {n: old for n, old in self._file_names.items() if n not in self._renamed}
        await self._place_snapshot_dirs(catalogue)
        held = self._next_held(catalogue, file_names, troubles)
        if not await self._store(catalogue, held, file_names):
            return
        self.held, self._followed = held, catalogue
        self._file_names = file_names
        self._renamed &= file_names.keys()
        self._gone &= {self.replica_of(each).id for each in held.values()}
        for by_name in (self.counters, self._retry_s, self._detach_s):
            for name in by_name.keys() - held.keys():
                del by_name[name]
        async with self._reloader.paused():
            await self._apply(troubles)
        for name, entry in self.held.items():
            if self.is_doomed(entry):
                self._start_stopping(name, self._remove)
            elif self.is_running(name) and self._new_name_of(entry):
                self._start_stopping(name, self._stop_for_rename)
            else:
                continue
            if name in self.troubles:
                troubles[name] = self.troubles[name]
        self.troubles = troubles

    async def _place_snapshot_dirs(self, catalogue: Catalogue) -> None:
        """Find the new `snapshot_dir`s that lie on an over-committed disk, or may do so."""
        wanted = (each for each in catalogue.live if each.replica_on(self._node))
        folders = {each.settings.get("snapshot_dir") for each in wanted}
        folders -= {each.settings.get("snapshot_dir") for each in self.held.values()}
        self._overcommitted_dirs = {}
        if new := [each for each in folders if each]:
            try:
                found = await thin_disks.paths_of(self._reloader.config, new)
            except OSError:
                is_thin = any(each.is_thin for each in self.copy.own_report.disks)
                found = dict.fromkeys(new, is_thin)
            self._overcommitted_dirs = {each: True for each in new if found.get(each)}

    def _next_held(
        self, catalogue: Catalogue, file_names: dict[str, str], troubles: dict[str, Trouble]
    ) -> dict[str, VolumeEntry]:
        config = self._reloader.config
        held = {n: e for n, e in self.held.items() if self.replica_of(e).id not in self._gone}
        names = {each.id: name for name, each in held.items()}
        for entry in catalogue.live:
            name, replica, old = entry.name, entry.replica_on(self._node), held.get(entry.name)
            if replica is None:
                continue
            if (former := names.get(entry.id, name)) != name:
                self._note_why_not_renamed(entry, held[former], old, troubles)
                continue
            if name in file_names.values():  # a renamed volume's files may still have this name
                continue
            if old is not None and self.replica_of(old).id != replica.id:
                if not self.is_doomed(old) and old.id == entry.id:
                    troubles[name] = _other_replica(name, self._node)
                elif not self._is_leaving(old):
                    troubles[name] = _name_in_catalogue(name)
            elif (
                old is None
                and name in config.volumes
                and not _is_imported(replica, config.volumes[name])
            ):
                troubles[name] = _name_in_files(name)
            else:
                held[name] = self._accepted(entry, old, troubles)
        return held

    def _accepted(
        self, entry: VolumeEntry, old: VolumeEntry | None, troubles: dict[str, Trouble]
    ) -> VolumeEntry:
        """Return the entry with the former values of the keys that this node refuses."""
        own = accepting(self._reloader.config)
        own = replace(own, overcommitted_paths=self._overcommitted_dirs)
        refused = keys.refused_by(own, entry.name, entry.settings)
        if not refused:
            return entry
        key, why = next(iter(refused.items()))
        why = f"{self._node} does not accept the {key} of {entry.name}: {why}"
        troubles[entry.name] = Trouble("SETTING_REFUSED", why, "correct either", is_final=True)
        kept = {k: v for k, v in (old.settings if old else {}).items() if k in refused}
        settings = {k: v for k, v in entry.settings.items() if k not in refused} | kept
        accepted = replace(entry, settings=settings)
        return list_history.with_list_of(old, accepted) if "start" in refused else accepted

    async def _store(
        self, catalogue: Catalogue, held: dict[str, VolumeEntry], file_names: dict[str, str]
    ) -> bool:
        volumes = *catalogue.volumes.values(), *catalogue.strays.values()
        nodes = tuple(catalogue.nodes.values())
        new = Stored(
            nodes, volumes, tuple(held.values()), catalogue.horizon, self.state_id, file_names
        )
        if new != self._stored:
            # The lineups may be the only trace of a list that this catalogue replaces.
            if not await self._volumes.lineups.flush():
                why = f"{LINEUPS_FILE} cannot be written in {self._state_dir}"
                self.troubles[_OF_NODE] = Trouble("NODE_LAGS", why, _FREE_SPACE)
                return False
            try:
                # No time limit: a late write would replace a newer file.
                await file_work.run(stored.save, self._state_dir, new)
            except OSError as error:
                why = f"{stored.path_of(self._state_dir)} cannot be written: {error.strerror}"
                self.troubles[_OF_NODE] = Trouble("NODE_LAGS", why, _FREE_SPACE)
                return False
            self._stored = new
            self._volumes.lineups.hold(new.held)
        if catalogue is not self._followed:
            self.stored_digest = forgetting.digest_of(catalogue)
        self.is_informed |= self.copy.is_fresh
        return True

    # Starting and changing.

    def _settings_of(self, entries: dict[str, VolumeEntry]) -> dict[str, VolumeSettings]:
        return {
            name: keys.settings_on(self._node, entry, may_create=self.may_create(entry))
            for name, entry in entries.items()
        }

    def may_create(self, entry: VolumeEntry) -> bool:
        """Return whether an operator's order to create this volume is known to be current."""
        creation, replica = entry.creation, self.replica_of(entry)
        if (
            creation
            and creation.maker_id
            and not degraded.is_maker(entry, self._node, self.state_id)
        ):
            return False
        is_current = creation is not None and abs(time.time() - creation.began_s) < CREATION_VALID_S
        return is_current and self.copy.is_fresh and not replica.is_imported

    def _peers(self) -> dict[str, PeerSettings]:
        catalogue = self.copy.catalogue
        needed = {each.node for entry in self.held.values() for each in entry.placed}
        # A removed node that returns must ask for the proof by which its replicas go.
        found = addresses.peers_of(catalogue, self._node)
        # A node whose entry is unreadable can still connect to this one.
        found |= {name: PeerSettings(name) for name in needed - found.keys()}
        return {name: peer for name, peer in found.items() if name != self._node}

    async def _wanted(self, troubles: dict[str, Trouble]) -> dict[str, VolumeEntry]:
        """Return the entries that are to run. An undeleted replica is brought back first."""
        wanted = {}
        for name, entry in self.held.items():
            if entry.id in self.copy.catalogue.strays:
                troubles[name] = forgetting.trouble_of(entry)
                if not self.is_running(name):
                    continue
            try:
                if not self.is_running(name) and not self.is_doomed(entry):
                    await self._rename_files(entry)
                    if name in self._stopping or self._new_name_of(entry):
                        continue
                    await self._bring_back(entry)
                    await disks.require_place(self._reloader.config, name, self.replica_of(entry))
                    if trouble := await self._wastebasket.why_without_space(entry):
                        troubles[name] = trouble
                        continue
                    if self._awaits_seed(entry, troubles):
                        continue
            except (ReplError, OSError) as error:
                troubles[name] = replace(removal.trouble_of(name, error), is_final=True)
            else:
                if self.is_running(name) or not self.is_doomed(entry):
                    wanted[name] = entry
        return wanted

    def _awaits_seed(self, entry: VolumeEntry, troubles: dict[str, Trouble]) -> bool:
        seeding = self.seeds.prepare(entry, self.replica_of(entry))
        if seeding is not None and seeding.trouble is not None:
            troubles[entry.name] = seeding.trouble
        return seeding is not None

    async def _bring_back(self, entry: VolumeEntry) -> None:
        if entry.revival is not None and entry.revival.node == self._node:
            await self._wastebasket.bring_back(entry)

    async def _apply(self, troubles: dict[str, Trouble]) -> None:
        reloader, volumes = self._reloader, self._volumes
        wanted = await self._wanted(troubles)
        before, settings = reloader.config, self._settings_of(wanted)
        for name, each in settings.items():
            if name not in before.volumes or before.volumes[name].start != each.start:
                await self._make_mount_point(each)
        reloader.set_catalogue(settings, self._peers())
        if reloader.config != before:
            volumes.reconfigure(reloader.config, only_changed=True)
        for name, entry in wanted.items():
            if name not in volumes.workers:
                is_newcomer = entry.move is not None and entry.move.newcomer.node == self._node
                is_successor = any(each.replica.node == self._node for each in entry.retired)
                is_new = is_newcomer or is_successor or bool(entry.creation or entry.revival)
                is_new = is_new or (entry.lacks_second and entry.nodes[1] == self._node)
                await volumes.add(reloader.config, name, BY, is_new)
                self.seeds.on_started(self.replica_of(entry))
            self.counters[name] = entry.counter
            if name in reloader.file_volumes:
                # An imported volume's table is about to be removed.
                is_final = not self.replica_of(entry).is_imported
                trouble = _name_in_files(name)
                troubles.setdefault(name, replace(trouble, is_final=is_final))

    async def _make_mount_point(self, volume: VolumeSettings) -> None:
        for directory in (each.words[0] for each in volume.start if each.kind == "mount"):
            with contextlib.suppress(OSError):  # the service then says that it is missing
                async with asyncio.timeout(RETRY_PAUSE_S):
                    await file_work.run(os.makedirs, directory, 0o755, True)

    # Renaming.

    def _new_name_of(self, held: VolumeEntry) -> str | None:
        """Return the volume's name, if the replica has another and that one is free here."""
        if self.copy.catalogue.current(held).name == held.name:
            return None
        taken = renaming.names_in_use(self.held, self._file_names, self._reloader.config.volumes)
        return renaming.new_name_of(self.copy.catalogue, held, self._node, taken)

    def _is_leaving(self, held: VolumeEntry) -> bool:
        """Return whether a replica is to give up its name."""
        return self.is_doomed(held) or self.copy.catalogue.current(held).name != held.name

    async def _take_new_names(self) -> None:
        """Hold each stopped replica of a renamed volume under the new name, before a file moves.

        Both names stay taken until the stored catalogue says that the files are done.
        """
        for name in [name for name, each in self.held.items() if self._new_name_of(each)]:
            async with self._reloader.paused():  # nothing may start the replica meanwhile
                new_name = self._new_name_of(self.held[name])
                is_busy = self.is_running(name) or name in self._stopping
                if new_name is None or is_busy or name in self._file_names:
                    continue
                held = dict(self.held)
                held[new_name] = replace(held.pop(name), name=new_name)
                file_names = self._file_names | {new_name: name}
                if await self._store(self.copy.catalogue, held, file_names):
                    self.held = held
                    self._file_names = file_names

    def _note_why_not_renamed(
        self,
        entry: VolumeEntry,
        held: VolumeEntry,
        namesake: VolumeEntry | None,
        troubles: dict[str, Trouble],
    ) -> None:
        """Add a trouble if a replica stays under a former name of `entry` until an operator acts.

        namesake: the entry that this node holds under the new name.
        """
        if self.is_doomed(held):
            return
        if self.replica_of(held).id != self.replica_of(entry).id:
            troubles[held.name] = _other_replica(entry.name, self._node)
        elif entry.name in self._reloader.file_volumes:
            troubles[held.name] = _name_in_files(entry.name)
        elif namesake is not None and not self._is_leaving(namesake):
            troubles[held.name] = _name_in_catalogue(entry.name)

    async def _stop_for_rename(self, name: str, _held: VolumeEntry) -> None:
        try:
            await removal.stop_for_rename(self._volumes, name, BY)
            await self.await_duty(name)  # it must not go on with a later volume of that name
            async with self._reloader.paused():
                await self._volumes.forget(name, is_renamed=True)
                await self._apply({})
        except (ReplError, OSError) as error:
            self.troubles[name] = removal.trouble_of(name, error)
            self._retry_s[name] = time.monotonic() + RETRY_PAUSE_S
        self._on_change()

    async def _rename_files(self, held: VolumeEntry) -> None:
        """Give a stopped replica's files its name, unless they are known to have it."""
        name = held.name
        former = self._file_names.get(name)
        if former is None or name in self._renamed:
            return
        await file_work.run(rename_files, self._reloader.config.node, former, held)
        self._renamed.add(name)
        text = f"{self._node} has renamed its replica of {former} to {name}"
        self._volumes.emit(name, "VOLUME_RENAMED", text, former=former)
        self._on_change()

    # Removing.

    def _start_stopping(
        self, name: str, work: Callable[[str, VolumeEntry], Coroutine[Any, Any, None]]
    ) -> None:
        held = self.held[name]
        is_busy = name in self._stopping or self.replica_of(held).id in self._gone
        if not is_busy and time.monotonic() >= self._retry_s.get(name, 0.0):
            self._stopping.add(name)
            task = self._tasks.start(work(name, held), f"stop {name}")
            task.add_done_callback(lambda _task: self._stopping.discard(name))

    async def _detach_snapshots(self, name: str) -> None:
        """Free a deleted volume's replica from unused devices. An undelete has to wait for it."""
        if time.monotonic() < self._detach_s.get(name, 0.0):
            return
        self._detach_s[name] = time.monotonic() + DETACH_PAUSE_S
        control = Path(self._reloader.config.node.control)
        with contextlib.suppress(ReplError):  # the stop then says what is in its way
            await removal.detach_unused_snapshots(self._volumes, name, control)

    async def _remove(self, name: str, held: VolumeEntry) -> None:
        replica = self.replica_of(held)
        try:
            if self.is_running(name):
                self._snapshot_dirs[held.id] = self._reloader.config.volumes[name].snapshot_dir
                is_retired = not self.copy.catalogue.current(held).is_deleted
                if not is_retired:
                    await self._detach_snapshots(name)
                await removal.stop(self._volumes, name, BY, is_retired=is_retired)
                await self.await_duty(name)  # it must not go on with a later volume of that name
                async with self._reloader.paused():
                    await self._volumes.forget(name)
                    await self._apply({})
            # Without its tombstone, a replica counts as retired, and so never expires.
            entry = self.copy.catalogue.volumes.get(held.id, held)
            if held.id in self._snapshot_dirs:
                settings = {**held.settings, "snapshot_dir": self._snapshot_dirs[held.id]}
                held = replace(held, settings={k: v for k, v in settings.items() if v != ""})
            async with asyncio.timeout(FILES_TIMEOUT_S * 6):
                await self._rename_files(held)
                await self._bring_back(held)
                await self.seeds.discard(held, replica)
                held = self._volumes.lineups.to_keep(held)
                await self._wastebasket.put_away(held, entry, replica.id)
        except (ReplError, OSError) as error:
            self.troubles[name] = removal.trouble_of(name, error)
            self._retry_s[name] = time.monotonic() + RETRY_PAUSE_S
        else:
            verb = "deleted" if self.copy.catalogue.current(held).is_deleted else "moved away"
            self._volumes.emit(name, "VOLUME_REMOVED", f"{name} was {verb}", by=BY)
            self._snapshot_dirs.pop(held.id, None)
            self._gone.add(replica.id)
        self._on_change()


def _is_imported(replica: PlacedReplica, volume: VolumeSettings) -> bool:
    return replica.is_imported and replica.backing == volume.backing


def _other_replica(name: str, node: str) -> Trouble:
    why = f"{node} runs another replica of {name} than the catalogue names, as after a restore"
    advice = f"rebuild it on another node:  replctl move {name} --from {node}"
    return Trouble("NODE_LAGS", why, advice, is_final=True)


def _name_in_files(name: str) -> Trouble:
    advice = f"remove [volumes.{name}] from the files and reload, or:  replctl delete {name}"
    return _same_name(name, "a volume of this node's files", advice)


def _name_in_catalogue(name: str) -> Trouble:
    advice = f"to see both, and how to rename one:  replctl list {name}"
    return _same_name(name, "another volume of the catalogue", advice)


def _same_name(name: str, other: str, advice: str) -> Trouble:
    why = f"{name} is also the name of {other}. The one that was here first keeps running"
    return Trouble("NAME_IN_BOTH", why, advice, is_final=True)
