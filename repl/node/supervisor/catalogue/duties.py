"""What a node does for one volume beyond running it: creating, rejoining, switching, importing.

Each duty is a task, and is safe to repeat after a crash at any point. `duty_decision.py` decides
which one is due.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import os
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any, Final, assert_never

from repl.api import commands
from repl.api.commands import JsonObject
from repl.api.declaration import Command
from repl.api.jobs import (
    CopySnapshot,
    DetachVolume,
    MountVolume,
    RemoveTable,
    UnmountVolume,
)
from repl.api.schema import VolumeStatus
from repl.api.standby import COPY_SNAPSHOT
from repl.api.status import failover_blockers, is_in_sync, is_verify_awaited
from repl.attach.registry import Folder
from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.placement import clones
from repl.cluster.catalogue.placement.handovers import Exchange, Handover
from repl.cluster.catalogue.placement.homing import Homing, Sight, may_take
from repl.cluster.catalogue.requests import answers as live
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor import file_work
from repl.node.supervisor.catalogue import duty_decision, imports
from repl.node.supervisor.catalogue.duty_decision import Facts, State
from repl.node.supervisor.catalogue.inquiry import Inquiry
from repl.node.supervisor.catalogue.reconciler import BY, Reconciler
from repl.node.supervisor.catalogue.relocation import relocate
from repl.node.supervisor.listeners.nbd_listener import mkfs_socket_path
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.services import host_jobs
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.wastebasket.keeper import Wastebasket
from repl.node.tasks import Tasks


class Duty(enum.Enum):
    """The kinds of duty. The value names the task."""

    RELOCATE = "relocate"
    ABANDON = "abandon"
    REUSE = "reuse"
    ADOPT = "adopt"
    REJOIN = "rejoin"
    BEGIN = "begin"
    CREATE = "create"
    SWITCH_TO_SOURCE = "switch"
    PROMOTE = "promote"
    LEAVE_FILES = "import"
    HAND_OVER = "hand over"
    EXCHANGE = "exchange"
    RETURN = "return"


#: A node hands over at most so many volumes at a time.
SWITCHES_MAX: Final = 4
SWITCHES: Final = (Duty.HAND_OVER, Duty.EXCHANGE, Duty.RETURN)
#: If one of these duties fails, its trouble is reported as final, unless the error is `_PASSING`.
_FINAL: Final = (Duty.ADOPT, Duty.CREATE, Duty.LEAVE_FILES)
RETRY_PAUSE_S: Final = 5.0
END_PAUSE_S: Final = 0.05
#: A device counts as blank if it begins with so many zeroes. Every signature lies within them.
BLANK_BYTES: Final = 1 << 20
#: The errors of a creation that a later attempt can outlast.
_PASSING: Final = (
    "CATALOGUE_UNAVAILABLE",
    "ORDER_UNCERTAIN",
    "WORKER_SILENT",
    "VOLUME_BUSY",
    "NOT_PRIMARY",
    "TIMED_OUT",
    "RESTORE_INTERRUPTED",
    "DAEMON_UNREACHABLE",
)

Run = Callable[[Command, str], Awaitable[JsonObject]]


class Duties:
    """The duties in progress. `run` runs a command on a volume of this node."""

    def __init__(
        self,
        reconciler: Reconciler,
        reloader: Reloader,
        volumes: SupervisedVolumes,
        wastebasket: Wastebasket,
        inquiry: Inquiry,
        run: Run,
        on_change: Callable[[], None],
    ) -> None:
        self._reconciler, self._reloader, self._volumes = reconciler, reloader, volumes
        self._wastebasket, self._inquiry, self._run = wastebasket, inquiry, run
        self._on_change = on_change
        self._node = reloader.config.node.name
        #: By volume: the running duty, and why the last one has failed.
        self.running: dict[str, Duty] = {}
        self.troubles: dict[str, Trouble] = {}
        #: The volumes whose users a switch has interrupted in vain. Only an order repeats that.
        self.failed_switches: set[str] = set()
        self._retry_s: dict[str, float] = {}
        self._idle_imports = imports.IdleImports()
        self._tasks = Tasks()
        reconciler.await_duty = self._await_end

    async def close(self) -> None:
        await self._tasks.close()

    async def _await_end(self, name: str) -> None:
        while name in self.running:
            await asyncio.sleep(END_PAUSE_S)
        self.try_again(name)

    def try_again(self, name: str) -> None:
        """Forget why a volume's last duty has failed."""
        self.failed_switches.discard(name)
        self.troubles.pop(name, None)
        self._retry_s.pop(name, None)

    def look_after(
        self, entry: VolumeEntry | None, status: VolumeStatus, handover: Handover | None
    ) -> None:
        """Begin the duty that is due for a volume, if any. `entry` is None for one of the files."""
        name = status["name"]
        if name in self.failed_switches:
            if duty_decision.is_switch_pending(status, handover):
                return  # another attempt would stop the volume's services again
            self.try_again(name)
        facts = None if entry is None else self._gather_facts(entry, status)
        state = duty_decision.state_of(facts, status, handover)
        if state is State.IDLE:
            if name not in self.running:
                self.troubles.pop(name, None)
        elif state is State.HANDOVER_DUE:
            assert handover is not None
            self._hand_over(status, handover)
        else:
            assert facts is not None
            self._begin_for_replica(name, state, facts)

    def _gather_facts(self, entry: VolumeEntry, status: VolumeStatus) -> Facts:
        replica = self._reconciler.replica_of(entry)
        is_abandoned = False
        # The question also starts or resets a timer, which a leaving replica does not touch.
        if not duty_decision.may_leave(entry, status, self._node):
            is_abandoned = self._idle_imports.is_abandoned(entry, status)
        kept_id = 0
        if replica.is_device and duty_decision.lacks_metadata(status):
            kept_id = self._wastebasket.keeper_of(replica.backing, entry.origin)
        return Facts(
            entry=entry,
            replica=replica,
            is_fresh=self._reconciler.copy.is_fresh,
            may_create=self._reconciler.may_create(entry),
            is_abandoned=is_abandoned,
            kept_id=kept_id,
            is_in_files=status["name"] in self._reloader.file_volumes,
        )

    def _begin_for_replica(self, name: str, state: State, facts: Facts) -> None:
        """Begin the duty of a state that only a volume of the catalogue can be in."""
        assert state is not State.IDLE and state is not State.HANDOVER_DUE
        entry = facts.entry
        match state:
            case State.LEAVING:
                self.relocate_if_due(entry)
            case State.IMPORT_ABANDONED:
                self._begin(name, Duty.ABANDON, partial(self._abandon, entry))
            case State.DEVICE_IN_WASTEBASKET:
                self._begin(name, Duty.REUSE, partial(self._reuse_device, entry, facts.kept_id))
            case State.DEVICE_NEW:
                self._begin(name, Duty.ADOPT, partial(self._adopt, entry, facts.is_creator))
            case State.METADATA_LOST:
                self._begin(name, Duty.REJOIN, partial(self._rejoin, entry))
            case State.BLANK_AND_ALONE | State.SEEDS_DIFFER:
                self._begin(name, Duty.BEGIN, partial(self._make_first_generation, name))
            case State.AWAITING_DATA:
                pass  # the operator's command has the next step
            case State.CREATION_UNFINISHED:
                self._begin(name, Duty.CREATE, partial(self._finish_creation, entry))
            case State.SOURCE_ELSEWHERE:
                switch = partial(self._switch, name, entry.nodes[0])
                self._begin(name, Duty.SWITCH_TO_SOURCE, switch)
            case State.AWAITING_PROMOTION:
                self._begin(name, Duty.PROMOTE, partial(self._promote, name))
            case State.STILL_IN_FILES:
                self._begin(name, Duty.LEAVE_FILES, partial(self._leave_files, name))
            case _:
                assert_never(state)

    def _hand_over(self, status: VolumeStatus, handover: Handover) -> None:
        name = status["name"]
        if not self._may_switch():
            return
        if isinstance(handover, Exchange):
            self._begin(name, Duty.EXCHANGE, partial(self._make_follower, name, handover.secondary))
        else:
            self._begin(name, Duty.HAND_OVER, partial(self._step_aside, status, handover.to))

    def _may_switch(self) -> bool:
        return sum(duty in SWITCHES for duty in self.running.values()) < SWITCHES_MAX

    def return_if_due(
        self, view: ClusterView, entry: VolumeEntry, status: VolumeStatus, homing: Homing
    ) -> None:
        """Begin to switch a held volume to its holder's node, if `homing` says so."""
        name, now_s, sight = entry.name, time.monotonic(), None
        worker, is_primary = self._volumes.workers[name], status["role"] == "primary"
        if status["problem"] is not None:
            return  # a worker that is away tells neither the holder nor the role
        by = ""
        if is_primary:  # the status may follow the promotion's reply
            by = worker.take_promoter()
        holder = None if status.get("second_holder") else status.get("holder")
        if holder is not None and holder["node"] != self._node:
            is_chosen = bool(by) and not by.startswith(BY)
            is_able = duty_decision.has_good_replica(status, holder["node"])
            is_ready = _is_sound(status) and is_able and may_take(view, entry, holder["node"])
            sight = Sight(
                holder["node"],
                status["generation"]["counter"],
                is_primary,
                is_chosen,
                is_ready,
                has_migrated=status.get("has_migrated", False),
                number=holder["number"],
                has_older_node=bool(view.lacking_pending_releases(entry.nodes)),
            )
        if not homing.observe(now_s, sight) or name in self.running:
            return
        is_busy = self._volumes.snapshots.is_taking or is_verify_awaited(status)
        if sight and self._reconciler.copy.is_fresh and self._may_switch() and not is_busy:
            homing.on_attempt(now_s)
            self._begin(name, Duty.RETURN, partial(self._return, name, sight.holder))

    async def _return(self, name: str, holder: str) -> None:
        with contextlib.suppress(ReplError):  # the volume works where it is, so this is no trouble
            await self._switch(name, holder)

    def relocate_if_due(self, entry: VolumeEntry) -> None:
        """Begin to give up this node's replica for a new one, if the entry says so."""
        if duty_decision.is_relocated_from(entry, self._node) and self._reconciler.copy.is_fresh:
            work = partial(relocate, entry, self._reconciler, self._volumes, self._inquiry)
            self._begin(entry.name, Duty.RELOCATE, work)

    def _begin(self, name: str, duty: Duty, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a duty, unless the volume has one running or pauses after a failure."""

        async def run() -> None:
            try:
                await work()
                self.troubles.pop(name, None)
            except ReplError as error:
                why = f"{error.what.rstrip('.')}: {error.why}"
                is_stuck = duty in _FINAL and error.code not in _PASSING
                advice: Steps = error.advice
                if duty is Duty.HAND_OVER and name in self.failed_switches:
                    advice = f"remove that cause, then:  replctl switch {name}"
                self.troubles[name] = Trouble(error.code, why, advice, is_stuck)
                self._retry_s[name] = time.monotonic() + RETRY_PAUSE_S
            finally:
                del self.running[name]
                self._on_change()

        if name not in self.running and time.monotonic() >= self._retry_s.get(name, 0.0):
            self.running[name] = duty
            self._tasks.start(run(), f"{duty.value} {name}")

    async def _promote(self, name: str) -> None:
        with contextlib.suppress(Refused):  # the failover engine may have been faster
            await self._run(commands.Promote(by=BY), name)

    async def _switch(self, name: str, to: str) -> None:
        await self._run(commands.Switch(to=to, by=BY), name)

    async def _step_aside(self, status: VolumeStatus, to: str) -> None:
        """Switch for a drain or a move, unless the new primary would lose the follower."""
        name = status["name"]
        await self._volumes.follower_links.require_working(
            self._volumes.workers[name].last_volume()
        )
        try:
            await self._switch(name, to)
        except ReplError as error:
            if duty_decision.has_interrupted_users(status, error.code):
                self.failed_switches.add(name)
            raise

    async def _make_follower(self, name: str, node: str) -> None:
        await self._run(commands.MakeFollower(node=node, by=BY), name)

    async def _adopt(self, entry: VolumeEntry, is_first: bool) -> None:
        device = self._reconciler.replica_of(entry).backing
        await file_work.run(_require_blank, device, self._node)
        await self._wastebasket.release_device(device, entry.name)
        await self._run(commands.Adopt(discard=not is_first, is_blank=True, by=BY), entry.name)

    async def _make_first_generation(self, name: str) -> None:
        """Give a new replica its first generation. The worker refuses any other replica."""
        await self._run(commands.Adopt(is_blank=True, by=BY), name)

    async def _abandon(self, entry: VolumeEntry) -> None:
        """Remove a volume whose import has ended without its last step."""
        await imports.remove(self._reconciler.copy, self._inquiry, entry, is_own=False)

    async def _rejoin(self, entry: VolumeEntry) -> None:
        """Have the primary compare and correct a file whose metadata is lost, if that is safe."""
        name, others = entry.name, sorted(set(entry.named_nodes) - {self._node})
        self._retry_s[name] = time.monotonic() + RETRY_PAUSE_S
        if live.may_rejoin(entry, self._node, await self._inquiry.answers(entry, others)):
            status = await self._volumes.workers[name].ask_volume()
            if duty_decision.lacks_metadata(status):  # an operator may have been faster
                await self._run(commands.Adopt(discard=True, by=BY), name)

    async def _reuse_device(self, entry: VolumeEntry, kept_id: int) -> None:
        """Build an undeleted volume's second replica on the device that has its other old one."""
        device = self._reconciler.replica_of(entry).backing
        await self._wastebasket.require_dispensable(kept_id, entry)
        await self._wastebasket.reserve(kept_id)  # it checks that this is still that device
        await self._run(commands.Adopt(discard=True, by=BY), entry.name)
        await self._wastebasket.release_device(device, entry.name)

    async def _finish_creation(self, entry: VolumeEntry) -> None:
        """Make the filesystem, then record that the volume exists."""
        assert entry.creation is not None
        name = entry.name
        site = self._volumes[name].lifecycle.services.site
        if entry.creation.filesystem:
            worker = self._volumes.workers[name]
            has_earlier_device = not entry.creation.is_guarded and bool(site.attachment())
            worker.gate.admit_earlier_device(has_earlier_device)
            try:
                await self._make_filesystem(name, entry.creation.filesystem)
            except ReplError as error:
                if entry.creation.is_guarded and site.attachment():
                    # An interrupted attempt has left its device, which would prevent a deletion.
                    with contextlib.suppress(ReplError):
                        await host_jobs.run(site, DetachVolume(name))
                if not (entry.creation.is_guarded and site.attachment()):
                    await _remove_mkfs_point(site, name)
                if entry.creation.is_guarded:
                    raise _with_creation_advice(error, name) from None
                # Under release 0.3, a client may have written to it already.
                if error.code != "HOLDS_DATA":
                    raise
            finally:
                worker.gate.admit_earlier_device(False)
        source = entry.creation.source
        status = await self._volumes.workers[name].ask_volume()
        needs_copy = bool(source) and await self._needs_copy(entry, status)
        if needs_copy:
            if entry.source_name not in self._reloader.config.volumes:
                clones.require_source_here(self._reconciler.copy.catalogue, entry, self._node)
            await host_jobs.run(site, CopySnapshot(name, source, entry.creation.source_id))
            status = await self._volumes.workers[name].ask_volume()
        volume_id = int(status.get("volume_id") or "0", 16)

        def created(view: ClusterView) -> VolumeEntry | None:
            current = view.catalogue.current(entry)
            is_due = volume_id and current.creation and current.volume_id in (0, volume_id)
            return replace(current, creation=None, volume_id=volume_id) if is_due else None

        await self._reconciler.copy.change(created)
        if needs_copy:
            with contextlib.suppress(ReplError):  # it only costs space
                await self._run(commands.SnapshotDelete(name=COPY_SNAPSHOT), name)
        if needs_copy and duty_decision.is_damaged(status, self._node):
            # Replaced blocks stay listed until they are checked. The status advises that too.
            with contextlib.suppress(ReplError):
                await self._run(commands.VerifyStart(heal=True, by=BY), name)

    async def _needs_copy(self, entry: VolumeEntry, status: VolumeStatus) -> bool:
        """Return whether a new volume lacks any data of the snapshot that it is to copy."""
        # A reflink passes damage on, and the source's other replica may have the good blocks.
        if not duty_decision.has_copy(entry, status) or duty_decision.is_damaged(
            status, self._node
        ):
            return True
        # A job that has replaced those may have been interrupted.
        listed = await self._run(commands.SnapshotList(), entry.name)
        return any(each["kind"] in ("rollback", "restored") for each in listed["snapshots"])

    async def _make_filesystem(self, name: str, kind: str) -> None:
        """Make a new volume's filesystem. Raises ReplError.

        It is mounted meanwhile where no user looks, because the creation may still be undone.
        """
        site = self._volumes[name].lifecycle.services.site
        directory = str(Folder(site.run, name).mkfs_point)
        try:
            await file_work.run(os.makedirs, directory, 0o700, True)
        except OSError as error:
            what = f"{directory} cannot be created on {self._node}."
            raise Refused(what, str(error.strerror), code="MOUNT_FAILED") from None
        address = mkfs_socket_path(self._reloader.config.node.control)
        mount = MountVolume(name, directory, address=address)
        try:
            await host_jobs.run(site, replace(mount, mkfs=kind))
        except ReplError as error:
            if error.code != "HOLDS_DATA":
                raise
            try:  # an interrupted attempt may have made it
                await host_jobs.run(site, mount)
            except ReplError as second:
                raise (second if second.code in _PASSING else error) from None
        await host_jobs.run(site, UnmountVolume(directory))
        await _remove_mkfs_point(site, name)

    async def _leave_files(self, name: str) -> None:
        """Have an imported volume's table removed. The daemon's unit may not write the files."""
        site = self._volumes[name].lifecycle.services.site
        await host_jobs.run(site, RemoveTable(name))
        await self._reloader.forget_file_volume(name)


def _is_sound(status: VolumeStatus) -> bool:
    """Return whether both nodes are in sync and fit, and failover is neither blocked nor paused."""
    is_ailing = "fitness" in status and bool(status["fitness"]["ailments"])
    return is_in_sync(status) and not (is_ailing or failover_blockers(status))


def _with_creation_advice(error: ReplError, name: str) -> ReplError:
    """Replace advice of `mount` that needs a device, which a creation gives to no user."""
    if error.code not in ("HOLDS_DATA", "MKFS_FAILED", "MOUNT_FAILED"):
        return error
    advice = f"if that lasts, delete it and start again:  replctl delete {name} --confirm {name}"
    return Refused(error.what, error.why, advice, code=error.code)


async def _remove_mkfs_point(site: Site, name: str) -> None:
    """Remove the directory by which `attach` knows that a device may be the one of mkfs."""
    with contextlib.suppress(OSError):
        await file_work.run(os.rmdir, Folder(site.run, name).mkfs_point)


def _require_blank(device: str, node: str) -> None:
    what = f"{device} on {node} is not used."
    try:
        with open(device, "rb", buffering=0) as file:
            head = file.read(BLANK_BYTES)
    except OSError as error:
        raise Refused(
            what, str(error.strerror), f"ls -l {device}", code="BACKING_UNKNOWN"
        ) from None
    if any(head):
        advice = Advice(
            "choose another device",
            Step(
                "or copy what you need, and erase it for good",
                f"blkdiscard --zeroout {device}",
                node=node,
                loses="all data on it",
            ),
        )
        raise Refused(what, "it holds data", advice, code="BACKING_UNKNOWN")
