"""The fixtures of the tests of clusters."""

import os
import tempfile
from pathlib import Path

import pytest

from tests.e2e.cluster.trial import ADDED, NAMES, Trial
from tests.support.cluster import install_programs


@pytest.fixture
def trial(monkeypatch):
    with tempfile.TemporaryDirectory(prefix="repl-") as name:
        folder = Path(name)
        monkeypatch.setenv("PATH", f"{install_programs(folder / 'bin')}:{os.environ['PATH']}")
        made = Trial(folder)
        try:
            yield made
        finally:
            for machine in (*NAMES, *ADDED):
                made.kill(machine)
            for log in sorted(folder.glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-25:], sep="\n")
