"""The commands that must answer at once import only what they need.

Their time is nearly all spent on imports, so this stands in for a measurement, which a loaded
machine would disturb. `python -m bench.operations status` measures the time itself.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.cli import recorded

_PROGRAM = """
import sys
import click, json, locale, socket, dataclasses, pathlib, urllib.parse
before = set(sys.modules)
from repl.cli.main import main
status = main(sys.argv[1:])
print(status, *sys.modules.keys() - before)
"""
#: What may be imported of the standard library, beyond what the program above imports itself.
CHEAP = {"__future__", "gc", "shlex", "string", "_string", "zlib", "difflib", "heapq", "_heapq"}
#: The modules of ours that may be imported, by the beginnings of their names.
LIGHT = (
    "repl.api.",
    "repl.cli.",
    "repl.health.",
    "repl.messages.",
    "repl.system.",
    "repl.config.constants.",
)
PACKAGES = {"repl", "repl.config"}
EMPTY_CLUSTER = {"node": "alpha", "stale": "", "nodes": [], "volumes": [], "deleted": []}
NO_SNAPSHOTS = {"volume": "r0", "node": "alpha", "summary": {}, "snapshots": []}


def imported_by(daemon, arguments: list[str], **variables: str) -> tuple[int, set[str]]:
    """Return the exit status of a `replctl` of its own, and the modules that it has imported."""
    daemon.serve_status(recorded.status(recorded.volume()))
    daemon.on("GET", "/v1/cluster", (200, EMPTY_CLUSTER))
    daemon.on("GET", "/v1/volumes/r0/snapshots", (200, NO_SNAPSHOTS))
    environment = {**os.environ, "REPL_SOCKET": daemon.socket_path, **variables}
    command = [sys.executable, "-c", _PROGRAM, *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    status, *modules = done.stdout.splitlines()[-1].split()
    return int(status), set(modules)


def heavy(modules: set[str]) -> set[str]:
    allowed = CHEAP | PACKAGES
    return {name for name in modules - allowed if not f"{name}.".startswith((*LIGHT, "click."))}


def commands(modules: set[str]) -> set[str]:
    prefix = "repl.cli.commands."
    return {name.removeprefix(prefix) for name in modules if name.startswith(prefix)}


@pytest.mark.parametrize(
    ("line", "exit_status", "command_modules", "modules_max"),
    [
        ("status", 0, {"status"}, 70),
        ("list", 0, {"listing", "status"}, 75),
        ("snapshot list r0", 0, {"snapshot"}, 55),
        ("statsu", 2, set(), 60),
    ],
)
def test_a_quick_command_imports_nothing_heavy(
    daemon, line, exit_status, command_modules, modules_max
):
    status, modules = imported_by(daemon, line.split())
    assert status == exit_status
    assert not heavy(modules), "import these in the function that needs them"
    assert commands(modules) == command_modules
    assert len(modules) <= modules_max, "measure the time before you raise this"


@pytest.mark.parametrize("line", ["replctl ", "replctl backup create ", "replctl set r0 "])
def test_a_completion_imports_no_command(daemon, line):
    status, modules = imported_by(
        daemon,
        [],
        _REPLCTL_COMPLETE="bash_complete",
        COMP_WORDS=line,
        COMP_CWORD=str(line.count(" ")),
    )
    assert status == 0
    assert not heavy(modules), "import these in the function that needs them"
    assert not commands(modules)
    assert "repl.api.schema" not in modules
