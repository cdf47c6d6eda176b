"""The paths that a client passes to another process, whose working directory differs."""

from __future__ import annotations

from pathlib import Path

from repl.messages.errors import UsageError
from repl.messages.steps import Advice, Step


def absolute(path: str) -> str:
    """Return the absolute path. Raises UsageError if the working directory no longer exists."""
    try:
        # Not normalized: that would change the meaning of `..` after a symbolic link.
        return str(Path(path).absolute())
    except OSError as error:
        raise UsageError(
            f"{path!r} cannot be resolved: the working directory is gone.",
            f"getcwd failed: {error.strerror}",
            Advice(Step("change to another folder", "cd /"), "or give a path that begins with /"),
        ) from error
