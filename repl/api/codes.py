"""Every stable code with its meaning and its remedy, for `replctl explain` and the reference."""

from __future__ import annotations

import functools
import importlib
import pkgutil
import re
from dataclasses import dataclass

from repl.api import blockers
from repl.messages import errors, events, wording
from repl.messages.wording.reasons import Reason, fill

_COMMAND = re.compile(r"(?:^|(?<=: ))(?:replctl|dmesg|iostat|systemctl|ping|ip|getent) [^;,()]*\w")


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
    remedy = {code: wording.NOTHING for code in events.EVENTS if _severity(code) == events.INFO}
    remedy |= {code: _as_remedy(text) for code, text in _collected("REMEDIES").items()}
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


def _as_remedy(text: str) -> str:
    """Turn a template's next step into a sentence with placeholders. Leave any other text alone."""
    if "→ " not in text:
        return text
    names: dict[str, object] = {"volume": "VOL", "node": "NODE", "peer": "PEER"}
    names |= {"host": "ADDRESS", "ping_bytes": "BYTES"}
    names |= {"resort": Reason("lose-data", names), "peer_dead": Reason("peer-dead", names)}
    step = " ".join(fill(text.partition("→ ")[2], names).split())
    step = _COMMAND.sub(r"`\g<0>`", step)
    return f"Run {step}." if step.startswith("`") else f"{step[0].upper()}{step[1:]}."


def _severity(code: str) -> str:
    return events.EVENTS[code][0]


def _collected(table_name: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for topic in pkgutil.iter_modules(wording.__path__, f"{wording.__name__}."):
        table = getattr(importlib.import_module(topic.name), table_name, {})
        assert not table.keys() & found.keys(), f"given twice: {table.keys() & found.keys()}"
        found |= table
    return found
