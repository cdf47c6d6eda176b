"""The names that `export`, `clone` and the import of an image share with the daemon."""

from __future__ import annotations

import os
import re
from typing import Final

#: The formats of images, as `qemu-img` names them.
FORMATS: Final = ("raw", "qcow2", "vmdk", "vdi")

_TEMPORARY: Final = re.compile(r"temporary-(export|clone)-[0-9a-f]{16}")
_WRITER_TICKET: Final = re.compile(r"restore (?P<name>\+[0-9a-f]{16})")


def temporary_name(purpose: str) -> str:
    """Return a new name for the snapshot of an "export" or a "clone"."""
    name = f"temporary-{purpose}-{os.urandom(8).hex()}"
    assert is_temporary(name)
    return name


def is_temporary(snapshot: str) -> bool:
    """Return whether the daemon deletes a snapshot of this name once nothing uses it."""
    return _TEMPORARY.fullmatch(snapshot) is not None


def writer_ticket(export: str) -> str:
    """Return what the writer of a restore shows on the peer port. `export` is VOLUME@+ID."""
    return f"restore {export.partition('@')[2]}"


def export_in_ticket(ticket: str) -> str | None:
    """Return the +ID of a writer's ticket, or None for any other ticket."""
    found = _WRITER_TICKET.fullmatch(ticket)
    return None if found is None else found["name"]
