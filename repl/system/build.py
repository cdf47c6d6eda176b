"""Tells whether this installation has the C modules (setup.py)."""

from __future__ import annotations

from importlib.util import find_spec

COMPILED = "compiled"
INTERPRETED = "interpreted"
#: An installation has all C modules or none, so checking one is enough.
_SAMPLE_MODULE = "repl.core._wire"


def kind() -> str:
    """Return `compiled` if the C modules are installed, else `interpreted`."""
    return INTERPRETED if find_spec(_SAMPLE_MODULE) is None else COMPILED
