"""The check, before a replica is served, that this process can use all the files beside it.

A worker that has joined its peer must let writes pass, if need be at the cost of its snapshots.
Until then it can simply wait. So a shortage must show here. Nothing in this module writes.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from nbdserver.linux.shortage import is_shortage, require_descriptors
from repl.disk.replica.digests import digests_path
from repl.disk.replica.results_file import ResultsFile
from repl.system.files import opened

#: What a worker opens beside its snapshots: its rings, its links, and its first clients.
SPARE_DESCRIPTORS: Final = 16
#: How long a start waits for the check of the snapshots. Their disk may hang.
AREA_WAIT_S = 2.0


def require_state(state_dir: str, name: str, node_id: int, *, keeps_digests: bool) -> None:
    """Raise a shortage that keeps the results or the digests from being opened."""
    require_descriptors(SPARE_DESCRIPTORS)
    _try_file(ResultsFile(state_dir, node_id).path, os.O_RDONLY)
    if keeps_digests:
        _try_file(digests_path(state_dir, name), os.O_RDWR)


def require_area(snapshot_dir: str, area_id: int) -> None:
    """Raise a shortage that keeps a snapshot area from being loaded."""
    _run_briefly(partial(_try_area, snapshot_dir, area_id))


def is_area_missing(snapshot_dirs: Iterable[str], area_id: int) -> bool:
    """Return whether each directory surely lacks the area. Raises a shortage."""
    missing = threading.Event()

    def look() -> None:
        with _shortages_only():
            if not any(_has_area(each, area_id) for each in snapshot_dirs):
                missing.set()

    _run_briefly(look)
    return missing.is_set()


def _has_area(snapshot_dir: str, area_id: int) -> bool:
    try:
        return any(each.endswith(f"@{area_id:016x}") for each in os.listdir(snapshot_dir))
    except FileNotFoundError:
        return False


def _run_briefly(call: Callable[[], None]) -> None:
    """Raise the OSError of a call, unless it hangs."""
    errors: list[OSError] = []

    def check() -> None:
        try:
            call()
        except OSError as error:
            errors.append(error)

    thread = threading.Thread(target=check, name="check the snapshots", daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        raise OSError(errno.EAGAIN, str(error)) from error
    thread.join(AREA_WAIT_S)
    if errors:
        raise errors[0]


def _try_area(snapshot_dir: str, area_id: int) -> None:
    with _shortages_only():
        for entry in os.listdir(snapshot_dir):
            if entry.endswith(f"@{area_id:016x}"):
                _try_folder(os.path.join(snapshot_dir, entry))


def _try_folder(folder: str) -> None:
    names = os.listdir(folder)
    require_descriptors(SPARE_DESCRIPTORS + sum(name.endswith(".delta") for name in names))
    for name in names:
        with contextlib.suppress(FileNotFoundError), opened(os.path.join(folder, name), os.O_RDWR):
            pass
    if not os.access(folder, os.W_OK | os.X_OK):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), folder)


def _try_file(path: str, flags: int) -> None:
    with _shortages_only(), opened(path, flags):
        pass


@contextlib.contextmanager
def _shortages_only() -> Iterator[None]:
    """Leave any other error to the code that uses the file."""
    try:
        yield
    except OSError as error:
        if is_shortage(error):
            raise
