"""The relay's native loop, which carries ordinary reads, writes and syncs.

It keeps nothing between its runs. It works on the replay buffer's own table of requests, and
returns at anything else, before that has had any effect. See docs/internals/attach.md.
"""

from __future__ import annotations

import enum
import importlib
import os
from collections.abc import Callable
from typing import Protocol, cast

from nbdserver.linux.transfers import Buffer
from repl.system.tls.stream import TlsSocket


class Stop(enum.IntEnum):
    """Why the native loop has returned. `enum stop` in relay.h has the same values."""

    #: The monitor's message, a signal, a full socket or replay buffer, or an unusual reply.
    OTHER_WORK = 1
    #: The message buffer holds a request of `stop_bytes` that nothing has been done about.
    OTHER_REQUEST = 2
    #: The socket has taken only the first `stop_bytes` of the unsent requests.
    PARTLY_SENT = 3
    #: The connection has ended. `failure` is the exception, or None after a plain close.
    SERVER_FAILED = 4


class NativeLoop(Protocol):
    """The function `run` of the extension."""

    def __call__(
        self,
        fuse_link_and_server: tuple[int, int, int],
        send: Callable[[list[Buffer]], int],
        tls: TlsSocket | None,
        after_read: Callable[[], object] | None,
        requests: dict[bytes, bytes],
        free_bytes: int,
        unsent: list[Buffer],
        message: memoryview,
        replies_and_held_bytes: tuple[memoryview, int],
        /,
    ) -> tuple[int, int, OSError | None, int, int]:
        """Serve until something is not ordinary. Raises OSError if /dev/fuse fails.

        No byte may be unsent or wait in the TLS session, and the replay buffer must not be full.
        The held bytes are those at the start of `replies` that were received and not passed on.
        Returns the `Stop`, `stop_bytes`, `failure`, and the new `held_bytes` and `free_bytes`.
        """


def native_loop() -> NativeLoop | None:
    """Return the native loop, or None if it is not built or `REPL_LANE` is `off`."""
    if os.environ.get("REPL_LANE") == "off":
        return None
    try:
        return cast(NativeLoop, importlib.import_module(f"{__name__}._relay").run)
    except ImportError:
        return None
