"""The check that the caller of a command still waits for its result."""

from __future__ import annotations

import os
import select

from repl.node.clock import volume_now_s


class Caller:
    """The caller of one command. Owns the descriptor of its connection until `close`.

    A node can be paused while a command is queued in a socket or partly done. The caller then gets
    no result and may turn to the other node. The command must not run when this node resumes.
    """

    def __init__(self, fd: int, until_s: float) -> None:
        """`fd` is the caller's connection. `until_s` is its deadline on the volume's clock."""
        self._fd = fd
        self._until_s = until_s

    def is_waiting(self) -> bool:
        """Return whether the caller is still connected and its deadline has not passed."""
        poll = select.poll()
        poll.register(self._fd, 0)
        hung_up = any(happened & select.POLLHUP for _, happened in poll.poll(0))
        return volume_now_s() <= self._until_s and not hung_up

    def close(self) -> None:
        """Close the descriptor."""
        os.close(self._fd)
