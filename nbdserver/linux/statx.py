"""statx(2), which Python does not have, for what the kernel knows without asking a server."""

from __future__ import annotations

import ctypes
import struct
from typing import Final

STATX_SIZE: Final = 0x200
STATX_BTIME: Final = 0x800
STATX_DIOALIGN: Final = 0x2000
_AT_EMPTY_PATH: Final = 0x1000
_AT_STATX_DONT_SYNC: Final = 0x4000
_STATX: Final = struct.Struct("=I36xQ104xII96x")
_BIRTH: Final = struct.Struct("=I76xqI")
_Statx: Final = ctypes.c_char * _STATX.size

_call = getattr(ctypes.CDLL(None), "statx", None)


def statx(descriptor: int, field: int) -> tuple[int, ...] | None:
    """Return stx_mask, stx_size, stx_dio_mem_align and stx_dio_offset_align.

    Return None if the kernel does not report `field`.
    """
    return _fields_of(descriptor, field, _STATX)


def birth_time_ns(descriptor: int) -> int | None:
    """Return when a file was created, or None if its filesystem does not record that."""
    found = _fields_of(descriptor, STATX_BTIME, _BIRTH)
    return None if found is None else found[1] * 10**9 + found[2]


def _fields_of(descriptor: int, field: int, layout: struct.Struct) -> tuple[int, ...] | None:
    buffer = _Statx()
    flags = _AT_EMPTY_PATH | _AT_STATX_DONT_SYNC
    if _call is None or _call(descriptor, b"", flags, field, buffer):
        return None
    found = layout.unpack_from(buffer)
    return found if found[0] & field else None
