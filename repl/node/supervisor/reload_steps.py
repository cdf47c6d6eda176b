"""How a part of the supervisor takes a new configuration: it prepares, and later commits.

A reload commits only after every part has prepared, so a refusal changes nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from repl.config.settings import Config

#: Switches to what was prepared. It must not fail.
Commit = Callable[[], Awaitable[None]]
#: Does whatever can fail, and raises ReplError to refuse the reload. It pushes the way back onto
#: the stack, which is unwound only if the reload is refused.
Prepare = Callable[[Config, AsyncExitStack], Awaitable[Commit | None]]
