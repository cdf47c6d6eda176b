"""Which of three replicas an operator is to promote, and with which option.

Of a pair, the replica that is left is at most one step behind its peer. Of three, it may have been
dropped long ago without knowing it, and the follower never takes over by itself.
"""

from __future__ import annotations

from collections.abc import Mapping

from repl.cluster.catalogue.model.reports import (
    NEEDS_LOSE_DATA,
    NEEDS_PEER_DEAD,
    ClusterView,
    ReplicaReport,
)
from repl.cluster.catalogue.recovery.survivors import Condition, Survivor


def best_of(whole: Mapping[str, ReplicaReport]) -> str:
    """Return the node whose replica is to serve. `whole` has the replicas with data, by node."""
    members = [node for node, report in whole.items() if not report.three.is_follower]
    are_paired = any(_is_paired(node, whole) for node in members)
    # Two members that are each other's peer settle it by themselves.
    best = min(members if are_paired else whole, key=lambda node: _rank(whole[node]))
    if are_paired or whole[best].takeover.promotion != "PROMOTE_CACHE_LOST":
        return best
    # A follower that has kept its power has the writes that a member of its generation has lost.
    for node, report in whole.items():
        if report.takeover.promotion in NEEDS_PEER_DEAD and _is_same_generation(
            report, whole[best]
        ):
            return node
    return best


def _is_paired(node: str, whole: Mapping[str, ReplicaReport]) -> bool:
    """Return whether the node and its peer are the two members of the follower's generation."""
    pair = {node, whole[node].peer}
    followers = [each for each in whole.values() if each.three.is_follower]
    return pair <= whole.keys() and any(pair == set(each.three.members) for each in followers)


def _rank(report: ReplicaReport) -> tuple[int, bool, bool, bool, bool]:
    # The generation counts first: a replica that knows it is outdated may still be newer than one
    # that does not know it.
    is_outdated = report.takeover.promotion == "PROMOTE_OUTDATED"
    has_lost_cache = report.takeover.promotion == "PROMOTE_CACHE_LOST"
    needs_force = not report.takeover.is_promotable
    return (
        -report.takeover.generation,
        is_outdated,
        report.three.is_follower,
        has_lost_cache,
        needs_force,
    )


def _is_same_generation(one: ReplicaReport, other: ReplicaReport) -> bool:
    """Compare the replicas too, because two forks can have the same counter."""
    return (
        one.takeover.generation == other.takeover.generation
        and one.three.named == other.three.named
    )


def why_stale(view: ClusterView, best: Survivor, others: list[Survivor]) -> str:
    """Return the evidence that writes were acknowledged without this replica, or ""."""
    for other in others:
        node = view.reports.get(other.node)
        last = node.replicas.get(best.report.name) if node else None
        if last is None or last.replica_id != other.replica.id:
            continue
        if _has_waited_for_a_survivor(last, best, others):
            continue
        if (
            other.condition is not Condition.WHOLE
            and last.takeover.generation > best.report.takeover.generation
        ):
            return f"{other.node} has had a later generation than {best.node}"
        # The report of a node that had left before this replica's generation says nothing of it.
        is_relevant = last.is_serving and other.node in best.report.three.named
        if is_relevant and best.node not in last.three.in_sync:
            return f"{best.node} was not in sync when {other.node} last reported"
    return ""


def _has_waited_for_a_survivor(last: ReplicaReport, best: Survivor, others: list[Survivor]) -> bool:
    """Return whether each write up to a primary's last report has reached the best replica.

    The primary acknowledges nothing before each named replica has stored the generation. So that
    holds if one of them was in sync, and is no further than the best one, as during an exchange.
    """
    if last.takeover.generation > best.report.takeover.generation + 1:
        return False
    whole = [best, *(each for each in others if each.condition is Condition.WHOLE)]
    behind = {
        each.node
        for each in whole
        if each.report.takeover.generation <= best.report.takeover.generation
    }
    return not behind.isdisjoint(last.three.in_sync)


def option_to_force(best: Survivor, others: list[Survivor], *, is_stale: bool) -> str:
    """Return the option that `promote` needs; "" if the replica's own advice is the better one."""
    report = best.report
    if report.takeover.promotion not in (*NEEDS_PEER_DEAD, *NEEDS_LOSE_DATA):
        return ""
    peer = next((each.condition for each in others if each.node == report.peer), None)
    if report.three.is_follower:
        peer = None  # it stays connected only to a primary, and takes over from no peer
    if peer in (Condition.WHOLE, Condition.OPENING):
        return ""  # their handshake may settle it without a loss
    is_peer_connected = peer in (Condition.BLANK, Condition.HALF_COPIED)
    if (
        report.takeover.promotion in NEEDS_LOSE_DATA
        or report.has_diverged
        or is_peer_connected
        or is_stale
    ):
        return f"--lose-data {report.name}"
    if peer is Condition.NODE_DOWN:
        return ""  # a member knows what keeps it from taking over by itself
    nodes = {report.peer, report.three.third, *report.three.members} - {best.node, ""}
    return f"--peer-dead {','.join(sorted(nodes))}"
