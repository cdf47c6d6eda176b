"""Reach a filesystem that other mounts hide, without taking those from anyone else."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Sequence
from typing import Final

from repl.attach.host.mounts import Mount

_CLONE_NEWNS: Final = 0x20000
#: MS_REC and MS_PRIVATE.
_ALL_PRIVATE: Final = 0x4000 | 0x40000
#: MNT_DETACH and UMOUNT_NOFOLLOW.
_LAZILY: Final = 2 | 8

_libc = ctypes.CDLL(None, use_errno=True)


def hide_from_this_thread(covers: Sequence[Mount]) -> bool:
    """Move this thread into a mount namespace without these mounts. Return False if that fails.

    The thread must end soon, because its namespace keeps all other filesystems in use.
    """
    if _libc.unshare(_CLONE_NEWNS):
        return False
    # Otherwise the unmounts would propagate to the host.
    if _libc.mount(None, b"/", None, ctypes.c_ulong(_ALL_PRIVATE), None):
        return False
    for cover in reversed(covers):
        _libc.umount2(os.fsencode(cover.point), _LAZILY)
    return True
