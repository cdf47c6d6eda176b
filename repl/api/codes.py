"""Every stable code with its meaning and its remedy, for `replctl explain` and the reference."""

from __future__ import annotations

import functools
from dataclasses import dataclass, replace

from repl.messages.events import INFO
from repl.messages.wording import NOTHING, Template
from repl.messages.wording.reasons import Reason, advice_of
from repl.messages.wording.subjects import CODES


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
    """Return the uses of all codes, in the order of their declarations."""
    uses = []
    for code, declared in CODES.items():
        severity, event = declared.event or ("", "")
        remedy = _as_remedy(declared.remedy) or (NOTHING if severity == INFO else "")
        uses += [
            Use(code, "error", declared.error, remedy),
            Use(code, "event", event, remedy, severity),
            Use(code, "blocker", declared.blocker, remedy),
            Use(code, "problem", declared.problem, remedy),
        ]
    return tuple(use for use in uses if use.meaning)


def _as_remedy(remedy: str | Template) -> str:
    """Turn a template's steps into a sentence with placeholders. Leave any other text alone."""
    if isinstance(remedy, str) and "→ " not in remedy:
        return remedy
    names: dict[str, object] = {"volume": "VOL", "node": "NODE", "peer": "PEER"}
    names |= {"host": "ADDRESS", "ping_bytes": "BYTES"}
    names |= {"resort": Reason("lose-data", names), "peer_dead": Reason("peer-dead", names)}
    steps = advice_of(Template.of(remedy), names)
    quoted = (replace(each, command=each.command and f"`{each.command}`") for each in steps)
    step = "; ".join(" ".join(str(each).split()) for each in quoted)
    return f"Run {step}." if step.startswith("`") else f"{step[0].upper()}{step[1:]}."
