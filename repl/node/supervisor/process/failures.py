"""The supervisor's handling of uncaught exceptions in tasks, callbacks and threads.

Each one is a bug and is logged at once. If a callback or a connection's task fails, only that call
or connection is lost, and the daemon continues. If a thread or an essential task fails, the daemon
would look healthy without working. It therefore stops its volumes cleanly and exits with status 1.

One harmless race inside uvloop is no bug of the daemon, and is logged only at the debug level.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import traceback
from collections.abc import Callable
from typing import Any

from repl.messages.errors import ReplError
from repl.node.logs import RepeatLimit, logger
from repl.system.background import ESSENTIAL


class FailureWatch:
    """The exception handler of the event loop and of all threads. Creating it installs it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, stop: Callable[[], None]) -> None:
        """`stop` is called on the loop when the daemon must stop."""
        #: The first failure that forces the daemon to stop.
        self.fatal: ReplError | None = None
        self._loop = loop
        self._stop = stop
        self._limit = RepeatLimit()
        loop.set_exception_handler(self._on_loop_failure)
        threading.excepthook = self._on_thread_failure

    def _on_loop_failure(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if _is_write_to_closed_tls(context):
            logger("node").debug("A TLS connection was closed with output pending.")
            return
        self._report(context["message"], context.get("exception"), context.get(ESSENTIAL, False))

    def _on_thread_failure(self, failure: threading.ExceptHookArgs) -> None:
        message = f"The thread '{failure.thread.name if failure.thread else 'unknown'}' failed"
        with contextlib.suppress(RuntimeError):  # the loop is closed: the process is ending
            self._loop.call_soon_threadsafe(self._report, message, failure.exc_value, True)

    def _report(self, message: str, error: BaseException | None, is_fatal: bool) -> None:
        text = message if error is None else f"{message}: {type(error).__name__}: {error}"
        self._limit.write(logger("node").error, text, text, exc_info=error)
        if is_fatal and self.fatal is None:
            self.fatal = ReplError(
                "repld has stopped because of an internal error.",
                text,
                "start it again, and report the traceback in its log:  journalctl --unit repld",
            )
            self._stop()


def _is_write_to_closed_tls(context: dict[str, Any]) -> bool:
    """Return whether uvloop's TLS layer wrote to a socket that had just been closed.

    That can happen to requests that time out while the process is stalled. The socket is closed
    already, so nothing is lost. If the traceback has a frame outside uvloop, it is another error.
    """
    error = context.get("exception")
    if context["message"] != "Fatal error on SSL protocol" or not isinstance(error, RuntimeError):
        return False
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    is_inside_uvloop = bool(files) and all(each.startswith("uvloop/") for each in files)
    return is_inside_uvloop and str(error).endswith("the handler is closed")
