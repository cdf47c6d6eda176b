"""Asking the data path to keep a replica's content before an operator's command overwrites it."""

from __future__ import annotations

from repl.core.model.differences import Differences, union
from repl.core.model.undo import KeepVersion, Room, UndoCause
from repl.core.state.volume_state import VolumeState

__all__ = ["UndoCause", "keep_listed", "keep_version", "name_damage", "set_room"]


def keep_version(volume: VolumeState, cause: UndoCause) -> None:
    """Keep the replica's present content. It may be overwritten after the next requested commit.

    An inconsistent replica is no version of the volume. Keeping it would also end the version
    that the interrupted resync began with.
    """
    if not volume.record.inconsistent:
        _keep(volume, cause)


def keep_listed(volume: VolumeState) -> None:
    """Keep the replica's content before a resync overwrites differences that a verify has listed.

    Even an inconsistent replica may hold their only good copy. A whole version saves them already,
    and a new one would make it partial.
    """
    if not (volume.undo_room is not None and volume.undo_room.has_whole):
        _keep(volume, UndoCause.RESYNC)


def _keep(volume: VolumeState, cause: UndoCause) -> None:
    damaged = union(volume.coverage.damaged, volume.coverage.condemned.ranges)
    volume.outbox.keep = KeepVersion(cause, damaged)


def name_damage(volume: VolumeState, damaged: Differences) -> None:
    """Report new damage of the backing, with which a whole version shares its unsaved blocks."""
    volume.outbox.undo_damage = union(volume.outbox.undo_damage, damaged)


def set_room(volume: VolumeState, room: Room) -> None:
    """Record the room in this node's undo area, and tell the peer of a change."""
    if room != volume.undo_room:
        volume.undo_room = room
        volume.send_status()
