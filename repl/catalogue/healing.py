"""What a serving primary changes in its volume's entry: moves, replacements and facts.

Only a serving primary decides. It has every acknowledged write, whereas a dead node may hold the
only current replica of a volume that no node serves.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from repl.catalogue import keys, placement
from repl.catalogue.entries import Move, NodeState, Replica, Retired, Trouble, VolumeEntry
from repl.catalogue.placement import RandomId
from repl.catalogue.reports import ReplicaReport, View

#: A node sends, and receives, at most so many replicas at a time for healing and draining.
MOVES_PER_NODE_MAX: Final = 2
#: If more than one node and more than this share of them are down, an operator must decide.
DOWN_SHARE_MAX: Final = 0.2


@dataclass(frozen=True, slots=True)
class Primary:
    """What the serving node knows first-hand."""

    node: str
    report: ReplicaReport
    #: The ids of its lineage, newest first.
    generations: tuple[int, ...]
    #: For how long its peer has been disconnected.
    peer_away_s: float
    #: It has stored a generation without its peer.
    is_degraded: bool
    #: `[cluster] replace_after`, or 0 for never.
    replace_after_s: float
    #: Its data was adopted on this node, and has never been on another.
    is_solitary: bool = False
    #: How the services on trial have fared: True if they run, or why they do not.
    trial: Trouble | bool = False


def decide(
    view: View, volume: VolumeEntry, primary: Primary, random_id: RandomId
) -> VolumeEntry | Trouble | None:
    """Return the next entry, or why a lost replica is not replaced, or None if nothing is due."""
    report = primary.report
    assert report.is_serving, "only a serving primary changes an entry"
    if volume.is_deleted or volume.creation is not None or report.counter != volume.counter:
        return None  # what the worker reports may concern an earlier move
    if volume.volume_id not in (0, report.volume_id) or _has_rival(view, volume, primary):
        return None  # it is not known to be the volume's primary
    if volume.revival is not None:
        return replace(volume, revival=None)
    if volume.trial is not None and isinstance(primary.trial, Trouble):
        former = keys.with_services(volume, volume.trial.former)
        return replace(former, trial=None, rejection=primary.trial)
    if volume.trial is not None and primary.trial:
        return replace(volume, trial=None)
    if report.size_bytes > volume.size_bytes:
        return replace(volume, size_bytes=report.size_bytes)
    if volume.move is not None:
        return _go_on(view, volume, volume.move, primary)
    other = next(each for each in volume.replicas if each.node != primary.node)
    if _is_lost(view, volume, other, primary):
        return _replace(view, volume, other, primary, random_id)
    leaving = [node for node in volume.nodes if view.state_of(node) is NodeState.EVACUATED]
    if leaving and report.is_in_sync:
        return _begin(view, volume, leaving[0], random_id, is_replacement=False)
    return None


def _has_rival(view: View, volume: VolumeEntry, primary: Primary) -> bool:
    rivals = set(view.primaries_of(volume)) - {primary.node}
    return bool(rivals - {primary.report.peer} if primary.report.is_in_sync else rivals)


def _has_not_joined(view: View, move: Move, primary: Primary) -> bool:
    """Return whether a serving newcomer has its data from an adoption, and not from the move."""
    return primary.is_solitary and view.state_of(move.leaving) is not NodeState.REMOVED


def _go_on(
    view: View, volume: VolumeEntry, move: Move, primary: Primary
) -> VolumeEntry | Trouble | None:
    node, report = primary.node, primary.report
    leaving, staying = volume.replica_on(move.leaving), volume.replica_on(volume.staying)
    assert leaving is not None and staying is not None
    if node == move.newcomer.node and _has_not_joined(view, move, primary):
        why = f"{node} serves adopted data, so the replica on {leaving.node} is not retired"
        advice = f"if {leaving.node} is gone for good:  replctl node remove {leaving.node}"
        return Trouble("HEALING_WAITS", why, advice)
    if node == move.newcomer.node or (node == staying.node and report.move == "done"):
        replicas = tuple(move.newcomer if each is leaving else each for each in volume.replicas)
        return _retire(replace(volume, replicas=replicas), leaving, primary)
    if node == leaving.node:
        # The staying node cannot report an outcome. The newcomer is kept if it has its own writes.
        is_over = primary.is_degraded and (
            move.is_cancelled or _is_lost(view, volume, staying, primary)
        )
        return _retire(volume, move.newcomer, primary) if is_over else None
    if move.is_cancelled:
        return _retire(volume, move.newcomer, primary) if report.move == "cancelled" else None
    is_back = move.is_replacement and report.is_in_sync and not _is_unwanted(view, leaving.node)
    if is_back or _cannot_come(view, volume, move.newcomer, primary):
        return replace(volume, move=replace(move, is_cancelled=True))
    if not move.is_replacement and _is_lost(view, volume, leaving, primary):
        return replace(volume, move=replace(move, is_replacement=True))
    return None


def _retire(volume: VolumeEntry, replica: Replica, primary: Primary) -> VolumeEntry:
    assert replica.node != primary.node, "the serving replica is never retired"
    settings = {k: v for k, v in volume.settings.items() if (k, v) != ("prefer", replica.node)}
    # A member may have the only good copy of what is damaged here. A newcomer has it from here.
    is_needed = primary.report.has_damage and volume.move and replica != volume.move.newcomer
    retired = (*volume.retired, Retired(replica, () if is_needed else primary.generations))
    return replace(volume, move=None, retired=retired, settings=settings)


def _is_unwanted(view: View, node: str) -> bool:
    return view.state_of(node) in (NodeState.EVACUATED, NodeState.REMOVED)


def _is_dead(view: View, node: str, primary: Primary) -> bool:
    return 0 < primary.replace_after_s <= view.silent_s.get(node, 0.0) and not view.is_up(node)


def _is_lost(view: View, volume: VolumeEntry, replica: Replica, primary: Primary) -> bool:
    """Return whether the peer's replica should be rebuilt elsewhere."""
    if primary.report.is_in_sync or not primary.peer_away_s:
        return False
    report = view.report_of(volume.name, replica)
    if report is not None:
        return report.has_failed and primary.replace_after_s > 0
    if _is_unwanted(view, replica.node) and not view.is_up(replica.node):
        return True
    return _is_dead(view, replica.node, primary) and primary.peer_away_s >= primary.replace_after_s


def _cannot_come(view: View, volume: VolumeEntry, newcomer: Replica, primary: Primary) -> bool:
    report = view.report_of(volume.name, newcomer)
    if report is not None and (report.has_failed or (report.trouble and report.trouble.is_final)):
        return True
    return _is_unwanted(view, newcomer.node) or _is_dead(view, newcomer.node, primary)


def _replace(
    view: View, volume: VolumeEntry, lost: Replica, primary: Primary, random_id: RandomId
) -> VolumeEntry | Trouble | None:
    is_ordered = _is_unwanted(view, lost.node)
    waits = f"the replica of {volume.name} on {lost.node} is not replaced"
    if primary.report.is_failover_paused and not is_ordered:
        return Trouble("HEALING_WAITS", f"{waits}: failover is paused", "replctl failover resume")
    nodes = [n for n in view.catalogue.nodes if view.state_of(n) is not NodeState.REMOVED]
    down = sorted(node for node in nodes if not view.is_up(node))
    if not is_ordered and len(down) > max(1, DOWN_SHARE_MAX * len(nodes)):
        why = f"{waits}: {len(down)} of {len(nodes)} nodes are down, so the network may be at fault"
        advice = f"if {lost.node} is gone for good:  replctl node remove {lost.node}"
        return Trouble("HEALING_WAITS", why, advice)
    return _begin(view, volume, lost.node, random_id, is_replacement=True)


def _begin(
    view: View, volume: VolumeEntry, leaving: str, random_id: RandomId, *, is_replacement: bool
) -> VolumeEntry | Trouble | None:
    staying = next(node for node in volume.nodes if node != leaving)
    able = placement.candidates(view, volume, staying)
    error = None if is_replacement else placement.stranded_by(view, volume, leaving)
    if error or not able:
        error = error or placement.no_place(view, volume, staying)
        why = f"{error.what.rstrip('.')}: {'; '.join(error.why.splitlines())}"
        return Trouble(error.code, why[0].lower() + why[1:], error.next_step)
    moving = [each for each in view.catalogue.volumes.values() if each.move and not each.is_deleted]
    # A move that waits for a dead node must not keep a healthy volume from its replacement.
    moving = [each for each in moving if view.is_up(each.staying)]
    if sum(each.staying == staying for each in moving) >= MOVES_PER_NODE_MAX:
        return None
    receiving = [each.move.newcomer.node for each in moving if each.move]
    for node in able:
        if receiving.count(node) < MOVES_PER_NODE_MAX:
            newcomer = placement.new_replica(view, volume.name, node, "", random_id)
            return replace(volume, move=Move(leaving, newcomer, is_replacement))
    return None


def should_give_way(view: View, volume: VolumeEntry | None, node: str, peer: str) -> bool:
    """Return whether a primary should switch to its peer. `volume` is None for one of the files."""
    if volume is not None and volume.creation is not None:
        return False
    if volume is not None and volume.move is not None:
        return node == volume.move.leaving
    return view.state_of(node) is not NodeState.ACTIVE and view.state_of(peer) is NodeState.ACTIVE
