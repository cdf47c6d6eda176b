"""The last check before one of three replicas is excluded: does it have a snapshot's only copy?

The request has checked that too, but the exclusion may come hours later.
"""

from __future__ import annotations

from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import DOWN_AFTER_S, ClusterView, ReplicaReport
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.cluster.catalogue.requests import consequences
from repl.cluster.catalogue.requests.consequences import MoveReplica, Seen
from repl.messages.steps import Advice, Step


def to_check(
    view: ClusterView, old: VolumeEntry, new: VolumeEntry, report: ReplicaReport
) -> MoveReplica | None:
    """Return the removal that the primary's step from `old` to `new` begins, if that can wait.

    report: the primary's.
    """
    leaving, move = new.excluded, new.move
    if leaving in ("", old.excluded):
        return None
    # A rebuild is urgent, and a newcomer that has joined needs the place.
    if move is not None and (move.is_replacement or move.newcomer.node in report.three.named):
        return None
    removal = MoveReplica(view, old, leaving, is_in_place=False)
    own = _leaving_report(removal)
    can_list = leaving in report.three.in_sync or (own is not None and not own.is_unusable)
    return removal if can_list else None


def why_waits(removal: MoveReplica, seen: Seen, primary: Primary) -> Trouble | None:
    """Return a trouble if the removal may lose a snapshot that no confirmation covers."""
    volume, leaving = removal.volume, removal.leaving
    name = volume.name
    if seen.listings.get(leaving) is None:
        if (own := _leaving_report(removal)) is not None and own.is_stopped:
            why = f"{name} is stopped on {leaving}, which may have the only copy of a snapshot"
            start = Step(command=f"replctl volume start {name}", node=leaving)
            return Trouble("MOVE_BLOCKED", why, Advice(start))
        if _hangs(leaving, seen, primary):
            return None
        why = f"{leaving} does not list its snapshots of {name}, and may have the only copy of one"
        look = Step("see the cause", f"replctl snapshot list {name}", node=leaving)
        return Trouble("MOVE_BLOCKED", why, Advice(look))
    at_stake = consequences.of(removal, seen).snapshots
    if unconfirmed := [each for each in at_stake if each.id not in volume.expendable_snapshots]:
        why = f"no node but {leaving} has a good copy of the snapshot {name}@{unconfirmed[0].name}"
        request = f"move {name} --from {leaving}" if volume.move else f"set {name} replicas=2"
        advice = Advice(
            Step("let another node fetch it", f"replctl status {name}"),
            Step(
                "or go on without it",
                f"replctl {request} --confirm {name}",
                node=primary.node,  # release 0.5 would not record the confirmation
                loses="that snapshot",
            ),
        )
        return Trouble("SNAPSHOTS_AT_STAKE", why, advice)
    return None


def _hangs(node: str, seen: Seen, primary: Primary) -> bool:
    """Return whether a replica that has listed no snapshots cannot be expected to do so."""
    if node in primary.report.three.in_sync:
        return False
    absence = primary.absences.get(node)
    return seen.uses.get(node) is None or (absence is not None and absence.lost_s >= DOWN_AFTER_S)


def _leaving_report(removal: MoveReplica) -> ReplicaReport | None:
    replica = removal.volume.replica_on(removal.leaving)
    assert replica is not None
    return removal.view.report_of(removal.volume.name, replica)
