"""A FIFO in the place of a watchdog. No test may open a real one."""

import os

from repl.node.supervisor.fencing.watchdog_device import FEED, MAGIC


class MockWatchdog:
    """The reading end of the FIFO `path`."""

    def __init__(self, path):
        os.mkfifo(path)
        self.path, self._written = path, b""
        self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        os.close(self._fd)

    @property
    def table(self):
        return f'\n[watchdog]\ndevice = "{self.path}"\ntimeout_s = 7\n'

    def _read(self):
        """Take what was written, and return whether the FIFO is open for writing."""
        try:
            while more := os.read(self._fd, 1 << 16):
                self._written += more
        except BlockingIOError:
            return True
        return False

    @property
    def feeds(self):
        self._read()
        return self._written.count(FEED)

    @property
    def is_running(self):
        """Whether a timer would run: the FIFO is open, or was closed without the magic."""
        return self._read() or not (self._written or MAGIC).endswith(MAGIC)
