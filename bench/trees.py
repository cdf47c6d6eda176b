"""Other versions of the product to measure: a folder as it is, or a commit that is built first."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import click

from tests.support.daemon import ROOT

#: Builds a tree's C modules in place.
BUILD_SCRIPT = "deploy/setup/c_modules.py"
#: In the releases up to 0.4, this compiles a copy of the tree with mypyc, into `MYPYC_TREE`.
MYPYC_SCRIPT = "deploy/setup/compile.sh"
MYPYC_TREE = "build/compiled"


@contextlib.contextmanager
def runnable(version: str) -> Iterator[Path]:
    """Yield the folder from which a version's daemons run. Raises click.UsageError.

    `version` is such a folder, or a commit.
    """
    if (Path(version) / "repl/node/main.py").exists():
        yield Path(version).resolve()
        return
    with (
        tempfile.TemporaryDirectory(prefix="repl-tree-") as folder,
        checkout(version, Path(folder)) as root,
    ):
        yield built(root)


@contextlib.contextmanager
def checkout(commit: str, folder: Path) -> Iterator[Path]:
    """Yield a worktree of a commit. Raises click.UsageError if git does not know it."""
    target = folder / commit.replace("/", "-")
    add = ["git", "-C", str(ROOT), "worktree", "add", "--detach", str(target), commit]
    done = subprocess.run(add, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise click.UsageError(f"git cannot check out {commit!r}: {done.stderr.strip()}")
    try:
        yield target
    finally:
        remove = ["git", "-C", str(ROOT), "worktree", "remove", "--force", str(target)]
        subprocess.run(remove, capture_output=True, check=False)


def built(root: Path) -> Path:
    """Build a checkout with its own script, and return the folder from which its daemons run.

    A commit that is older than both scripts has nothing to build. Raises click.UsageError.
    """
    if (root / BUILD_SCRIPT).exists():
        _run(root, sys.executable, BUILD_SCRIPT)
    elif (root / MYPYC_SCRIPT).exists():
        (root / ".venv").symlink_to(sys.prefix)
        _run(root, MYPYC_SCRIPT)
        return root / MYPYC_TREE
    return root


def _run(root: Path, *command: str) -> None:
    if subprocess.run(command, cwd=root, stdin=subprocess.DEVNULL, check=False).returncode != 0:
        raise click.UsageError(f"{root.name} could not be built (see above)")
