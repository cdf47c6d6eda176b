"""The choice of event loop: uvloop by default, or the standard library's.

uvloop is a declared dependency, but everything must also work on stock asyncio. That is used if
`REPL_EVENT_LOOP=asyncio` is set or uvloop is not installed.
"""

from __future__ import annotations

import asyncio
import os
from importlib.util import find_spec

from nbdserver.net.event_loop import new_event_loop as preferred_event_loop
from repl.messages.errors import UsageError

VARIABLE = "REPL_EVENT_LOOP"


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop. Raises UsageError if `REPL_EVENT_LOOP` has an unknown value."""
    return preferred_event_loop() if uses_uvloop() else asyncio.new_event_loop()


def uses_uvloop() -> bool:
    """Return whether uvloop is chosen and installed. Raises like `new_event_loop`."""
    choice = os.environ.get(VARIABLE, "uvloop") or "uvloop"
    if choice not in ("uvloop", "asyncio"):
        raise UsageError(
            f"the environment variable {VARIABLE} is {choice!r}",
            "it selects the event loop and is 'uvloop' (the default) or 'asyncio'",
            f"unset {VARIABLE}",
        )
    return choice == "uvloop" and find_spec("uvloop") is not None
