"""What the commands share that show a reading again and again: `top` and `status --watch`."""

from __future__ import annotations

import contextlib
import os
import queue
import select
import signal
import sys
import termios
import threading
import time
import tty
from collections.abc import Callable, Iterator
from typing import Any, Self

from repl.cli.output import write_data
from repl.cli.render.page import RED, Page
from repl.health.remarks import ago, moment
from repl.messages.errors import DaemonUnreachable, ReplError

Reading = dict[str, Any]

#: A daemon that takes longer than this to answer is shown as lost, while the request goes on.
ANSWER_S = 3.0
_HOME = "\x1b[H"
_CLEAR_LINE = "\x1b[2K"
_CLEAR_BELOW = "\x1b[J"
#: Use the second screen, hide the cursor, and cut off long lines. Then the reverse.
_ENTER = "\x1b[?1049h\x1b[?25l\x1b[?7l"
_LEAVE = "\x1b[?7h\x1b[?25h\x1b[?1049l"


def attempt(read: Callable[[], Reading]) -> Iterator[Reading | ReplError]:
    """Yield the result of one reading, and before it an error each time that it is overdue."""
    results: queue.SimpleQueue[Reading | Exception] = queue.SimpleQueue()

    def run() -> None:
        try:
            results.put(read())
        except Exception as failure:  # The main thread shows or raises it.
            results.put(failure)

    threading.Thread(target=run, daemon=True).start()
    while True:
        try:
            result = results.get(timeout=ANSWER_S)
        except queue.Empty:
            yield DaemonUnreachable(
                "repld does not respond.",
                f"it has sent no status for over {ANSWER_S:g} s",
                "check it:  systemctl status repld",
            )
            continue
        if isinstance(result, Exception) and not isinstance(result, ReplError):
            raise result
        yield result
        return


def describe_loss(error: ReplError, answered_s: float | None) -> str:
    """Return what is shown in place of a reading that has failed."""
    page = Page(sys.stdout)
    page.add(" UNKNOWN  ", f"{error.what}  [{error.code}]", RED)
    if answered_s is not None:
        page.add(
            "   Lost      ", f"the last status came at {moment(answered_s)}, {ago(answered_s)}"
        )
    page.add("   Why       ", error.why)
    page.add("   Next      ", str(error.advice))
    return page.text()


class Screen:
    """The terminal on stdout, redrawn in place. As a context manager, it restores the terminal."""

    def __init__(self) -> None:
        self._undo = contextlib.ExitStack()
        #: The settings of the terminal on stdin, while keys are read from it.
        self._keyboard: list[Any] | None = None

    def __enter__(self) -> Self:
        # Without a handler, these signals would leave the cursor hidden and the echo off.
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            self._handle(number, lambda number, _frame: sys.exit(128 + number))
        self._handle(signal.SIGTSTP, lambda _number, _frame: self._suspend())
        self._undo.callback(self._leave)
        self._enter()
        return self

    def __exit__(self, *_failure: object) -> None:
        self._undo.close()

    def draw(self, lines: list[str]) -> None:
        """Replace what is shown. The caller has escaped the lines, and made them fit."""
        shown = "\n".join(_CLEAR_LINE + line for line in lines)
        write_data(_HOME + shown + _CLEAR_BELOW, styled=True)

    def is_quit_within(self, pause_s: float) -> bool:
        """Wait for so long. Return True as soon as the user presses q."""
        until_s = time.monotonic() + pause_s
        while self._keyboard is not None:
            left_s = max(0.0, until_s - time.monotonic())
            if not select.select([sys.stdin], [], [], left_s)[0]:
                return False
            try:
                keys = os.read(sys.stdin.fileno(), 1024)
            except OSError:
                return True  # the terminal has gone
            if not keys or b"q" in keys.lower():
                return True
        time.sleep(max(0.0, until_s - time.monotonic()))
        return False

    def _handle(self, number: int, handler: Callable[[int, Any], None]) -> None:
        if signal.getsignal(number) is not signal.SIG_IGN:
            self._undo.callback(signal.signal, number, signal.signal(number, handler))

    def _enter(self) -> None:
        with contextlib.suppress(OSError, ValueError, termios.error):  # stdin is no terminal
            # A job in the background would be stopped if it changed the terminal's settings.
            if os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp():
                self._keyboard = termios.tcgetattr(sys.stdin)
                tty.setcbreak(sys.stdin)
        _control(_ENTER)

    def _leave(self) -> None:
        if self._keyboard is not None:
            with contextlib.suppress(termios.error):
                termios.tcsetattr(sys.stdin, termios.TCSANOW, self._keyboard)
            self._keyboard = None
        _control(_LEAVE)

    def _suspend(self) -> None:
        """Give the shell its terminal back for the time of a Ctrl-Z."""
        self._leave()
        os.kill(os.getpid(), signal.SIGSTOP)
        self._enter()


def _control(sequence: str) -> None:
    # Past the buffer of sys.stdout, which a signal's handler may have interrupted.
    with contextlib.suppress(OSError):
        os.write(sys.stdout.fileno(), sequence.encode())
