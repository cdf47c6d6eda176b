"""Reports of dropped log lines, in the places that work without the log: events and status."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from repl.system import log_stream


def dropped_lines() -> int:
    """Return the number of log lines that were dropped since the daemon started."""
    return 0 if (stream := log_stream.installed()) is None else stream.dropped


@contextlib.contextmanager
def reporting_losses(emit: Callable[[str, str], None]) -> Iterator[None]:
    """Emit an event whenever the log begins to lose lines."""
    if (stream := log_stream.installed()) is None:
        yield
        return
    loop, before = asyncio.get_running_loop(), stream.on_loss

    def on_loss() -> None:
        text = "The log is not read, or cannot be written. Its lines are dropped."
        with contextlib.suppress(RuntimeError):  # the loop is closed: the process is ending
            loop.call_soon_threadsafe(emit, "LOG_LINES_LOST", text)

    stream.on_loss = on_loss
    try:
        yield
    finally:
        stream.on_loss = before
