"""`python -m repl.cli.background PID ARGUMENT...`: `replctl` as a child of the daemon PID."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
from pathlib import Path
from typing import Final

NICENESS: Final = 10
#: The daemon is shielded from the OOM killer, and this process must not inherit that.
OOM_SCORE_ADJUST: Final = "500"
PR_SET_PDEATHSIG: Final = 1


def main() -> None:
    """Lower this process's priority, tie it to the daemon's life, and run the command."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != int(sys.argv.pop(1)):
        sys.exit("The daemon has ended.")
    os.nice(NICENESS)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(OOM_SCORE_ADJUST)
    from repl.cli.main import entry

    entry()


if __name__ == "__main__":
    main()
