"""What a process waits for, which no profile of its processor time shows: a processor, and syncs.

Reads what /proc and perf say of it. Starts nothing.
"""

from __future__ import annotations

import collections
import re
import statistics
from collections.abc import Sequence
from pathlib import Path

SYNC_EVENTS = "syscalls:sys_enter_fdatasync,syscalls:sys_exit_fdatasync"
#: What `perf script` has to print of them.
SYNC_FIELDS = "tid,time,trace"
_SYNC_LINE = re.compile(r"^ *(\d+) +(\d+\.\d+): +(?:fd: (0x[0-9a-f]+))?", re.MULTILINE)


def queued_us(pid: int) -> float:
    """Return how long the first thread was ready to run and had no processor (sched-stats.rst)."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1000


def parse_syncs(text: str) -> dict[int, list[float]]:
    """Return how many ms each sync took, by descriptor; only those of which both ends were seen."""
    begun: dict[str, tuple[int, float]] = {}
    durations_ms = collections.defaultdict(list)
    for thread, at_s, descriptor in _SYNC_LINE.findall(text):
        if descriptor:
            begun[thread] = int(descriptor, 16), float(at_s)
        elif thread in begun:
            fd, begun_s = begun.pop(thread)
            durations_ms[fd].append((float(at_s) - begun_s) * 1000)
    return dict(durations_ms)


def syncs_line(pid: int, fd: int, durations_ms: Sequence[float]) -> str:
    """Say how the syncs went of a file that is still open."""
    name = Path(f"/proc/{pid}/fd/{fd}").readlink().name
    return (
        f"{len(durations_ms)} syncs of {name}: {sum(durations_ms):,.0f} ms in all, "
        f"median {statistics.median(durations_ms):.1f}, longest {max(durations_ms):.1f}"
    )
