"""A pipe for a program's log, whose reader can stop as a stalled journal does."""

import contextlib
import os


class StalledLog:
    """Give `fd` to the program. Only `read` empties the pipe."""

    def __init__(self):
        self._reading, self.fd = os.pipe()
        os.set_blocking(self._reading, False)
        self._text = ""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        os.close(self._reading)
        os.close(self.fd)

    def stall(self):
        """Fill the pipe to its last byte."""
        # An open file of its own, so that the program's stays blocking.
        own = os.open(f"/proc/self/fd/{self.fd}", os.O_WRONLY | os.O_NONBLOCK)
        for size_bytes in (4096, 1):
            with contextlib.suppress(BlockingIOError):
                while True:
                    os.write(own, bytes(size_bytes))
        os.close(own)

    def read(self):
        """Empty the pipe, and return all that the program has written so far."""
        with contextlib.suppress(BlockingIOError):
            while True:
                self._text += os.read(self._reading, 1 << 16).replace(b"\0", b"").decode()
        return self._text
