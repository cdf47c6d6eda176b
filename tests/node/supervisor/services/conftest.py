import pytest

from repl.node.supervisor.services import programs, runner
from tests.node.supervisor.services.stage import SYSTEMCTL, Stage


@pytest.fixture
def stage(tmp_path, monkeypatch):
    for name in ("WATCH_PAUSE_S", "UNFORMATTED_PAUSE_S", "RETRY_PAUSE_S"):
        monkeypatch.setattr(runner, name, 0.02)
    stage = Stage(tmp_path)
    (stage.folder / "systemctl").write_text(SYSTEMCTL)
    (stage.folder / "systemctl").chmod(0o755)
    (stage.folder / "ActiveState").write_text("active\n")
    monkeypatch.setattr(programs, "SEARCH_PATH", f"{stage.folder}:{programs.SEARCH_PATH}")
    return stage
