"""User-facing errors: what happened, why, what to run next, and a stable code.

There is one class for each exit status, so the status depends on the kind of failure and not on
where it was detected. The codes are part of the public interface. Each is declared in the module
of its subject, in `repl.messages.wording`.
"""

from __future__ import annotations

from typing import Any, ClassVar

from repl.messages.steps import Advice, Steps


def is_error_code(code: str) -> bool:
    """Return whether this release declares `code` for an error.

    The declarations are imported on the first call, so a `replctl` that succeeds never loads them.
    """
    try:
        from repl.messages.wording.subjects import CODES
    except (OSError, ImportError):
        # A process that has no descriptor left, or whose package was replaced, must still be able
        # to report its error.
        return True
    return code in CODES and bool(CODES[code].error)


class ReplError(Exception):
    """Any failure that has no exit status of its own.

    Every error has the three lines that an operator sees, a code and an exit status.
    """

    exit_status: ClassVar[int] = 1
    default_code: ClassVar[str] = "UNEXPECTED"

    def __init__(
        self, what: str, why: str = "", advice: Steps = "", *, code: str | None = None
    ) -> None:
        super().__init__(what)
        self.what = what
        self.why = why
        self.advice = Advice(advice)
        self.code = code or self.default_code
        assert is_error_code(self.code), f"unregistered error code {self.code}"

    @property
    def next_step(self) -> str:
        """The advice as one line of text."""
        return str(self.advice)

    def lines(self) -> str:
        """Format the error: the message with its code, then the `Why` and `Next` lines if set."""
        text = f"{self.what}  [{self.code}]"
        if self.why:
            text += f"\nWhy   {self.why}"
        if self.advice:
            text += "\nNext  " + "\n      ".join(map(str, self.advice))
        return text

    def to_json(self) -> dict[str, Any]:
        """Return the error as a JSON object. `from_json` is the inverse."""
        return {
            "code": self.code,
            "exit_status": self.exit_status,
            "what": self.what,
            "why": self.why,
            **self.advice.to_json(),
        }


class UsageError(ReplError):
    """The arguments are invalid."""

    exit_status = 2
    default_code = "USAGE"


class DaemonUnreachable(ReplError):
    """The daemon cannot be reached."""

    exit_status = 3
    default_code = "DAEMON_UNREACHABLE"


class NoSuchThing(ReplError):
    """There is no such volume or peer."""

    exit_status = 4
    default_code = "NO_SUCH_VOLUME"


class Refused(ReplError):
    """The command was refused, because it is unsafe or impossible now."""

    exit_status = 5
    default_code = "PROMOTE_NO_EVIDENCE"


class TimedOut(ReplError):
    """The time ran out."""

    exit_status = 6
    default_code = "TIMED_OUT"


class NotConfirmed(ReplError):
    """A confirmation was not given."""

    exit_status = 7
    default_code = "NOT_CONFIRMED"


class ConfigInvalid(ReplError):
    """The configuration is invalid."""

    exit_status = 8
    default_code = "CONFIG_INVALID"


class ConfigMistake(ConfigInvalid):
    """The files have a mistake that `replctl config check` shows."""

    def __init__(self, what: str, why: str, file: object) -> None:
        super().__init__(what, why, f"correct it, then:  replctl config check {file}")


class PermissionRefused(ReplError):
    """A permission is missing."""

    exit_status = 9
    default_code = "PERMISSION"


BY_EXIT_STATUS: dict[int, type[ReplError]] = {
    ReplError.exit_status: ReplError,
    **{family.exit_status: family for family in ReplError.__subclasses__()},
}


def from_json(fields: dict[str, Any]) -> ReplError:
    """Rebuild the error that `to_json` described; an unknown code becomes UNEXPECTED."""
    family = BY_EXIT_STATUS.get(int(fields.get("exit_status", 1)), ReplError)
    code = str(fields.get("code", "UNEXPECTED"))
    return family(
        str(fields.get("what", "unknown failure")),
        str(fields.get("why", "")),
        Advice.from_json(fields),
        code=code if is_error_code(code) else "UNEXPECTED",
    )
