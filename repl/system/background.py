"""Background tasks and threads whose failure is always reported.

asyncio reports a failed task only when the task is garbage-collected, which never happens while its
owner holds it. This module has no project imports, so every package may use it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, TypeVar

#: A key of the exception handler's context: true if the process cannot work without the task.
ESSENTIAL: Final = "essential"

T = TypeVar("T")


def spawn(
    loop: asyncio.AbstractEventLoop,
    work: Coroutine[Any, Any, None],
    name: str,
    *,
    essential: bool = False,
) -> asyncio.Task[None]:
    """Start a task. If it raises, call the loop's exception handler at once.

    The caller must keep a reference to the task.
    """
    task = loop.create_task(work, name=name)
    task.add_done_callback(partial(_report_failure, essential))
    return task


def _report_failure(essential: bool, task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        message = f"The task '{task.get_name()}' failed"
        task.get_loop().call_exception_handler(
            {"message": message, "exception": error, ESSENTIAL: essential}
        )


def in_thread(call: Callable[[], T], name: str) -> asyncio.Future[T]:
    """Run a blocking call in a thread of its own; return the future of its outcome.

    Unlike `asyncio.to_thread`, a call that never returns delays neither other calls nor the exit
    of the process. Raises OSError if the system allows no more threads.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def deliver(setter: Callable[[Any], None], value: Any) -> None:
        if not future.done():
            setter(value)

    def run() -> None:
        try:
            outcome = partial(deliver, future.set_result, call())
        except Exception as error:  # raised again where the future is awaited
            outcome = partial(deliver, future.set_exception, error)
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(outcome)

    try:
        threading.Thread(target=run, name=name, daemon=True).start()
    except RuntimeError as error:
        raise OSError(errno.EAGAIN, str(error)) from error
    return future
