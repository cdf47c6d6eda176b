"""The progress of a long command on stderr: one redrawn line, or periodic lines."""

from __future__ import annotations

import shutil
import sys
import time

from repl.cli.output import write
from repl.cli.render.page import is_unicode
from repl.cli.render.progress import bar
from repl.messages.sanitize import one_line

#: The time between two lines, where a line cannot be redrawn.
PLAIN_INTERVAL_S = 3.0


class ProgressLine:
    """A context that clears its line at the end. Without a terminal it needs `plain` to print.

    It never prints a line twice, and redraws only one that has changed.
    """

    def __init__(self, plain: bool, quiet_s: float = 0.0) -> None:
        self._stream = sys.stderr
        self._is_terminal = self._stream.isatty()
        self._plain = plain
        self._drawn = ""
        self._printed: set[str] = set()
        self._next_plain_s = time.monotonic() + quiet_s

    def __enter__(self) -> ProgressLine:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._drawn:
            self._redraw("")
            self._stream.write("\r")
            self._stream.flush()

    def show(self, name: str, text: str, percent: float | None) -> None:
        """Show the progress of `name`. On a terminal, a `percent` adds a bar before the text."""
        name = one_line(name)
        text = one_line(text)
        if not self._is_terminal:
            self._print(f"{name}  {text}")
            return
        line = f"{name}  {text}"
        if percent is not None:
            with_bar = f"{name}  {bar(percent, is_unicode(self._stream))}  {text}"
            # The words say more than the bar, so it is left out before they are cut.
            line = with_bar if len(with_bar) < shutil.get_terminal_size().columns else line
        self._redraw(line)

    def _print(self, line: str) -> None:
        if not self._plain or line in self._printed or time.monotonic() < self._next_plain_s:
            return
        self._next_plain_s = time.monotonic() + PLAIN_INTERVAL_S
        self._printed.add(line)
        write(self._stream, line)
        self._stream.flush()

    def _redraw(self, text: str) -> None:
        cells = text[: shutil.get_terminal_size().columns - 1]
        if cells != self._drawn:
            self._stream.write("\r" + cells.ljust(len(self._drawn)))
            self._stream.flush()
            self._drawn = cells
