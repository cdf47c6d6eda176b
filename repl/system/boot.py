"""The machine's boot id, by which a process can tell whether the machine has rebooted."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from nbdserver.linux.shortage import lacks_resources, retrying

BOOT_ID_PATH = "/proc/sys/kernel/random/boot_id"


def boot_id() -> str:
    """Return the kernel's id of this boot, or "" if it cannot be read.

    The metadata stores it, and takes another one to mean that the page cache was lost.
    """
    try:
        return retrying(_read_once, BOOT_ID_PATH, on=lacks_resources)
    except OSError:
        return ""


def shared_boot_id() -> str:
    """Return the boot id as process 1 sees it, for records that several programs read.

    A container's manager mounts an id of its own over the kernel's. A sandboxed unit in the
    container gets a fresh /proc without that mount, so its `boot_id` is not that of a login.
    """
    try:
        return retrying(_read_once, f"/proc/1/root{BOOT_ID_PATH}", on=lacks_resources)
    except OSError:
        return boot_id()


@cache
def _read_once(path: str) -> str:
    return Path(path).read_text(encoding="ascii").strip()
