"""Running the driver under callgrind, and reading its counts."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.support.daemon import ROOT

TIMEOUT_S = 900
_COMPILE = ("gcc", "-O2", "-U_FORTIFY_SOURCE", "-shared", "-fPIC")
_CALLGRIND = (
    "valgrind",
    "--quiet",
    "--tool=callgrind",
    "--instr-atstart=no",
    "--collect-atstart=no",
    "--trace-syscalls=yes",
)


class Counts(NamedTuple):
    """What a request costs. A visit of the lane is a turn. Each turn also costs a poll."""

    instructions: float
    system_calls: float
    clock_readings: float
    turns: float


def count(profiles: Path | None = None) -> dict[str, Counts]:
    """Return the counts of each row and way, and copy callgrind's files into `profiles`.

    It needs gcc, valgrind, io_uring, and direct I/O in $TMPDIR. Raises CalledProcessError.
    """
    with tempfile.TemporaryDirectory(prefix="repl-counts-") as folder:
        probe, source = f"{folder}/probe.so", str(Path(__file__).with_name("probe.c"))
        subprocess.run([*_COMPILE, "-o", probe, source], check=True)
        command = [*_CALLGRIND, f"--callgrind-out-file={folder}/out", f"--log-file={folder}/log"]
        output = subprocess.check_output(
            [*command, sys.executable, "-m", "bench.counts.driver", folder],
            cwd=ROOT,
            env=os.environ | {"LD_PRELOAD": probe, "PYTHONHASHSEED": "0"},
            timeout=TIMEOUT_S,
        )
        found = {}
        # The driver also dumps what it has counted before each row.
        calls = _calls_in_turns(Path(folder, "log").read_text(errors="replace"))
        for (name, own), row_calls in zip(json.loads(output).items(), calls[1::2], strict=True):
            (path,) = (p for p in Path(folder).glob("out.*") if f": {name}\n" in p.read_text())
            totals = re.search(r"^totals: (\d+)", path.read_text(), re.MULTILINE)
            assert totals is not None
            sums = int(totals[1]), row_calls, own["clocks"], own["turns"]
            found[name] = Counts(*(each / own["requests"] for each in sums))
            if profiles is not None:
                shutil.copy(path, profiles / re.sub(r"\W+", "-", name))
        return found


def _calls_in_turns(log: str) -> list[int]:
    """Return the main thread's system calls inside turns, up to each dump. See `probe.c`."""
    counts, is_in_turn = [0], False
    for name in re.findall(r"^SYSCALL\[\d+,1\]\(\d+\) (\w+)", log, re.MULTILINE):
        if name == "sys_getppid":
            is_in_turn = not is_in_turn
        elif name == "sys_getsid":
            counts.append(0)
        else:
            counts[-1] += is_in_turn
    return counts[:-1]
