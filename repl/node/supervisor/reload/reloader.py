"""The one path of every reload: read, plan, prepare, commit.

Up to the commit, a failure undoes what was prepared, and the status keeps it until a reload
succeeds. Reloads run one at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Final

from repl.api.commands import Reload
from repl.api.placeholders import error_status
from repl.api.schema import ChangeStatus, ConfigStatus, ReloadResult, VolumeStatus
from repl.cluster.setup import separation
from repl.config import diff
from repl.config.diff import Change, Effect
from repl.config.settings import Config, PeerSettings, VolumeSettings, load_config
from repl.disk.replica.snapshots.directories import current_path
from repl.messages.errors import ConfigMistake, Refused, ReplError, TimedOut, UsageError
from repl.messages.sanitize import escaped_strings
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor import file_work
from repl.node.supervisor.reload import expiry, losses, reading
from repl.node.supervisor.reload import plan as plans
from repl.node.supervisor.reload.listeners import Listeners
from repl.node.supervisor.reload.plan import ReloadPlan
from repl.node.supervisor.reload_steps import Prepare
from repl.node.supervisor.volumes import SupervisedVolumes

#: The time for reading the files, and again for the parts to prepare.
FILES_TIMEOUT_S = 10.0
_UNCHANGED: Final = "Nothing was changed."


class Reloader:
    """The configuration in use, and its reloads. `emit` takes an event's code, text and fields."""

    def __init__(
        self,
        config: Config,
        volumes: SupervisedVolumes,
        listeners: Listeners,
        emit: Callable[..., None],
    ) -> None:
        #: What is in effect. It lacks the changes of `_wanted` that wait for a volume's start.
        self.config = config
        self._wanted = config
        #: The volumes and peers that the files define, and those that the catalogue adds.
        self.file_volumes, self._file_peers = set(config.volumes), config.peers
        self._catalogue: tuple[dict[str, VolumeSettings], dict[str, PeerSettings]] = {}, {}
        #: Gets the old and the new configuration, also in a dry run. It may raise ReplError.
        self.check: Callable[[Config, Config], None] = lambda _old, _new: None
        self._texts: reading.Texts = {}
        self._volumes = volumes
        self._listeners = listeners
        self._emit = emit
        self._parts: list[Prepare] = [listeners.prepare]
        self._followers: list[Callable[[Config], object]] = []
        self._loaded_s = time.time()
        self._failure: ReplError | None = None
        self._turn = asyncio.Lock()
        self._is_open = False
        self._deadline: asyncio.Timeout | None = None
        volumes.config_for_start = self._config_for_start
        volumes.pending_keys = self.pending_keys

    def subscribe(self, prepare: Prepare) -> None:
        """Have a part prepare and commit in every reload, even if no key has changed."""
        self._parts.append(prepare)

    def follow(self, reconfigure: Callable[[Config], object]) -> None:
        """Call a function that cannot fail with each configuration that takes effect."""
        self._followers.append(reconfigure)

    async def remember_files(self) -> None:
        """Read the files at the daemon's start, to recognise later that one was cut off."""
        with contextlib.suppress(ReplError):  # without the texts, only one check is weaker
            async with self._in_time():
                self._texts = await reading.read_texts(self.config.file)

    def paused(self) -> asyncio.Lock:
        """Return a context in which no reload runs."""
        return self._turn

    def set_catalogue(
        self, volumes: dict[str, VolumeSettings], peers: dict[str, PeerSettings]
    ) -> None:
        """Add the catalogue's volumes and nodes to the configuration. No volume starts or stops."""
        if (volumes, peers) != self._catalogue:
            self._catalogue = volumes, peers
            self._wanted = self._with_catalogue(self._wanted, self._file_peers)
            self._take_effect(diff.as_running(self._wanted, self.config))

    def _with_catalogue(self, config: Config, file_peers: dict[str, PeerSettings]) -> Config:
        volumes, peers = self._catalogue
        own = {name: each for name, each in config.volumes.items() if not each.entry_id}
        merged = peers | file_peers
        for name in peers.keys() & file_peers.keys():
            # `cluster join` writes the peer's main address, which must not hide its others.
            written = file_peers[name].addresses
            if len(written) == 1 and written[0] in peers[name].addresses:
                merged[name] = replace(file_peers[name], addresses=peers[name].addresses)
        return replace(config, volumes=own | volumes, peers=merged)

    async def forget_file_volume(self, name: str) -> None:
        """Note that the table of an imported volume was removed from the files."""
        async with self._turn:
            await self.remember_files()
            self.file_volumes.discard(name)

    def pending_keys(self, name: str) -> tuple[str, ...]:
        """Return the keys of a volume that wait for its next start."""
        running, wanted = self.config.volumes.get(name), self._wanted.volumes.get(name)
        lease = ("lease_s",) if name in self.config.former_leases_s else ()
        if running == wanted or running is None or wanted is None:
            return lease
        one, other = (replace(self.config, volumes={name: each}) for each in (running, wanted))
        return (*(change.path[-1] for change in diff.changes(one, other)), *lease)

    def open(self) -> None:
        """Allow reloads. Call it when all parts have started."""
        self._is_open = True

    async def close(self) -> None:
        """Refuse further reloads, and wait for one that is past its file work."""
        self._is_open = False
        if self._deadline is not None and not self._deadline.expired():
            self._deadline.reschedule(0)
        async with self._turn:
            pass

    def status(self) -> ConfigStatus:
        """Return `config` of the node's status."""
        return {
            "file": os.path.abspath(self.config.file),
            "loaded_s": round(self._loaded_s, 3),
            "failure": None if self._failure is None else error_status(self._failure),
            "pending": self._pending(self.config, self._wanted),
        }

    async def reload(self, order: Reload) -> ReloadResult:
        """Reload the configuration and return the plan. Raises ReplError, with nothing changed."""
        by = order.operator
        async with self._turn:
            self._check_open()
            try:
                return await self._reload(order)
            except ReplError as error:
                self._check_open()
                if not order.dry_run:
                    if isinstance(error, ConfigMistake):
                        # Only a reload takes the failure out of the status.
                        error.advice = Advice("correct it, then:  replctl config reload")
                    self._failure = error
                    text = f"The reload by {by} failed: {error.what} {error.why}. {_UNCHANGED}"
                    self._emit("RELOAD_FAILED", text, error=error.code, by=by)
                raise

    async def _reload(self, order: Reload) -> ReloadResult:
        file, dry_run, delete_data = self.config.file, order.dry_run, order.delete_data
        load = partial(load_config, file, self.config.chosen_node)
        async with self._in_time():
            files, texts = await reading.read_whole(file, load, self._texts)
            wanted = self._with_catalogue(files, files.peers)
            await file_work.run(plans.check_backings, self.config, wanted)
            await file_work.run(separation.check_change, self.config, wanted, current_path)
        self.check(self.config, wanted)
        plan = plans.make_plan(self.config, wanted, self._last_volumes())
        for name in {order.create, order.remove} & self._catalogue[0].keys():
            what, why = f"{name} is a volume of the catalogue.", "it is not in this node's files"
            advice: Steps = f"replctl delete {name}" if order.remove else "choose another name"
            raise Refused(what, why, advice, code="NAME_IN_BOTH")
        if delete_data and delete_data not in plan.removed:
            why = "its data can be deleted only by the reload that removes it"
            advice = Advice(
                "leave that out to keep the data",
                Step(
                    "or delete the backing file for good",
                    f"replctl volume remove {delete_data} --delete-data",
                    loses="the replica's data",
                ),
            )
            raise UsageError(f"This reload does not remove {delete_data}.", why, advice)
        for name in plan.removed:
            await self._volumes.check_removal(name, name == order.remove)
        await self._listeners.check(plan.config)
        notes = [*wanted.notes, *plans.rename_notes(self.config, plan)]
        if len(self.config.volumes) == 1 and len(wanted.volumes) > 1:
            notes.append("With several volumes, an NBD client must name its export.")
        before = self.config
        lost = await losses.of_reload(before, plan.config, self._volumes)
        notes += [each.describe(dry_run=dry_run) for each in lost]
        if not dry_run:
            await losses.begin_grace(before.node.state_dir, lost)
            notes += await self._apply(plan, order)
            self.file_volumes, self._file_peers = set(files.volumes), files.peers
            self._texts, self._failure, self._loaded_s = texts, None, time.time()
        notes += plans.size_notes(wanted, self._last_volumes())
        notes += await expiry.notes(before, plan.config, self._volumes, dry_run=dry_run)
        result: ReloadResult = {
            "file": file,
            "dry_run": dry_run,
            "added": plan.added,
            "removed": plan.removed,
            "reopened": plan.reopened,
            "changes": [plans.to_status(change) for change in plan.changes],
            "pending": self._pending(plan.config, wanted),
            "notes": notes,
        }
        if not dry_run:
            self._emit_result(plan, result, order.operator)
        return escaped_strings(result)  # type: ignore[no-any-return]

    async def _apply(self, plan: ReloadPlan, order: Reload) -> list[str]:
        volumes, by = self._volumes, order.operator
        async with AsyncExitStack() as undo:
            async with self._in_time():
                commits = [await prepare(plan.config, undo) for prepare in self._parts]
            for name in plan.removed:
                await volumes.stop_for_removal(name, by, undo)
            undo.pop_all()
        notes = [await volumes.remove(name, by, name == order.delete_data) for name in plan.removed]
        # A volume may have started since the plan was made, and then runs with other values.
        self._wanted = plan.wanted
        self._take_effect(diff.as_running(plan.wanted, self.config))
        volumes.reconfigure(self.config)
        for commit in filter(None, commits):
            await commit()
        notes += [
            await volumes.add(self.config, name, by, name == order.create) for name in plan.added
        ]
        await asyncio.gather(*(volumes.reopen(name, by) for name in plan.reopened))
        await volumes.settle([*plan.added, *plan.reopened])
        return [*filter(None, notes), *volumes.problems([*plan.added, *plan.reopened])]

    def _take_effect(self, config: Config) -> None:
        self.config = config
        for reconfigure in self._followers:
            reconfigure(config)

    def _config_for_start(self, name: str) -> Config:
        """Let the changes take effect that have waited for this start of the volume."""
        if (config := diff.as_running(self._wanted, self.config, [name])) != self.config:
            self._take_effect(config)
        return self.config

    def _pending(self, running: Config, wanted: Config) -> list[ChangeStatus]:
        found = plans.pending(running, wanted, self._last_volumes())
        for name, worker in self._volumes.workers.items():
            if worker.instructions.has_old_settings:
                change = Change(("volumes", name), Effect.VOLUME, "an older release's worker", "")
                found.append(plans.to_status(change, plans.restart_here(running, name)))
        return found

    def _last_volumes(self) -> dict[str, VolumeStatus]:
        return {name: worker.last_volume() for name, worker in self._volumes.workers.items()}

    def _emit_result(self, plan: ReloadPlan, result: ReloadResult, by: str) -> None:
        waiting = [each["key"] for each in result["pending"]]
        text = "; ".join(map(plans.describe, plan.changes)) or "no key has changed"
        if waiting:
            text += f"; not in effect yet: {', '.join(waiting)}"
        changed = [change.key for change in plan.changes]
        text = f"{by} reloaded the configuration: {text}"
        self._emit("CONFIG_RELOADED", text, by=by, changed=changed, pending=waiting)

    def _check_open(self) -> None:
        if not self._is_open:
            what, why = "The configuration was not reloaded.", "the daemon is starting or stopping"
            raise Refused(what, why, "try again", code="SHUTTING_DOWN")

    @contextlib.asynccontextmanager
    async def _in_time(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(FILES_TIMEOUT_S) as self._deadline:
                yield
        except TimeoutError:
            raise TimedOut(
                f"Cannot read the configuration {self.config.file}.",
                f"a file that it consists of or names did not respond in {FILES_TIMEOUT_S:g} s",
                Advice(
                    Step(
                        "look for the file that hangs", f"replctl config check {self.config.file}"
                    ),
                    Step("then", "replctl config reload"),
                ),
            ) from None
        finally:
            self._deadline = None
