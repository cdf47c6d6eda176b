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
    """A context that clears its line at the end. Without a terminal it needs `plain` to print."""

    def __init__(self, plain: bool, quiet_s: float = 0.0) -> None:
        self._stream = sys.stderr
        self._is_terminal = self._stream.isatty()
        self._plain = plain
        self._shown_cells = 0
        self._next_plain_s = time.monotonic() + quiet_s

    def __enter__(self) -> ProgressLine:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._shown_cells:
            self._redraw("")
            self._stream.write("\r")
            self._stream.flush()

    def show(self, name: str, text: str, percent: float) -> None:
        """Show the progress of the volume `name`."""
        if self._is_terminal:
            self._redraw(f"{name}  {bar(percent, is_unicode(self._stream))}  {one_line(text)}")
        elif self._plain and time.monotonic() >= self._next_plain_s:
            self._next_plain_s = time.monotonic() + PLAIN_INTERVAL_S
            write(self._stream, f"{name}  {one_line(text)}")
            self._stream.flush()

    def _redraw(self, text: str) -> None:
        cells = text[: shutil.get_terminal_size().columns - 1]
        self._stream.write("\r" + cells + " " * (self._shown_cells - len(cells)))
        self._stream.flush()
        self._shown_cells = len(cells)
