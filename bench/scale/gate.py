"""Has all jobs of one fio begin together, when the last of them is connected.

Each job has a clock of its own, and fio adds up their requests as if they had run at the same time.
Where the first ones keep the machine busy, the last ones connect after those have ended.
"""

from __future__ import annotations

import fcntl
import shlex
import tempfile
from collections.abc import Callable
from pathlib import Path

from bench import fio


def run_together(
    command: list[str], jobs: int, deadline_s: float, before_start: Callable[[], object]
) -> str:
    """As `fio.run`; `before_start` is called once, when all `jobs` wait and none has begun."""
    with tempfile.TemporaryDirectory(prefix="repl-gate-") as folder:
        path = Path(folder) / "gate"
        with path.open("wb") as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)

            def open_when_all_wait() -> None:
                if not gate.closed and path.stat().st_size == jobs:
                    before_start()
                    gate.close()

            # Each job adds a byte. fio sends the output to a file in the current folder.
            wait = f"cd {shlex.quote(folder)} && echo >> gate && flock --shared gate true"
            program, *options = command
            gated = [program, f"--exec_prerun={wait}", *options]
            return fio.run(gated, deadline_s, watch=open_when_all_wait)
