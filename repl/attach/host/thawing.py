"""Thawing the filesystems that a snapshot's freezer has left frozen when it was killed.

A freezer holds a lock on a marker file until it has ended, and removes the file if it ends in
order. A killed one still completes a freeze that waits for the volume, so a thaw before its end
would come too early.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Final

from repl.attach.host import mounts, stack
from repl.attach.host.host import Host
from repl.system.files import opened

MARKER_STEM: Final = ".frozen-"


def marker_of(run: Path, volume: str) -> Path:
    return run / f"{MARKER_STEM}{volume}"


def filesystems_on(host: Host, device: str) -> list[mounts.Mount]:
    """Return one mount of each filesystem on a device, oldest first, unless another hides it."""
    table, found = host.mounts(), dict[str, mounts.Mount]()
    for each in stack.mounts_of(table, device) if device else ():
        if mounts.at(table, each.point) == each:
            found.setdefault(each.device, each)  # a later one may be a bind of a single file
    return list(found.values())


def thaw_leftovers(host: Host, marker: Path, device: str) -> list[str]:
    """Return the mount points that were thawed. The marker stays while its freezer lives.

    It blocks while the device does. Raises ReplError if fsfreeze(8) is missing.
    """
    try:
        with opened(marker) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not os.fstat(lock).st_nlink:  # the freezer has ended in order just now
                return []
            points = [each.point for each in filesystems_on(host, device)]
            # The kernel has no query for this state. The call fails unless it was frozen.
            ends = {it: host.run("fsfreeze", "--unfreeze", "--", it).status for it in points}
            if min(ends.values(), default=0) >= 0:  # else it was killed
                marker.unlink()
            return [point for point, status in ends.items() if not status]
    except OSError:
        return []
