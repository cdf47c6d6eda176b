"""The rule for a mount that is taken over: it must show the part that its entry chooses.

A remount cannot change the subvolume or the subdirectory. The programs would write to one part, and
find another after a failover. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import PurePosixPath

from repl.attach.host.mounts import Mount
from repl.config.services import ServiceSettings


def shows_other_part(mount: Mount, options: str) -> bool:
    """Return whether the mount is known not to show the part that these options choose."""
    wanted = _values(options.split(","))
    shown = _values(mount.filesystem_options)
    if "subvolid" in wanted and wanted["subvolid"] != shown.get("subvolid"):
        return True
    if wanted.keys().isdisjoint(("subvol", "X-mount.subdir")):
        return False
    subvolume = wanted.get("subvol", shown.get("subvol", ""))
    steps = (each.strip("/") for each in (subvolume, wanted.get("X-mount.subdir", "")))
    return PurePosixPath(mount.root) != PurePosixPath("/", *steps)


def replaces_other_part(entry: ServiceSettings, former: ServiceSettings) -> bool:
    """Return whether a mount that has not stopped has another part of the volume in this place.

    That shows even if the entry has no option, and so leaves the choice to the filesystem.
    """
    is_same_point = (former.volume, former.words) == (entry.volume, entry.words)
    return is_same_point and former.kind == entry.kind and former.place != entry.place


def _values(options: Iterable[str]) -> dict[str, str]:
    parted = (each.strip().partition("=") for each in options)
    return {key: value.strip('"') for key, _, value in parted}
