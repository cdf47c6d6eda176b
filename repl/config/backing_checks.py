"""Checks for errors and risks in a backing's path. They do not open the backing.

`replctl config check` and the store share these checks, so both report the same cause.

A lookup on an unresponsive filesystem can block forever, so `check_each` runs lookups in threads
with a deadline. A hung filesystem only weakens the check for that one volume, and never blocks
loading the configuration.
"""

from __future__ import annotations

import glob
import os
import stat
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import PurePath
from shlex import quote
from threading import Thread
from typing import TypeVar

from repl.system.backing_layers import device_bytes, layers_of
from repl.system.files import read_attribute

UDEV_DATABASE = "/run/udev/data"
_RAM_FILESYSTEMS = frozenset({"tmpfs", "ramfs", "devtmpfs", "hugetlbfs"})
_RAM_DEVICES = ("/dev/ram", "/dev/zram")
#: The deadline for all lookups of one `check_each` together.
LOOKUP_TIMEOUT_S = 2.0

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class PathProblem:
    """Why a path cannot be a backing, and the command that helps, if there is one."""

    cause: str
    advice: str = ""


def path_problem(path: str) -> PathProblem | None:
    """Return why no backing can be opened or created at `path`. Raises PermissionError."""
    try:
        mode = os.stat(path).st_mode
    except FileNotFoundError:
        return _absent_problem(path)
    except PermissionError:
        raise
    except OSError as error:
        return PathProblem(f"{path} cannot be reached: {error.strerror}")
    if stat.S_ISDIR(mode):
        return PathProblem(f"{path} is a folder; name a file in it, or a block device")
    if stat.S_ISREG(mode) and _is_under_dev(path):
        return PathProblem(f"{path} is a regular file in /dev, not a device", _LIST_DEVICES)
    if not stat.S_ISREG(mode) and not stat.S_ISBLK(mode):
        return PathProblem(f"{path} is neither a regular file nor a block device")
    return None


_LIST_DEVICES = "To list the devices:  lsblk --paths"


def _absent_problem(path: str) -> PathProblem | None:
    if _is_under_dev(path):
        return PathProblem(f"there is no device {os.path.realpath(path)}", _LIST_DEVICES)
    if os.path.islink(path):
        return PathProblem(f"{path} is a link to {os.readlink(path)}, which does not exist")
    folder = os.path.dirname(path) or "."
    if os.path.isdir(folder):
        return None
    for part in PurePath(folder).parts:
        if part.startswith(("~", "$")):
            return PathProblem(f"{part} is not expanded in the configuration; write the full path")
    return PathProblem(
        f"there is no folder {folder}",
        f"If it is on a filesystem of its own, mount that. Otherwise:  mkdir -p {quote(folder)}",
    )


def snapshot_dir_problem(path: str) -> str:
    """Return why a configured `snapshot_dir` cannot be used, or ""."""
    if not path or os.path.isdir(path) or not os.access(_existing_part(path), os.X_OK):
        return ""
    return f"there is no folder {path}. Mount its filesystem, or:  mkdir -p {quote(path)}"


def _existing_part(path: str) -> str:
    existing = os.path.realpath(path)
    while not os.path.exists(existing):
        existing = os.path.dirname(existing)
    return existing


def _is_under_dev(path: str) -> bool:
    real = os.path.realpath(path)
    return real.startswith("/dev/") and not real.startswith(("/dev/shm/", "/dev/hugepages/"))


def size_of(path: str) -> int | None:
    """Return the size of a file or block device, or None if it is missing or has no known size."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return device_bytes(status.st_rdev) if stat.S_ISBLK(status.st_mode) else status.st_size


def ram_warning(what: str, path: str) -> str:
    """Return a warning if `path`, which need not exist yet, is kept in RAM; else ""."""
    layers = layers_of(_existing_part(path))
    if not layers:
        return ""
    lowest = layers[-1]
    if len(lowest.key) == 1:
        medium = lowest.path if lowest.path.startswith(_RAM_DEVICES) else ""
    else:
        medium = _ram_filesystem(lowest.key[0])
    return f"{what} {path} is in RAM ({medium}): a reboot erases it" if medium else ""


def _ram_filesystem(device: int) -> str:
    number = f"{os.major(device)}:{os.minor(device)}"
    for line in read_attribute("/proc/self/mountinfo").split("\n"):
        mount, _, filesystem = line.partition(" - ")
        if mount.split(" ")[2:3] == [number]:
            kind, source, *_ = filesystem.split(" ")
            if kind in _RAM_FILESYSTEMS:
                return kind
            return source if source.startswith(_RAM_DEVICES) else ""
    return ""


def udev_warning(path: str) -> str:
    """Return a warning if udev manages this device and does not hide its content; else ""."""
    try:
        status = os.stat(path)
    except OSError:
        return ""
    if not stat.S_ISBLK(status.st_mode):
        return ""
    number = f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"
    entry = read_attribute(f"{UDEV_DATABASE}/b{number}")
    if not entry or "E:REPL_BACKING=1" in entry.split("\n"):
        return ""
    return (
        f"this host may activate LVM or md inside {path} and write past the replication. "
        "With 63-repl-hide.rules installed (the Debian package has it), add this line to "
        f'/etc/udev/rules.d/63-repl-backings.rules:  {_udev_match(path)}, ENV{{REPL_BACKING}}="1"'
    )


def _udev_match(path: str) -> str:
    node = os.path.realpath(path)
    links = (path, *sorted(glob.glob("/dev/disk/by-id/*")), *glob.glob("/dev/disk/by-path/*"))
    for link in links:
        # An LVM physical volume's link is derived from the device's content, which the udev rule
        # hides.
        stable = link.startswith("/dev/") and "/lvm-pv-uuid-" not in link
        if stable and link != node and os.path.realpath(link) == node:
            return f'SYMLINK=="{link.removeprefix("/dev/")}"'
    return f'KERNEL=="{os.path.basename(node)}"'


def check_each(
    keys: Iterable[str], check: Callable[[str], Result], timeout_s: float | None = None
) -> dict[str, Result]:
    """Call `check` for each key in parallel; return the results that came in time."""
    found: dict[str, Result] = {}

    def store(key: str) -> None:
        found[key] = check(key)

    threads = [Thread(target=store, args=(key,), daemon=True) for key in keys]
    for thread in threads:
        thread.start()
    deadline_s = time.monotonic() + (timeout_s or LOOKUP_TIMEOUT_S)
    for thread in threads:
        thread.join(max(0.0, deadline_s - time.monotonic()))
    return dict(found)


def identities(backings: Iterable[str]) -> dict[str, tuple[object, ...]]:
    """Return each backing's identities: its path, its real path and its (device, inode).

    Two paths that share an identity name the same backing. If the lookup does not finish in time,
    the path is the only identity.
    """
    paths = dict.fromkeys(backing for backing in backings if backing)
    found = check_each(paths, _look_up)
    return {path: (path, *found.get(path, ())) for path in paths}


def _look_up(backing: str) -> tuple[object, ...]:
    path = os.path.realpath(backing)
    try:
        status = os.stat(backing)
    except OSError:
        # A missing backing is created later. If the backing is inaccessible, the worker that opens
        # it reports that.
        return (path,)
    return (path, (status.st_dev, status.st_ino))
