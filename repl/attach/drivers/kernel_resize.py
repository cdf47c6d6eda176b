"""Enlarge one kernel nbd device, without keeping the kernel from taking a new connection.

Linux 6.12 lets all requests of a device finish before it resizes it. Meanwhile it holds the lock
that every nbd command on the host needs, including the command that supplies a connection. A resize
that waits for a request that waits for a connection is therefore a deadlock.

So `Resizer` first waits for the requests in a way that holds no such lock. It sends the resize only
when they have all been answered and every connection is alive. If the connection dies in the moment
after that, `NbdControl.resize` fails the new requests instead of hanging the host.
"""

from __future__ import annotations

import errno
import logging
import threading
from collections.abc import Callable

from repl.attach.drivers.nbd_control import NbdControl

log = logging.getLogger("repl.attach")


class Resizer:
    """Grows one device in a thread of its own, so that the reconnector is never held up.

    `resize` sends the kernel's command for a size. Any thread may call the methods.
    """

    def __init__(self, kernel: NbdControl, resize: Callable[[int], None]) -> None:
        self._kernel = kernel
        self._resize = resize
        self._changed = threading.Condition()
        #: The size that the device still has to reach; 0 if there is none. While it is set, the
        #: thread runs.
        self._wanted_bytes = 0
        self._failure: OSError | None = None
        self._has_connections = False
        self._is_closed = False

    def request(self, index: int, size_bytes: int) -> None:
        """Begin to enlarge the device, unless it is that large already."""
        with self._changed:
            is_running = self._wanted_bytes > 0
            self._wanted_bytes = max(self._wanted_bytes, size_bytes)
            self._failure = None
        if not is_running:
            threading.Thread(target=self._run, args=(index,), daemon=True).start()

    def wait(self, timeout_s: float) -> None:
        """Wait until the device has the requested size. Raises OSError.

        After BlockingIOError, the device still grows once its requests are answered.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: not self._wanted_bytes, timeout_s):
                raise BlockingIOError(errno.EAGAIN, "its requests are waiting for the volume")
            if self._failure is not None:
                raise self._failure

    def on_connections(self, *, are_alive: bool) -> None:
        """Note whether all connections of the device are known to be alive."""
        with self._changed:
            self._has_connections = are_alive
            self._changed.notify_all()

    def close(self) -> None:
        """Begin no further resize."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _run(self, index: int) -> None:
        while True:
            size_bytes = self._wanted_bytes
            failure = None
            try:
                self._enlarge(index, size_bytes)
            except OSError as error:
                log.warning("/dev/nbd%d keeps its size: %s", index, error)
                failure = error
            with self._changed:
                if self._wanted_bytes == size_bytes:
                    self._wanted_bytes = 0
                    self._failure = failure
                    self._changed.notify_all()
                    return

    def _enlarge(self, index: int, size_bytes: int) -> None:
        if self._kernel.has_size(index, size_bytes):
            return
        self._await_quiet_moment(index)
        self._resize(size_bytes)
        log.info("/dev/nbd%d has grown to %d bytes", index, size_bytes)

    def _await_quiet_moment(self, index: int) -> None:
        """Return right after the device's requests were answered, with its connections alive."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._has_connections or self._is_closed)
                if self._is_closed:
                    raise OSError(errno.ENODEV, "it was disconnected")
            self._kernel.await_requests(index)
            if self._has_connections and not self._is_closed:
                return
