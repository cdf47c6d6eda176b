"""The status of a volume's block device on this node, which `replctl attach` has recorded."""

from __future__ import annotations

import os
import re
from pathlib import Path

from repl.api.schema import AttachmentStatus
from repl.attach.host.mounts import parse_mounts
from repl.attach.registry import Folder, Phase, Record
from repl.node.supervisor.waiting_clients import device_exists
from repl.system.boot import shared_boot_id


def attachment_of(run: Path, volume: str) -> AttachmentStatus | None:
    """Return the volume's device and its mount points. `run` holds the control socket.

    It touches neither the device nor its filesystem, so it does not wait for a frozen volume.
    """
    record = Folder(run, volume).load()
    if record is None or not _is_current(record):
        return None
    try:
        mounts = parse_mounts(Path("/proc/self/mountinfo").read_bytes())
        found = os.stat(record.device).st_rdev
    except OSError:
        return {"device": record.device, "mount_points": []}
    number = f"{os.major(found)}:{os.minor(found)}"
    # Btrfs reports a device number of its own, and so does a partition.
    source = re.compile(rf"{re.escape(record.device)}(p[0-9]+)?")
    points = [m.point for m in mounts if m.device == number or source.fullmatch(m.source)]
    return {"device": record.device, "mount_points": list(dict.fromkeys(points))}


def _is_current(record: Record) -> bool:
    if record.phase is Phase.ATTACHING or record.guardian.boot_id != shared_boot_id():
        return False
    return record.guardian.alive or device_exists(record)
