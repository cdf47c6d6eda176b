"""Grow the filesystem of a `mount:` service that was stopped while its volume grew."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from repl.api.jobs import (
    AttachVolume,
    DetachVolume,
)
from repl.attach.growth_request import grow_attachment
from repl.attach.host.host import Host
from repl.attach.host.mounts import Mount
from repl.attach.mount import filesystems
from repl.messages.errors import ReplError
from repl.node.supervisor.services import host_jobs, programs
from repl.node.supervisor.services.site import Site
from repl.system.background import in_thread

#: A filesystem leaves out a last piece that is too small for it.
SLACK_BYTES: Final = 1 << 20
#: The later services start after this time, while the device's monitor finishes the work.
WAIT_S: Final = 5.0


async def grow_mounted(site: Site, mount: Mount) -> str:
    """Let a writable ext4 or XFS fill its device. Return why that failed, or ""."""
    if (record := site.attachment()) is None or "ro" in mount.filesystem_options:
        return ""
    read_sizes = partial(filesystems.sizes, Host(), record.device, mount.kind)
    try:
        async with asyncio.timeout(WAIT_S):
            used_bytes, device_bytes = await in_thread(read_sizes, "read a superblock")
            if used_bytes and device_bytes - used_bytes >= SLACK_BYTES:
                await grow_attachment(site.run, site.volume, device_bytes)
    except TimeoutError:
        pass
    except ReplError as error:
        return error.why
    return ""


async def grow_unmounted(site: Site) -> str:
    """Attach the volume, grow its ext4, and detach it. Return why the tools failed, or "".

    Raises ReplError if the device cannot be attached or detached.
    """
    device = (await host_jobs.run(site, AttachVolume(site.volume)))["device"]
    ran = await programs.run_on_host(["e2fsck", "-f", "-p", device], {}, site.run)
    if ran.status in (0, 1):  # 1: it has corrected errors
        # An interrupted resize2fs would leave the filesystem damaged.
        ran = await asyncio.shield(programs.run_on_host(["resize2fs", device], {}, site.run))
    await host_jobs.run(site, DetachVolume(site.volume))
    return ran.last_line if ran.status else ""
