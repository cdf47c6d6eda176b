"""The space that a replica's files take. It reads no data, so the replica may be in use."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Final

from repl.disk.replica import sharing
from repl.disk.replica.digests import digests_path
from repl.disk.replica.metadata.file import metadata_path
from repl.disk.replica.snapshots import directories
from repl.disk.undo.file import folder_of as undo_folder_of

#: The unit of `st_blocks`, and of a device's size in sysfs.
SECTOR_BYTES: Final = 512
SYSFS_DEVICES = Path("/sys/dev/block")


@dataclass(frozen=True, slots=True)
class Footprint:
    """The allocated bytes of one replica. A block device counts with its whole size."""

    backing_bytes: int
    snapshots_bytes: int
    undo_bytes: int
    metadata_bytes: int
    is_device: bool
    #: `sharing.device_of` the backing. `backing_bytes` includes the blocks that it shares.
    sharing_device: int = 0
    #: When the backing was last written.
    written_ns: int = field(default=0, compare=False)


def measure(
    state_dir: str, node: str, snapshot_dir: str, backings: dict[str, str]
) -> dict[str, Footprint]:
    """Measure the volumes that share a `snapshot_dir`. `backings` is by volume. Blocks.

    The result lacks each volume whose files cannot all be measured.
    """
    areas_in = cache(partial(_snapshot_areas, state_dir, node))
    found = {}
    for name, backing in backings.items():
        with contextlib.suppress(OSError, ValueError):
            stored = directories.load(state_dir, name)
            areas = areas_in(snapshot_dir if stored is None else stored.current).get(name, [])
            found[name] = _measure_replica(state_dir, name, backing, areas)
    return found


def _snapshot_areas(state_dir: str, node: str, snapshot_dir: str) -> dict[str, list[str]]:
    """Return the directories VOLUME@NODE@ID of this node, by volume."""
    if snapshot_dir:
        # If this is missing, its disk may not be mounted, and the snapshots' space is unknown.
        paths = [os.path.join(snapshot_dir, name) for name in os.listdir(snapshot_dir)]
    else:
        paths = _paths_in(os.path.join(state_dir, "snapshots"))
    areas: dict[str, list[str]] = {}
    for path in paths:
        volume, _, rest = os.path.basename(path).partition("@")
        if rest.startswith(f"{node}@"):
            areas.setdefault(volume, []).append(path)
    return areas


def _measure_replica(state_dir: str, name: str, backing: str, areas: list[str]) -> Footprint:
    found = os.stat(backing)
    is_device = stat.S_ISBLK(found.st_mode)
    sectors = _device_sectors(found.st_rdev) if is_device else found.st_blocks
    metadata_paths = [metadata_path(state_dir, name), digests_path(state_dir, name)]
    return Footprint(
        backing_bytes=sectors * SECTOR_BYTES,
        snapshots_bytes=sum(_allocated_bytes(_paths_in(area)) for area in areas),
        undo_bytes=_allocated_bytes(_paths_in(undo_folder_of(state_dir, name))),
        metadata_bytes=_allocated_bytes(metadata_paths),
        is_device=is_device,
        sharing_device=0 if is_device else sharing.device_of(os.path.dirname(backing)),
        written_ns=0 if is_device else found.st_mtime_ns,
    )


def _device_sectors(device: int) -> int:
    return int((SYSFS_DEVICES / f"{os.major(device)}:{os.minor(device)}" / "size").read_text())


def _paths_in(folder: str) -> list[str]:
    try:
        return [os.path.join(folder, name) for name in os.listdir(folder)]
    except FileNotFoundError:
        return []


def _allocated_bytes(paths: Iterable[str]) -> int:
    total_bytes = 0
    for path in paths:
        # The worker makes some files only when it needs them, and deletes others at any time.
        with contextlib.suppress(FileNotFoundError):
            total_bytes += os.stat(path).st_blocks * SECTOR_BYTES
    return total_bytes
