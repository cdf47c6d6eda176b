"""The status of a volume's block device on this node, which `replctl attach` has recorded."""

from __future__ import annotations

import os
import re
from functools import lru_cache
from pathlib import Path

from repl.api.schema import AttachmentStatus, HoldStatus, SnapshotDeviceStatus
from repl.attach.drivers.kernel import KernelDriver
from repl.attach.drivers.loop_device import binding_of
from repl.attach.host.mounts import parse_mounts
from repl.attach.registry import Folder, Phase, Record, folders, is_snapshot, lost_records
from repl.system.boot import shared_boot_id

#: Each status of each volume looks for a record, and making the paths would cost the most.
_folder = lru_cache(maxsize=1024)(Folder)


def attachment_of(run: Path, volume: str) -> AttachmentStatus | None:
    """Return the volume's device and its mount points. `run` holds the control socket.

    It touches neither the device nor its filesystem, so it does not wait for a frozen volume.
    """
    if (record := current_record(run, volume)) is None:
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


def holds_on(run: Path) -> list[HoldStatus]:
    """Return the devices that hold a volume over the network."""
    found: list[HoldStatus] = []
    for record in filter(None, (folder.load() for folder in folders(run))):
        is_current = record.phase is not Phase.ATTACHING
        if record.holder and is_current and record.guardian.boot_id == shared_boot_id():
            frozen = record.frozen or ("" if record.guardian.alive else "its monitor has died")
            found.append({"volume": record.volume, "device": record.device, "frozen": frozen})
    return found


def snapshot_devices_on(run: Path) -> list[SnapshotDeviceStatus]:
    """Return the read-only devices of snapshots."""
    found: list[SnapshotDeviceStatus] = []
    for folder in folders(run):
        record = device_record(run, folder.volume) if is_snapshot(folder.volume) else None
        if record is None:
            continue
        volume, _, snapshot = record.volume.partition("@")
        frozen = record.frozen if record.guardian.alive else "its monitor has died"
        found.append(
            {"volume": volume, "snapshot": snapshot, "device": record.device, "frozen": frozen}
        )
    return found


def failed_but_open(run: Path) -> dict[str, str]:
    """Return by volume a failed device that a user still keeps in existence."""
    # A record moves from its folder to the lost ones, so this order misses none.
    present = filter(None, (folder.load() for folder in folders(run)))
    failed = [*filter(_has_failed, present), *lost_records(run)]
    return {each.volume: each.device for each in failed if device_exists(each)}


def _has_failed(record: Record) -> bool:
    """Return whether a device has lost its program, or its force-detach has begun."""
    if record.program is not None and not record.program.alive:
        return True
    return record.phase is Phase.ENDING and bool(record.frozen) and not record.is_attempt


def current_record(run: Path, volume: str) -> Record | None:
    """Return the record of the device on this node's replica; see `device_record`."""
    record = device_record(run, volume)
    # A holder's device does not depend on the replica that a move may have brought to its node.
    return None if record is None or record.holder else record


def device_record(run: Path, volume: str) -> Record | None:
    """Return the record of the volume's device, if that is attached and still exists."""
    record = _folder(run, volume).load()
    if record is None or record.phase is Phase.ATTACHING:
        return None
    is_of_this_boot = record.guardian.boot_id == shared_boot_id()
    return record if is_of_this_boot and (record.guardian.alive or device_exists(record)) else None


def device_exists(record: Record) -> bool:
    """Return whether the kernel still has the device.

    A killed attachment monitor leaves its record behind whether or not the device remains.
    """
    if record.way == KernelDriver.name:
        return KernelDriver(record.mark).owns(Path(record.device))
    return bool(record.mark) and binding_of(record.device) == record.mark
