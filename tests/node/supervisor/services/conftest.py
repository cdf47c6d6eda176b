"""Shared set-up for the tests of services."""

import pytest

from repl.node.supervisor.services import programs, runner
from tests.node.supervisor.services.stage import SYSTEMCTL, Stage


@pytest.fixture
def stage(tmp_path, monkeypatch):
    for name in ("WATCH_PAUSE_S", "UNFORMATTED_PAUSE_S", "RETRY_PAUSE_S"):
        monkeypatch.setattr(runner, name, 0.02)
    # A test of the repetitions shortens these.
    monkeypatch.setattr(runner, "REPEAT_PAUSES_S", (600, 600))
    stage = Stage(tmp_path)
    (stage.folder / "systemctl").write_text(SYSTEMCTL)
    (stage.folder / "systemctl").chmod(0o755)
    (stage.folder / "properties").write_text("ActiveState=active\n")
    (stage.folder / "system").write_text("running\n")
    monkeypatch.setattr(programs, "SEARCH_PATH", f"{stage.folder}:{programs.SEARCH_PATH}")
    return stage
