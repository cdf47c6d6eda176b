"""Identify a process across commands, safely against the reuse of pids."""

from __future__ import annotations

import contextlib
import os
import signal
from dataclasses import dataclass
from typing import Any

from repl.system.boot import shared_boot_id
from repl.system.files import read_attribute

#: What a closed terminal sends, and what operators send to daemons to reload or rotate logs.
HABITUAL_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


@dataclass(frozen=True, slots=True)
class ProcessId:
    """A process, identified by its pid, its start time in clock ticks, and the boot id."""

    pid: int
    started_ticks: int
    boot_id: str

    @classmethod
    def of(cls, pid: int) -> ProcessId:
        """Identify a running process. For a dead pid, return an id that matches no process."""
        return cls(pid, _start_of(pid) or -1, shared_boot_id())

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> ProcessId:
        """Parse the stored fields. Raises KeyError, TypeError or ValueError."""
        return cls(int(fields["pid"]), int(fields["started_ticks"]), str(fields["boot_id"]))

    @property
    def alive(self) -> bool:
        """Whether the process is running. A zombie is not."""
        return self.boot_id == shared_boot_id() and _start_of(self.pid) == self.started_ticks

    def signal(self, number: signal.Signals) -> None:
        """Send a signal if the process is still running."""
        if self.alive:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)


def ignore_habitual_signals() -> None:
    """Ignore `HABITUAL_SIGNALS` in this process and in the programs that it starts."""
    for number in HABITUAL_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def has_capability(number: int) -> bool:
    """Return whether this process has a capability of linux/capability.h in effect."""
    effective = read_attribute("/proc/self/status").partition("CapEff:")[2].split()
    return bool(effective and int(effective[0], 16) >> number & 1)


def _start_of(pid: int) -> int | None:
    """Return the start time of a running process in clock ticks, or None."""
    # The command name in parentheses may contain anything, so parse from the last ")".
    fields = read_attribute(f"/proc/{pid}/stat").rpartition(")")[2].split()
    return None if not fields or fields[0] in "ZX" else int(fields[19])
