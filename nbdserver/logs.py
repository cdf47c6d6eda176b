"""The package's logger, which keeps each message on one printable line.

Clients choose export names and the names in their certificates, and a `Lookup` may repeat them in a
refusal. Escaping is done by a filter on the logger, so it applies to every handler and format that
the embedding program sets up.
"""

from __future__ import annotations

import logging
import traceback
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
