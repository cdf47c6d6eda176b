"""The compiled build of a checkout, made of its files as they are now.

Nothing is measured under the name of a commit that it was not compiled from.
"""

from __future__ import annotations

import filecmp
import subprocess
import sys
from pathlib import Path

import click


def compiled(root: Path) -> Path:
    """Compile the checkout at `root` if its sources changed, and return the folder of the build.

    Raises click.UsageError if that cannot be done.
    """
    build = root / "build/compiled"
    if _is_current(build, root):
        return build  # untouched: a test may be running in it
    script = root / "deploy/setup/compile.sh"
    if not script.exists():
        raise click.UsageError(f"{root.name} is older than the compiled build: use --interpreted")
    if not (root / ".venv").exists():
        (root / ".venv").symlink_to(sys.prefix)
    if subprocess.run([script], stdin=subprocess.DEVNULL, check=False).returncode != 0:
        raise click.UsageError(f"{root} could not be compiled (above)")
    return build


def _is_current(build: Path, root: Path) -> bool:
    patterns = [f"{top}/**/*.{kind}" for top in ("repl", "nbdserver") for kind in ("py", "c")]
    sources = [root / "setup.py", *(path for each in patterns for path in root.glob(each))]
    names = [str(source.relative_to(root)) for source in sources]
    same, _different, _missing = filecmp.cmpfiles(root, build, names, shallow=False)
    stamp = build / "compiled-stamp"
    # `make test-guards` leaves a build of level 0, without the optimizer.
    return same == names and stamp.exists() and not stamp.read_text().endswith(" 0\n")


def refresh(root: Path) -> None:
    """Bring the build of a checkout up to date, if it has one. Raises as `compiled` does."""
    if (root / "build/compiled/compiled-stamp").exists():
        compiled(root)
