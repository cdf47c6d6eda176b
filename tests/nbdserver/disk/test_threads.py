"""The pool: every call is answered once, on the loop, in batches, and `close` forgets none."""

from __future__ import annotations

import asyncio
import os
import select
import threading
from typing import Any

import pytest

from nbdserver.disk.threads import IoThreads, PolledThread
from tests.support.patience import PATIENCE

DEADLINE_S = 20.0 * PATIENCE


def run_on_loop(body: Any) -> Any:
    async def main() -> Any:
        return await asyncio.wait_for(body(asyncio.get_running_loop()), DEADLINE_S)

    return asyncio.run(main())


def test_results_and_errors_arrive_on_the_loops_thread() -> None:
    async def body(loop: asyncio.AbstractEventLoop) -> None:
        pool = IoThreads(loop, "io", 2)
        arrived = asyncio.Event()
        seen: list[tuple[Any, Any, int]] = []

        def done(result: Any, error: Exception | None) -> None:
            seen.append((result, type(error), threading.get_ident()))
            if len(seen) == 2:
                arrived.set()

        pool.run(divmod, 7, 2, done=done)
        pool.run(divmod, 7, 0, done=done)
        assert pool.pending == 2
        await arrived.wait()
        assert pool.pending == 0
        pool.close()
        me = threading.get_ident()
        assert sorted(seen, key=lambda entry: str(entry[0])) == [
            ((3, 1), type(None), me),
            (None, ZeroDivisionError, me),
        ]

    run_on_loop(body)


def test_one_thread_keeps_the_order_and_wakes_the_loop_once_a_batch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(loop: asyncio.AbstractEventLoop) -> None:
        wakes = []
        real = loop.call_soon_threadsafe

        def counted(callback: Any, *args: Any, **kwargs: Any) -> Any:
            wakes.append(1)
            return real(callback, *args, **kwargs)

        monkeypatch.setattr(loop, "call_soon_threadsafe", counted)
        pool = IoThreads(loop, "io", 1)
        seen: list[int | None] = []
        all_ended = threading.Event()
        for number in range(100):
            pool.run(int, number, done=lambda result, error: seen.append(result))
        pool.run(all_ended.set, done=lambda result, error: seen.append(100))
        # The loop is kept busy here, so that all completions fall into its next turn.
        assert all_ended.wait(DEADLINE_S)
        while pool.pending:
            await asyncio.sleep(0)
        assert seen == list(range(101))
        assert len(wakes) <= 2
        pool.close()

    run_on_loop(body)


def test_close_waits_and_delivers_what_is_left() -> None:
    async def body(loop: asyncio.AbstractEventLoop) -> None:
        pool = IoThreads(loop, "io", 3)
        release = threading.Event()
        seen: list[bool | None] = []
        for _ in range(10):
            pool.run(release.wait, DEADLINE_S, done=lambda result, error: seen.append(result))
        threading.Timer(0.05, release.set).start()
        pool.close()
        assert seen == [True] * 10
        assert pool.pending == 0
        pool.close()
        with pytest.raises(AssertionError):
            pool.run(int, done=lambda result, error: None)
        assert not [thread for thread in threading.enumerate() if thread.name.startswith("io-")]

    run_on_loop(body)


def test_a_done_that_breaks_is_loud_and_delays_no_other() -> None:
    async def body(loop: asyncio.AbstractEventLoop) -> None:
        loud: list[Any] = []
        loop.set_exception_handler(lambda loop, context: loud.append(context["exception"]))
        pool = IoThreads(loop, "io", 1)
        seen: list[int | None] = []
        both_ended = threading.Event()

        def broken(result: Any, error: Exception | None) -> None:
            raise LookupError("a bug")

        pool.run(int, done=broken)
        pool.run(int, done=lambda result, error: seen.append(1))
        pool.run(both_ended.set, done=lambda result, error: seen.append(2))
        assert both_ended.wait(DEADLINE_S)
        while pool.pending:
            await asyncio.sleep(0)
        assert seen == [1, 2]
        assert [type(failure) for failure in loud] == [LookupError]
        pool.close()

    run_on_loop(body)


def test_a_call_given_from_a_done_is_carried_out() -> None:
    async def body(loop: asyncio.AbstractEventLoop) -> None:
        pool = IoThreads(loop, "io", 1)
        finished = asyncio.Event()

        def again(left: int) -> None:
            if left:
                pool.run(int, done=lambda result, error: again(left - 1))
            else:
                finished.set()

        again(50)
        await finished.wait()
        pool.close()

    run_on_loop(body)


def test_a_polled_threads_flag_is_set_until_the_result_is_reported() -> None:
    async def body(loop: asyncio.AbstractEventLoop) -> None:
        flag = memoryview(bytearray(1))
        thread = PolledThread(loop, "polled", flag, on_demand=False)
        reported = asyncio.Event()
        thread.run(abs, -1, done=lambda _result, _error: reported.set())
        while not flag[0]:
            os.sched_yield()
        await reported.wait()
        assert not flag[0]
        thread.close()

    run_on_loop(body)


def test_a_signal_goes_either_to_its_taker_or_to_the_loop() -> None:
    async def body(loop: asyncio.AbstractEventLoop) -> None:
        thread = PolledThread(loop, "polled", memoryview(bytearray(1)), on_demand=True)
        signalled = asyncio.Event()
        thread.on_signal = signalled.set
        os.eventfd_write(thread.wake_fd, 1)
        assert (thread.take_signal(), thread.take_signal()) == (True, False)
        os.eventfd_write(thread.wake_fd, 1)
        await signalled.wait()
        assert not thread.take_signal()
        thread.close()

    run_on_loop(body)


def test_the_wake_up_for_a_result_is_not_taken_for_a_signal() -> None:
    async def body(loop: asyncio.AbstractEventLoop) -> None:
        thread = PolledThread(loop, "polled", memoryview(bytearray(1)), on_demand=True)
        reported = asyncio.Event()
        thread.run(abs, -1, done=lambda _result, _error: reported.set())
        select.select([thread.wake_fd], [], [])
        assert not thread.take_signal()
        await reported.wait()
        thread.close()

    run_on_loop(body)


def test_a_polled_threads_result_goes_either_to_its_taker_or_to_its_callback() -> None:
    async def body(loop: asyncio.AbstractEventLoop) -> None:
        thread = PolledThread(loop, "polled", memoryview(bytearray(1)), on_demand=True)
        reported: asyncio.Queue[Any] = asyncio.Queue()

        def done(result: Any, _error: Exception | None) -> None:
            reported.put_nowait(result)

        thread.run(abs, -1, done=done)
        while thread.next_result() is None:
            os.sched_yield()
        assert thread.next_result() == 1
        thread.drop_result()
        assert (thread.pending, thread.next_result()) == (0, None)
        thread.run(abs, -2, done=done)
        assert await reported.get() == 2
        thread.close()

    run_on_loop(body)
