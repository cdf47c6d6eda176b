"""When a loop is kept awake, by a clock that moves only when a test says so."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import cast

import pytest

from nbdserver.disk.threads import IoThreads
from nbdserver.terms import Terms
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.busy_poll import (
    BYTES_MAX,
    CROWDED_S,
    REQUESTS_MAX,
    REST_FACTOR,
    REST_S_MAX,
    STREAK_TURNS,
    VISIT_S,
    WINDOW_S,
    BusyPoll,
)
from tests.nbdserver.raw_client import read
from tests.node.served_engine import ServedEngine

LOOK_S = WINDOW_S / 10


class Scene:
    """A spin with its loop, its clock and a pool of threads."""

    def __init__(self, *, enabled: bool = True) -> None:
        self.now_s = 100.0
        #: For how long others keep the processor when they are given it.
        self.pause_s = LOOK_S
        self.callbacks: list[Callable[[], None]] = []
        loop = cast(asyncio.AbstractEventLoop, self)
        self.threads = IoThreads(loop, "disk", 1)
        self.sources = {}
        self.spin = BusyPoll(
            loop,
            [self.threads],
            enabled=enabled,
            sources=lambda: self.sources,
            now_s=lambda: self.now_s,
            give_way=self._give_way,
        )

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.callbacks.append(callback)

    def _give_way(self) -> None:
        self.now_s += self.pause_s

    def turns(self, count: int, gap_s: float = LOOK_S, requests: int = 1, size: int = 4096) -> None:
        for _ in range(count):
            self.now_s += gap_s
            self.spin.after_turn(self.now_s, requests, size)

    def streak(self) -> None:
        self.turns(STREAK_TURNS + 1)

    def awake_s(self) -> float:
        """Let nothing arrive; return after how long the loop sleeps."""
        begun_s = self.now_s
        while self.callbacks:
            self.callbacks.pop()()
            assert self.now_s - begun_s <= WINDOW_S + self.pause_s, "it never sleeps"
        return self.now_s - begun_s


@pytest.fixture
def scene() -> Iterator[Scene]:
    scene = Scene()
    yield scene
    scene.threads.close()


def test_after_a_streak_the_loop_is_awake_for_one_window(scene: Scene) -> None:
    scene.turns(10 * STREAK_TURNS)
    assert len(scene.callbacks) == 1
    awake_s = scene.awake_s()
    assert awake_s == pytest.approx(WINDOW_S, abs=1.5 * LOOK_S)
    assert scene.spin.spun_s == pytest.approx(awake_s)


@pytest.mark.parametrize(("stays", "visit_s"), [(True, VISIT_S), (False, LOOK_S)])
def test_a_source_gets_its_turns_until_the_event_loop_is_due(scene, stays, visit_s):
    turns = []

    def turn():
        turns.append(scene.turns(1))
        return stays

    ready, silent = os.eventfd(1), os.eventfd(0)
    scene.sources = {ready: turn, silent: pytest.fail}
    scene.streak()
    begun_s = scene.now_s
    scene.callbacks.pop()()
    os.close(ready), os.close(silent)
    assert scene.now_s - begun_s == pytest.approx(visit_s, abs=2 * LOOK_S)
    assert len(turns) == round((scene.now_s - begun_s) / LOOK_S)
    assert len(scene.callbacks) == 1


@pytest.mark.parametrize(("late_turns", "is_awake"), [(1, True), (STREAK_TURNS, False)])
def test_only_several_waits_in_vain_end_a_long_streak(scene, late_turns, is_awake):
    scene.turns(10 * STREAK_TURNS)
    scene.turns(late_turns, gap_s=2 * WINDOW_S)
    assert bool(scene.awake_s()) is is_awake


def test_a_slow_sync_is_slept_for_and_the_next_commit_is_not(scene):
    for _ in range(2 * STREAK_TURNS):
        scene.turns(1)
        scene.awake_s()
        scene.now_s += 10 * WINDOW_S
        scene.spin.after_disk()
    assert scene.awake_s()


def test_requests_that_take_their_time_are_slept_for(scene: Scene) -> None:
    scene.turns(10 * STREAK_TURNS, gap_s=1.1 * WINDOW_S)
    assert not scene.callbacks


@pytest.mark.parametrize(("requests", "size"), [(REQUESTS_MAX + 1, 0), (1, BYTES_MAX + 1)])
def test_a_turn_with_much_work_ends_the_streak(scene: Scene, requests: int, size: int) -> None:
    scene.streak()
    scene.turns(1, requests=requests, size=size)
    scene.turns(STREAK_TURNS - 1)
    assert not scene.awake_s()


def test_a_thread_at_work_is_left_the_interpreter(scene: Scene) -> None:
    scene.streak()
    scene.threads.pending += 1
    assert not scene.awake_s()
    scene.threads.pending -= 1
    scene.turns(1)
    assert scene.awake_s()


def test_switched_off_it_never_keeps_a_loop_awake() -> None:
    scene = Scene(enabled=False)
    scene.streak()
    scene.threads.close()
    assert not scene.callbacks


def rest_s(scene: Scene) -> float:
    """Lose the processor once; return for how long streaks are slept through after that."""
    scene.streak()
    assert scene.awake_s() > CROWDED_S
    begun_s = scene.now_s
    while not scene.callbacks:
        scene.turns(1, gap_s=WINDOW_S / 2)
    return scene.now_s - begun_s


def test_a_crowded_processor_is_tried_ever_more_rarely(scene: Scene) -> None:
    scene.pause_s = 3 * CROWDED_S
    first_s = REST_FACTOR * scene.pause_s
    expected = [first_s, 4 * first_s, 16 * first_s, REST_S_MAX, REST_S_MAX]
    assert [rest_s(scene) for _ in expected] == pytest.approx(expected, rel=0.05)
    scene.now_s += 2 * REST_S_MAX
    assert rest_s(scene) == pytest.approx(first_s, rel=0.05)


def test_an_engine_is_awake_between_small_requests_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def follow() -> None:
        looks: list[None] = []
        # By this clock every request is prompt, and no window ever ends.
        stopped_s = volume_now_s() + 3600
        spin = BusyPoll(
            asyncio.get_running_loop(),
            [],
            enabled=True,
            now_s=lambda: stopped_s,
            give_way=lambda: looks.append(None),
        )
        monkeypatch.setattr("repl.node.worker.datapath.loop.BusyPoll", lambda *_, **__: spin)
        served = await ServedEngine.primary(tmp_path)
        client = served.client(Terms())

        async def awake_after(*lengths: int) -> bool:
            for length in lengths:
                await client.send(read(0, length, 1))
                assert await client.reply() == (0, 1)
                await client.receive(length)
            looks.clear()
            await asyncio.sleep(0.01)
            return bool(looks)

        streak = [4096] * (STREAK_TURNS + 1)
        assert await awake_after(*streak)
        assert not await awake_after(2 * BYTES_MAX)
        assert await awake_after(*streak)
        client.close()
        await served.close()
        assert not await awake_after()

    asyncio.run(follow())
