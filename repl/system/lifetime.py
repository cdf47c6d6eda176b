"""How a command or a job ends: by a signal that lets it clean up, or with its daemon."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

NICENESS: Final = 10
#: The daemon is shielded from the OOM killer, and this process must not inherit that.
OOM_SCORE_ADJUST: Final = "500"
PR_SET_PDEATHSIG: Final = 1


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Let SIGTERM and SIGHUP act like Ctrl-C, unless they are ignored or have a handler."""
    with contextlib.ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) == signal.SIG_DFL:
                before = signal.signal(number, signal.default_int_handler)
                stack.callback(signal.signal, number, before)
        yield


def enter_background(daemon_pid: int) -> None:
    """Lower this process's priority, and tie it to the life of its parent, the daemon."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != daemon_pid:
        sys.exit("The daemon has ended.")
    os.nice(NICENESS)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(OOM_SCORE_ADJUST)
