"""The entries of a volume that is created from an image. See docs/internals/images.md.

One command writes the data of one entry, once. A repeated command makes a new entry, so no volume
ever holds parts of two images.
"""

from __future__ import annotations

from dataclasses import replace

from repl.cluster.catalogue.model.entries import IMAGE_SOURCE, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.placement.placement import RandomId
from repl.cluster.catalogue.requests import orders
from repl.messages.errors import Refused


def begin(
    view: ClusterView, order: orders.NewVolume, image: str, asked: str, random_id: RandomId
) -> VolumeEntry:
    """Place a volume that waits for an image on the node that was `asked`. Raises ReplError."""
    what = f"Cannot create {order.name}."
    if view.catalogue.named(order.name) is not None:
        why = "a volume of that name exists, and an import replaces no data"
        raise Refused(what, why, "choose another name", code="VOLUME_EXISTS")
    creation = replace(order.creation, source=f"{IMAGE_SOURCE}{asked}:{image}")
    volume = orders.create(view, replace(order, creation=creation), asked, random_id)
    if old := view.older_than_0_5(volume.nodes):
        why = f"{old[0]} would get a replica, and its release cannot take an image"
        advice = f"upgrade {old[0]}, or choose other nodes with --nodes"
        raise Refused(what, why, advice, code="PEER_TOO_OLD")
    return volume


def as_if_finished(volume: VolumeEntry) -> VolumeEntry:
    """Return the entry without its wait for an image. Any other entry stays as it is."""
    return replace(volume, creation=None) if volume.awaited_image else volume


def trouble_of(volume: VolumeEntry) -> Trouble:
    """Return what the listing says of a volume that waits for an image."""
    return Trouble(
        "IMPORT_INTERRUPTED",
        f"it admits no client until the import of {volume.awaited_image} has finished",
        "wait for that command. If it has ended, repeat it; otherwise the volume is removed by "
        "itself, once all its nodes are up",
    )
