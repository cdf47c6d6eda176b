"""Time limits: for polling, and for system calls that wait for a block device uninterruptibly.

Opening a disk waits while the kernel reads its partition table. That read may need a new connection
from the attachment monitor, which would deadlock if it waited for the open without a limit.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final, TypeVar

TIMEOUT_S: Final = 2.0

_T = TypeVar("_T")
#: Calls that passed their limit, by key.
_overdue: dict[str, threading.Thread] = {}


def bounded(call: Callable[[], _T], *, late: _T, key: str) -> _T:
    """Return the result of `call`, or `late` if it takes longer than `TIMEOUT_S`.

    `call` must not raise. While an overdue call with this key still waits, no new one is started.
    """
    earlier = _overdue.get(key)
    if earlier is not None and earlier.is_alive():
        return late
    results: list[_T] = []
    thread = threading.Thread(target=lambda: results.append(call()), daemon=True)
    thread.start()
    thread.join(TIMEOUT_S)
    if results:
        return results[0]
    _overdue[key] = thread
    return late


def wait_until(is_done: Callable[[], object], timeout_s: float, pause_s: float) -> bool:
    """Poll `is_done` until it is true, for at most `timeout_s`. Return whether it became true."""
    deadline_s = time.monotonic() + timeout_s
    while not is_done():
        if time.monotonic() > deadline_s:
            return False
        time.sleep(pause_s)
    return True
