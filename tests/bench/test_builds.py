"""What is measured was compiled from the files that are there."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

from bench import builds


def compiles_by(root: Path, command: str) -> None:
    script = root / "deploy/setup/compile.sh"
    script.parent.mkdir(parents=True)
    script.write_text(f"#!/bin/sh\n{command}\n")
    script.chmod(0o755)


def test_build_is_made_anew_only_where_there_is_a_stale_one(tmp_path: Path) -> None:
    stamp = tmp_path / "build/compiled/compiled-stamp"
    stamp.parent.mkdir(parents=True)
    compiles_by(tmp_path, f"echo new >{stamp}")
    builds.refresh(tmp_path)
    assert not stamp.exists()
    stamp.write_text("old\n")
    for folder in (tmp_path, stamp.parent):
        (folder / "setup.py").write_text("same")
    builds.refresh(tmp_path)
    assert stamp.read_text() == "old\n"
    (tmp_path / "setup.py").write_text("changed")
    builds.refresh(tmp_path)
    assert stamp.read_text() == "new\n"


def test_checkout_that_cannot_be_compiled_is_refused(tmp_path: Path) -> None:
    with pytest.raises(click.UsageError, match="--interpreted"):
        builds.compiled(tmp_path)
    compiles_by(tmp_path, "exit 1")
    with pytest.raises(click.UsageError, match="could not be compiled"):
        builds.compiled(tmp_path)
