"""Collect what the kernel logs during one step. mount(2) returns only an error number.

See Documentation/ABI/testing/dev-kmsg in the kernel's sources.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

KMSG = "/dev/kmsg"
RECORD_BYTES_MAX: Final = 8192
RECORDS_MAX: Final = 2000
_LEVEL_WARNING: Final = 4
#: Larger priorities carry a facility: a program wrote the record, not the kernel.
_KERNEL_PRIORITY_MAX: Final = 7
_RECORD = re.compile(rb"(\d+),[^;]*;(.*)")


@dataclass(frozen=True, slots=True)
class Message:
    """One record. The kernel has escaped unprintable bytes in `text` as \\xNN."""

    level: int
    text: str

    @property
    def is_complaint(self) -> bool:
        return self.level <= _LEVEL_WARNING


@contextlib.contextmanager
def watching() -> Iterator[list[Message]]:
    """Yield a list that holds the block's messages after it; empty if the log is not readable."""
    messages: list[Message] = []
    try:
        descriptor = os.open(KMSG, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        descriptor = None
    if descriptor is None:
        yield messages
        return
    try:
        os.lseek(descriptor, 0, os.SEEK_END)
        yield messages
        messages += _read(descriptor)
    finally:
        os.close(descriptor)


def _read(descriptor: int) -> Iterator[Message]:
    for _ in range(RECORDS_MAX):
        try:
            record = os.read(descriptor, RECORD_BYTES_MAX)
        except BrokenPipeError:
            continue  # Records were overwritten; the next read returns the oldest one left.
        except OSError:
            return
        found = _RECORD.match(record)
        if found is not None and int(found[1]) <= _KERNEL_PRIORITY_MAX:
            yield Message(int(found[1]), found[2].decode(errors="replace").strip())
