"""A monitor keeps its inherited stderr only if that is the journal."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from repl.system.spawn import own_environment

ASK = "from repl.attach.host.host import logs_to_journal as found; print(found())"


@pytest.mark.parametrize("is_journal", [True, False])
def test_journal_is_told_from_what_a_service_has_put_in_its_place(
    tmp_path: Path, is_journal: bool
) -> None:
    """A service's script that reads a pipe until EOF would block while the monitor lives."""
    with (tmp_path / "stderr").open("wb") as stderr:
        found = os.fstat(stderr.fileno())
        environment = {
            **own_environment(),
            "JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino + (not is_journal)}",
        }
        command = [sys.executable, "-c", ASK]
        ran = subprocess.run(command, stdout=subprocess.PIPE, stderr=stderr, env=environment)
    assert ran.stdout.decode().strip() == str(is_journal)
