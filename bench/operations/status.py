"""The processor time of the commands that must answer at once, as a multiple of Python's start.

Each command runs as its console script runs it, with the bytecode cached as in an installation,
against a cluster of two nodes with one volume. Its time is the user and system time of its
process. `python -c pass` runs just before each run, in the same interpreter and environment, and
each sample is the ratio of those two. So a busy machine changes the figures little.

The hook of an editable installation runs at every start of Python, and so lowers the ratios. The
last figures come from an environment without any hook, like that of the Debian package.
"""

from __future__ import annotations

import os
import resource
import statistics
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from bench.operations.figure import Figure
from tests.support.listing import wait_all_up
from tests.support.nodes import Nodes

RUNS = 15
TARGET = 5.0
_SCRIPT = "from repl.cli.main import entry; entry()"


class Case(NamedTuple):
    """A command line. With `is_tab`, Tab is pressed at its end instead of Enter."""

    name: str
    line: str
    is_tab: bool = False
    exit_status: int = 0
    target: float | None = TARGET
    script: str = _SCRIPT


CASES = (
    Case("`replctl status`", "status"),
    Case("`replctl list`", "list"),
    Case("Tab, for a verb", "", is_tab=True),
    Case("Tab, for a volume", "backup create ", is_tab=True),
    Case("Tab, for a key", "set db ", is_tab=True),
    Case("Tab, for a snapshot", "snapshot delete db ", is_tab=True),
    Case("`replctl snapshot list`", "snapshot list db", target=None),
    Case("A mistyped verb", "statsu", exit_status=2, target=None),
)
BARE_CASES = (
    Case("Without hooks: `replctl status`", "status", target=None),
    Case("Without hooks: Tab, for a verb", "", is_tab=True, target=None),
    Case("Without hooks: only `import click`", "", target=None, script="import click"),
)


def measure(directory: Path) -> list[Figure]:
    """Return one figure for each case."""
    with Nodes.make(2, lease_s=3) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        node = nodes["alpha"]
        node.ctl_ok("create", "db", "64MiB")
        node.ctl_ok("snapshot", "create", "db", "first")
        environment = {
            **os.environ,
            "PYTHONPYCACHEPREFIX": str(directory / "bytecode"),
            "REPL_SOCKET": str(node.control),
        }
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        figures = [_measure(sys.executable, case, environment) for case in CASES]

        venv.create(directory / "bare", symlinks=True)
        bare_python = str(directory / "bare" / "bin" / "python")
        environment["PYTHONPATH"] = os.pathsep.join([str(node.root), sysconfig.get_path("purelib")])
        return figures + [_measure(bare_python, case, environment) for case in BARE_CASES]


def _measure(python: str, case: Case, environment: Mapping[str, str]) -> Figure:
    arguments = case.line.split()
    if case.is_tab:
        environment = {
            **environment,
            "_REPLCTL_COMPLETE": "bash_complete",
            "COMP_WORDS": f"replctl {case.line}",
            "COMP_CWORD": str(1 + len(arguments)),
        }
        arguments = []
    command = [python, "-c", case.script, *arguments]
    _time_ms(command, environment, case.exit_status)  # It compiles the bytecode.
    python_ms = []
    own_ms = []
    for _ in range(RUNS):
        python_ms.append(_time_ms([python, "-c", "pass"], environment, 0))
        own_ms.append(_time_ms(command, environment, case.exit_status))
    ratios = [own / python for own, python in zip(own_ms, python_ms, strict=True)]
    note = f"{statistics.median(own_ms):.0f} ms, and Python {statistics.median(python_ms):.0f} ms"
    return Figure(f"{case.name}, in starts of Python", ratios, at_most=case.target, note=note)


def _time_ms(command: list[str], environment: Mapping[str, str], exit_status: int) -> float:
    """Run a command, and return the processor time that it has taken."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(command, env=environment, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode != exit_status:
        raise RuntimeError(f"{command} has exited with {done.returncode}: {done.stderr!r}")
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
