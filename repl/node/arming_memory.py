"""The memories through which a worker leaves its failover arming to its successors.

An arming must be withdrawn before the worker's next frame leaves. A message to the supervisor could
still be queued when the worker dies, and a disk may hang. So each worker writes directly to memory:

- The supervisor creates an anonymous file whenever the volume starts. It outlives a worker.
- Under etcd, a file on tmpfs outlives the daemon too (`KeptArming`). It never says "armed": the
  core decides by the restart rule whether the node arms again.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import math
import os
import struct
from pathlib import Path
from typing import Final

from repl.core.model.failover import PACEMAKER, Arming, FailoverPolicy, LogPosition
from repl.system import memory_files

#: An `Arming` up to its position. Without a position, the last five numbers are 0.
_LAYOUT: Final = struct.Struct("=Q?Q?5Q")
#: `alive_s`, or NaN, and `fingerprint`. A worker of an older release writes neither.
_RESTART_LAYOUT: Final = struct.Struct("=dQ")
_SIZE_BYTES: Final = _LAYOUT.size + _RESTART_LAYOUT.size


def create() -> int:
    """Return the descriptor of a new, empty memory. Raises OSError."""
    return memory_files.create("repl-arming")


def load(fd: int) -> Arming | None:
    """Return the last arming that was stored, if any."""
    return _decode(os.pread(fd, _SIZE_BYTES, 0))


def store(fd: int, arming: Arming) -> None:
    """Replace the arming. Raises OSError, which must end the worker."""
    os.pwrite(fd, _encode(arming), 0)


def kept_path(run_dir: str, volume: str) -> Path:
    return Path(run_dir, "arming", volume)


class KeptArming:
    """The file `RUN/arming/VOL`. Its content counts only in the same boot, with the same arbiter.

    Nothing is kept without etcd, or if the run directory is not on tmpfs.
    """

    def __init__(self, run_dir: str, volume: str, policy: FailoverPolicy, boot_id: str) -> None:
        self._fd: int | None = None
        self._header = hashlib.sha256(f"1 {boot_id} {policy.arbiter_id}".encode()).digest()
        if not run_dir:
            return
        path = kept_path(run_dir, volume)
        if boot_id and policy.arbiter_id and policy.engine != PACEMAKER:
            with contextlib.suppress(OSError):
                self._fd = _open_on_tmpfs(path, len(self._header) + _SIZE_BYTES)
        if self._fd is None:
            # This worker could not withdraw what an earlier one has left there.
            with contextlib.suppress(OSError):
                path.unlink()

    def load(self) -> Arming | None:
        """Return what an earlier daemon has left, if anything."""
        if self._fd is None:
            return None
        data = os.pread(self._fd, len(self._header) + _SIZE_BYTES, 0)
        return _decode(data[len(self._header) :]) if data.startswith(self._header) else None

    def store(self, arming: Arming) -> None:
        """Replace the content. Raises OSError, which must end the worker."""
        if self._fd is not None:
            os.pwrite(self._fd, self._header + _encode(arming._replace(is_armed=False)), 0)


def _open_on_tmpfs(path: Path, size_bytes: int) -> int:
    """Open the file with its space reserved. Raises OSError, also if it would be on a disk."""
    probe = os.open(path.parent.parent, os.O_TMPFILE | os.O_RDWR, 0o600)
    try:
        fcntl.fcntl(probe, memory_files.F_GET_SEALS)  # only files in memory have seals
    finally:
        os.close(probe)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        os.posix_fallocate(fd, 0, size_bytes)
    except OSError:
        os.close(fd)
        raise
    return fd


def _encode(arming: Arming) -> bytes:
    alive_s = math.nan if arming.alive_s is None else arming.alive_s
    position = arming.position or LogPosition(0, 0, 0, 0, 0)
    return _LAYOUT.pack(*arming[:4], *position) + _RESTART_LAYOUT.pack(alive_s, arming.fingerprint)


def _decode(data: bytes) -> Arming | None:
    if len(data) < _LAYOUT.size:
        return None
    node_id, is_armed, serial, has_seen_restore, *numbers = _LAYOUT.unpack_from(data)
    position = LogPosition(*numbers) if any(numbers) else None
    arming = Arming(node_id, is_armed, serial, has_seen_restore, position)
    if len(data) < _SIZE_BYTES:
        return arming
    alive_s, fingerprint = _RESTART_LAYOUT.unpack_from(data, _LAYOUT.size)
    alive_s = None if math.isnan(alive_s) else alive_s
    return arming._replace(alive_s=alive_s, fingerprint=fingerprint)
