"""The stamp, which records a backing's identity, and the comparison of two stamps.

This module does no I/O; `Backing.stamp` reads the stamp of a real backing. The comparison must
tolerate a reboot, which may renumber devices. It must also detect a file that was deleted and
recreated, which may get the same inode number.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass


class BackingKind(enum.Enum):
    """The type of a backing: regular file or block device."""

    FILE = "file"
    BLOCK = "block"


@dataclass(frozen=True, slots=True)
class Stamp:
    """The identity of a backing. An unknown field is 0 or empty."""

    kind: BackingKind
    size_bytes: int
    #: st_dev of a file, st_rdev of a block device. Never compared, since a reboot may change it.
    device: int = 0
    inode: int = 0
    #: Whether the backing could carry an extended attribute when the stamp was taken.
    taggable: bool = False
    #: Random id in an extended attribute of the file, hexadecimal.
    tag: str = ""
    #: A block device's persistent identity: its serial number or WWN, and the partition number.
    serial: str = ""
    #: Whether the file is still being created with this tag and holds no data. See `open_replica`.
    creating: bool = False


def difference(recorded: Stamp, found: Stamp) -> str:
    """Return a clause that says why `found` is not the recorded backing, or "" if it is.

    The caller must compare the sizes, because a size mismatch has its own error code.
    """
    if recorded.kind is not found.kind:
        return f"the metadata was made for a {_noun(recorded)}, this is a {_noun(found)}"
    if recorded.kind is BackingKind.BLOCK:
        if recorded.serial != found.serial:
            shown = found.serial or "nothing"
            return f"the device identifies itself as {shown}, not as {recorded.serial or 'nothing'}"
        return ""
    if recorded.tag and found.tag:
        if recorded.tag != found.tag:
            return f"the file carries the id {found.tag}, not {recorded.tag}"
        return ""
    if recorded.tag and found.taggable:
        return (
            f"the file carries no id, and the one that was recorded has {recorded.tag} (a copy "
            "keeps the id if it is made with cp -a or rsync -X)"
        )
    if recorded.inode != found.inode:
        return f"the file has inode number {found.inode}, not {recorded.inode}"
    return ""


def _noun(stamp: Stamp) -> str:
    return "regular file" if stamp.kind is BackingKind.FILE else "block device"
