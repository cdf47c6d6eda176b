"""Telling a shortage in the process or the machine from a broken disk, and waiting for its end.

A call that fails for lack of descriptors, memory, threads or a permission says nothing about the
stored data, and may succeed later. A sync is the exception. Whatever its error, the kernel may have
dropped the pages that it could not write, so a later success would prove nothing.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeVar

#: How long a call that a client may be waiting for is repeated.
WAIT_S = 10.0
#: The same for a call whose failure costs little.
BRIEF_S = 1.0
PAUSE_S: Final = 0.05

#: EAGAIN is what fork(2) and pthread_create(3) return at a limit.
_RESOURCES: Final = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN}
)
_PERMISSIONS: Final = frozenset({errno.EACCES, errno.EPERM})

_Result = TypeVar("_Result")


class SyncFailed(OSError):
    """What the file or folder holds is unknown. It must not be used any more."""


@contextlib.contextmanager
def final_failure() -> Iterator[None]:
    """Enclose a sync. Its error becomes SyncFailed, which is neither a shortage nor repeated."""
    try:
        yield
    except OSError as error:
        raise SyncFailed(error.errno, error.strerror) from error


def lacks_resources(error: BaseException | None) -> bool:
    """Return whether a call has failed for lack of descriptors, memory or threads."""
    if isinstance(error, OSError):
        return error.errno in _RESOURCES and not isinstance(error, SyncFailed)
    return isinstance(error, MemoryError)


def is_shortage(error: BaseException | None) -> bool:
    """Return whether a call has failed for lack of resources, or of a permission.

    Where a refusal means that the host does not offer a feature, use `lacks_resources`.
    """
    if isinstance(error, OSError) and error.errno in _PERMISSIONS:
        return not isinstance(error, SyncFailed)
    return lacks_resources(error)


def may_pass(error: BaseException) -> bool:
    """Like `is_shortage`, but not for EPERM, by which a sandbox or a read-only disk refuses."""
    return is_shortage(error) and getattr(error, "errno", None) != errno.EPERM


def retrying(
    call: Callable[..., _Result],
    *arguments: Any,
    is_brief: bool = False,
    on: Callable[[BaseException], bool] = is_shortage,
) -> _Result:
    """Make a call, and repeat it during a shortage, for `WAIT_S` or `BRIEF_S`. Blocks.

    The call must be safe to repeat. If it syncs, a failure of that must raise SyncFailed.
    """
    deadline_s = time.monotonic() + (BRIEF_S if is_brief else WAIT_S)
    while True:
        try:
            return call(*arguments)
        except (OSError, MemoryError) as error:
            if not on(error) or time.monotonic() >= deadline_s:
                raise
        time.sleep(PAUSE_S)


def require_descriptors(count: int) -> None:
    """Raise OSError (EMFILE) unless this process may open so many more files."""
    limit, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        used = len(os.listdir("/proc/self/fd"))
    except (FileNotFoundError, PermissionError):
        return  # each open then has to show it
    if used + count > limit:
        text = f"about {used + count} open files are needed, and the limit is {limit}"
        raise OSError(errno.EMFILE, text)
