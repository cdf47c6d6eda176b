"""The kernel's table of mounts, parsed. See proc(5), /proc/pid/mountinfo."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

_OCTAL = re.compile(rb"\\([0-7]{3})")


@dataclass(frozen=True, slots=True)
class Mount:
    """One mount. `device` is the filesystem's "major:minor", and `source` is the mounted path."""

    point: str
    kind: str
    source: str
    device: str
    #: The options of this mount, and those of the filesystem in all its mounts.
    options: tuple[str, ...] = field(default=(), compare=False)
    filesystem_options: tuple[str, ...] = field(default=(), compare=False)
    #: The table's names for this mount, and for the one that it is mounted in.
    id: str = field(default="", compare=False)
    parent_id: str = field(default="", compare=False)
    #: The directory of the filesystem that it shows.
    root: str = field(default="/", compare=False)


def parse_mounts(table: bytes) -> list[Mount]:
    """Return the mounts in a mountinfo table, skipping malformed lines."""
    mounts = []
    for line in table.splitlines():
        left, separator, right = line.partition(b" - ")
        fields, more = left.split(b" "), right.split(b" ")
        if separator and len(fields) >= 6 and len(more) >= 2:
            point, kind, source, device = map(_text, (fields[4], more[0], more[1], fields[2]))
            own, shared = (tuple(_text(each).split(",")) for each in (fields[5], more[-1]))
            own_id, parent_id, _, root = map(_text, fields[:4])
            mounts.append(Mount(point, kind, source, device, own, shared, own_id, parent_id, root))
    return mounts


def at(mounts: Iterable[Mount], point: str) -> Mount | None:
    """Return the topmost mount on exactly this directory, if there is one."""
    found = [mount for mount in mounts if mount.point == point]
    return found[-1] if found else None


def cover_of(table: Sequence[Mount], mount: Mount) -> Mount | None:
    """Return a mount that hides this one, on its directory or on one above, if there is one."""
    by_id = {each.id: each for each in table if each.id}
    path, inner_id, outer = mount.point, "", by_id.pop(mount.id, None)
    while outer is not None:
        for other in table:
            is_beside = other.parent_id == outer.id and other.id not in (outer.id, inner_id)
            # A mount on the root hides nothing, because a path starts below it.
            if is_beside and other.point != "/" and f"{path}/".startswith(f"{other.point}/"):
                return other
        path, inner_id, outer = outer.point, outer.id, by_id.pop(outer.parent_id, None)
    return None


def with_submounts(table: Iterable[Mount], chosen: list[Mount]) -> list[Mount]:
    """Return the chosen mounts and all that were mounted on or below them, in the table's order."""
    found: list[Mount] = []
    for mount in table:
        if mount in chosen or any(f"{mount.point}/".startswith(f"{on.point}/") for on in found):
            found.append(mount)
    return found


def parse_fstab(table: bytes) -> list[str]:
    """Return the mount points in /etc/fstab. See fstab(5)."""
    rows = [line.split() for line in table.splitlines() if not line.lstrip().startswith(b"#")]
    return [_text(row[1]) for row in rows if len(row) > 1 and row[1].startswith(b"/")]


def parse_swaps(table: bytes) -> list[str]:
    """Return the paths in /proc/swaps."""
    return [_text(line.split()[0]) for line in table.splitlines()[1:]]


def _text(field: bytes) -> str:
    """Decode the octal escapes that the kernel uses for space, tab, newline and backslash."""
    return os.fsdecode(_OCTAL.sub(lambda match: bytes([int(match[1], 8)]), field))
