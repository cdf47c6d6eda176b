"""Every stable code with its meaning and its remedy, for `replctl explain` and the reference."""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass

from repl.messages.events import INFO
from repl.messages.wording import NOTHING
from repl.messages.wording.reasons import Reason, fill
from repl.messages.wording.subjects import CODES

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
