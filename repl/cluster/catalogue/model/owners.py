"""The owner's label: the name by which another system, such as Proxmox, knows a volume.

A volume with a label keeps its own name, but the label can change. Only the owner gives the text a
meaning. The catalogue makes sure that a label names at most one volume, so that the owner can look
it up.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any, Final

from repl.cluster.catalogue.model.entries import Catalogue, VolumeEntry
from repl.messages.errors import Refused, UsageError

_LABEL: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,254}")


def labelled(catalogue: Catalogue, volume: VolumeEntry, label: str) -> VolumeEntry:
    """Return the entry with this label, or with none for "". Raises ReplError."""
    if label == volume.owner:
        return volume
    if label:
        _require_valid(label)
        _require_free(catalogue, volume, label)
    return replace(volume, owner=label, owner_counter=volume.counter + 1)


def _require_valid(label: str) -> None:
    if not _LABEL.fullmatch(label):
        raise UsageError(
            f"{label[:300]!r} cannot be an owner's label.",
            "a label is up to 255 letters, digits, '.', '_', '-' or '/', beginning with a letter "
            "or digit",
            "for Proxmox, write proxmox/STORAGE/DISK, such as proxmox/repl/vm-100-disk-0",
        )


def _require_free(catalogue: Catalogue, volume: VolumeEntry, label: str) -> None:
    for other in catalogue.live:
        if other.owner == label:
            raise Refused(
                f"{volume.name} cannot get that owner's label.",
                f"{other.name} has the label {label}",
                f"choose another label, or see what {other.name} is:  replctl list {other.name}",
                code="VOLUME_EXISTS",
            )


def last_label(catalogue: Catalogue, entry_id: int) -> str:
    """Return the label of a volume that may be deleted, or "".

    A tombstone stays as long as a wastebasket has a replica of its volume.
    """
    entry = catalogue.volumes.get(entry_id)
    return entry.owner if entry else ""


def listing(catalogue: Catalogue) -> list[dict[str, Any]]:
    """Return `volumes` of the command `owned`."""
    return [
        {
            "name": each.name,
            "id": f"{each.id:016x}",
            "owner": each.owner,
            "size_bytes": each.size_bytes,
        }
        for each in catalogue.volumes.values()
        if each.owner and not each.is_deleted
    ]
