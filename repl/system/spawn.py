"""Starting this project's helper programs from the same code as the running process.

This module has no project imports, so every package may use it.
"""

from __future__ import annotations

import io
import os
import sys
from pathlib import Path


def own_program(module: str) -> tuple[str, ...]:
    """Return the command that runs one of our modules. Run it with `own_environment`.

    `-P` keeps the current directory off `sys.path`. The program may run as root, and another user
    may control that directory.
    """
    return (sys.executable, "-P", "-m", module)


def own_environment() -> dict[str, str]:
    """Return an environment in which a child imports the same code as this process."""
    package = str(Path(__file__).resolve().parents[2])
    paths = [package, *filter(None, [os.environ.get("PYTHONPATH")])]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}


def open_closed_streams() -> None:
    """Open /dev/null for each standard stream that the caller closed (`2>&-`).

    Otherwise the next file that this process or a child opens gets the stream's number, and
    messages are written into that file.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            descriptor = os.open(os.devnull, os.O_RDWR)
            os.set_inheritable(descriptor, True)
            setattr(sys, name, os.fdopen(descriptor, mode))


def tolerate_narrow_locale() -> None:
    """Let stdout print "?" for a character that the locale lacks, instead of raising an error."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.lower() != "utf-8":
        sys.stdout.reconfigure(errors="replace")
