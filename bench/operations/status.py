"""How long `replctl status` takes, from the start of its process to its end.

The daemon is the primary of a pair with one volume. The command is started as its console script
starts it, with the bytecode cached as in an installation.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

from bench.contender import Place
from bench.contenders.ours import Repl
from bench.operations.figure import Figure

SIZE_BYTES = 64 << 20
RUNS = 15
TARGET_MS = 150.0
_SCRIPT = "from repl.cli.main import entry; entry()"


def measure(directory: Path) -> list[Figure]:
    """Return the time of each run."""
    environment = {**os.environ, "PYTHONPYCACHEPREFIX": str(directory / "bytecode")}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    with Repl("status", "status", replicated=True).serve(Place(directory, SIZE_BYTES)) as served:
        node = served.nodes[0]
        command = [sys.executable, "-c", _SCRIPT, "--socket", str(node.control), "status"]
        samples = []
        for _ in range(1 + RUNS):
            started_s = time.perf_counter()
            subprocess.run(command, cwd=node.root, env=environment, capture_output=True, check=True)
            samples.append((time.perf_counter() - started_s) * 1000)
    # The first run compiles the bytecode.
    return [Figure("`replctl status`, start to exit", samples[1:], "ms", at_most=TARGET_MS)]
