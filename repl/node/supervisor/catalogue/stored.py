"""This node's copy of the catalogue, in `STATE_DIR/catalogue.json`. All functions block."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.entries import (
    FORMAT_VERSION,
    Horizon,
    NodeEntry,
    VolumeEntry,
)
from repl.system.files import replace_file


@dataclass(frozen=True, slots=True)
class Stored:
    """All entries that this node has seen, and those by which it runs its own replicas."""

    nodes: tuple[NodeEntry, ...] = ()
    volumes: tuple[VolumeEntry, ...] = ()
    #: For each replica that may have files here: the last entry that named it.
    held: tuple[VolumeEntry, ...] = ()
    horizon: Horizon = field(default_factory=Horizon)
    #: See `NodeReport.state_id`.
    state_id: int = 0
    #: By the name of a held volume that was renamed: the name that its files may still have.
    file_names: Mapping[str, str] = field(default_factory=dict)


def path_of(state_dir: str) -> Path:
    return Path(state_dir, "catalogue.json")


def load(state_dir: str) -> Stored | None:
    """Return the stored catalogue, or None without a file. Raises OSError and Unreadable."""
    with contextlib.suppress(FileNotFoundError):
        text = path_of(state_dir).read_bytes().decode("latin-1")
        return encoding.decode(Stored, text, *encoding.VOLUME_FORMATS)
    return None


def save(state_dir: str, stored: Stored) -> None:
    """Replace the file durably. Raises OSError."""
    # After a downgrade, release 0.4 would run a volume that it does not understand, and publish
    # its entry.
    formats = (each.format for each in (*stored.volumes, *stored.held))
    text = encoding.encode(stored, max(formats, default=FORMAT_VERSION))
    replace_file(path_of(state_dir), text.encode(), 0o600)
