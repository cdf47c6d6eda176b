"""Runs the simulator in another process, on a copy of the sources."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

#: Where these modules come from: the sources, or a compiled tree that has them beside its modules.
ROOT = Path(__file__).resolve().parents[2]


def copy_sources(folder: Path) -> Path:
    """The sources of the product and the simulator, in a folder of their own, not compiled."""
    made = folder / "copied"
    left_out = shutil.ignore_patterns("__pycache__", "*.so")
    for package in ("repl", "nbdserver"):
        shutil.copytree(ROOT / package, made / package, ignore=left_out)
    shutil.copytree(ROOT / "tests" / "sim", made / "tests" / "sim", ignore=left_out)
    shutil.copy(ROOT / "tests" / "__init__.py", made / "tests")
    return made


def said_in(folder: Path, program: str) -> str:
    """What a fresh process prints that has its modules from the folder."""
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()
