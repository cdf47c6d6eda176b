"""Whether an order is in effect, and if not, which node lags and why."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from repl.catalogue.entries import NodeState, Replica, Trouble, VolumeEntry
from repl.catalogue.reports import KeptReport, ReplicaReport, View
from repl.catalogue.wastebasket import Worth, is_purged


@dataclass(frozen=True, slots=True)
class Lag:
    """What one node has yet to do. With `trouble`, waiting alone may not help."""

    node: str
    why: str
    trouble: Trouble | None = None
    percent: int | None = None


def _down(node: str, what: str) -> Lag:
    why = f"it is down, and {what} when it returns"
    return Lag(node, why, Trouble("NODE_LAGS", why, "replctl list", is_final=True))


def _troubled(node: str, report: ReplicaReport, otherwise: str) -> Lag:
    trouble = report.trouble
    return Lag(node, trouble.why if trouble else otherwise, trouble, report.percent)


def of_settings(view: View, volume: VolumeEntry, counter: int) -> Iterator[Lag]:
    """Yield what is left until every replica has the entry with this counter, and its services."""
    for replica in volume.placed:
        report = view.report_of(volume.name, replica)
        if not view.is_up(replica.node):
            yield _down(replica.node, "takes the change")
        elif report is None:
            yield Lag(replica.node, f"it has not started {volume.name} yet")
        elif report.counter < counter:
            yield Lag(replica.node, "it has not taken the change yet")
        elif report.trouble is not None and (
            report.trouble.is_final or report.trouble.code == "NAME_IN_BOTH"
        ):
            yield _troubled(replica.node, report, "")
        elif report.is_serving and report.services in ("starting", "stopping", "stopped"):
            yield Lag(replica.node, "it starts or stops services")
        elif report.is_serving and volume.trial and report.services in ("running", ""):
            yield Lag(replica.node, "it watches the services that were added")


def of_creation(view: View, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield what is left until a new volume is served, with its services running."""
    lags = list(of_settings(view, volume, volume.counter))
    yield from lags
    reports = [view.report_of(volume.name, each) for each in volume.replicas]
    first = reports[0]
    if lags or first is None:
        return
    if volume.creation is not None:
        work = volume.creation.source and f"it copies {volume.creation.source}"
        yield _troubled(volume.nodes[0], first, work or first.sentence or "it prepares the volume")
    elif not any(each and each.is_serving for each in reports):
        yield Lag(volume.nodes[0], first.sentence)


def of_revival(view: View, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield what is left until an undeleted volume is served, with its services running.

    Its second replica follows as in a rebuild, so that node may be down.
    """
    lags = [each for each in of_creation(view, volume) if each.node == volume.nodes[0]]
    if volume.revival is not None and not lags:
        lags.append(Lag(volume.nodes[0], "it brings the replica back"))
    yield from lags


def of_deletion(view: View, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield the nodes that still run a replica of a deleted volume, or keep one that is purged."""
    for replica in volume.named_replicas:
        if view.state_of(replica.node) is not NodeState.REMOVED:
            yield from _of_removal(view, volume, replica)
    for node in view.keepers():
        for each in view.reports[node].wastebasket:
            if each.kept.entry_id == volume.id and is_purged(each.kept, view.catalogue):
                yield _of_erasure(view, node, each)


def _of_erasure(view: View, node: str, report: KeptReport) -> Lag:
    trouble = report.trouble
    if not view.is_up(node):
        return _down(node, "erases its replica")
    if trouble is not None and (trouble.code == "NODE_LAGS" or report.kept.worth is Worth.MISSING):
        return Lag(node, trouble.why, replace(trouble, code="NODE_LAGS", is_final=True))
    return Lag(node, "it erases its replica")


def _of_removal(view: View, volume: VolumeEntry, replica: Replica) -> Iterator[Lag]:
    work = "puts its replica away" if view.are_upgraded([replica.node]) else "erases its replica"
    if not view.is_up(replica.node):
        yield _down(replica.node, work)
    elif (report := view.report_of(volume.name, replica)) is not None:
        # A report from before the order may have a trouble that does not hinder the removal.
        trouble = report.trouble
        if trouble and trouble.is_final and trouble.code not in ("VOLUME_IN_USE", "REPLICA_KEPT"):
            report = replace(report, trouble=None)
        yield _troubled(replica.node, report, f"it {work}")


def of_move(view: View, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield what is left until a move has ended, and the replica that it has retired is gone."""
    if (move := volume.move) is None:
        for each in volume.retired:
            if view.is_up(each.replica.node):
                lags = list(_of_removal(view, volume, each.replica))
                yield from lags or [Lag(each.replica.node, "it puts its replica away")]
        for replica in volume.replicas:  # a switch may have come before a short move
            report = view.report_of(volume.name, replica)
            if report is not None and report.is_serving and report.services == "starting":
                yield Lag(replica.node, "it starts services")
        return
    reports = {each.node: view.report_of(volume.name, each) for each in volume.placed}
    leaving, staying = reports[move.leaving], reports[volume.staying]
    newcomer = reports[move.newcomer.node]
    if not view.is_up(volume.staying):
        yield _down(volume.staying, "ends the move" if move.is_cancelled else "continues the move")
    elif leaving is not None and leaving.is_serving:
        yield _troubled(move.leaving, leaving, f"it hands {volume.name} to {volume.staying} first")
    elif not move.is_cancelled and not view.is_up(move.newcomer.node):
        yield _down(move.newcomer.node, "gets its replica")
    elif newcomer is not None and newcomer.trouble is not None:
        yield _troubled(move.newcomer.node, newcomer, "")
    elif staying is not None:
        yield _troubled(volume.staying, staying, f"it copies {volume.name} to {move.newcomer.node}")
    else:
        yield Lag(volume.staying, f"it has not started {volume.name} yet")


def of_node(view: View, node: str) -> Iterator[Lag]:
    """Yield what is left until a node has given up what its state demands."""
    entry = view.catalogue.nodes[node]
    if view.is_up(node) and view.reports[node].counter < entry.counter:
        yield Lag(node, "it has not taken the change yet")
    if entry.state is NodeState.ACTIVE:
        return
    for report in view.reports[node].replicas.values() if view.is_up(node) else ():
        if report.is_serving and report.peer:
            yield _troubled(node, report, f"it hands {report.name} to {report.peer}")
    if entry.state is NodeState.DRAINED:
        return
    for volume in view.catalogue.live:
        is_retired = view.is_up(node) and any(r.replica.node == node for r in volume.retired)
        if (volume.move is not None and volume.replica_on(node)) or is_retired:
            yield from of_move(view, volume)
        elif volume.replica_on(node):
            yield _awaited_move(view, volume, node)


def _awaited_move(view: View, volume: VolumeEntry, node: str) -> Lag:
    for replica in volume.replicas:
        if (report := view.report_of(volume.name, replica)) is not None and report.is_serving:
            return _troubled(replica.node, report, f"{volume.name} waits for its turn to move")
    why = f"no node serves {volume.name}, so it cannot move"
    return Lag(node, why, Trouble("NODE_LAGS", why, f"replctl status {volume.name}"))
