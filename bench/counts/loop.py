"""An event loop whose callbacks the driver can run by itself."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import uvloop

from repl.node.worker.datapath.lane.event_loop import WatchedLoop


class Loop(WatchedLoop, uvloop.Loop):  # type: ignore[misc]
    """A worker's loop that shows its readers, and leaves the lane's visits to the driver."""

    def __init__(self) -> None:
        super().__init__()
        self.readers: dict[int, Callable[[], None]] = {}
        #: The visit that is scheduled.
        self.visit: Callable[[], None] | None = None
        #: The lane takes this for the loop's descriptor, and returns when it is readable.
        self.interrupt_fd = os.eventfd(0, os.EFD_NONBLOCK)

    def add_reader(self, fd: Any, callback: Any, *arguments: Any) -> None:  # type: ignore[override]
        self.readers[fd] = callback
        super().add_reader(fd, callback, *arguments)

    def remove_reader(self, fd: Any) -> Any:
        self.readers.pop(fd, None)
        return super().remove_reader(fd)

    def call_unnoted(self, callback: Callable[[], None]) -> None:
        self.visit = callback

    def epoll_fileno(self) -> int:
        return self.interrupt_fd
