"""Why a replica's content is discarded, and how much of it a node can keep for an undo."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from repl.core.model.differences import Differences
from repl.core.wire import Fields


class UndoCause(enum.Enum):
    """The command or event that overwrites a replica. The values are stored in undo files."""

    SPLIT_BRAIN = "split-brain"
    REPAIR = "repair"
    FULL_RESYNC = "full-resync"
    #: An automatic resync must copy a block that a verify has listed.
    RESYNC = "resync"


@dataclass(frozen=True, slots=True)
class KeepVersion:
    """The order to keep a replica's present content as an undo version."""

    cause: UndoCause
    #: The known damage of that content.
    damaged: Differences


@dataclass(frozen=True, slots=True)
class Room:
    """What a node tells its peer about its undo area. It is for display only."""

    free_bytes: int
    #: The node has a whole version, which a new one would make partial.
    has_whole: bool


def room_to_json(room: Room | None) -> dict[str, int | bool]:
    """Return the optional fields of STATUS."""
    if room is None:
        return {}
    return {"undo_room_bytes": room.free_bytes, "undo_whole": room.has_whole}


def room_from(fields: Fields) -> Room | None:
    """Parse those fields. The result is None for a peer that keeps no versions."""
    if not fields.has("undo_room_bytes"):
        return None
    return Room(fields.number("undo_room_bytes"), fields.flag("undo_whole"))
