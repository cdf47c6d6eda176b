"""The results of a verify survive a power loss, and a damaged file stops nothing."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from repl.core.model.verify_results import Results
from repl.disk.replica.results_file import ResultsFile
from tests.core.model.test_differences import FINISHED


def test_content_is_durable_before_its_name_and_the_name_before_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, synced = ResultsFile(str(tmp_path), 11), []

    def fsync(fd: int) -> None:
        synced.append((os.fstat(fd).st_ino, os.path.exists(file.path)))

    monkeypatch.setattr(os, "fsync", fsync)
    file.store(FINISHED)
    state_dir, folder, content = (p.stat().st_ino for p in (tmp_path, *tmp_path.rglob("*")))
    assert synced == [(state_dir, False), (content, False), (folder, True)]
    assert file.load() == (FINISHED, "")
    assert ResultsFile(str(tmp_path), 12).load() == (Results(), "")


@pytest.mark.parametrize("text", [b"", b"[]", b'{"version": 2}', b'{"version": 1}', b"\xff\xfe\0"])
def test_unusable_file_reads_as_no_results_with_a_reason(tmp_path: Path, text: bytes) -> None:
    file = ResultsFile(str(tmp_path), 11)
    file.store(FINISHED)
    Path(file.path).write_bytes(text)
    found, problem = file.load()
    assert found == Results() and problem
