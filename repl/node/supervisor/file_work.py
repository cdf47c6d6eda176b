"""The supervisor's file work, done by `aiofiles` so that a slow disk never stalls the event loop.

Each call gets a daemon thread of its own. In asyncio's pool, a call that hangs would hold up later
calls, name lookups and the exit of the process.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, Final, Literal, TypeVar

import aiofiles
import aiofiles.base
from aiofiles.threadpool.binary import AsyncBufferedIOBase

T = TypeVar("T")


class _DaemonThreads(Executor):
    def submit(self, call: Callable[..., T], /, *args: Any, **keywords: Any) -> Future[T]:
        future: Future[T] = Future()

        def work() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call(*args, **keywords))
                except Exception as error:  # raised again where the future is awaited
                    future.set_exception(error)

        try:
            threading.Thread(target=work, name="file work", daemon=True).start()
        except RuntimeError as error:
            raise OSError(errno.EAGAIN, str(error)) from error
        return future


_THREADS: Final = _DaemonThreads()


async def run(call: Callable[..., T], *args: Any) -> T:
    """Return the result of a function that blocks on files. It runs on if the caller gives up."""
    return await aiofiles.base.wrap(partial(call, *args))(executor=_THREADS)


@contextlib.asynccontextmanager
async def opened(
    path: str | os.PathLike[str], mode: Literal["rb", "a+b"]
) -> AsyncIterator[AsyncBufferedIOBase]:
    """Open a file, and close it afterwards. Raises OSError."""
    file = await aiofiles.open(path, mode, executor=_THREADS)
    try:
        yield file
    except Exception:
        await file.close()
        raise
    # After a cancellation, `close` would wait for the call that hangs. The file is then closed
    # when that call ends and drops the last reference.
    await file.close()


async def read_bytes(path: str | os.PathLike[str], bytes_max: int = -1) -> bytes:
    """Return a file's content, or its first `bytes_max` bytes. Raises OSError."""
    async with opened(path, "rb") as file:
        return await file.read(bytes_max)
