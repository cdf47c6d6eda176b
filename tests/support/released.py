"""The source trees of the releases, unpacked from the git history into `.cache/`.

A `Node` whose `root` is such a tree runs the released `repld` and `replctl`.
"""

import io
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
#: The commit of each release.
RELEASE_0_1 = "5d933ce"
RELEASE_0_2 = "d5ec730"
RELEASE_0_3 = "b56226c7"
RELEASE_0_4 = "f8d58bd9"
RELEASE_0_5 = "e55bccae"
_WITHOUT_C = (RELEASE_0_1, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4)
_C_BUILDER = "deploy/setup/c_modules.py"


def released_tree(release: str = RELEASE_0_1) -> Path:
    """Return the folder with a release's packages, by default the oldest. Unpack it on first use.

    A release's C modules are compiled by its own script, so its nodes have their lane.
    Fails in a shallow clone, which lacks the commit: run `git fetch --unshallow`.
    """
    cache = (ROOT / ".cache").resolve()
    tree = cache / f"release-{release}"
    if tree.exists():
        return tree
    for_c = () if release in _WITHOUT_C else ("pyproject.toml", _C_BUILDER)
    archive = _git(ROOT, "archive", release, "repl", "nbdserver", "deploy/systemd", *for_c)
    cache.mkdir(exist_ok=True)
    unpacked = tempfile.mkdtemp(prefix="unpacking-", dir=cache)
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)
        files.extractall(unpacked)
    if for_c:
        subprocess.run([sys.executable, _C_BUILDER], cwd=unpacked, check=True)
    try:
        os.rename(unpacked, tree)
    except OSError:  # a parallel test process finished first
        shutil.rmtree(unpacked)
    return tree


def is_running(node, release):
    """Return whether the node's worker runs the code of this release."""
    with open(f"/proc/{node.worker_pid()}/environ") as file:
        return f"PYTHONPATH={released_tree(release)}" in file.read()


def _git(folder, *arguments):
    done = subprocess.run(["git", *arguments], cwd=folder, capture_output=True, check=False)
    assert done.returncode == 0, f"git {' '.join(arguments)}: {done.stderr.decode()}"
    return done.stdout
