"""The memory through which a worker leaves its failover arming to its successor.

Arming must survive a restart of the worker, but neither a restart of the daemon nor a stop of the
volume. It must also be withdrawn before the worker's next frame leaves. A message to the supervisor
could still be queued when the worker dies. So the supervisor creates an anonymous file whenever the
volume starts, and each worker writes to it directly.
"""

from __future__ import annotations

import os
import struct
from typing import Final

from repl.core.model.failover import Arming, LogPosition

#: An `Arming`. Without a position, its last five numbers are 0.
_LAYOUT: Final = struct.Struct("=Q?Q?5Q")


def create() -> int:
    """Return the descriptor of a new, empty memory. Raises OSError."""
    return os.memfd_create("repl-arming")


def load(fd: int) -> Arming | None:
    """Return the last arming that was stored, if any."""
    data = os.pread(fd, _LAYOUT.size, 0)
    if len(data) != _LAYOUT.size:
        return None
    node_id, is_armed, serial, has_seen_restore, *numbers = _LAYOUT.unpack(data)
    position = LogPosition(*numbers) if any(numbers) else None
    return Arming(node_id, is_armed, serial, has_seen_restore, position)


def store(fd: int, arming: Arming) -> None:
    """Replace the arming. Raises OSError, which must end the worker."""
    *fields, _ = arming
    os.pwrite(fd, _LAYOUT.pack(*fields, *(arming.position or LogPosition(0, 0, 0, 0, 0))), 0)
