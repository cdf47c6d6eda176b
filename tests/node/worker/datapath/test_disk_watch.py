"""When the watch on the disk begins a check, and what it does with the result."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from repl.disk.replica.open import ReplicaFiles, open_replica
from repl.node.worker.datapath.disk_watch import IDLE_WATCH_ONE_IN, WATCH_INTERVAL_S, DiskWatch

START_S = 100.0
LONG_AGO_S = 0.0


class Scene:
    """A watch whose first check has begun. Checks end only when the test says so."""

    def __init__(self, files: ReplicaFiles) -> None:
        self.failures: list[str] = []
        self.checks: list[Callable[[object, Exception | None], None]] = []
        self.volume: Any = SimpleNamespace(now=START_S, failed="", disk_failed=self.failures.append)
        disk: Any = SimpleNamespace(is_busy=False)
        threads: Any = SimpleNamespace(run=lambda _call, done: self.checks.append(done))
        self.watch = DiskWatch(self.volume, files, disk, threads, lambda feed: feed())
        self.watch.tick(START_S)

    def end_check(self, error: Exception | None = None) -> None:
        self.checks[-1](None, error)

    def begins_check(self, *, intervals: float, used_s: float) -> bool:
        """Tick so many intervals after the start, and return whether a check has begun."""
        before = len(self.checks)
        self.volume.now = START_S + intervals * WATCH_INTERVAL_S
        self.watch.tick(used_s)
        return len(self.checks) > before


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[Scene]:
    ids = itertools.count(1)
    backing = str(tmp_path / "r0.img")
    files = open_replica(str(tmp_path), "r0", 1 << 20, backing, (), lambda: next(ids))
    yield Scene(files)
    files.close()


def test_no_check_begins_while_one_hangs(scene: Scene) -> None:
    assert not scene.begins_check(intervals=1000, used_s=START_S)


def test_a_replica_in_use_is_checked_once_an_interval(scene: Scene) -> None:
    scene.end_check()
    assert not scene.begins_check(intervals=0.5, used_s=START_S)
    assert scene.begins_check(intervals=1, used_s=START_S)


def test_an_idle_replica_is_checked_less_often(scene: Scene) -> None:
    scene.end_check()
    assert not scene.begins_check(intervals=IDLE_WATCH_ONE_IN - 1, used_s=LONG_AGO_S)
    assert scene.begins_check(intervals=IDLE_WATCH_ONE_IN, used_s=LONG_AGO_S)


def test_a_failed_check_is_a_disk_failure(scene: Scene) -> None:
    scene.end_check(OSError("it was truncated"))
    assert scene.failures == ["it was truncated"]
