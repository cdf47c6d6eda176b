"""The `stage` fixture for the mount and unmount tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from repl.attach.mount.mount import Mounting
from repl.attach.mount.unmount import Unmounting
from tests.attach.fakes import (
    Diary,
    FakeAttachments,
    FakeHost,
    FakeVolumes,
)
from tests.attach.stage import Stage


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    directory = tmp_path / "mnt with space"
    directory.mkdir()
    diary = Diary()
    host, volumes = FakeHost(diary), FakeVolumes(diary)
    attachments = FakeAttachments(diary, host, tmp_path)
    mounting = Mounting(attachments, volumes, host)
    unmounting = Unmounting(attachments, volumes, host)
    return Stage(diary, host, volumes, attachments, mounting, unmounting, directory, tmp_path)
