"""What a node does for one volume beyond running it: creating, rejoining, switching, importing.

Each duty is a task, and is safe to repeat after a crash at any point.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any, Final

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
from repl.api.replicas import is_outside_pair
from repl.api.schema import VolumeStatus
from repl.api.standby import COPY_SNAPSHOT
from repl.api.status import (
    failover_blockers,
    is_connected,
    is_in_charge,
    is_in_sync,
    problem_code,
    unfinished_verify,
)
from repl.attach.registry import Folder
from repl.cluster.catalogue import answers as live
from repl.cluster.catalogue.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.handovers import Exchange, Handover
from repl.cluster.catalogue.homing import Homing, Sight, may_take
from repl.cluster.catalogue.reports import ClusterView
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor import file_work
from repl.node.supervisor.catalogue import imports
from repl.node.supervisor.catalogue.inquiry import Inquiry
from repl.node.supervisor.catalogue.reconciler import BY, Reconciler
from repl.node.supervisor.catalogue.relocation import relocate
from repl.node.supervisor.nbd_listener import mkfs_socket_path
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.services import host_jobs
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.wastebasket.keeper import Wastebasket
from repl.node.tasks import Tasks

#: A node hands over at most so many volumes at a time.
SWITCHES_MAX: Final = 4
SWITCHES: Final = ("hand over", "exchange", "return")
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
        #: By volume: the running duty's verb, and why the last one has failed.
        self.running: dict[str, str] = {}
        self.troubles: dict[str, Trouble] = {}
        #: The volumes whose services a switch has stopped in vain. Only an order repeats that.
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
        name, reconciler = status["name"], self._reconciler
        if name in self.failed_switches:
            if handover and all(peer["role"] != "primary" for peer in status["peers"]):
                return None
            self.try_again(name)
        replica = None if entry is None else reconciler.replica_of(entry)
        if entry is not None and replica is not None:
            # A replica that is whole and catches up is not given up before it is in sync.
            # Of three, it first becomes the follower.
            is_spare = not entry.has_three or is_outside_pair(status, self._node)
            is_apart = not any(map(is_connected, status["peers"]))
            is_ready = (is_in_sync(status) and is_spare) or is_apart
            if status["role"] != "primary" and is_ready and self.relocate_if_due(entry):
                return None
            if self._idle_imports.is_abandoned(entry, status):
                return self._begin(name, "abandon", lambda: self._abandon(entry))
            is_new = reconciler.may_create(entry)
            is_newcomer = entry.move is not None and entry.move.newcomer == replica
            is_first = is_new and entry.replicas[0] == replica
            if replica.is_device and problem_code(status) == "BACKING_UNKNOWN":
                kept_id = self._wastebasket.keeper_of(replica.backing, entry.origin)
                if kept_id and not entry.revival:
                    return self._begin(name, "reuse", lambda: self._reuse_device(entry, kept_id))
                if is_new or is_newcomer:
                    return self._begin(name, "adopt", lambda: self._adopt(entry, is_first), is_new)
            elif problem_code(status) == "BACKING_UNKNOWN" and reconciler.copy.is_fresh:
                return self._begin(name, "rejoin", lambda: self._rejoin(entry))
            is_alone = is_first and entry.lacks_second
            if is_alone and status["problem"] is None and status.get("volume_id") == "":
                return self._begin(name, "begin", lambda: self._begin_alone(name))
            # A volume that is served has its generation, so the order's age does not matter.
            if entry.creation and reconciler.copy.is_fresh and _is_ready(status, entry):
                if entry.awaited_image or (entry.restored_backup and entry.replicas[0] == replica):
                    return None  # the operator's command writes the data, and ends the creation
                if not entry.creation.source or entry.replicas[0] == replica:
                    return self._begin(name, "create", lambda: self._finish_creation(entry), True)
                if is_in_sync(status):  # only the first replica's node has the snapshot to copy
                    return self._begin(name, "switch", lambda: self._switch(name, entry.nodes[0]))
            is_revived = entry.revival is not None and entry.revival.node == self._node
            if (is_revived or is_alone or (is_first and is_in_sync(status))) and _is_promotable(
                status
            ):
                return self._begin(name, "promote", lambda: self._promote(name))
            if replica.is_imported and name in self._reloader.file_volumes:
                return self._begin(name, "import", lambda: self._leave_files(name), True)
        if handover and is_in_charge(status) and is_in_sync(status):
            if self._may_switch():
                self._hand_over(name, handover)
        elif name not in self.running:
            self.troubles.pop(name, None)
        return None

    def _hand_over(self, name: str, handover: Handover) -> None:
        if isinstance(handover, Exchange):
            self._begin(name, "exchange", partial(self._make_follower, name, handover.secondary))
        else:
            self._begin(name, "hand over", partial(self._switch, name, handover.to))

    def _may_switch(self) -> bool:
        return sum(verb in SWITCHES for verb in self.running.values()) < SWITCHES_MAX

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
            by, worker.promoted_by = worker.promoted_by, ""
        holder = None if status.get("second_holder") else status.get("holder")
        if holder is not None and holder["node"] != self._node:
            is_chosen = bool(by) and not by.startswith(BY)
            replicas = status.get("replicas")
            has_data = not replicas or holder["node"] in replicas["in_sync"]
            is_ready = _is_sound(status) and has_data and may_take(view, entry, holder["node"])
            generation = status["generation"]["counter"]
            has_migrated = status.get("has_migrated", False)
            sight = Sight(holder["node"], generation, is_primary, is_chosen, is_ready, has_migrated)
        if not homing.observe(now_s, sight) or name in self.running:
            return
        verify = unfinished_verify(status)
        is_busy = self._volumes.snapshots.is_taking or (verify and verify["state"] == "running")
        if sight and self._reconciler.copy.is_fresh and self._may_switch() and not is_busy:
            homing.on_attempt(now_s)
            self._begin(name, "return", partial(self._return, name, sight.holder))

    async def _return(self, name: str, holder: str) -> None:
        with contextlib.suppress(ReplError):  # the volume works where it is, so this is no trouble
            await self._switch(name, holder)

    def relocate_if_due(self, entry: VolumeEntry) -> bool:
        """Begin to give up this node's replica for a new one, if the entry says so."""
        if entry.relocation is None or entry.relocation.leaving != self._node:
            return False
        if self._reconciler.copy.is_fresh:
            work = partial(relocate, entry, self._reconciler, self._volumes, self._inquiry)
            self._begin(entry.name, "relocate", work)
        return True

    def _begin(
        self,
        name: str,
        verb: str,
        work: Callable[[], Coroutine[Any, Any, None]],
        is_final: bool = False,
    ) -> None:
        async def run() -> None:
            try:
                await work()
                self.troubles.pop(name, None)
            except ReplError as error:
                why = f"{error.what.rstrip('.')}: {error.why}"
                is_stuck = (is_final or verb == "adopt") and error.code not in _PASSING
                advice = error.next_step
                if verb == "hand over" and not isinstance(error, Refused):  # it had begun
                    self.failed_switches.add(name)
                    advice = f"remove that cause, then:  replctl switch {name}"
                self.troubles[name] = Trouble(error.code, why, advice, is_stuck)
                self._retry_s[name] = time.monotonic() + RETRY_PAUSE_S
            finally:
                del self.running[name]
                self._on_change()

        if name not in self.running and time.monotonic() >= self._retry_s.get(name, 0.0):
            self.running[name] = verb
            self._tasks.start(run(), f"{verb} {name}")

    async def _promote(self, name: str) -> None:
        with contextlib.suppress(Refused):  # the failover engine may have been faster
            await self._run(commands.Promote(by=BY), name)

    async def _switch(self, name: str, to: str) -> None:
        await self._run(commands.Switch(to=to, by=BY), name)

    async def _make_follower(self, name: str, node: str) -> None:
        await self._run(commands.MakeFollower(node=node, by=BY), name)

    async def _adopt(self, entry: VolumeEntry, is_first: bool) -> None:
        device = self._reconciler.replica_of(entry).backing
        await file_work.run(_require_blank, device, self._node)
        await self._wastebasket.release_device(device, entry.name)
        await self._run(commands.Adopt(discard=not is_first, is_blank=True, by=BY), entry.name)

    async def _begin_alone(self, name: str) -> None:
        """Give a blank replica its first generation. The worker refuses any other replica."""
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
            if problem_code(status) == "BACKING_UNKNOWN":  # an operator may have been faster
                await self._run(commands.Adopt(discard=True, by=BY), name)

    async def _reuse_device(self, entry: VolumeEntry, kept_id: int) -> None:
        """Build an undeleted volume's second replica on the device that has its other old one."""
        device = self._reconciler.replica_of(entry).backing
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
            worker.has_earlier_device = not entry.creation.is_guarded and bool(site.attachment())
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
                worker.has_earlier_device = False
        if source := entry.creation.source:
            await host_jobs.run(site, CopySnapshot(name, source, entry.creation.source_id))
        status = await self._volumes.workers[name].ask_volume()
        volume_id = int(status.get("volume_id") or "0", 16)

        def created(view: ClusterView) -> VolumeEntry | None:
            current = view.catalogue.current(entry)
            is_due = volume_id and current.creation and current.volume_id in (0, volume_id)
            return replace(current, creation=None, volume_id=volume_id) if is_due else None

        await self._reconciler.copy.change(created)
        if source:
            with contextlib.suppress(ReplError):  # it only costs space
                await self._run(commands.SnapshotDelete(name=COPY_SNAPSHOT), name)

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


def _is_ready(status: VolumeStatus, entry: VolumeEntry) -> bool:
    """Return whether the volume is served, and its peer is in sync or has been left behind.

    A third replica must have joined. Only a creation can still be undone if it cannot be made.
    """
    if _awaits_third(status, entry):
        return False
    is_alone = not any(is_connected(peer) or peer.get("member", True) for peer in status["peers"])
    may_go_on = is_alone and (entry.lacks_second or not status.get("is_solitary"))
    return status["serving"] and (is_in_sync(status) or may_go_on)


def _awaits_third(status: VolumeStatus, entry: VolumeEntry) -> bool:
    assert entry.creation is not None
    if not entry.has_three or entry.lacks_second:
        return False
    # Only during the creation may a node judge that its device is blank.
    if entry.creation.may_lack_third and not entry.replicas[2].is_device:
        return False
    replicas = status.get("replicas")
    return not replicas or len(replicas["in_sync"]) < 3


def _is_sound(status: VolumeStatus) -> bool:
    """Return whether both nodes are in sync and fit, and failover is neither blocked nor paused."""
    is_ailing = "fitness" in status and bool(status["fitness"]["ailments"])
    return is_in_sync(status) and not (is_ailing or failover_blockers(status))


def _is_promotable(status: VolumeStatus) -> bool:
    return status["role"] != "primary" and status["promotable"]["ok"]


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
        advice = (
            "choose another device; or copy what you need, and erase all data on it for good, "
            f"on {node}:  blkdiscard --zeroout {device}"
        )
        raise Refused(what, "it holds data", advice, code="BACKING_UNKNOWN")
