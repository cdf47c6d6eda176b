"""Our helper programs, which run as root, import nothing from the working directory."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from repl.attach import kernel_nbd
from repl.attach.monitor_start import start_monitor
from repl.attach.registry import Folder
from repl.messages.errors import ReplError

SHADOWED = ("uvloop.py", "json.py", "repl/__init__.py", "nbdserver/__init__.py", "argparse.py")


@pytest.fixture
def loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Enter a directory whose modules shadow ours. Return the file that records their import."""
    folder, told = tmp_path / "anybody's", tmp_path / "loaded"
    for name in SHADOWED:
        module = folder / name
        module.parent.mkdir(parents=True, exist_ok=True)
        module.write_text(f"open({str(told)!r}, 'a').write(__name__)")
    monkeypatch.chdir(folder)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    return told


def test_monitor_is_what_is_installed_here(loaded: Path, tmp_path: Path) -> None:
    Folder(tmp_path, "r0").make()
    order: dict[str, object] = {"run": str(tmp_path), "volume": "r0", "way": ""}
    order |= {"address": str(tmp_path / "absent"), "made_by": "attach", "dead_after_s": 1}
    with start_monitor(tmp_path / "control.sock", order) as monitor:
        assert monitor.stdout is not None
        line = monitor.stdout.readline()
    assert not loaded.exists(), loaded.read_text()
    assert "error" in json.loads(line)


def test_reconnector_is_what_is_installed_here(
    loaded: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kernel_nbd, "RUNTIME_DIR", tmp_path / "kernel-nbd")
    monkeypatch.setattr(kernel_nbd, "available", lambda: (True, ""))
    for act in (
        lambda: kernel_nbd.attach("127.0.0.1:1", "r0"),
        lambda: kernel_nbd.resume(Path("/dev/nbd4711")),
    ):
        with pytest.raises(ReplError) as failed:
            act()
        assert not loaded.exists(), loaded.read_text()
        assert "keepers.log" not in failed.value.next_step, failed.value.why
