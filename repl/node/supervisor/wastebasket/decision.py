"""Whether a node may erase a kept replica by itself. It does no I/O, and stores nothing.

A replica whose volume lives on, as itself or undeleted, stays until that volume has its data twice.
A lack of space does not lower that bar, with one exception: an undeleted volume may need the
replica's place for its own second copy. Its primary must then have read all of the first one.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass

from repl.cluster.catalogue.model import wastebasket as rules
from repl.cluster.catalogue.model.entries import Catalogue, Trouble, VolumeEntry
from repl.cluster.catalogue.model.wastebasket import DiscardCause, HealthProof, Kept, Warrant
from repl.node.supervisor.wastebasket import door
from repl.node.supervisor.wastebasket.files import Item


@dataclass(frozen=True, slots=True)
class Evidence:
    """What a node has just found out about a kept replica's volume."""

    node: str
    catalogue: Catalogue
    #: False if the node may have missed an undelete.
    is_current: bool
    #: By the id of each of the replica's `dependents`.
    proofs: Mapping[int, HealthProof | Trouble]
    #: The ids of the volumes whose primary has verified its replica before it gave its proof.
    verified: Container[int] = ()


@dataclass(frozen=True, slots=True)
class Stay:
    """Why a replica is not erased now."""

    why: str
    #: Waiting will not change it.
    is_final: bool = False
    #: It still counts as free space, because a request for space may get further.
    may_yield: bool = False
    #: The volume whose primary must verify its replica first.
    to_verify: VolumeEntry | None = None


def dependents(kept: Kept, catalogue: Catalogue) -> list[VolumeEntry]:
    """Return the live volumes whose data a replica may have."""
    if rules.order_for(kept, catalogue) is not None:
        return rules.heirs_of(kept, catalogue)
    entry = catalogue.volumes.get(kept.entry_id)
    if kept.cause is DiscardCause.FOUND or entry is None or entry.is_deleted:
        return []
    return [entry]


def decide(item: Item, evidence: Evidence, *, needs_place: bool) -> Warrant | Stay | None:
    """Return what permits the erasure, or why the replica stays. None: only a purge erases it.

    needs_place: its space or its device is needed. Otherwise only its time is up.
    """
    kept = item.kept
    order = rules.order_for(kept, evidence.catalogue)
    if rules.is_purged(kept, evidence.catalogue):
        return order
    volumes = dependents(kept, evidence.catalogue)
    if order is None and not volumes:
        return None
    stays = (_objection(item, each, evidence, needs_place) for each in volumes)
    if stay := min(filter(None, stays), key=_severity, default=None):
        return stay
    if not evidence.is_current:
        why = f"{evidence.node} cannot reach etcd, and may have missed an undelete"
        return Stay(why, may_yield=True)
    warrant = order or evidence.proofs[kept.entry_id]
    assert not isinstance(warrant, Trouble)
    return warrant


def _severity(stay: Stay) -> tuple[bool, bool]:
    """Return a key that sorts the gravest reason first."""
    return not stay.is_final, stay.may_yield


def _objection(
    item: Item, volume: VolumeEntry, evidence: Evidence, needs_place: bool
) -> Stay | None:
    """Return why one volume cannot do without the replica; None if it can."""
    proof = evidence.proofs[volume.id]
    is_heir = volume.id != item.kept.entry_id
    is_in_the_way = is_heir and volume.replica_on(evidence.node) is not None
    if isinstance(proof, Trouble):
        return Stay(proof.why, proof.is_final, may_yield=is_in_the_way and not proof.is_final)
    if is_heir:
        lacking = door.beyond_writes(item, proof)
    elif proof.is_in_sync:
        lacking = door.objection(item, proof)
    else:
        lacking = ""  # the replica that is away may have it
    if lacking:
        return Stay(lacking, is_final=True)
    if not (why := _why_single(item, proof)):
        return None
    if not (is_in_the_way and needs_place):
        return Stay(why, may_yield=is_in_the_way)
    if volume.id in evidence.verified:
        return None
    return Stay("the volume's primary verifies its replica first", may_yield=True, to_verify=volume)


def _why_single(item: Item, proof: HealthProof) -> str:
    """Return what of a kept replica the volume has only once, or ""."""
    if not proof.is_in_sync:
        return "the volume does not have two replicas in sync"
    lone = [each.name for each in item.snapshots or () if each.id in proof.lone_snapshots]
    return f"the volume has only one good copy of the snapshot {lone[0]}" if lone else ""
