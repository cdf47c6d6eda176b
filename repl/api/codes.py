"""Every stable code with its meaning and its remedy, for `replctl explain` and the reference."""

from __future__ import annotations

import functools
import importlib
import pkgutil
from dataclasses import dataclass

from repl.api import blockers, remedies
from repl.vocabulary import errors, events


@dataclass(frozen=True, slots=True)
class Use:
    """One use of a code. A code may be both an error and an event, for example."""

    code: str
    #: "error", "event", "blocker" or "problem".
    kind: str
    meaning: str
    remedy: str
    #: Of an event.
    severity: str = ""


@functools.cache
def all_uses() -> tuple[Use, ...]:
    """Return the errors, then the events, the failover blockers and the problems of the status."""
    remedy = _collected("REMEDIES")
    meanings = {
        "error": dict(sorted(errors.CODES.items())),
        "event": {code: meaning for code, (_, meaning) in events.EVENTS.items()},
        "blocker": blockers.CODES,
        "problem": _collected("PROBLEMS"),
    }
    return tuple(
        Use(code, kind, meaning, remedy.get(code, ""), _severity(code) if kind == "event" else "")
        for kind, table in meanings.items()
        for code, meaning in table.items()
    )


def _severity(code: str) -> str:
    return events.EVENTS[code][0]


def _collected(table_name: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for topic in pkgutil.iter_modules(remedies.__path__, f"{remedies.__name__}."):
        table = getattr(importlib.import_module(topic.name), table_name, {})
        assert not table.keys() & found.keys(), f"given twice: {table.keys() & found.keys()}"
        found |= table
    return found
