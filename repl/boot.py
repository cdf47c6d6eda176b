"""The machine's boot id, by which a process can tell whether the machine has rebooted."""

from __future__ import annotations

from functools import cache
from pathlib import Path

BOOT_ID_PATH = "/proc/sys/kernel/random/boot_id"


def boot_id() -> str:
    """Return the kernel's id of this boot, or "" if it cannot be read."""
    try:
        return _read_once()
    except OSError:
        return ""


@cache
def _read_once() -> str:
    return Path(BOOT_ID_PATH).read_text(encoding="ascii").strip()
