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

from repl.core.model.failover import Arming

_LAYOUT: Final = struct.Struct("=Q?Q")


def create() -> int:
    """Return the descriptor of a new, empty memory. Raises OSError."""
    return os.memfd_create("repl-arming")


def load(fd: int) -> Arming | None:
    """Return the last arming that was stored, if any."""
    data = os.pread(fd, _LAYOUT.size, 0)
    return Arming(*_LAYOUT.unpack(data)) if len(data) == _LAYOUT.size else None


def store(fd: int, arming: Arming) -> None:
    """Replace the arming. Raises OSError, which must end the worker."""
    os.pwrite(fd, _LAYOUT.pack(*arming), 0)
