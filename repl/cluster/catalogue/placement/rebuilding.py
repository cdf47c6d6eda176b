"""What a serving primary changes in its volume's entry: moves, replacements and facts.

Only a serving primary decides. It has every acknowledged write, whereas a dead node may hold the
only current replica of a volume that no node serves. `decide` is for a pair. `third_replica` has
its counterpart for three replicas, and shares the other public functions.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from repl.cluster.catalogue.model import groups, keys, standbys
from repl.cluster.catalogue.model.entries import (
    Move,
    NodeState,
    PlacedReplica,
    Retired,
    Setback,
    Standby,
    Trouble,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import (
    DOWN_AFTER_S,
    NEEDS_LOSE_DATA,
    ClusterView,
    ReplicaReport,
)
from repl.cluster.catalogue.placement import clones, placement, split_moves
from repl.cluster.catalogue.placement.placement import RandomId
from repl.cluster.catalogue.placement.stalls import Stall
from repl.messages.errors import ReplError
from repl.messages.steps import Advice, Step

#: A node sends, and receives, at most so many replicas at a time for rebuilding and draining.
MOVES_PER_NODE_MAX: Final = 2
#: If more than one node and more than this share of them are down, an operator must decide.
DOWN_SHARE_MAX: Final = 0.2
#: After so many newcomers have failed, a primary tries no other without an order.
SETBACKS_MAX: Final = 2
#: A move is blocked if it stands still for this long: with a known cause, and without one.
BLOCKED_S: Final = 25.0
BLOCKED_UNEXPLAINED_S: Final = 300.0


@dataclass(frozen=True, slots=True)
class Primary:
    """What the serving node knows first-hand."""

    node: str
    report: ReplicaReport
    #: The ids of its lineage, newest first.
    generations: tuple[int, ...]
    #: For how long its peer has neither been in sync nor caught up.
    peer: Stall
    #: It has stored a generation without its peer.
    is_degraded: bool
    #: `[cluster] replace_after`, or 0 for never.
    replace_after_s: float
    #: Its data was adopted on this node, and has never been on another.
    is_solitary: bool = False
    #: How the services on trial have fared: True if they run, or why they do not.
    trial: Trouble | bool = False
    #: For how long its move has not gone on.
    move: Stall = field(default_factory=Stall)
    #: An operator has paused its resyncs.
    is_resync_paused: bool = False
    #: With three replicas: what `peer` is for a pair, by node.
    absences: Mapping[str, Stall] = field(default_factory=dict)
    #: What the volume follows; None if it is an ordinary one.
    standby: Standby | None = None
    #: By the node of each replica that keeps dropping out: its unusable time of the last day.
    unstable_s: Mapping[str, float] = field(default_factory=dict)
    #: The forks of its group that it has accepted, and that the entry lacks.
    forks: groups.Forks = field(default_factory=dict)
    #: The other nodes for whose replicas it lists damage. Their own reports may not show that yet.
    damaged: tuple[str, ...] = ()
    #: Those of itself and its peer that lack a snapshot, or may do so.
    lacking: tuple[str, ...] = ()
    #: It lacks a snapshot, and another replica has had damage meanwhile.
    lacks_beside_damage: bool = False
    #: Damage or a failing disk has cost it a snapshot, which it has not got back.
    has_lost_snapshot: bool = False

    @property
    def needs_good_copy(self) -> bool:
        """Whether an absent peer may have the only good copy of something."""
        return self.report.may_have_damage or self.has_lost_snapshot


def decide(
    view: ClusterView, volume: VolumeEntry, primary: Primary, random_id: RandomId
) -> VolumeEntry | Trouble | None:
    """Return the next entry, or what holds a move or a rebuild up, or None if nothing is due."""
    report = primary.report
    if not may_decide(view, volume, primary):
        return None
    if (updated := with_facts(volume, primary)) is not None:
        return updated
    if volume.move is not None:
        return _go_on(view, volume, volume.move, primary)
    other = next(each for each in volume.replicas if each.node != primary.node)
    if volume.relocation is not None:
        return _watch_relocation(view, volume, volume.relocation, primary)
    if volume.lacks_second and not (view.is_up(other.node) or view.is_unwanted(other)):
        return find_second(view, volume, other, primary, random_id)
    if is_lost(view, volume, other, primary):
        if primary.needs_good_copy and (trouble := awaits_good_copy(view, volume, other, primary)):
            return trouble
        return replace_lost(view, volume, other, primary, random_id)
    if report.is_in_sync and any(each.is_replacement for each in volume.setbacks):
        return replace(volume, setbacks=tuple(s for s in volume.setbacks if not s.is_replacement))
    leaving = [each.node for each in volume.replicas if view.is_unwanted(each)]
    if leaving and report.is_in_sync:
        return begin_move(view, volume, leaving[0], random_id, is_replacement=False)
    if leaving:
        return awaits_peer(view, volume, other, primary)
    return move_unstable(view, volume, primary, random_id) if report.is_in_sync else None


def may_decide(view: ClusterView, volume: VolumeEntry, primary: Primary) -> bool:
    """Return whether the node is known to be this volume's primary, and runs this very entry."""
    report = primary.report
    assert report.is_serving, "only a serving primary changes an entry"
    if volume.is_deleted or volume.creation is not None or report.counter != volume.counter:
        return False  # what the worker reports may concern an earlier move
    return volume.volume_id in (0, report.volume_id) and not _has_rival(view, volume, primary)


def with_facts(volume: VolumeEntry, primary: Primary) -> VolumeEntry | None:
    """Return the entry with one more fact that the primary has learnt, or None without any."""
    if volume.revival is not None:
        return replace(volume, revival=None)
    if volume.standby != primary.standby:
        return standbys.recorded(volume, primary.standby)
    if volume.lacks_second and not primary.is_solitary:
        return replace(volume, lacks_second=False)
    if (recorded := groups.with_forks(volume, primary.forks)) != volume:
        return recorded
    if volume.trial is not None and isinstance(primary.trial, Trouble):
        # The stored format of an entry has only the text of the advice.
        rejection = replace(primary.trial, next_steps=())
        if rejection.code != groups.KEPT and not groups.is_final(volume):
            volume = keys.with_services(volume, volume.trial.former)
            return replace(volume, trial=None, rejection=rejection)
        if volume.rejection is None:
            return replace(volume, rejection=rejection)
    elif volume.trial is not None and primary.trial:
        return groups.without_unmounted(replace(volume, trial=None, rejection=None))
    if primary.report.size_bytes > volume.size_bytes:
        return replace(volume, size_bytes=primary.report.size_bytes)
    return None


def _has_rival(view: ClusterView, volume: VolumeEntry, primary: Primary) -> bool:
    rivals = set(view.primaries_of(volume)) - {primary.node, *primary.report.three.in_sync}
    return bool(rivals - {primary.report.peer} if primary.report.is_in_sync else rivals)


def has_not_joined(view: ClusterView, move: Move, primary: Primary) -> bool:
    """Return whether a serving newcomer has its data from an adoption, and not from the move."""
    return primary.is_solitary and view.state_of(move.leaving) is not NodeState.REMOVED


def adopted_data_trouble(move: Move) -> Trouble:
    """Return why a newcomer that `has_not_joined` ends no move."""
    leaving = move.leaving
    why = f"{move.newcomer.node} serves adopted data, so the replica on {leaving} is not retired"
    advice = f"if {leaving} is gone for good:  replctl node remove {leaving}"
    return Trouble("HEALING_WAITS", why, advice)


def _go_on(
    view: ClusterView, volume: VolumeEntry, move: Move, primary: Primary
) -> VolumeEntry | Trouble | None:
    node, report = primary.node, primary.report
    leaving, staying = volume.replica_on(move.leaving), volume.replica_on(volume.staying)
    assert leaving is not None and staying is not None
    if node == move.newcomer.node and has_not_joined(view, move, primary):
        return adopted_data_trouble(move)
    is_lone_newcomer = node == move.newcomer.node and not report.is_in_sync
    if is_lone_newcomer and split_moves.has_old_pair(view, volume):
        return None  # that pair may have writes of its own, and be between two primaries
    if node == move.newcomer.node or (node == staying.node and report.copying.move == "done"):
        replicas = tuple(move.newcomer if each is leaving else each for each in volume.replicas)
        return retire(replace(volume, replicas=replicas, setbacks=()), leaving, primary)
    if node == leaving.node:
        return _hand_over(view, volume, move, staying, primary)
    if move.is_cancelled:
        return (
            retire(volume, move.newcomer, primary) if report.copying.move == "cancelled" else None
        )
    is_wanted = move.is_ordered or view.is_unwanted(leaving)
    is_wanted = is_wanted or leaving.node in too_unstable(view, volume, primary)
    is_back = move.is_replacement and report.is_in_sync and not is_wanted
    if is_back or view.is_unwanted(move.newcomer):
        return replace(volume, move=replace(move, is_cancelled=True))
    if why := why_given_up(view, volume, move, primary):
        return set_back(volume, why)
    if not move.is_replacement and is_lost(view, volume, leaving, primary):
        trouble = awaits_good_copy(view, volume, leaving, primary)
        if trouble and primary.needs_good_copy:
            return trouble
        return replace(volume, move=replace(move, is_replacement=True))
    if not move.is_replacement and (trouble := awaits_peer(view, volume, leaving, primary)):
        return trouble
    return why_blocked(volume, move, primary)


def awaits_good_copy(
    view: ClusterView, volume: VolumeEntry, leaving: PlacedReplica, primary: Primary
) -> Trouble | None:
    """Return why an absent replica that is to leave is kept, while those that stay are damaged.

    That replica then gets as much time to return as one that is not leaving.
    """
    name, node, move = volume.name, leaving.node, volume.move
    own = view.report_of(name, leaving)
    if (move and move.is_replacement) or view.state_of(node) is NodeState.REMOVED:
        return None
    # A replica that is merely closed may still open, as when its disk is mounted late.
    if own is not None and (own.has_failed or own.has_diverged):
        return None
    if trouble := left_alone(view, volume, leaving, primary.report):
        return trouble
    # The node's silence does not count, because it may have replicated without etcd meanwhile.
    away_s = primary.peer.lost_s
    if primary.replace_after_s > 0 and away_s >= max(primary.replace_after_s, DOWN_AFTER_S):
        return None
    why = f"{name} {_flaw_of(primary)}, and {node} may have the only good copy but is not in sync"
    advice = Advice(Step("bring that back", node=node))
    if not view.is_up(node):
        advice += Step(f"or, if {node} is gone for good", f"replctl node remove {node}")
    elif volume.is_shrinking and move is None:
        # A rebuild may have no place, and the shrink would then wait for the new replica instead.
        advice += Step("or take the request back", f"replctl set {name} replicas=3")
    elif own and own.is_closed and not (move and move.newcomer.node in primary.report.three.named):
        # A running node cannot be removed, and a cancellation is too late for a joined newcomer.
        cancel = f"replctl move {name} --cancel && " if move else ""
        advice += Step("or, if it is gone for good", f"{cancel}replctl move {name} --from {node}")
    return Trouble("MOVE_BLOCKED", why, advice)


def _flaw_of(primary: Primary) -> str:
    """Return why the volume needs a good copy, as the predicate of a sentence."""
    report = primary.report
    if report.has_damage:
        return "has damage"
    if report.has_unverified:
        return "has an unverified or unopened snapshot"
    if primary.has_lost_snapshot:
        return f"has lost a snapshot on {primary.node}"
    if primary.node in primary.lacking:
        return f"lacks a snapshot on {primary.node}"
    return "has damage"


def _watch_relocation(
    view: ClusterView, volume: VolumeEntry, relocation: Move, primary: Primary
) -> VolumeEntry | Trouble | None:
    """Call off a relocation that has lost its purpose or its place. Its own node carries it out."""
    node = relocation.leaving
    is_broken = relocation.is_replacement and node != primary.node and not primary.report.is_in_sync
    if not is_relocation_due(view, volume, relocation, is_broken=is_broken):
        return replace(volume, relocation=None)
    other = next(each for each in volume.replicas if each.node != primary.node)
    if node != primary.node:
        if is_broken or not is_lost(view, volume, other, primary):
            return None
        if primary.needs_good_copy and awaits_good_copy(view, volume, other, primary):
            return replace(volume, relocation=None)
        return relocate_lost(view, volume, other, primary)
    if is_lost(view, volume, other, primary):
        return replace(volume, relocation=None)
    return awaits_peer(view, volume, other, primary)


def relocate_lost(
    view: ClusterView, volume: VolumeEntry, lost: PlacedReplica, primary: Primary
) -> VolumeEntry | None:
    """Make a rebuild of a broken replica's relocation, so that its node compares no snapshots."""
    assert volume.relocation is not None
    if primary.report.has_damage:
        # No node relocates beside a damaged primary, so this would keep a spare from its use.
        return replace(volume, relocation=None)
    own = view.report_of(volume.name, lost)
    if own is None or not own.is_unusable:
        return None
    return replace(volume, relocation=replace(volume.relocation, is_replacement=True))


def is_relocation_due(
    view: ClusterView, volume: VolumeEntry, relocation: Move, *, is_broken: bool
) -> bool:
    """Return whether a relocation still has its place and a purpose."""
    node = relocation.leaving
    old = next(each for each in volume.replicas if each.node == node)
    disk = view.disk_at(node, relocation.newcomer.folder)
    has_place = disk is not None and view.is_up(node) and view.takes_replicas(node, disk)
    return has_place and (relocation.is_ordered or is_broken or view.is_unwanted(old))


def relocated(view: ClusterView, ordered: VolumeEntry) -> VolumeEntry | None:
    """Return the entry with the new replica in place of the old; None if that is called off."""
    volume, relocation = view.catalogue.current(ordered), ordered.relocation
    if relocation is None or (volume.relocation, volume.replicas) != (relocation, ordered.replicas):
        return None
    old = next(each for each in volume.replicas if each.node == relocation.leaving)
    replicas = tuple(relocation.newcomer if each is old else each for each in volume.replicas)
    if volume.has_three:  # the newest of three comes last
        replicas = tuple(sorted(replicas, key=lambda each: each is relocation.newcomer))
    # It counts as an attempt until the new replica is in sync.
    tried = [
        Setback(
            old.node,
            old.node,
            True,
            f"its replica in {relocation.newcomer.folder} has not got in sync",
        )
    ]
    setbacks = (*volume.setbacks, *tried * relocation.is_replacement)[-SETBACKS_MAX:]
    retired = (*volume.retired, Retired(old))
    return replace(volume, replicas=replicas, retired=retired, relocation=None, setbacks=setbacks)


def _hand_over(
    view: ClusterView, volume: VolumeEntry, move: Move, staying: PlacedReplica, primary: Primary
) -> VolumeEntry | Trouble | None:
    """Return the result of `decide` for a move whose leaving node is still the primary."""
    if primary.report.is_in_sync:
        # The staying node has this very entry, and its worker says that the newcomer never joins.
        theirs = view.report_of(volume.name, staying)
        is_over = theirs and (theirs.counter, theirs.copying.move) == (volume.counter, "cancelled")
        return retire(volume, move.newcomer, primary) if move.is_cancelled and is_over else None
    # The staying node cannot report an outcome. The newcomer is kept if it has its own writes.
    if primary.is_degraded and (move.is_cancelled or is_lost(view, volume, staying, primary)):
        return retire(volume, move.newcomer, primary)
    return awaits_peer(view, volume, staying, primary)


def set_back(volume: VolumeEntry, why: str) -> VolumeEntry:
    """Cancel the move, and record that. `why` is empty for an operator's cancellation."""
    move = volume.move or volume.relocation
    assert move is not None
    setback = Setback(move.leaving, move.newcomer.node, move.is_replacement, why[:500])
    setbacks = (*volume.setbacks, setback)[-SETBACKS_MAX:]
    cancelled = volume.move and replace(move, is_cancelled=True)
    return replace(volume, move=cancelled, relocation=None, setbacks=setbacks)


def why_given_up(view: ClusterView, volume: VolumeEntry, move: Move, primary: Primary) -> str:
    """Return why another newcomer should be tried; "" while this one may still join."""
    report, node = view.report_of(volume.name, move.newcomer), move.newcomer.node
    if report is not None and report.trouble and report.trouble.is_final:
        return report.trouble.why
    if (obstacle := view.obstacle_to(volume.name, move.newcomer)) is not None:
        return obstacle.why
    if report is not None and report.has_failed:
        return "its disk has failed"
    # A node that has lost only the network of etcd still takes its copy.
    is_down = not view.is_up(node) and primary.move.still_s >= DOWN_AFTER_S
    if is_down and 0 < primary.replace_after_s <= view.silent_s.get(node, 0.0):
        return "it is down"
    # An operator chose the newcomer of an order. No other newcomer helps a pair that is apart.
    is_free = not (move.is_ordered or primary.is_resync_paused)
    is_free = is_free and (move.is_replacement or primary.report.is_in_sync)
    is_late = primary.move.still_s and primary.move.lost_s >= _patience_s(primary)
    if is_free and is_late and 0 < primary.replace_after_s <= primary.move.lost_s:
        return primary.report.copying.move_why or "it has made no progress"
    return ""


def _patience_s(primary: Primary) -> float:
    return BLOCKED_S if primary.report.copying.move_why else BLOCKED_UNEXPLAINED_S


def why_blocked(volume: VolumeEntry, move: Move, primary: Primary) -> Trouble | None:
    """Return the trouble of a move that has made no progress for too long."""
    name, why = volume.name, primary.report.copying.move_why or "it makes no progress"
    cancel = Advice(f"end the move:  replctl move {name} --cancel")
    advice = Advice("remove that cause, and the move continues", cancel.after("or"))
    if primary.is_resync_paused:
        why, advice = (
            "its resyncs are paused",
            Advice(f"replctl resync {name} resume", cancel.after("or")),
        )
    elif primary.move.still_s < _patience_s(primary):
        return None
    return Trouble("MOVE_BLOCKED", f"{name} does not move to {move.newcomer.node}: {why}", advice)


def retire(volume: VolumeEntry, replica: PlacedReplica, primary: Primary) -> VolumeEntry:
    """Return the entry without its move, and with the replica on its way to the wastebasket."""
    assert replica.node != primary.node, "the serving replica is never retired"
    settings = {k: v for k, v in volume.settings.items() if (k, v) != ("prefer", replica.node)}
    # A member may have the only good copy of what is damaged here. A newcomer has it from here.
    is_needed = primary.report.has_damage and volume.move and replica != volume.move.newcomer
    retired = (*volume.retired, Retired(replica, () if is_needed else primary.generations))
    return replace(volume, move=None, retired=retired, settings=settings)


def left_alone(
    view: ClusterView, volume: VolumeEntry, replica: PlacedReplica, own: ReplicaReport
) -> Trouble | None:
    """Return why a replica is not rebuilt, even on an order. `own` is the other's report."""
    name, node, theirs = volume.name, replica.node, view.report_of(volume.name, replica)
    is_gone = view.state_of(node) is NodeState.REMOVED and not view.is_up(node)
    if (own.has_diverged or (theirs and theirs.has_diverged)) and not is_gone:
        why = f"{name} is in a split-brain, and the replica on {node} has writes of its own"
        return Trouble("SPLIT_BRAIN", why, f"replctl status {name}")
    if theirs is None or not (theirs.is_held_back or own.is_held_back):
        return None
    if theirs.is_stopped:
        advice = Step(command=f"replctl volume start {name}", node=node)
        return Trouble("HEALING_WAITS", f"an operator has stopped {name} on {node}", advice)
    advice = Step(
        command=f"replctl connect {name}", node=node if theirs.is_disconnected else theirs.peer
    )
    return Trouble("HEALING_WAITS", f"an operator has disconnected {name}", advice)


def is_lost(
    view: ClusterView, volume: VolumeEntry, replica: PlacedReplica, primary: Primary
) -> bool:
    """Return whether the peer's replica should be rebuilt elsewhere."""
    if primary.report.is_in_sync or not primary.is_degraded or not primary.peer.still_s:
        return False
    if left_alone(view, volume, replica, primary.report):
        return False
    report = view.report_of(volume.name, replica)
    if _is_to_leave(view, volume, replica):
        is_certain = not view.is_up(replica.node) or bool(report and report.is_unusable)
        return is_certain or primary.peer.lost_s >= DOWN_AFTER_S
    # No shorter time tells a loss from a restart.
    is_late = primary.peer.lost_s >= max(primary.replace_after_s, DOWN_AFTER_S)
    return primary.replace_after_s > 0 and (is_late or bool(report and report.has_failed))


def _is_to_leave(view: ClusterView, volume: VolumeEntry, replica: PlacedReplica) -> bool:
    """Return whether an operator has asked to take this replica from its node."""
    move = volume.move or volume.relocation
    is_ordered = move is not None and move.is_ordered and move.leaving == replica.node
    return is_ordered or view.is_unwanted(replica)


def awaits_peer(
    view: ClusterView, volume: VolumeEntry, peer: PlacedReplica, primary: Primary
) -> Trouble | None:
    """Return what keeps the peer from being in sync, unless it is or catches up."""
    name = volume.name
    if primary.report.is_in_sync or not primary.peer.still_s:
        return None
    if trouble := left_alone(view, volume, peer, primary.report):
        return trouble
    why = f"{name} does not move while its replica on {peer.node} is not in sync"
    if not primary.is_degraded:
        why = f"{why}, and {primary.node} has not continued without it"
        return Trouble("MOVE_BLOCKED", why, f"replctl status {name}")
    if volume.move is not None and _is_to_leave(view, volume, peer):
        # A cancellation would discard what the newcomer has copied.
        advice = (
            "wait: if that replica does not return, the move continues as a rebuild:  replctl "
            f"list {name}"
        )
        return Trouble("MOVE_BLOCKED", why, advice)
    cancel = f"replctl move {name} --cancel && " if volume.move or volume.relocation else ""
    advice = f"bring that back; or rebuild it:  {cancel}replctl move {name} --from {peer.node}"
    return Trouble("MOVE_BLOCKED", why, advice)


def find_second(
    view: ClusterView,
    volume: VolumeEntry,
    blank: PlacedReplica,
    primary: Primary,
    random_id: RandomId,
) -> VolumeEntry | Trouble | None:
    """Begin to replace a blank replica whose node is down, or return why that must wait.

    A blank replica has no data, so its node is not given time to return.
    """
    waits = f"{volume.name} was created on one replica, and waits for {blank.node}"
    if not placement.candidates_beside(view, volume, volume.nodes_without(blank.node)):
        advice = f"bring back {blank.node}, or add a node:  replctl cluster add NODE=IP --dir DIR"
        return Trouble("HEALING_WAITS", waits, advice)
    if primary.report.takeover.is_failover_paused:
        return Trouble("HEALING_WAITS", f"{waits}: failover is paused", "replctl failover resume")
    return begin_move(view, volume, blank.node, random_id, is_replacement=True)


def replace_lost(
    view: ClusterView,
    volume: VolumeEntry,
    lost: PlacedReplica,
    primary: Primary,
    random_id: RandomId,
) -> VolumeEntry | Trouble | None:
    """Begin to rebuild a lost replica, or return why that waits."""
    if not view.is_unwanted(lost) and (trouble := _why_kept(view, volume, lost.node, primary)):
        return trouble
    return begin_move(view, volume, lost.node, random_id, is_replacement=True)


def _why_kept(
    view: ClusterView, volume: VolumeEntry, lost: str, primary: Primary
) -> Trouble | None:
    """Return why only an operator may replace the replica on the node `lost` now."""
    waits = f"the replica of {volume.name} on {lost} is not replaced"
    if primary.report.takeover.is_failover_paused:
        return Trouble("HEALING_WAITS", f"{waits}: failover is paused", "replctl failover resume")
    nodes = [n for n in view.catalogue.nodes if view.state_of(n) is not NodeState.REMOVED]
    down = sorted(node for node in nodes if not view.is_up(node))
    if len(down) > max(1, DOWN_SHARE_MAX * len(nodes)):
        why = f"{waits}: {len(down)} of {len(nodes)} nodes are down, so the network may be at fault"
        advice = f"if {lost} is gone for good:  replctl node remove {lost}"
        return Trouble("HEALING_WAITS", why, advice)
    return None


def too_unstable(view: ClusterView, volume: VolumeEntry, primary: Primary) -> list[str]:
    """Return the nodes whose dropouts have added up to `replace_after`, the worst first.

    A drained node is left to its operator.
    """
    if not primary.replace_after_s:
        return []
    nodes = [
        node
        for node in volume.nodes_without(primary.node)
        if primary.unstable_s.get(node, 0.0) >= max(primary.replace_after_s, DOWN_AFTER_S)
        and view.state_of(node) is NodeState.ACTIVE
    ]
    return sorted(nodes, key=lambda node: -primary.unstable_s[node])


def move_unstable(
    view: ClusterView, volume: VolumeEntry, primary: Primary, random_id: RandomId
) -> VolumeEntry | None:
    """Begin to move a replica that keeps dropping out. All replicas must be in sync.

    An obstacle is not returned as a trouble. That would hide the finding that names the node, and
    would end the commands that wait for this volume, although it is redundant.
    """
    outcomes = unstable_moves(view, volume, primary, random_id).values()
    return next((each for each in outcomes if isinstance(each, VolumeEntry)), None)


def unstable_moves(
    view: ClusterView, volume: VolumeEntry, primary: Primary, random_id: RandomId
) -> dict[str, VolumeEntry | Trouble | None]:
    """Return for each node that is `too_unstable` the entry with its move, or the obstacle."""
    nodes = [] if volume.move or volume.relocation else too_unstable(view, volume, primary)
    if view.state_of(primary.node) is not NodeState.ACTIVE:
        # A move would keep the primary role on this drained node.
        why = f"its replica does not move while {primary.node} is drained"
        resume = f"replctl node resume {primary.node}"
        return dict.fromkeys(nodes, Trouble("HEALING_WAITS", why, resume))
    return {
        node: _why_kept(view, volume, node, primary)
        or begin_move(view, volume, node, random_id, is_replacement=False)
        for node in nodes
    }


def begin_move(
    view: ClusterView,
    volume: VolumeEntry,
    leaving: str,
    random_id: RandomId,
    *,
    is_replacement: bool,
) -> VolumeEntry | Trouble | None:
    """Begin to give a replica a new place. Return None if it must wait for a move or a clone."""
    staying = volume.nodes_without(leaving)
    if (trouble := _attempts_ended(volume, leaving, is_replacement)) is not None:
        return trouble
    if not is_replacement and (error := placement.stranded_by(view, volume, leaving)):
        return _trouble_of(error)
    if not is_replacement and clones.made_from(view, volume, leaving):
        return None
    able = placement.candidates_beside(view, volume, staying)
    old = next(each for each in volume.replicas if each.node == leaving)
    disk, drain = placement.disk_in_place(view, volume, old), view.drain_of(leaving, old.folder)
    is_broken = is_replacement and (r := view.report_of(volume.name, old)) and r.is_unusable
    is_in_place = drain is not None and drain.is_in_place
    # No node relocates beside a damaged primary, and a rebuild must not wait for that.
    has_damage = any(each.has_damage for each in view.serving_reports(volume).values())
    if is_replacement and able and has_damage:
        is_in_place = False
    if disk and ((is_broken and not able) or is_in_place):
        if _count_filling(view, leaving) >= MOVES_PER_NODE_MAX:
            return None
        newcomer = placement.new_replica(view, volume, leaving, "", random_id, disk)
        return replace(volume, relocation=Move(leaving, newcomer, is_replacement))
    if not able:
        trouble = _trouble_of(placement.no_place_beside(view, volume, staying))
        if disk and drain is not None:
            rest = "two replicas" if volume.has_three else "one replica"
            advice = Advice(
                "add a node",
                Step(
                    f"or build it on another disk of this one, and run on {rest} meanwhile",
                    f"replctl disk drain {leaving} {shlex.quote(drain.path)} --in-place",
                ),
            )
            return Trouble(trouble.code, trouble.why, advice)
        if volume.has_three:
            fewer = f"or keep only two replicas:  replctl set {volume.name} replicas=2"
            return Trouble(trouble.code, trouble.why, trouble.advice + fewer)
        return trouble
    moving = [each for each in view.catalogue.volumes.values() if each.move and not each.is_deleted]
    # A move that waits for a dead node or an operator must not keep other volumes waiting.
    moving = [each for each in moving if not view.is_blocked(each)]
    moving = [each for each in moving if view.is_up(_sender_of(view, each))]
    senders = [_sender_of(view, each) for each in moving]
    if senders.count(_sender_of(view, volume, leaving)) >= MOVES_PER_NODE_MAX:
        return None
    receiving = [each.move.newcomer.node for each in moving if each.move]
    for node in able:
        if receiving.count(node) < MOVES_PER_NODE_MAX:
            newcomer = placement.new_replica(view, volume, node, "", random_id)
            return replace(volume, move=Move(leaving, newcomer, is_replacement))
    return None


def why_nothing_leaves(
    view: ClusterView, node: str, path: str, random_id: RandomId
) -> Trouble | None:
    """Return the trouble if a drained disk has replicas, all sound, and no place for any."""
    outcomes = []
    for volume in view.catalogue.live:
        replica = volume.replica_on(node)
        if replica is None or replica.folder != path:
            continue
        report = view.report_of(volume.name, replica)
        is_sound = view.is_up(node) and report is not None and not report.is_unusable
        if not is_sound or volume.move or volume.relocation or volume.creation:
            return None
        if any(_is_being_removed(view, volume, each.replica) for each in volume.retired):
            return None
        outcome = begin_move(view, volume, node, random_id, is_replacement=False)
        if not isinstance(outcome, Trouble) or outcome.code != "NO_PLACE":
            return None
        outcomes.append(outcome)
    return next(iter(outcomes), None)


def _is_being_removed(view: ClusterView, volume: VolumeEntry, former: PlacedReplica) -> bool:
    """Return whether a former replica's node is about to be free for a new one."""
    report = view.report_of(volume.name, former)
    is_kept = (
        report is not None and report.trouble is not None and report.trouble.code == "REPLICA_KEPT"
    )
    return view.is_up(former.node) and not is_kept


def _sender_of(view: ClusterView, volume: VolumeEntry, leaving: str = "") -> str:
    """Return the node that fills the newcomer: of the running move, or of one from `leaving`."""
    staying = volume.nodes_without(volume.move.leaving if volume.move else leaving)
    serving = view.primaries_of(volume) if volume.has_three else []
    return next((node for node in serving if node in staying), staying[0])


def _trouble_of(error: ReplError) -> Trouble:
    why = f"{error.what.rstrip('.')}: {'; '.join(error.why.splitlines())}"
    return Trouble(error.code, why[0].lower() + why[1:], error.advice)


def _count_filling(view: ClusterView, node: str) -> int:
    """Return how many replicas the node builds anew, or is about to."""
    count = 0
    for volume in view.catalogue.live:
        if (replica := volume.replica_on(node)) is not None:
            report = view.report_of(volume.name, replica)
            is_due = volume.relocation is not None and volume.relocation.leaving == node
            is_blank = report is None or not (
                report.is_whole or report.is_unusable or report.is_held_back
            )
            count += (is_due or is_blank) and not (report and report.is_blocked)
    return count


def _attempts_ended(volume: VolumeEntry, leaving: str, is_replacement: bool) -> Trouble | None:
    found = [
        s for s in volume.setbacks if (s.leaving, s.is_replacement) == (leaving, is_replacement)
    ]
    if len(found) < SETBACKS_MAX and all(each.why for each in found):
        return None
    causes = [
        f"on {s.newcomer}: {s.why}" if s.why else "an operator has cancelled that" for s in found
    ]
    verb = "rebuilt" if is_replacement else "moved"
    why = f"the replica of {volume.name} on {leaving} is not {verb}: {'; '.join(causes)}"
    return Trouble(
        "HEALING_WAITS", why, f"to try again:  replctl move {volume.name} --from {leaving}"
    )


def stranded(view: ClusterView, volume: VolumeEntry) -> Trouble | None:
    """Return which node to promote, if the primary has died in a move and none has taken over."""
    if volume.has_three:
        return None  # its members are never swapped, so the usual advice holds
    if (move := volume.move) is None or view.is_up(volume.staying) or view.primaries_of(volume):
        return None
    name, dead, to = volume.name, volume.staying, move.newcomer.node
    reports = {each.node: view.report_of(name, each) for each in volume.placed}
    why = f"no node serves {name}: {dead} went down while it moved from {move.leaving} to {to}"
    newcomer = reports[to]
    if newcomer is None or newcomer.is_closed or not view.are_upgraded([to]):
        advice = Advice(
            Step(f"bring back {dead}", node=dead),
            Step("or see whether it has joined", f"replctl status {name}", node=to),
        )
        return Trouble("MOVE_BLOCKED", why, advice)
    if not newcomer.is_whole and (move.is_replacement or reports[move.leaving] is None):
        return Trouble(
            "MOVE_BLOCKED",
            why,
            Step(f"bring back {dead}, because {to} does not have the data yet", node=dead),
        )
    heir = to if newcomer.is_whole else move.leaving
    return Trouble("MOVE_BLOCKED", why, _return_or_force(name, dead, heir, reports[heir]))


def _return_or_force(name: str, dead: str, heir: str, report: ReplicaReport | None) -> Advice:
    """Return the advice for a dead primary, with the option that its heir accepts."""
    if report is not None and report.takeover.promotion in NEEDS_LOSE_DATA:
        return Advice(
            Step(f"bring back {dead}", node=dead),
            Step(
                "or power it off, and then",
                f"replctl promote {name} --lose-data {name}",
                node=heir,
                loses=f"any writes that only {dead} has",
            ),
        )
    return Advice(
        Step(f"bring back {dead}", node=dead),
        Step(
            "or power it off, and then",
            f"replctl promote {name} --peer-dead {dead}",
            node=heir,
            loses="any write that it acknowledged alone",
        ),
    )


def should_give_way(view: ClusterView, volume: VolumeEntry | None, node: str, peer: str) -> bool:
    """Return whether a pair's primary should switch. `volume` is None for one of the files."""
    if volume is not None and volume.creation is not None:
        return False
    if volume is not None and volume.move is not None and not volume.move.is_cancelled:
        return node == volume.move.leaving
    if volume is not None and volume.relocation is not None:
        return node == volume.relocation.leaving
    return view.state_of(node) is not NodeState.ACTIVE and view.state_of(peer) is NodeState.ACTIVE
