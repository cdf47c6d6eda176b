"""No sync of the engine or the store can be removed, or added, without a test that says why.

The slow tests take each one out of a copy of the sources and run its proof there.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.syncs import PROOFS, ROOT, Place, places

#: Real time that a proof may take, on a busy machine.
TIMEOUT_S = 280


def exists(proof: str) -> bool:
    path, _, name = proof.partition("::")
    return f"def {name}(" in (ROOT / "tests" / path).read_text()


def test_every_sync_has_its_proof() -> None:
    assert {place.name for place in places()} == PROOFS.keys()
    assert [proof for proof in PROOFS.values() if not exists(proof)] == []


@pytest.fixture(scope="module")
def copy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The sources and the tests in another place."""
    folder = tmp_path_factory.mktemp("syncs")
    for name in ("repl", "nbdserver", "tests"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", folder)
    return folder


def run(folder: Path, proofs: Iterable[str]) -> str:
    """Return what pytest says of these tests there."""
    tests = [f"tests/{proof}" for proof in proofs]
    # In the shared folder, runs that end together would warn of each other's clean-up.
    options = ["-q", "-p", "no:cacheprovider", f"--basetemp={folder / 'tmp'}"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *tests],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    return done.stdout + done.stderr


@pytest.mark.slow
def test_the_proofs_hold_while_every_sync_is_there(copy: Path) -> None:
    proofs = sorted(set(PROOFS.values()))
    said = run(copy, proofs)
    assert re.search(r"^\d+ passed in", said, re.MULTILINE), said


@pytest.mark.slow
@pytest.mark.parametrize("place", places(), ids=lambda place: place.name)
def test_the_proof_of_a_sync_fails_without_it(copy: Path, place: Place) -> None:
    source = copy / place.path
    whole = source.read_text()
    source.write_text(place.taken_out())
    # Python trusts cached bytecode if the source has the same size and second, as two changes may.
    os.utime(source, (place.last_line, place.last_line))
    try:
        said = run(copy, [PROOFS[place.name]])
    finally:
        source.write_text(whole)
    # A proof may be a table, of which only the row for the sync fails.
    assert re.search(r"^\d+ failed(, \d+ passed)? in", said, re.MULTILINE), said
