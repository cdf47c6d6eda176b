"""`python no_io_uring.py COMMAND...`: execute a command that may not set up an io_uring.

A seccomp filter answers the call with EPERM, as a container runtime's does. It binds only that
command and its children. This file imports nothing of the project, so it runs from any folder.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import sys

#: The number of the call, on x86-64 and on arm64.
IO_URING_SETUP = 425
PR_SET_SECCOMP = 22
PR_SET_NO_NEW_PRIVS = 38
SECCOMP_MODE_FILTER = 2
SECCOMP_RET_ERRNO = 0x0005_0000
SECCOMP_RET_ALLOW = 0x7FFF_0000
BPF_LOAD_WORD = 0x20
BPF_JUMP_IF_EQUAL = 0x15
BPF_RETURN = 0x06
#: Each instruction is a code, the jumps for true and for false, and an operand.
FILTER = (
    (BPF_LOAD_WORD, 0, 0, 0),  # the call's number
    (BPF_JUMP_IF_EQUAL, 0, 1, IO_URING_SETUP),
    (BPF_RETURN, 0, 0, SECCOMP_RET_ERRNO | errno.EPERM),
    (BPF_RETURN, 0, 0, SECCOMP_RET_ALLOW),
)


def forbid_io_uring() -> None:
    """Install the filter in this process. Raises OSError."""
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in FILTER))
    program = ctypes.create_string_buffer(struct.pack("HP", len(FILTER), ctypes.addressof(code)))
    _prctl(PR_SET_NO_NEW_PRIVS, 1, 0)
    _prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(program))


def _prctl(option: int, first: int, second: int) -> None:
    arguments = map(ctypes.c_ulong, (first, second, 0, 0))
    if ctypes.CDLL(None, use_errno=True).prctl(option, *arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


if __name__ == "__main__":
    forbid_io_uring()
    os.execvp(sys.argv[1], sys.argv[1:])
