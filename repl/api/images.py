"""The names that `export`, `clone` and the import of an image share with the daemon."""

from __future__ import annotations

import os
import re
import zlib
from typing import Final

#: The formats that an export writes, as `qemu-img` names them.
FORMATS: Final = ("raw", "qcow2", "vmdk", "vdi")
#: The formats that an import reads. `qemu-img` calls a VHD "vpc".
IMPORT_FORMATS: Final = (*FORMATS, "vhd", "vhdx")

_TEMPORARY: Final = re.compile(r"temporary-(export|clone)-[0-9a-f]{16}-[0-9a-f]{8}")
_WRITER_TICKET: Final = re.compile(r"restore (?P<name>\+[0-9a-f]{16})")


def temporary_name(purpose: str, volume_id: str) -> str:
    """Return a new name for the snapshot of an "export" or a "clone".

    `volume_id` is the one in the volume's listing of snapshots.
    """
    name = with_check_value(f"temporary-{purpose}-{os.urandom(8).hex()}", volume_id)
    assert is_temporary(name, volume_id)
    return name


def with_check_value(stem: str, volume_id: str) -> str:
    """Return `stem` with a suffix that ties it to one volume."""
    check_value = zlib.crc32(f"{volume_id} {stem}".encode())
    return f"{stem}-{check_value:08x}"


def looks_temporary(snapshot: str) -> bool:
    """Return whether a name has the form of a temporary one. That is no reason to delete it."""
    return _TEMPORARY.fullmatch(snapshot) is not None


def is_temporary(snapshot: str, volume_id: str) -> bool:
    """Return whether an export or a clone of this volume has made the name.

    The form alone proves nothing, because the control API and release 0.4 accept any name.
    """
    stem = snapshot.rpartition("-")[0]
    return looks_temporary(snapshot) and snapshot == with_check_value(stem, volume_id)


def writer_ticket(export: str) -> str:
    """Return what the writer of a restore shows on the peer port. `export` is VOLUME@+ID."""
    return f"restore {export.partition('@')[2]}"


def export_in_ticket(ticket: str) -> str | None:
    """Return the +ID of a writer's ticket, or None for any other ticket."""
    found = _WRITER_TICKET.fullmatch(ticket)
    return None if found is None else found["name"]
