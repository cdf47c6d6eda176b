"""By what two spellings of one backing are recognised: a path, a link, another name of the file.

Where a filesystem does not answer, whoever asks it waits with it, perhaps for ever. That must cost
one volume its comparison, and never hold up who reads a configuration.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from threading import Thread
from typing import TypeVar

#: How long all backings together may take to be looked at.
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
    """Return what each backing is known by: its path alone if nothing else can be told in time."""
    paths = dict.fromkeys(backing for backing in backings if backing)
    found = look_at_each(paths, _looked_up)
    return {path: (path, *found.get(path, ())) for path in paths}


def _looked_up(backing: str) -> tuple[object, ...]:
    path = os.path.realpath(backing)
    try:
        status = os.stat(backing)
    except OSError:
        # A backing that does not exist yet is created later; one that cannot be looked at is
        # reported by the worker that opens it.
        return (path,)
    return (path, (status.st_dev, status.st_ino))
