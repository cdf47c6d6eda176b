"""A watched loop of either kind knows for how long it has nothing to do."""

from __future__ import annotations

import asyncio
import select
import socket
import threading
from collections.abc import Callable, Iterator

import pytest

from repl.node.worker.datapath.lane.event_loop import WatchedLoop
from tests.fuzz.lane.pair import event_loop

LIMIT_S = 1000.0


@pytest.fixture(params=["uvloop", "asyncio"])
def loop(request: pytest.FixtureRequest) -> Iterator[WatchedLoop]:
    with event_loop(request.param, is_watched=True) as made:
        assert isinstance(made, WatchedLoop)
        assert isinstance(made, asyncio.SelectorEventLoop) == (request.param == "asyncio")
        made.take_news()
        yield made


def nothing() -> None:
    pass


def from_a_thread(loop: WatchedLoop) -> None:
    thread = threading.Thread(target=loop.call_soon_threadsafe, args=(nothing,))
    thread.start()
    thread.join()


def by_a_future(loop: WatchedLoop) -> None:
    future = loop.create_future()
    future.add_done_callback(lambda _future: None)
    future.set_result(None)


def is_readable(fd: int) -> bool:
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(0))


def test_a_loop_without_work_is_free_up_to_the_limit(loop: WatchedLoop) -> None:
    assert loop.free_s(LIMIT_S) == LIMIT_S


@pytest.mark.parametrize(
    "schedule", [lambda loop: loop.call_soon(nothing), from_a_thread, by_a_future]
)
def test_a_callback_is_news_once(loop: WatchedLoop, schedule: Callable[..., None]) -> None:
    schedule(loop)
    assert loop.free_s(LIMIT_S) == 0
    assert [loop.take_news(), loop.take_news()] == [True, False]


def test_a_new_task_is_news(loop: WatchedLoop) -> None:
    task = loop.create_task(asyncio.sleep(0))
    assert loop.take_news()
    loop.run_until_complete(task)


@pytest.mark.parametrize("method", ["add_reader", "add_writer"])
def test_a_new_descriptor_is_news(loop: WatchedLoop, method: str) -> None:
    with socket.socket(socket.AF_UNIX) as sock:
        getattr(loop, method)(sock, nothing)
        assert loop.take_news()
        getattr(loop, method.replace("add", "remove"))(sock)


def test_an_unnoted_callback_runs_and_is_no_news(loop: WatchedLoop) -> None:
    seen: list[bool] = []

    def first() -> None:
        loop.take_news()
        loop.call_unnoted(second)

    def second() -> None:
        seen.append(loop.take_news())
        loop.stop()

    loop.call_soon(first)
    loop.run_forever()
    assert seen == [False]


@pytest.mark.parametrize("method", ["call_later", "call_at"])
def test_the_earliest_timer_ends_the_free_time(loop: WatchedLoop, method: str) -> None:
    for delay_s in (900, 300, 600):
        getattr(loop, method)(delay_s + (loop.time() if method == "call_at" else 0), nothing)
    assert 200 < loop.free_s(LIMIT_S) < 301


def test_a_timer_that_has_run_limits_nothing(loop: WatchedLoop) -> None:
    loop.run_until_complete(asyncio.sleep(0.001))
    threading.Event().wait(0.005)  # the loop allows for a timer that is late
    loop.take_news()
    assert loop.free_s(LIMIT_S) == LIMIT_S


def test_a_ready_descriptor_shows_in_the_epoll_descriptor_and_stays_ready(
    loop: WatchedLoop,
) -> None:
    ours, theirs = socket.socketpair()

    async def scenario() -> None:
        called = asyncio.Event()
        loop.add_reader(ours, called.set)
        await asyncio.sleep(0.001)
        assert not is_readable(loop.epoll_fileno())
        theirs.send(b"x")
        assert is_readable(loop.epoll_fileno())
        await asyncio.wait_for(called.wait(), 20)
        loop.remove_reader(ours)

    with ours, theirs:
        loop.run_until_complete(scenario())
