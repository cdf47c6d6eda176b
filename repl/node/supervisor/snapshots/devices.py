"""Removing the devices of snapshots that no process on this node uses."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from repl.api.jobs import DetachVolume
from repl.attach.registry import folders
from repl.messages.errors import ReplError
from repl.node.supervisor import file_work
from repl.node.supervisor.services import host_jobs

#: Selects a snapshot by its name and its id.
IsMeant = Callable[[str, str], bool]


async def detach_unused(control: Path, volume: str, is_meant: IsMeant) -> list[str]:
    """Detach a volume's snapshots, except the mounted or open ones. Raises ReplError.

    Returns each one that is detached, as VOL@SNAPSHOT.
    """
    detached = []
    for name in await file_work.run(_attached, control.parent, volume, is_meant):
        try:
            await host_jobs.run_once(control, DetachVolume(name), {})
            detached.append(name)
        except ReplError as error:
            if error.code not in ("DEVICE_IN_USE", "ATTACH_BUSY", "NOT_ATTACHED"):
                raise
    return detached


def _attached(run: Path, volume: str, is_meant: IsMeant) -> list[str]:
    names = []
    for folder in folders(run):
        owner, _, snapshot = folder.volume.partition("@")
        record = folder.load() if owner == volume and snapshot else None
        if record is not None and is_meant(snapshot, record.snapshot_id):
            names.append(folder.volume)
    return names
