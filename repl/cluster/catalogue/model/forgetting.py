"""The rules by which the cluster forgets deleted volumes, so that no list grows with their number.

docs/internals/catalogue.md gives the reasons.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from repl.cluster.catalogue.model import chronology, wastebasket
from repl.cluster.catalogue.model.entries import (
    COUNTER_LEAP,
    Catalogue,
    Horizon,
    NodeState,
    Trouble,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import ClusterView
from repl.messages.steps import Advice, Step

#: The newest tombstones stay, so that a repeated `delete` succeeds.
TOMBSTONES_KEPT: Final = 50


def digest_of(catalogue: Catalogue) -> str:
    """Return a digest of all that the next horizon depends on. Later volumes do not change it."""
    horizon = catalogue.horizon
    nodes = sorted((n.name, n.state is NodeState.REMOVED) for n in catalogue.nodes.values())
    volumes = sorted((each.id, each.is_deleted) for each in _settled(catalogue))
    text = repr((horizon.counter, horizon.nonce, nodes, volumes))
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def _settled(catalogue: Catalogue) -> list[VolumeEntry]:
    """Return the volumes that the next horizon judges.

    A node that has the present horizon creates no further volume of that age.
    """
    return [each for each in catalogue.volumes.values() if each.born_s < catalogue.horizon.next_s]


def is_in_charge(catalogue: Catalogue, node: str) -> bool:
    """Return whether this node does the forgetting. It would be safe for all to do it."""
    names = (n.name for n in catalogue.nodes.values() if n.state is not NodeState.REMOVED)
    return node == min(names, default="")


def may_be_due(catalogue: Catalogue) -> bool:
    """Return False if `next_horizon` has nothing to do, whatever the reports say."""
    return sum(each.is_deleted for each in catalogue.volumes.values()) > 2 * TOMBSTONES_KEPT


def next_horizon(view: ClusterView, now_s: int) -> Horizon | None:
    """Return the horizon to write now, or None. Its writer gives it a counter and a nonce."""
    catalogue, before_s = view.catalogue, view.catalogue.horizon.next_s
    next_s = max(now_s, before_s + 1)
    unneeded = [each for each in _unneeded(view) if each.born_s < next_s]
    if len(unneeded) <= 2 * TOMBSTONES_KEPT or not _is_stored_everywhere(view):
        return None
    unneeded.sort(key=lambda each: (-each.deletion.at_s if each.deletion else 0, each.id))
    gone = {each.id for each in unneeded[TOMBSTONES_KEPT:]}
    known = {each.id for each in _settled(catalogue)} - gone
    return Horizon(tuple(sorted(known)), before_s, next_s)


def admitted(catalogue: Catalogue, volume: VolumeEntry, now_s: int) -> VolumeEntry:
    """Return an entry as it is to be written. One that is new or a stray is born now."""
    volume = chronology.with_deletion_in_sequence(catalogue, volume)
    if volume.id in catalogue.volumes:
        return volume
    if volume.id in catalogue.strays:
        # Its forgotten tombstone may still return, and must not undo this order.
        volume = replace(volume, counter=catalogue.horizon.counter * COUNTER_LEAP)
    earliest_s = max(catalogue.horizon.next_s, chronology.earliest_birth_s(catalogue, volume))
    return replace(volume, born_s=max(now_s, earliest_s))


def _is_stored_everywhere(view: ClusterView) -> bool:
    """Return whether each node that is not removed is up, and has stored the same old entries.

    A node of release 0.3 reports no digest of its entries, so the answer is then False.
    """
    digest = digest_of(view.catalogue)
    nodes = (n for n in view.catalogue.nodes if view.state_of(n) is not NodeState.REMOVED)
    return all(view.is_up(n) and view.reports[n].stored_digest == digest for n in nodes)


def _unneeded(view: ClusterView) -> list[VolumeEntry]:
    """Return the tombstones of which no node has a replica, not even in its wastebasket.

    The tombstone of an undeleted volume also protects the replicas that the undelete has spared.
    """
    reports = (view.reports[node] for node in view.keepers())
    held = {each.replica_id for report in reports for each in report.replicas.values()}
    kept = {each.entry_id for _node, each in view.kept()}
    # A kept replica finds the volume that has its data now through each tombstone in between.
    for _node, each in view.kept():
        kept.update(volume.id for volume in wastebasket.succession(each, view.catalogue))
    held |= {each.id for _node, each in view.kept()}
    return [
        volume
        for volume in view.catalogue.volumes.values()
        if volume.is_deleted and volume.id not in kept
        if held.isdisjoint(each.id for each in volume.named_replicas)
        if volume.provenance is None or held.isdisjoint(volume.provenance.spared)
    ]


def unused_records(view: ClusterView, forgotten: Iterable[VolumeEntry]) -> set[int]:
    """Return the `volume_id` of each forgotten volume whose failover record serves no other."""
    volumes = (*view.catalogue.live, *view.catalogue.strays.values())
    used = {each.volume_id for each in volumes}
    used |= {r.volume_id for report in view.reports.values() for r in report.replicas.values()}
    return {each.volume_id for each in forgotten} - used - {0}


def trouble_of(stray: VolumeEntry) -> Trouble:
    """Return what a stray entry means, and the two ways out."""
    why = (
        "only an old copy of the catalogue names this volume, so it was most likely deleted long "
        "ago. No node starts or erases it"
    )
    words = f"{stray.name} --id {stray.id:016x}"
    advice = Advice(
        Step("to take it back", f"replctl undelete {words}"),
        Step("to delete it", f"replctl delete {words} --confirm {stray.name}", loses="its data"),
    )
    return Trouble("STRAY_ENTRY", why, advice, is_final=True)
