"""A replacement for `sys.stderr` that never blocks, whatever becomes of the log's reader or disk.

Text waits in a bounded queue, and one thread writes it. Lines that do not fit, or whose write
fails, are dropped and counted. O_NONBLOCK would not do: it has no effect on a file, and it would
also change the descriptor for the other programs that share it.

This module has no project imports, so every package may use it.
"""

from __future__ import annotations

import atexit
import io
import os
import select
import signal
import sys
import threading
from collections.abc import Callable
from typing import Final

WAITING_BYTES_MAX: Final = 1 << 20
#: How long an exiting process waits for its last lines to be written.
EXIT_WAIT_S: Final = 2.0
_CHILD_LINE_BYTES_MAX: Final = 1 << 16


class LogStream(io.TextIOBase):
    """The queue in front of one descriptor. Any thread may write to it.

    `fileno` is for child processes. It is a non-blocking pipe whose lines join the queue.
    """

    def __init__(self, fd: int, waiting_bytes_max: int = WAITING_BYTES_MAX) -> None:
        self._fd = fd
        self._waiting_bytes_max = waiting_bytes_max
        self._changed = threading.Condition()
        self._waiting: list[bytes] = []
        #: The size of `_waiting`, and of the text that is being written.
        self._unwritten_bytes = 0
        self._unreported = 0
        #: The number of lines dropped since the start.
        self.dropped = 0
        #: Called at the first loss since the log last worked, in any thread. It must not block.
        self.on_loss: Callable[[], object] = lambda: None
        #: Called with the number of dropped lines when the log works again, in the writing thread.
        self.on_recovery: Callable[[int], object] = lambda count: self.write(
            f"{describe_loss(count)}\n"
        )
        self._from_children, self._for_children = os.pipe()
        os.set_blocking(self._for_children, False)
        # The threads inherit the mask, and so take no signal that is meant for another thread.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            threading.Thread(target=self._write_waiting, name="write log", daemon=True).start()
            threading.Thread(target=self._read_children, name="collect log", daemon=True).start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def fileno(self) -> int:
        return self._for_children

    def isatty(self) -> bool:
        return os.isatty(self._fd)

    def writable(self) -> bool:
        return True

    def write(self, text: str) -> int:
        self._add(text.encode(errors="backslashreplace"))
        return len(text)

    def drain(self, timeout_s: float = EXIT_WAIT_S) -> bool:
        """Wait until the queue is empty, for at most `timeout_s`. Return whether it is."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._unwritten_bytes, timeout_s)

    def _add(self, data: bytes) -> None:
        with self._changed:
            if self._unwritten_bytes + len(data) <= self._waiting_bytes_max:
                self._waiting.append(data)
                self._unwritten_bytes += len(data)
                self._changed.notify_all()
                return
        self._drop(data)

    def _drop(self, data: bytes) -> None:
        count = data.count(b"\n")
        with self._changed:
            is_first = count and not self._unreported
            self.dropped += count
            self._unreported += count
        if is_first:
            self.on_loss()

    def _write_waiting(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting)
                waiting, self._waiting = self._waiting, []
            data = b"".join(waiting)
            self._drop(rest := _write_all(self._fd, data))
            with self._changed:
                self._unwritten_bytes -= len(data)
                self._changed.notify_all()
                count = 0 if rest or self._waiting else self._unreported
                self._unreported -= count
            if count:
                self.on_recovery(count)

    def _read_children(self) -> None:
        with open(self._from_children, "rb") as pipe:
            while line := pipe.readline(_CHILD_LINE_BYTES_MAX):
                self._add(line)


def _write_all(fd: int, data: bytes) -> bytes:
    """Write `data`, however long that takes. Return what an error has left unwritten."""
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:
            poll = select.poll()
            poll.register(fd, select.POLLOUT)
            poll.poll()
        except OSError:
            break
    return data


def describe_loss(count: int) -> str:
    """Return the sentence that marks a gap in the log."""
    return f"The log could not be written for a while. Lines dropped: {count}."


def install(fd: int = 2) -> LogStream:
    """Make `sys.stderr` a queue in front of `fd`, for the rest of the process's life."""
    sys.stderr = stream = LogStream(fd)
    atexit.register(stream.drain)
    return stream


def installed() -> LogStream | None:
    """Return the stream that `install` has made, if this process has one."""
    return sys.stderr if isinstance(sys.stderr, LogStream) else None


def for_children() -> int | None:
    """Return the descriptor to give a child as its stderr; None lets it inherit ours."""
    return None if (stream := installed()) is None else stream.fileno()
