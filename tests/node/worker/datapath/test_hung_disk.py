"""A turn that a disk holds up for long decides its answers anew before it gives them."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

from repl.core.model.timeouts import PAUSE_S
from tests.node.recorded_pair import RecordedPair, Tape


def test_an_answer_behind_a_hung_write_is_decided_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.new_event_loop()
    pair = RecordedPair(tmp_path, loop, Tape())
    alpha = pair.engines["alpha"]
    write, decide = alpha.files.backing.pwrite, alpha.volume.resubmit
    decided: list[tuple[int, float]] = []
    hung_until_s = 0.0

    def hang(*arguments: Any) -> None:
        nonlocal hung_until_s
        write(*arguments)
        time.sleep(PAUSE_S + 0.1)
        hung_until_s = time.monotonic()

    def answer_late(replies: Any, reads: Any) -> None:
        decided.append((len(replies), time.monotonic()))
        decide(replies, reads)

    async def scenario() -> None:
        pair.start()
        pair.connect()
        await pair.established()
        await pair.promote("alpha")
        pair.cut()
        await pair.write(1)
        assert not decided
        monkeypatch.setattr(alpha.files.backing, "pwrite", hang)
        monkeypatch.setattr(alpha.volume, "resubmit", answer_late)
        await pair.write(1)

    try:
        loop.run_until_complete(scenario())
    finally:
        pair.close()
        loop.close()
    ((count, decided_s),) = decided
    assert count == 1 and decided_s >= hung_until_s > 0
