"""The volume's block device on this node, whether a service or an operator has attached it.

The kernel holds writes for the device and its filesystems that the volume has not received. They
are lost with the device, so the daemon syncs it before a command drops it.
"""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Final

from repl.api.jobs import (
    DetachVolume,
)
from repl.api.schema import AttachmentStatus, VolumeStatus
from repl.api.usage import dropping
from repl.attach.attachments import FORCE_TIMEOUT_S, SYNC_TIMEOUT_S
from repl.attach.host import mounts, shell, stack, thawing
from repl.attach.host.host import Host
from repl.attach.host.usage import listed, usage_of
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step
from repl.node.supervisor import file_work
from repl.node.supervisor.attachment_status import attachment_of
from repl.node.supervisor.services import host_jobs, programs
from repl.node.supervisor.services.site import Site

#: A program and not a thread, because a sync that hangs would keep the daemon from exiting.
_SYNC: Final = ("sync",)
#: This syncs the filesystem on a device, although no path leads to it.
_SYNC_COVERED: Final = ("blockdev", "--flushbufs")
THAW_TIMEOUT_S: Final = 5.0


async def force_off(site: Site) -> None:
    """Make the device fail its requests and go, if there is one. Needs neither disk nor worker."""
    if (record := site.attachment()) is None:
        return
    if record.guardian.alive:
        record.guardian.signal(record.force_signal)
    elif site.device():  # it has outlived its monitor
        with contextlib.suppress(ReplError, TimeoutError):
            async with asyncio.timeout(FORCE_TIMEOUT_S):
                await host_jobs.run(site, DetachVolume(site.volume, force=True))


async def thaw(site: Site) -> None:
    """End an `fsfreeze` of the device's filesystems, in bounded time.

    A service that writes would hang in its stop. And a frozen filesystem keeps its device when it
    is unmounted, with no directory left through which to thaw it.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(THAW_TIMEOUT_S):
            for point in await mount_points(site):
                # The kernel has no query for this state. The call fails unless it was frozen.
                command = ["fsfreeze", "--unfreeze", "--", point]
                if not (await programs.run(command)).status:
                    text = f"{point} was frozen, and is thawed because its services stop"
                    site.emit("MOUNT_THAWED", text)


async def mount_points(site: Site) -> list[str]:
    """Return one mount point of each filesystem on the volume's local device."""
    if not (device := site.device()):
        return []
    found = await file_work.run(thawing.filesystems_on, Host(), device)
    return [each.point for each in found]


async def naming_device(site: Site, refusal: Refused, verb: str, *, is_service: bool) -> Refused:
    """Return the DEMOTE_CLIENTS refusal of `demote` or `stop`, with the device and its mounts.

    is_service: the daemon removes the device by itself, so an operator need not.
    """
    volume, attachment = site.volume, attachment_of(site.run, site.volume)
    if attachment is None:
        return refusal
    device = attachment["device"]
    usage = await file_work.run(usage_of, Host(), device)
    why = f"{refusal.why}; its device on this node is {device}"
    why += f", {usage.words}" if usage.words else ""
    stop = f"replctl volume stop {volume}" if verb == "stop" else ""
    advice = Advice(Step(command=shell.chain(usage.demoting(volume), stop)))
    advice += dropping(stop or f"replctl demote {volume}")
    return Refused(refusal.what, why, refusal.advice if is_service else advice, code=refusal.code)


async def sync_device(site: Site, status: VolumeStatus) -> list[str]:
    """Sync the device, if there is one, in bounded time. Return a warning if that fails."""
    attachment = attachment_of(site.run, site.volume)
    if attachment is None:
        return []
    if not status["serving"] or status.get("frozen"):
        why = f"{site.volume} takes no writes on {site.node}"
    else:
        why = await try_sync(site)
    if not why:
        return []
    text = f"{_shown(attachment)} was not synced, so its unsynced writes may be lost: {why}"
    site.emit("DEVICE_NOT_SYNCED", text, device=attachment["device"])
    return [text]


async def try_sync(site: Site) -> str:
    """Sync the device, if there is one, in bounded time. Return why that failed, or ""."""
    if not (device := site.device()):
        return ""
    try:
        async with asyncio.timeout(SYNC_TIMEOUT_S):
            return await write_out(site.run, device)
    except TimeoutError:
        return f"the sync did not end within {SYNC_TIMEOUT_S:g} s"
    except OSError as error:
        return error.strerror or str(error)


async def write_out(run: Path, device: str) -> str:
    """Sync the filesystems, then the devices' own caches. Return the first failure, or ""."""
    points, covered, devices = await file_work.run(_paths_to_sync, device)
    failure = ""
    for command, paths in (
        ([*_SYNC, "--file-system", "--"], points),
        (_SYNC_COVERED, covered),
        ([*_SYNC, "--"], devices),
    ):
        if paths:
            ran = await programs.run_on_host([*command, *paths], {}, run)
            failure = failure or (ran.last_line if ran.status else "")
    return failure


def _paths_to_sync(device: str) -> tuple[list[str], list[str], list[str]]:
    """Return what depends on a device, the top ones first.

    That is the mount points, the devices whose mounts another one hides, and all devices.
    """
    host = Host()
    table = host.mounts()
    layers = stack.layers(device, table)
    mounted = stack.mounts_of(table, device)
    hidden = [mount for mount in mounted if mounts.cover_of(table, mount)]
    points = [mount.point for mount in mounted if not mounts.cover_of(table, mount)]
    known = {mount.device for mount in mounted}
    # A container may have a filesystem that is not mounted here.
    elsewhere = host.mounts_elsewhere(layers)
    points += [root + mount.point for root, mount in elsewhere if mount.device not in known]
    covered = [layer.path for layer in reversed(layers) if any(map(layer.carries, hidden))]
    return points[::-1], covered, [layer.path for layer in reversed(layers)]


def _shown(attachment: AttachmentStatus) -> str:
    points = attachment["mount_points"]
    return f"The mount on {listed(points)}" if points else f"The device {attachment['device']}"
