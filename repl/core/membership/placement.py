"""Taking a new `Placement`, and the first generation of a volume without peers."""

from __future__ import annotations

from repl.core.membership.generations import Generations
from repl.core.model.placement import Placement
from repl.core.state.volume_state import VolumeState


def place(volume: VolumeState, generations: Generations, placement: Placement) -> None:
    """Take the placement. A handshake that it may decide in another way begins anew."""
    before, volume.placement = volume.placement, placement
    if placement == before:
        return
    volume.outbox.changed = True
    record = volume.record
    if placement.excludes(record.volume_id):
        volume.cancel_resume()
    for peer in volume.peers.values():
        if (theirs := peer.their_hello) is None:
            continue  # `Session` notices that its HELLO is stale
        is_blank = record.fresh and theirs.fresh and placement.may_create != before.may_create
        ids = (record.volume_id, theirs.volume_id)
        if is_blank or any(placement.excludes(each) != before.excludes(each) for each in ids):
            peer.drop("the volume's entry has changed: the handshake begins anew")
    create_if_alone(volume, generations)


def create_if_alone(volume: VolumeState, generations: Generations) -> None:
    """Give a blank replica without peers its first generation, if it may have one."""
    record = volume.record
    is_blank = record.fresh and record.known_zeroes and not volume.peers
    is_free = not (volume.is_changing_generation or volume.failed)
    if is_blank and is_free and volume.placement.may_create:
        generations.adopt(lambda: None)
