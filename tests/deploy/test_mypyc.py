"""The Debian package's option `REPL_MYPYC=yes`: its modules compile, and replicate."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import DEFAULT_SIZE_BYTES, ROOT
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair

BLOCK_BYTES = 4096
LISTING = ROOT / "deploy/debian/mypyc-modules.txt"


def listed_files() -> list[str]:
    return [line for line in LISTING.read_text().splitlines() if not line.startswith("#")]


def test_every_listed_module_exists() -> None:
    assert [name for name in listed_files() if not (ROOT / name).is_file()] == []


@pytest.fixture(scope="module")
def compiled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("mypyc")
    for name in ("repl", "nbdserver"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    done = subprocess.run(
        [sys.executable, "setup.py", "-q", "build_ext", "--inplace"],
        cwd=folder,
        env=os.environ | {"REPL_COMPILE": "yes", "REPL_MYPYC_LIST": str(LISTING)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert list(folder.glob("repl/core/volume.*.so"))
    return folder


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("lane", ["on", "off"])
def test_a_compiled_pair_loses_nothing_through_a_snapshot_and_a_resync(
    compiled: Path, lane: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REPL_LANE", lane)
    with Pair.make() as pair:
        for node in pair.nodes:
            node.root = compiled
        pair.start_in_sync(primary=pair.alpha)
        ledger = Ledger(DEFAULT_SIZE_BYTES // BLOCK_BYTES, seed=20, block_bytes=BLOCK_BYTES)
        with LedgerClient(ledger, pair.alpha.uri(), run_blocks=16, zero_every=20) as client:
            client.wait_acknowledged(300)
            pair.alpha.ctl_ok("snapshot", "create", "r0", "early")
            client.wait_acknowledged(300)
            pair.beta.kill()
            client.wait_acknowledged(300)
            pair.beta.start()
            pair.wait_in_sync()
            client.wait_acknowledged(300)
        assert_no_error_reached(client)
        assert_promises_kept(pair, pair.alpha, ledger)
