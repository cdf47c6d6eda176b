"""An open watchdog device. Spec: the kernel's Documentation/watchdog/watchdog-api.rst.

Opening it starts the timer, and each write starts it again. Closing it stops the timer only after
the magic character, so the timer outlives a crash of the daemon.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import math
import os
import stat
import struct
from typing import Final

from repl.config.watchdog import TIMEOUT_S_MIN, WatchdogSettings, device_problem

FEED, MAGIC = b".", b"V"
#: The ioctls of linux/watchdog.h. Each takes a pointer to an int.
SET_OPTIONS, SET_TIMEOUT, GET_TIMEOUT = 0x80045704, 0xC0045706, 0x80045707
_DISABLE_CARD: Final = 1
_INT: Final = struct.Struct("=i")


class Unusable(Exception):
    """The watchdog cannot be used. The text says why."""


class WatchdogDevice:
    """A watchdog whose timer runs. `timeout_s` is the one that the hardware has taken."""

    def __init__(self, settings: WatchdogSettings) -> None:
        """Open the device and set its timeout. Raises Unusable."""
        if problem := device_problem(settings.device):
            raise Unusable(problem)
        try:
            self._fd = os.open(settings.device, os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
        except OSError as error:
            is_busy = error.errno == errno.EBUSY
            raise Unusable("another program has it open" if is_busy else error.strerror) from None
        self.timeout_s = math.ceil(settings.timeout_s)
        try:
            self.timeout_s = self._take_timeout()
        except OSError:
            if not stat.S_ISFIFO(os.fstat(self._fd).st_mode):
                os.close(self._fd)
                raise Unusable("it is not a watchdog") from None
        if self.timeout_s < TIMEOUT_S_MIN and self.stop():
            raise Unusable(f"it allows a timeout of only {self.timeout_s} s")

    def _take_timeout(self) -> int:
        with contextlib.suppress(OSError):  # Some hardware has a fixed or a limited timeout.
            return _control(self._fd, SET_TIMEOUT, self.timeout_s)
        return _control(self._fd, GET_TIMEOUT, 0)

    def feed(self) -> None:
        """Start the timer again. Raises Unusable."""
        try:
            os.write(self._fd, FEED)
        except OSError as error:
            raise Unusable(f"it cannot be fed: {error.strerror}") from None

    def stop(self) -> bool:
        """Stop the timer and close the device. Return False, and keep it open, if it refuses."""
        # The magic close alone would not tell whether the timer has stopped.
        try:
            _control(self._fd, SET_OPTIONS, _DISABLE_CARD)
        except OSError as error:
            if error.errno == errno.EBUSY:
                return False
        with contextlib.suppress(OSError):
            os.write(self._fd, MAGIC)
        os.close(self._fd)
        return True

    def abandon(self) -> None:
        """Close the device and leave the timer running."""
        os.close(self._fd)


def _control(fd: int, request: int, value: int) -> int:
    result: int = _INT.unpack(fcntl.ioctl(fd, request, _INT.pack(value)))[0]
    return result
