"""The result of a command or check: yes or no, with a code and a reason."""

from __future__ import annotations

from dataclasses import dataclass

from repl.messages.steps import Advice, Steps
from repl.messages.wording.reasons import Reason, quoted


@dataclass(frozen=True, slots=True)
class Verdict:
    """A decision and its cause. `code` is an error code when the answer is no."""

    ok: bool
    cause: Reason
    code: str = ""
    #: The id of the snapshot that a granted command has taken, or 0.
    snapshot_id: int = 0

    @property
    def reason(self) -> str:
        return self.cause.why

    @property
    def advice(self) -> Advice:
        return self.cause.advice


def granted(cause: Reason | str = "") -> Verdict:
    """Return a positive verdict. A text is in the words of the peer or the data path."""
    return Verdict(True, quoted(cause) if isinstance(cause, str) else cause)


def refused(code: str, cause: Reason | str, advice: Steps = "") -> Verdict:
    """Return a refusal. Texts are in the words of the peer or the data path."""
    return Verdict(False, quoted(cause, advice) if isinstance(cause, str) else cause, code)
