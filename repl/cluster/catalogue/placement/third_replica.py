"""What a serving primary changes in the entry of a volume with three replicas.

A member is never replaced. A replica leaves in three steps: `handovers` makes it the follower, the
entry's `excluded` has the others stop replicating with it, and the entry retires it. The primary
takes each step on its own current report, and takes `excluded` back if that node is a member again,
if a member is lost, or if the others have lost a block. docs/internals/moves.md gives the reasons.
"""

from __future__ import annotations

from dataclasses import replace

from repl.cluster.catalogue.model.entries import (
    Move,
    NodeState,
    PlacedReplica,
    Trouble,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import ClusterView, ReplicaReport
from repl.cluster.catalogue.placement import placement, rebuilding
from repl.cluster.catalogue.placement.placement import RandomId
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.cluster.catalogue.placement.stalls import Stall
from repl.messages.steps import Advice, Step

#: The next entry, or what holds a change up, or None if nothing is due.
Decision = VolumeEntry | Trouble | None


def decide(
    view: ClusterView, volume: VolumeEntry, primary: Primary, random_id: RandomId
) -> Decision:
    """Like `rebuilding.decide`, for a volume with three replicas."""
    report = primary.report
    if not rebuilding.may_decide(view, volume, primary):
        return None
    if primary.node not in report.three.members or not all(report.three.members):
        return None  # its worker does not know of three replicas yet, or of a member's name
    if (updated := rebuilding.with_facts(volume, primary)) is not None:
        return updated
    if volume.is_growing and volume.nodes[-1] in report.three.in_sync:
        return replace(volume, is_growing=False)
    if volume.move is not None:
        return _go_on(view, volume, volume.move, primary)
    if volume.relocation is not None:
        return _watch_relocation(view, volume, volume.relocation, primary)
    if not volume.is_shrinking:
        return _maintain(view, volume, primary, random_id)
    decided = _shrink(view, volume, primary)
    if isinstance(decided, Trouble) and len(report.three.in_sync) < 2:
        # Two replicas are lost, so one must be rebuilt first.
        rebuilt = _maintain(view, volume, primary, random_id)
        return rebuilt if isinstance(rebuilt, VolumeEntry) else decided
    return decided


def has_work(volume: VolumeEntry, report: ReplicaReport) -> bool:
    """Return whether `decide` may have work for a reason that a pair does not have."""
    is_changing = volume.is_growing or volume.is_shrinking
    return volume.has_three and (is_changing or len(report.three.in_sync) < 3)


def _toward(primary: Primary, node: str) -> Primary:
    """Return what the primary knows as if `node` were its only peer, for the rules of a pair."""
    report = primary.report
    is_disconnected = report.is_disconnected and node == report.peer
    return replace(
        primary,
        report=replace(
            report, is_in_sync=node in report.three.in_sync, is_disconnected=is_disconnected
        ),
        peer=primary.absences.get(node) or Stall(),
        is_degraded=node not in report.three.named,
    )


def _is_lost(
    view: ClusterView, volume: VolumeEntry, replica: PlacedReplica, primary: Primary
) -> bool:
    return rebuilding.is_lost(view, volume, replica, _toward(primary, replica.node))


def _is_another_lost(view: ClusterView, volume: VolumeEntry, node: str, primary: Primary) -> bool:
    return any(_is_lost(view, volume, each, primary) for each in _besides(volume, node))


def _replica_on(volume: VolumeEntry, node: str) -> PlacedReplica:
    replica = volume.replica_on(node)
    assert replica is not None
    return replica


def _besides(volume: VolumeEntry, node: str) -> list[PlacedReplica]:
    return [each for each in volume.replicas if each.node != node]


def _maintain(
    view: ClusterView, volume: VolumeEntry, primary: Primary, random_id: RandomId
) -> Decision:
    """Begin to rebuild a lost replica, or to move one that is unwanted or unstable."""
    others = _besides(volume, primary.node)
    is_unreachable = not any(view.is_up(each.node) or view.is_unwanted(each) for each in others)
    if volume.lacks_second and is_unreachable:
        return rebuilding.find_second(view, volume, others[0], primary, random_id)
    rebuilds = [
        _awaits_good_copy(view, volume, each, primary)
        or rebuilding.replace_lost(view, volume, each, primary, random_id)
        for each in others
        if _is_lost(view, volume, each, primary)
    ]
    if rebuilds:
        return next((each for each in rebuilds if isinstance(each, VolumeEntry)), rebuilds[0])
    in_sync = primary.report.three.in_sync
    setbacks = tuple(s for s in volume.setbacks if not (s.is_replacement and s.leaving in in_sync))
    if setbacks != volume.setbacks:
        return replace(volume, setbacks=setbacks)
    leaving = [each.node for each in volume.replicas if view.is_unwanted(each)]
    for node in leaving:
        if may_leave(volume, node, primary.report):
            if trouble := _awaits_good_copy(view, volume, _replica_on(volume, node), primary):
                return trouble
            return rebuilding.begin_move(view, volume, node, random_id, is_replacement=False)
    if leaving:
        return _awaits_staying(view, volume, leaving[0], primary)
    return rebuilding.move_unstable(view, volume, primary, random_id) if len(in_sync) == 3 else None


# Leaving.


def may_leave(volume: VolumeEntry, node: str, report: ReplicaReport) -> bool:
    """Return whether the primary's report shows both replicas besides that on `node` in sync."""
    return all(each in report.three.in_sync for each in volume.nodes_without(node))


def is_copying_snapshots(view: ClusterView, volume: VolumeEntry, leaving: str) -> bool:
    """Return whether a replica that stays has yet to get snapshots, which `leaving` may hold."""
    reports = (view.report_of(volume.name, each) for each in _besides(volume, leaving))
    return any(each is not None and each.three.awaits_snapshots for each in reports)


def is_released(node: str, report: ReplicaReport) -> bool:
    """Return whether the primary has continued without a node, and no longer connects to it."""
    return node not in report.three.named and node != report.three.third


def _awaits_staying(
    view: ClusterView, volume: VolumeEntry, leaving: str, primary: Primary
) -> Trouble | None:
    """Return what keeps a replica that is to stay from being in sync, unless it catches up."""
    for replica in _besides(volume, leaving):
        toward = _toward(primary, replica.node)
        if trouble := rebuilding.awaits_peer(view, volume, replica, toward):
            return trouble
    return None


def why_needed(
    view: ClusterView, volume: VolumeEntry, leaving: str, primary: Primary
) -> Trouble | None:
    """Return why the replica on `leaving` may have data of which no other has a good copy."""
    replica = _replica_on(volume, leaving)
    own = view.report_of(volume.name, replica)
    if primary.report.has_diverged or (own is not None and own.has_diverged):
        return rebuilding.left_alone(view, volume, replica, primary.report)
    if leaving not in primary.report.three.in_sync:
        return None
    damaged = _others_damaged(view, volume, leaving, primary)
    if damaged or volume.excluded or primary.node == leaving:
        return damaged
    # After a restart, the damaged replica reports nothing until the primary's fetch gets that far.
    if not (primary.lacks_beside_damage or _may_hold_lost_snapshot(volume, leaving, own, primary)):
        return None
    name = volume.name
    why = f"{primary.node} lacks a snapshot of {name}, and {leaving} may have the only good copy"
    advice = Step("let it fetch that snapshot", f"replctl status {name}", node=primary.node)
    return Trouble("MOVE_BLOCKED", why, Advice(advice))


def _may_hold_lost_snapshot(
    volume: VolumeEntry, node: str, own: ReplicaReport | None, primary: Primary
) -> bool:
    """Return whether only `node` may have a snapshot that a fault has cost the primary."""
    # A replica can be in sync before it has opened its snapshots, and lists none until then.
    has_listed = own is not None and node in own.three.in_sync and not own.has_unverified
    do_others_lack = all(each in primary.lacking for each in volume.nodes_without(node))
    return primary.has_lost_snapshot and (do_others_lack or not has_listed)


def _others_damaged(
    view: ClusterView, volume: VolumeEntry, leaving: str, primary: Primary
) -> Trouble | None:
    """Return a trouble unless the replicas that stay are known to have a good copy."""
    name = volume.name
    staying = _besides(volume, leaving)
    sound = [each for each in staying if _is_sound(view, volume, each, primary)]
    # A damaged snapshot is not copied, so a newer replica lacks it and reports no damage.
    if sound != staying and all(each.node in primary.lacking for each in sound):
        why = f"the other replicas of {name} are damaged, so {leaving} may have the only good copy"
        return Trouble("MOVE_BLOCKED", why, f"repair the damage first:  replctl status {name}")
    # The other replica may have that damage too, and release 0.5 may not report it.
    if primary.report.has_unverified and primary.node != leaving:
        flaw = "has an unverified or unopened snapshot"
        why = f"{name} {flaw}, and {leaving} may have the only good copy"
        advice = f"wait until the nodes have compared it, or:  replctl verify {name} --heal"
        return Trouble("MOVE_BLOCKED", why, advice)
    return None


def _is_sound(
    view: ClusterView, volume: VolumeEntry, replica: PlacedReplica, primary: Primary
) -> bool:
    """Return whether a replica is known to have no damage."""
    node = replica.node
    if node in primary.damaged:
        return False
    if node == primary.node:
        return not primary.report.may_have_damage
    report = view.report_of(volume.name, replica)
    # A replica that is not open yet reports no damage, whatever it has.
    return report is not None and node in report.three.in_sync and not report.may_have_damage


# Moves.


def _go_on(view: ClusterView, volume: VolumeEntry, move: Move, primary: Primary) -> Decision:
    report = primary.report
    leaving = _replica_on(volume, move.leaving)
    if primary.node == move.newcomer.node and rebuilding.has_not_joined(view, move, primary):
        return rebuilding.adopted_data_trouble(move)
    if volume.excluded and leaving.node in report.three.members:
        return replace(volume, excluded="")
    is_needed = _why_needed_for_heal(view, volume, move, primary) is not None
    awaited = _awaits_good_copy(view, volume, leaving, primary)
    # Its absence counts only while it is not excluded, and a silent node may lack only etcd.
    is_worth_trying = view.is_up(leaving.node) or may_leave(volume, leaving.node, report)
    if volume.excluded and (is_needed or (awaited and is_worth_trying)):
        return replace(volume, excluded="")
    if move.newcomer.node in report.three.named:
        return None if is_needed else awaited or _finish(view, volume, move, primary)
    if move.is_cancelled:
        return _call_off(volume, move, primary)
    is_wanted = move.is_ordered or view.is_unwanted(leaving)
    is_wanted = is_wanted or leaving.node in rebuilding.too_unstable(view, volume, primary)
    is_back = move.is_replacement and leaving.node in report.three.in_sync and not is_wanted
    if is_back or view.is_unwanted(move.newcomer):
        return replace(volume, move=replace(move, is_cancelled=True))
    if why := rebuilding.why_given_up(view, volume, move, primary):
        return rebuilding.set_back(volume, why)
    if not volume.excluded:
        return awaited or _exclude(view, volume, move, primary)
    if _is_needed_back(view, volume, move, report):
        return replace(volume, excluded="")
    return rebuilding.why_blocked(volume, move, primary)


def _is_needed_back(
    view: ClusterView, volume: VolumeEntry, move: Move, report: ReplicaReport
) -> bool:
    """Return whether one copy is left, and the excluded replica lacks only the recent changes.

    If it then fails to catch up, the move becomes a rebuild, which does not try that again.
    """
    own = _able_to_return(view, volume, move)
    return len(report.three.members) <= 1 and own is not None and own.is_whole


def _why_needed_for_heal(
    view: ClusterView, volume: VolumeEntry, move: Move, primary: Primary
) -> Trouble | None:
    """Return why the leaving replica must keep its place, or get it back from the newcomer.

    The newcomer's copy may be the first to read a block that both others have lost. The leaving
    replica need not be whole, because it is not while it catches up.
    """
    three = primary.report.three
    # A node that lacks etcd has no report.
    is_back = move.leaving in three.in_sync and not move.is_replacement
    is_too_late = move.newcomer.node in three.members
    if is_too_late or not (is_back or _able_to_return(view, volume, move)):
        return None
    return _others_damaged(view, volume, move.leaving, primary)


def _awaits_good_copy(
    view: ClusterView, volume: VolumeEntry, leaving: PlacedReplica, primary: Primary
) -> Trouble | None:
    """Like `rebuilding.awaits_good_copy`. The wait must not hold up the rebuild of another."""
    node, three, move = leaving.node, primary.report.three, volume.move
    if node in three.in_sync or (move and move.newcomer.node in three.members):
        return None
    damaged = _others_damaged(view, volume, node, primary)
    # A restart makes a replica forget a snapshot's damage until the primary's fetch meets it again.
    is_unproven = (primary.lacks_beside_damage or primary.has_lost_snapshot) and not volume.excluded
    if damaged is None and not is_unproven:
        return None
    for other in _besides(volume, node):
        is_lost = _is_lost(view, volume, other, primary)
        # A second node that is drained counts as lost as soon as it is down.
        if is_lost and not _has_time_left(view, volume, other, primary):
            return None
    toward = _toward(primary, node)
    awaited = rebuilding.awaits_good_copy(view, volume, leaving, toward)
    is_catching_up = view.is_up(node) and not (volume.excluded or toward.peer.still_s)
    return damaged if damaged and awaited and is_catching_up else awaited


def _has_time_left(
    view: ClusterView, volume: VolumeEntry, replica: PlacedReplica, primary: Primary
) -> bool:
    toward = _toward(primary, replica.node)
    return rebuilding.awaits_good_copy(view, volume, replica, toward) is not None


def _able_to_return(view: ClusterView, volume: VolumeEntry, move: Move) -> ReplicaReport | None:
    """Return the report of the replica that leaves in a planned move, if that could catch up."""
    own = view.report_of(volume.name, _replica_on(volume, move.leaving))
    if move.is_replacement or own is None:
        return None
    return None if own.is_unusable or own.is_held_back or own.has_diverged else own


def _exclude(view: ClusterView, volume: VolumeEntry, move: Move, primary: Primary) -> Decision:
    """Give the leaving replica's place to the newcomer, as soon as that costs no needed copy."""
    report = primary.report
    leaving = _replica_on(volume, move.leaving)
    if not move.is_replacement and _is_lost(view, volume, leaving, primary):
        return replace(volume, move=replace(move, is_replacement=True))
    is_dead = move.is_replacement and leaving.node not in report.three.named
    if not (is_dead or may_leave(volume, leaving.node, report)):
        if _is_another_lost(view, volume, leaving.node, primary):
            # That rebuild comes first, and a volume has one move at a time.
            return replace(volume, move=replace(move, is_cancelled=True))
        return _awaits_staying(view, volume, leaving.node, primary)
    if trouble := why_needed(view, volume, leaving.node, primary):
        return trouble
    if trouble := _why_needed_for_heal(view, volume, move, primary):
        return trouble
    if not is_dead and is_copying_snapshots(view, volume, leaving.node):
        return None
    newcomer = view.report_of(volume.name, move.newcomer)
    is_ready = newcomer is not None and newcomer.counter > 0 and newcomer.trouble is None
    if leaving.node in report.three.members or not is_ready:
        return rebuilding.why_blocked(volume, move, primary)
    return replace(volume, excluded=leaving.node)


def _finish(view: ClusterView, volume: VolumeEntry, move: Move, primary: Primary) -> Decision:
    """End a move whose newcomer has joined. A cancellation has then come too late."""
    report = primary.report
    leaving = _replica_on(volume, move.leaving)
    if leaving.node in report.three.members:
        return None
    if not (volume.excluded or move.is_replacement) and _is_lost(view, volume, leaving, primary):
        # The exclusion restarts the clock of its absence, so a wait for it would begin again.
        return replace(volume, move=replace(move, is_replacement=True))
    if not volume.excluded:
        return replace(volume, excluded=leaving.node)
    is_redundant = move.newcomer.node in report.three.in_sync and len(report.three.in_sync) >= 2
    is_gone = view.state_of(leaving.node) is NodeState.REMOVED and not view.is_up(leaving.node)
    is_succeeded = is_redundant or (is_gone and primary.node == move.newcomer.node)
    if not (is_succeeded and is_released(leaving.node, report)):
        return _awaits_staying(view, volume, leaving.node, primary)
    # The newest replica comes last, so that a wait knows which one it must hear from.
    replicas = (*_besides(volume, leaving.node), move.newcomer)
    moved = replace(volume, replicas=replicas, excluded="", is_growing=False, setbacks=())
    return rebuilding.retire(replace(moved, expendable_snapshots=()), leaving, primary)


def _call_off(volume: VolumeEntry, move: Move, primary: Primary) -> Decision:
    """Give the leaving replica its place back, and then retire the newcomer."""
    if volume.excluded:
        return replace(volume, excluded="")
    if not is_released(move.newcomer.node, primary.report):
        return None
    return rebuilding.retire(volume, move.newcomer, primary)


def _watch_relocation(
    view: ClusterView, volume: VolumeEntry, relocation: Move, primary: Primary
) -> Decision:
    """Call off a relocation that has lost its purpose or its place. Its own node carries it out."""
    node = relocation.leaving
    is_broken = relocation.is_replacement and node not in primary.report.three.in_sync
    if not rebuilding.is_relocation_due(view, volume, relocation, is_broken=is_broken):
        return replace(volume, relocation=None)
    if is_broken:
        return None
    if _is_another_lost(view, volume, node, primary):
        return replace(volume, relocation=None)
    old = _replica_on(volume, node)
    own = view.report_of(volume.name, old)
    is_lost = _is_lost(view, volume, old, primary)
    is_closed = own is not None and own.is_closed
    if (is_lost or is_closed) and _awaits_good_copy(view, volume, old, primary):
        return replace(volume, relocation=None)
    if is_lost:
        return rebuilding.relocate_lost(view, volume, old, primary)
    return _awaits_staying(view, volume, node, primary)


# From three replicas to two.


def surplus(view: ClusterView, volume: VolumeEntry, report: ReplicaReport | None = None) -> str:
    """Return the node whose replica a change to two replicas removes; "" if no node serves.

    report: the primary's, if the caller has a newer one than the view.
    """
    if volume.excluded and volume.move is None:
        return volume.excluded
    if report is None:
        report = next(iter(view.serving_reports(volume).values()), None)
    if report is None or not report.three.members:
        return ""
    primary = report

    def rank(replica: PlacedReplica) -> tuple[bool, ...]:
        node = replica.node
        own = primary if node == primary.three.members[0] else view.report_of(volume.name, replica)
        is_behind = node not in primary.three.in_sync
        is_dead = is_behind and (own is None or own.is_unusable or own.is_held_back)
        return (
            is_dead,
            is_behind and not (own and own.is_whole),
            bool(own and own.has_damage),
            view.is_unwanted(replica),
            not placement.shares_zone(view, *volume.nodes_without(node)),
            is_behind,
            view.state_of(node) is not NodeState.ACTIVE,
            node not in (*primary.use.holders, volume.settings.get("prefer")),
            node not in primary.three.members,
            node != primary.three.members[0],
        )

    return max(volume.replicas, key=rank).node


def _shrink(view: ClusterView, volume: VolumeEntry, primary: Primary) -> Decision:
    report = primary.report
    node = surplus(view, volume, report)
    is_spare = node not in report.three.members and may_leave(volume, node, report)
    if volume.excluded and not is_spare:
        return replace(volume, excluded="")
    if not may_leave(volume, node, report):
        return _lacks_pair(volume, node, primary)
    if trouble := why_needed(view, volume, node, primary):
        return replace(volume, excluded="") if volume.excluded else trouble
    if not is_spare:
        return None  # an exchange is due
    if trouble := _awaits_good_copy(view, volume, _replica_on(volume, node), primary):
        return replace(volume, excluded="") if volume.excluded else trouble
    if not volume.excluded:
        return None if is_copying_snapshots(view, volume, node) else replace(volume, excluded=node)
    if not is_released(node, report):
        return None
    replicas = tuple(_besides(volume, node))
    pair = replace(volume, replicas=replicas, is_shrinking=False, excluded="", setbacks=())
    pair = replace(pair, expendable_snapshots=())
    return rebuilding.retire(pair, _replica_on(volume, node), primary)


def _lacks_pair(volume: VolumeEntry, leaving: str, primary: Primary) -> Trouble | None:
    """Return which replica holds a shrink up, unless that catches up."""
    name = volume.name
    for node in volume.nodes_without(leaving):
        if node not in primary.report.three.in_sync and _toward(primary, node).peer.still_s:
            why = f"{name} keeps three replicas until two are in sync, and that on {node} is not"
            advice = Advice(
                Step("bring that back", node=node),
                Step("or rebuild it", f"replctl move {name} --from {node}"),
                Step("or take the request back", f"replctl set {name} replicas=3"),
            )
            return Trouble("MOVE_BLOCKED", why, advice)
    return None
