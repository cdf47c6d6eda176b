"""The engine lets go of everything at any moment, and no late completion wakes the core again."""

from __future__ import annotations

import asyncio
import itertools
import time
from dataclasses import replace
from pathlib import Path

import pytest

from repl.core.model.outbox import Commit
from repl.core.volume import Volume
from repl.disk.replica.backing import Backing
from repl.disk.replica.metadata.commit import Metadata
from repl.disk.replica.open import ReplicaFiles, open_replica
from repl.node.worker.datapath.loop import DataPath

SIZE = 1 << 20


def make_engine(loop: asyncio.AbstractEventLoop, files: ReplicaFiles, fatal: list[str]) -> DataPath:
    numbers = itertools.count(1)
    volume = Volume(
        "r0",
        "alpha",
        files.record,
        files.maps,
        boot_id="test",
        random_id=lambda: next(numbers),
        now_s=time.monotonic(),
        wall_clock_s=int(time.time()),
    )
    return DataPath(
        loop,
        volume,
        files,
        on_note=lambda _note: None,
        on_change=lambda: None,
        on_lost=lambda _name, _reason: None,
        on_fatal=fatal.append,
    )


def test_closing_with_a_commit_under_way_starts_nothing_new(tmp_path: Path) -> None:
    loop = asyncio.new_event_loop()
    numbers = itertools.count(100)
    files = open_replica(
        str(tmp_path), "r0", SIZE, str(tmp_path / "r0.img"), (), lambda: next(numbers)
    )
    fatal: list[str] = []
    engine = make_engine(loop, files, fatal)
    # The first commit is in a thread now; its end would lead to the first generation's sync.
    engine.start()
    assert not engine.volume.state.commits.idle
    engine.close()
    files.close()
    loop.close()
    assert fatal == []
    assert engine.volume.record.fresh, "nothing was begun after the end"


@pytest.mark.parametrize("clean", [True, False])
def test_after_an_unclean_close_nothing_happens_before_the_cache_is_forgotten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clean: bool
) -> None:
    """What an earlier process failed to write is shown by the cache, and is not on the disk."""
    numbers = itertools.count(100)
    arguments = (str(tmp_path), "r0", SIZE, str(tmp_path / "r0.img"), ())
    files = open_replica(*arguments, lambda: next(numbers))
    record = replace(files.record, clean=clean)
    files.metadata.carry_out(files.metadata.prepare(Commit(1, record)))
    files.close()
    files = open_replica(*arguments, lambda: next(numbers))
    done: list[str] = []
    monkeypatch.setattr(Backing, "forget_cached", lambda _: done.append("forgotten"))
    monkeypatch.setattr(Metadata, "carry_out", lambda *_: done.append("commit"))
    loop = asyncio.new_event_loop()
    engine = make_engine(loop, files, [])
    engine.start()
    engine.close()
    files.close()
    loop.close()
    assert done == (["commit"] if clean else ["forgotten", "commit"])
