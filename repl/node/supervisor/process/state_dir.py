"""Creation and locking of the state directory, which only one daemon may use at a time.

The lock is a flock(2) on `STATE_DIR/repld.lock`. It ends with the process, so a crash leaves no
stale lock. This module must write no other file, so that a second daemon changes nothing.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from pathlib import Path

from repl.attach.host.mounts import parse_fstab, parse_mounts
from repl.disk.replica.metadata.file import sync_dir
from repl.messages.errors import ConfigInvalid, PermissionRefused, Refused, ReplError

LOCK_NAME = "repld.lock"
MODE = 0o700
FSTAB = Path("/etc/fstab")
MOUNT_TABLE = Path("/proc/self/mountinfo")


class StateDirLock:
    """An exclusive lock on a state directory, held from construction until `close`."""

    def __init__(self, path: str) -> None:
        """Create the directory if it is missing, and lock it.

        Raises Refused (STATE_DIR_IN_USE, STATE_DIR_NOT_MOUNTED), PermissionRefused or
        ConfigInvalid.
        """
        lock_path = os.path.join(path, LOCK_NAME)
        if not os.path.exists(lock_path):
            _require_mounted(path)
        try:
            _make_durably(os.path.abspath(path))
            self._fd = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise _failure(error, path) from error
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(self._fd, 32, 0).decode("ascii", "replace").strip()
            os.close(self._fd)
            raise Refused(
                f"the state directory {path} is in use",
                f"another repld, process {holder or 'unknown'}, has locked {lock_path}",
                "stop it, or give this node its own [node] state_dir",
                code="STATE_DIR_IN_USE",
            ) from None
        # The PID is only used in the error message above, so a short write is harmless.
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)

    def close(self) -> None:
        """Release the lock."""
        os.close(self._fd)


def _require_mounted(path: str) -> None:
    """Raise Refused if a new state would lie under a mount point that lacks its filesystem.

    The node would start blank, and could copy its volumes to the root filesystem. If the missing
    disk is encrypted, that would be in clear text.
    """
    try:
        listed = parse_fstab(FSTAB.read_bytes())
        mounted = {mount.point for mount in parse_mounts(MOUNT_TABLE.read_bytes())}
    except OSError:
        return  # a container may have neither
    real_path = Path(os.path.realpath(path))
    for point in map(os.path.realpath, listed):
        # A chroot's table of mounts may lack its root.
        if point != "/" and point not in mounted and real_path.is_relative_to(point):
            raise Refused(
                f"the state directory {path} is on a filesystem that is not mounted",
                f"{FSTAB} lists {point}, and nothing is mounted there",
                f"unlock and mount it; if it is gone for good, remove its line from {FSTAB}",
                code="STATE_DIR_NOT_MOUNTED",
            )


def _make_durably(path: str) -> None:
    """Create a directory and its missing parents, and make their entries durable. Raises OSError.

    If a power loss removed the directory, the metadata would be lost with it, and the node would
    refuse its own backing as unknown.
    """
    made = [path]
    while not os.path.exists(parent := os.path.dirname(made[-1])):
        made.append(parent)
    os.makedirs(path, mode=MODE, exist_ok=True)
    for each in made:
        # If we may not read the parent, we almost certainly did not create this entry. The
        # exception is a parent that is writable but not readable.
        with contextlib.suppress(PermissionError):
            sync_dir(os.path.dirname(each))


def _failure(error: OSError, path: str) -> ReplError:
    what = f"the state directory {path} cannot be used"
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return PermissionRefused(
            what, f"{error.strerror}: {error.filename}", f"make {path} writable for this user"
        )
    return ConfigInvalid(
        what, f"{error.strerror}: {error.filename}", "write another path in [node] state_dir"
    )
