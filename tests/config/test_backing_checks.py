"""Two spellings of one backing are told, and a filesystem that does not answer holds nobody up."""

from __future__ import annotations

import os
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from repl.config import backing_checks
from repl.config.backing_checks import identities


def test_a_link_and_its_target_have_something_in_common(tmp_path: Path) -> None:
    backing, link, other = (str(tmp_path / name) for name in ("r0.img", "link", "r1.img"))
    for path in (backing, other):
        Path(path).touch()
    os.symlink(backing, link)
    known = identities([backing, link, other, ""])
    assert {*known[backing]} & {*known[link]}
    assert not {*known[backing]} & {*known[other]}
    assert "" not in known


def test_a_backing_that_cannot_be_looked_at_costs_only_its_own_comparison(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hung, backing = str(tmp_path / "hung"), str(tmp_path / "r0.img")
    Path(backing).touch()
    answers, stat = Event(), os.stat

    def look(path: str, **options: Any) -> os.stat_result:
        if path == hung:
            answers.wait(60)
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", look)
    monkeypatch.setattr(backing_checks, "LOOKUP_TIMEOUT_S", 0.5)
    known = identities([hung, backing])
    answers.set()
    assert known[hung] == (hung,)
    assert len(known[backing]) == 3
