"""The package's logger, which keeps each message on one printable line, and its rate limit.

Clients choose export names and the names in their certificates, and a `Lookup` may repeat them in a
refusal. Escaping is done by a filter on the logger, so it applies to every handler and format that
the embedding program sets up.

`client_log` is for client behaviour. It is rate-limited, so that clients cannot fill a disk with
log lines. A burst of up to `BURST_LINES` is logged in full. After that, `LINES_PER_S` lines a
second are logged, with a count of the lines suppressed in between. The rate limit does not affect
counters. The server's own errors go to `log` directly.
"""

from __future__ import annotations

import logging
import time
import traceback
from collections.abc import Callable
from typing import Final


def escaped(text: str) -> str:
    """Return `text` with each unprintable character escaped as in a Python string literal."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def _escaped_value(value: object) -> object:
    text = str(value)
    return value if text.isprintable() else escaped(text)


def _escape(record: logging.LogRecord) -> bool:
    # Do not merge the arguments into the template: other filters group messages by template.
    record.msg = _escaped_value(record.msg)
    if isinstance(record.args, tuple):
        record.args = tuple(map(_escaped_value, record.args))
    if record.exc_info and record.exc_info[1] is not None:
        # Indent the traceback, so that none of its lines can be mistaken for a log message.
        lines = "".join(traceback.format_exception(record.exc_info[1])).rstrip("\n").split("\n")
        record.exc_text = "\n".join(f"  {escaped(line)}" for line in lines)
    return True


log: Final = logging.getLogger("nbdserver")
log.addFilter(_escape)


#: The token bucket: its size in lines, and its refill rate.
BURST_LINES: Final = 500
LINES_PER_S: Final = 5.0


class ClientLog:
    """A token-bucket rate limiter in front of `log`. Not thread-safe."""

    def __init__(self, log: logging.Logger, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._clock_s = clock_s
        self._tokens = float(BURST_LINES)
        self._refilled_s = clock_s()
        self._suppressed = 0

    def warning(self, text: str, *values: object) -> None:
        """Log that a client violated the protocol or hit a limit."""
        self._write(logging.WARNING, text, values)

    def info(self, text: str, *values: object) -> None:
        """Log that a client did not get what it asked for."""
        self._write(logging.INFO, text, values)

    def _write(self, level: int, text: str, values: tuple[object, ...]) -> None:
        if not self._log.isEnabledFor(level):
            return
        now_s = self._clock_s()
        earned = (now_s - self._refilled_s) * LINES_PER_S
        self._tokens = min(self._tokens + earned, float(BURST_LINES))
        self._refilled_s = now_s
        if self._tokens < 1:
            self._suppressed += 1
            return
        self._tokens -= 1
        if self._suppressed:
            self._log.log(level, "%d messages about clients were suppressed", self._suppressed)
            self._suppressed = 0
        self._log.log(level, text, *values)


client_log: Final = ClientLog(log)
