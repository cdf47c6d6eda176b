"""The free space that a sparse backing file can grow into."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from typing import Any

from repl.config import disk_marks
from repl.disk.replica.backing import Backing
from repl.disk.replica.stamp import BackingKind

#: Space is low if less than this fraction of the volume's size is free, and the backing could need
#: more than is free.
LOW_PART = 0.1
#: More than a disk writes between two looks. The wastebasket leaves this much free for a backing.
HEADROOM_BYTES = 4 << 30


@dataclass(frozen=True, slots=True)
class Space:
    """Space figures in bytes. `needed_bytes` is the backing's holes and its shared blocks."""

    free_bytes: int
    needed_bytes: int
    size_bytes: int
    #: The size of an over-committed filesystem, or else 0.
    thin_bytes: int = 0
    #: What the wastebasket would free on an over-committed filesystem.
    spare_bytes: int = 0

    @property
    def low(self) -> bool:
        """Whether the backing may soon run out of space."""
        return self.free_bytes < min(self.needed_bytes, int(self.size_bytes * LOW_PART))

    @property
    def is_thin(self) -> bool:
        return bool(self.thin_bytes)

    @property
    def is_ample(self) -> bool:
        """Whether the replica could take over from a primary whose disk is full."""
        if self.is_thin:  # the other volumes take from the same space
            return self.free_bytes + self.spare_bytes >= self.thin_bytes * LOW_PART
        return not self.low

    def to_json(self) -> dict[str, Any]:
        """Return the `space` object of the volume's status."""
        return {
            "free_bytes": self.free_bytes,
            "needed_bytes": self.needed_bytes,
            "low": self.low,
            "is_thin": self.is_thin,
        }


def space_of(backing: Backing) -> Space | None:
    """Return the space figures for a backing file.

    Returns None for a block device, which does not grow, and if the filesystem cannot be queried.
    """
    if backing.kind is not BackingKind.FILE:
        return None
    try:
        filesystem = os.fstatvfs(backing.fileno())
        occupied = os.fstat(backing.fileno()).st_blocks * 512
    except OSError:
        return None
    if backing.can_share:
        occupied = max(0, occupied - backing.spare.shared_bytes_of(backing.path))
    free = filesystem.f_bavail * filesystem.f_frsize
    space = Space(free, max(0, backing.size_bytes - occupied), backing.size_bytes)
    if not disk_marks.is_thin(os.path.dirname(backing.path)):
        return space
    total_bytes = filesystem.f_blocks * filesystem.f_frsize
    return replace(space, thin_bytes=total_bytes, spare_bytes=backing.spare.bytes_at(backing.path))


def claim_space(backing: Backing) -> Space | None:
    """Like `space_of`, after the wastebasket has yielded what the backing may soon need. Blocks."""
    if (space := space_of(backing)) is None:
        return None
    wanted_bytes = min(space.needed_bytes, max(HEADROOM_BYTES, int(space.size_bytes * LOW_PART)))
    if space.free_bytes >= wanted_bytes:
        return space
    backing.spare.claim(backing.path, wanted_bytes)
    return space_of(backing)
