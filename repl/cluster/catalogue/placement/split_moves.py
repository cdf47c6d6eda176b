"""The advice when a move's newcomer has taken over, and the staying node has the leaving one.

That needs a forced promotion without etcd. The staying node then never takes the newcomer as its
peer, so neither can resolve the split-brain by itself.
"""

from __future__ import annotations

from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.messages.steps import Advice, Step


def has_old_pair(view: ClusterView, entry: VolumeEntry) -> bool:
    """Return whether the staying replica of a pair's move runs with the leaving one as its peer."""
    if entry.move is None or entry.has_three:
        return False
    staying = entry.replica_on(entry.staying)
    report = view.report_of(entry.name, staying) if staying else None
    return report is not None and report.is_whole and report.peer == entry.move.leaving


def choice(view: ClusterView, entry: VolumeEntry, primaries: list[str]) -> Advice | None:
    """Return how to keep either side if the newcomer serves beside the old pair, or None."""
    move = entry.move
    if move is None or move.newcomer.node not in primaries or not has_old_pair(view, entry):
        return None
    name = entry.name
    newcomer = move.newcomer.node
    staying = entry.staying
    stop = f"replctl volume stop {name}"
    return Advice(
        "decide which data to keep; the other side's writes stay in the wastebasket",
        Step(
            f"to keep the data of {staying} and {move.leaving}",
            f"replctl demote {name} && replctl move {name} --cancel",
            node=newcomer,
        ),
        Step(f"to keep the data of {newcomer}", stop, node=staying),
        Step("then", stop, node=move.leaving),
        Step("once the move has ended", f"replctl volume start {name}", node=staying),
        Step("then follow", f"replctl list {name}", node=newcomer),
    )


def wrong_peer(view: ClusterView, entry: VolumeEntry) -> tuple[str, Advice] | None:
    """Return the cause and the advice if a move has ended, and a replica has the retired peer."""
    if entry.move is not None or entry.has_three:
        return None
    name = entry.name
    for replica in entry.replicas:
        report = view.report_of(name, replica)
        if report is None or report.counter != entry.counter or not report.is_whole:
            continue
        if report.peer in ("", *entry.nodes):
            continue
        node = replica.node
        other = " and ".join(entry.nodes_without(node))
        why = f"{node} still has {report.peer} as its peer, and may have diverged from {other}"
        restart = f"replctl volume stop {name} && replctl volume start {name}"
        return why, Advice(
            Step(f"stop its clients there, and connect it to {other}", restart, node=node),
            Step("then follow", f"replctl status {name}", node=node),
        )
    return None
