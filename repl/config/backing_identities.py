"""Detection of two paths that name the same backing, through a link or otherwise.

A lookup on an unresponsive filesystem can block forever. Lookups therefore run in threads with a
deadline. A hung filesystem only weakens the check for that one volume, and never blocks loading the
configuration.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from threading import Thread
from typing import TypeVar

#: The deadline for all lookups together.
LOOK_S = 2.0


Result = TypeVar("Result")


def look_at_each(keys: Iterable[str], look: Callable[[str], Result]) -> dict[str, Result]:
    """Call `look` for each key in parallel; return the results that came within `LOOK_S`."""
    found: dict[str, Result] = {}

    def store(key: str) -> None:
        found[key] = look(key)

    threads = [Thread(target=store, args=(key,), daemon=True) for key in keys]
    for thread in threads:
        thread.start()
    deadline_s = time.monotonic() + LOOK_S
    for thread in threads:
        thread.join(max(0.0, deadline_s - time.monotonic()))
    return dict(found)


def identities(backings: Iterable[str]) -> dict[str, tuple[object, ...]]:
    """Return each backing's identities: its path, its real path and its (device, inode).

    If the lookup does not finish in time, the path is the only identity.
    """
    paths = dict.fromkeys(backing for backing in backings if backing)
    found = look_at_each(paths, _looked_up)
    return {path: (path, *found.get(path, ())) for path in paths}


def _looked_up(backing: str) -> tuple[object, ...]:
    path = os.path.realpath(backing)
    try:
        status = os.stat(backing)
    except OSError:
        # A missing backing is created later. If the backing is inaccessible, the worker that opens
        # it reports that.
        return (path,)
    return (path, (status.st_dev, status.st_ino))
