"""The package's logger. It keeps each message on one printable line.

Clients choose export names and the names in their certificates, and a `Lookup` may repeat them in
a refusal. The escaping is a filter of the logger, so it holds for every handler and format that a
program using this package sets up.
"""

from __future__ import annotations

import logging
import traceback
from typing import Final


def escaped(text: str) -> str:
    """Return `text` with each character that is not printable written as in a Python string."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def _escaped_value(value: object) -> object:
    text = str(value)
    return value if text.isprintable() else escaped(text)


def _escape(record: logging.LogRecord) -> bool:
    # The arguments stay apart from the template: other filters group messages by it.
    record.msg = _escaped_value(record.msg)
    if isinstance(record.args, tuple):
        record.args = tuple(map(_escaped_value, record.args))
    if record.exc_info and record.exc_info[1] is not None:
        # Indented, so that no line of an exception's text passes for a message.
        lines = "".join(traceback.format_exception(record.exc_info[1])).rstrip("\n").split("\n")
        record.exc_text = "\n".join(f"  {escaped(line)}" for line in lines)
    return True


log: Final = logging.getLogger("nbdserver")
log.addFilter(_escape)
