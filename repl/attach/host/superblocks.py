"""Reach a mounted filesystem through its block device, even if no path leads to it.

A further mount of a device shares the filesystem that the kernel already has. This one is attached
to no directory, so nothing else can see it, and it ends with its descriptor. See fsopen(2).
"""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

#: It has a folder for each driver, in which each device with such a filesystem has its own.
_SYSFS: Final = Path("/sys/fs")
_KINDS_BY_DRIVER: Final = {"ext4": ("ext4", "ext3", "ext2"), "xfs": ("xfs",), "f2fs": ("f2fs",)}
#: These numbers are the same on all architectures that we run on.
_FSOPEN, _FSCONFIG, _FSMOUNT = 430, 431, 432
_CLOEXEC: Final = 1
_SET_FLAG, _SET_STRING, _CREATE = 0, 1, 6

_libc = ctypes.CDLL(None, use_errno=True)


def kinds_on(device: str) -> tuple[str, ...]:
    """Return the types that a device's filesystem may have, if it is in use and can shut down."""
    for driver, kinds in _KINDS_BY_DRIVER.items():
        if (_SYSFS / driver / Path(device).name).exists():
            return kinds
    return ()


@contextlib.contextmanager
def mounted_again(device: str) -> Iterator[str]:
    """Yield a path to the filesystem that is in use on a device. Raises OSError.

    The device must have failed. Otherwise this could write to one that has just been unmounted.
    """
    mount = _mount_as_it_is(device)
    try:
        yield f"/proc/self/fd/{mount}"
    finally:
        os.close(mount)


def _mount_as_it_is(device: str) -> int:
    for kind in kinds_on(device):
        # The kernel refuses any type or mode but the present one.
        for mode in (b"rw", b"ro"):
            with contextlib.suppress(OSError):
                return _mount(device, kind, mode)
    raise OSError(f"no filesystem is in use on {device}")


def _mount(device: str, kind: str, mode: bytes) -> int:
    context = _call(_FSOPEN, kind.encode(), _CLOEXEC)
    try:
        _call(_FSCONFIG, context, _SET_STRING, b"source", os.fsencode(device), 0)
        _call(_FSCONFIG, context, _SET_FLAG, mode, None, 0)
        _call(_FSCONFIG, context, _CREATE, None, None, 0)
        return _call(_FSMOUNT, context, _CLOEXEC, 0)
    finally:
        os.close(context)


def _call(*arguments: int | bytes | None) -> int:
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = _libc.syscall(*words)
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
