"""Paths on the command line."""

from __future__ import annotations

import os
from pathlib import Path

import click

from repl.vocabulary.errors import UsageError


def absolute(path: str) -> str:
    """Return the absolute path. Raises UsageError if the working directory no longer exists."""
    try:
        # Not normalized: that would change the meaning of `..` after a symbolic link.
        return str(Path(path).absolute())
    except OSError as error:
        raise UsageError(
            f"{path!r} cannot be resolved: the working directory is gone.",
            f"getcwd failed: {error.strerror}",
            "change to another folder:  cd /   or give a path that begins with /",
        ) from error


class Directory(click.ParamType[str]):
    """A printable path. Whether the directory exists is checked later."""

    name = "directory"

    def convert(self, value: object, param: object, ctx: object) -> str:
        """Return the absolute path; raises UsageError."""
        path = os.fspath(value) if isinstance(value, (str, os.PathLike)) else str(value)
        if not path or not path.isprintable():
            raise UsageError(
                f"{path!r} cannot be a directory.",
                "it is empty or has control characters in it",
                "replctl mount VOL /srv/data",
            )
        return os.path.normpath(absolute(path))
