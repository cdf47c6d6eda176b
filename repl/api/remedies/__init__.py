"""What an operator does about each error, event and failover blocker.

Each module of this package has a table `REMEDIES` from code to text, for one topic. A code that is
both an error and an event has one remedy. `replctl explain` and `docs/reference` show the text.
"""

from __future__ import annotations

import functools
import importlib
import pkgutil
from collections.abc import Mapping

NOTHING = "Nothing needs to be done."


@functools.cache
def all_remedies() -> Mapping[str, str]:
    """Return the remedy of every code."""
    found: dict[str, str] = {}
    for module in pkgutil.iter_modules(__path__):
        table = importlib.import_module(f"{__name__}.{module.name}").REMEDIES
        assert not table.keys() & found.keys(), f"given twice: {table.keys() & found.keys()}"
        found |= table
    return found
