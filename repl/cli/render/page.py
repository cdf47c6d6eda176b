"""Lines of text for a stream: labelled paragraphs, wrapped and coloured only on a terminal.

In a pipe, a paragraph stays on one line so that grep finds it, unless $COLUMNS asks for a width.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from typing import TextIO

from repl.messages.sanitize import one_line

#: The width for which the text is laid out.
COLUMNS = 80
#: A narrower terminal wraps the lines by itself.
_COLUMNS_MIN = 40
BOLD, GREEN, YELLOW, RED = "1", "1;32", "1;33", "1;31"
#: The rest of a wrapped line is indented, so that it does not look like a new sentence.
_HANG = "  "
#: A command follows two spaces, or a colon if it is `replctl`. Two spaces or a semicolon end it.
_WORD_OR_COMMAND = re.compile(r"(?: {2,}|(?<=:) (?=replctl ))\S+(?:(?<!;) \S+)*| *\S+")


class Page:
    """The lines of one output. Every text that is added is escaped."""

    def __init__(self, stream: TextIO) -> None:
        self.lines: list[str] = []
        self.columns = _columns(stream)
        self.is_unicode = is_unicode(stream)
        self._has_colour = is_terminal(stream) and not os.environ.get("NO_COLOR")

    def add(self, label: str, text: str = "", colour: str = "") -> None:
        """Add `label` in `colour`, and `text` behind it. Further lines begin below the text."""
        margin, words = len(label) - len(label.lstrip(" ")), one_line(label)
        left = " " * margin + words + " " * (len(label) - len(label.rstrip(" ")) if words else 0)
        text = one_line(text)
        first, *rest = _wrapped(text, self.columns - len(left)) if self.columns else [text]
        if colour and words and self._has_colour:
            first = left.replace(words, f"\x1b[{colour}m{words}\x1b[0m", 1) + first
        else:
            first = left + first
        self.lines += [first.rstrip(), *(" " * len(left) + line for line in rest)]

    def text(self) -> str:
        return "\n".join(self.lines)


def is_terminal(stream: TextIO) -> bool:
    """Return whether `stream` is a terminal that understands control sequences."""
    return stream.isatty() and os.environ.get("TERM", "dumb") not in ("dumb", "unknown")


def is_unicode(stream: TextIO) -> bool:
    """Return whether bars may be drawn with block characters."""
    # In the C locale, Python writes UTF-8 although the terminal is not known to take it.
    locale = next(filter(None, map(os.environ.get, ("LC_ALL", "LC_CTYPE", "LANG"))), "")
    encoding = getattr(stream, "encoding", None) or "ascii"
    is_utf8 = encoding.lower().replace("-", "") in ("utf8", "utf8sig")
    return is_utf8 and locale not in ("C", "POSIX")


def _columns(stream: TextIO) -> int:
    """Return the width at which to wrap; 0 for none."""
    with contextlib.suppress(KeyError, ValueError):
        return max(_COLUMNS_MIN, int(os.environ["COLUMNS"]))
    if not stream.isatty():
        return 0
    with contextlib.suppress(OSError, ValueError):
        # A serial console reports a width of 0.
        return max(_COLUMNS_MIN, os.get_terminal_size(stream.fileno()).columns or COLUMNS)
    return COLUMNS


def _wrapped(text: str, width: int) -> list[str]:
    """Break `text` at spaces. A command that fits on a line is kept whole, to be copied."""
    lines = [""]
    for piece in _pieces(text, width - len(_HANG)):
        if lines[-1] and len(lines[-1] + piece) > width:
            lines.append(_HANG + piece.lstrip(" "))
        else:
            lines[-1] += piece
    return lines


def _pieces(text: str, width: int) -> Iterator[str]:
    for piece in _WORD_OR_COMMAND.findall(text):
        yield from [piece] if len(piece.lstrip(" ")) <= width else re.findall(r" *\S+", piece)
