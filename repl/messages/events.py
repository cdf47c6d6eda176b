"""Events: each has a stable code, a severity, a one-sentence message and fields.

The log, `replctl events`, the control API and monitoring all show the same message under the same
code. Each code is declared in the module of its subject, in `repl.messages.wording`.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from repl.messages.wording.subjects import CODES

INFO, WARNING, ERROR = "info", "warning", "error"
SEVERITIES = (INFO, WARNING, ERROR)

#: Code → (severity, what it means).
EVENTS: dict[str, tuple[str, str]] = {
    code: each.event for code, each in CODES.items() if each.event
}


class Note(NamedTuple):
    """An event or, if `code` is empty, a plain log line."""

    level: str
    text: str
    code: str = ""
    fields: dict[str, Any] = {}  # noqa: RUF012  (a NamedTuple's default; never changed)


def event(code: str, text: str, fields: dict[str, Any]) -> Note:
    """Build the event with this code, which must be registered in `EVENTS`."""
    assert code in EVENTS, f"unregistered event code {code}"
    return Note(EVENTS[code][0], text, code, fields)
