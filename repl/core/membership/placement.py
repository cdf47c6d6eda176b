"""Taking a new `Placement`, and the first generation of a volume without peers."""

from __future__ import annotations

from dataclasses import replace

from repl.core.membership.generations import Generations
from repl.core.model.placement import Placement
from repl.core.state.volume_state import VolumeState


def place(volume: VolumeState, generations: Generations, placement: Placement, peer: str) -> None:
    """Take the placement. A handshake that it may decide in another way begins anew.

    `peer` is the configured peer, or "" if that has not changed. Only a swap changes the peer of a
    running volume, so settings that would do that leave the move as it is.
    """
    before, record = volume.placement, volume.record
    if _is_still_shrinking(volume, placement, peer):
        placement = replace(placement, move=None, others=(peer,))
    elif not _keeps_peer(volume, placement, peer):
        placement = replace(placement, move=before.move)
    volume.placement = placement
    if placement == before:
        return
    volume.outbox.changed = True
    if placement.excludes(record.volume_id):
        volume.cancel_resume()
    for each in volume.peers.values():
        if (theirs := each.their_hello) is None:
            continue  # `Session` notices that its HELLO is stale
        is_blank = record.fresh and theirs.fresh and placement.may_create != before.may_create
        ids = (record.volume_id, theirs.volume_id)
        is_excluded = any(placement.excludes(one) != before.excludes(one) for one in ids)
        is_taken = theirs.volume_id in set(placement.taken_ids) ^ set(before.taken_ids)
        if is_blank or is_excluded or (record.fresh and is_taken):
            each.drop("the volume's entry has changed: the handshake begins anew")
    create_if_alone(volume, generations)


def _is_still_shrinking(volume: VolumeState, placement: Placement, peer: str) -> bool:
    """Return whether the settings are those of a pair, and this replica has yet to get there."""
    if placement.others or not peer or volume.third is None:
        return False
    return peer not in volume.peers or volume.needs_third


def _keeps_peer(volume: VolumeState, placement: Placement, peer: str) -> bool:
    if placement.others:
        return True
    move = placement.move
    wanted = peer if move is None else move.peer_in(volume.record)
    return not wanted or wanted in volume.peers


def create_if_alone(volume: VolumeState, generations: Generations) -> None:
    """Give a blank or seeded replica without peers its first generation, if it may have one."""
    record = volume.record
    is_new = record.fresh and record.has_known_content and not volume.peers
    is_free = not (volume.is_changing_generation or volume.failed)
    if is_new and is_free and volume.placement.may_create:
        generations.adopt(lambda: None)
