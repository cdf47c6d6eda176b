"""The result of a command or check: yes or no, the reason, and the next command to run.

The reason is worded once, where the decision is made. The log, the status, the JSON output and the
error message all show that same sentence.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Verdict:
    """A decision with its reason. `code` is an error code when the answer is no."""

    ok: bool
    reason: str
    next_step: str = ""
    code: str = ""


def operator(by: str) -> str:
    """Describe the operator who gave a command. `by` is e.g. "uid 0", or empty if unknown."""
    return f"an operator ({by})" if by else "an operator"


def granted(reason: str) -> Verdict:
    """Return a positive verdict with its reason."""
    return Verdict(True, reason)


def refused(code: str, reason: str, next_step: str = "") -> Verdict:
    """Return a refusal with its stable error code, its reason and the next step."""
    return Verdict(False, reason, next_step, code)
