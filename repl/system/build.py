"""Detection of the running build of the hot path: compiled by mypyc (setup.py), or interpreted."""

from __future__ import annotations

from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec

COMPILED = "compiled"
INTERPRETED = "interpreted"
#: The hot path is compiled as a whole or not at all, so checking one module is enough.
_SAMPLE_MODULE = "repl.core.replication.writes"


def kind() -> str:
    """Return `compiled` or `interpreted`."""
    spec = find_spec(_SAMPLE_MODULE)
    assert spec is not None, f"{_SAMPLE_MODULE} is missing"
    compiled = str(spec.origin).endswith(tuple(EXTENSION_SUFFIXES))
    return COMPILED if compiled else INTERPRETED
