"""Whether an order is in effect, and if not, which node lags and why.

An order is done when a function yields nothing. So each must yield a lag for every node whose
report it needs, unless that report is current and shows the effect.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from repl.cluster.catalogue.model import groups, keys
from repl.cluster.catalogue.model.entries import (
    Creation,
    Move,
    NodeState,
    PlacedReplica,
    Trouble,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import ClusterView, KeptReport, ReplicaReport
from repl.cluster.catalogue.model.wastebasket import Worth, is_purged
from repl.cluster.catalogue.placement import clones, rebuilding, third_replica
from repl.cluster.catalogue.requests import leftovers
from repl.config import disk_marks
from repl.messages.errors import Refused
from repl.messages.steps import Step, Steps


@dataclass(frozen=True, slots=True)
class Lag:
    """What one node has yet to do. With `trouble`, waiting alone may not help."""

    node: str
    why: str
    trouble: Trouble | None = None
    percent: int | None = None
    #: Its last report shows the effect, and only a heartbeat must confirm that it still runs.
    is_unconfirmed: bool = False


def _down(node: str, what: str) -> Lag:
    why = f"it is down, and {what} when it returns"
    return Lag(node, why, Trouble("NODE_LAGS", why, "replctl list", is_final=True))


def _of_heartbeat(view: ClusterView, node: str) -> Iterator[Lag]:
    """Yield a lag unless the node's report is current. One that has just died counts as up."""
    if not view.is_confirmed(node):
        yield Lag(node, "it has not sent its next report yet", is_unconfirmed=True)


def _not_started(view: ClusterView, name: str, replica: PlacedReplica) -> Lag:
    if (obstacle := view.obstacle_to(name, replica)) is not None:
        return Lag(replica.node, obstacle.why, obstacle)
    return Lag(replica.node, f"it has not started {name} yet")


def _troubled(node: str, report: ReplicaReport, otherwise: str) -> Lag:
    trouble = report.trouble
    return Lag(node, trouble.why if trouble else otherwise, trouble, report.copying.percent)


def _ended(lag: Lag, report: ReplicaReport | None) -> Lag:
    """Return the lag as a final one, if that report says that waiting has not helped."""
    if report is None or not report.is_blocked:
        return lag
    trouble = lag.trouble or Trouble("NODE_LAGS", lag.why, f"replctl status {report.name}")
    return replace(lag, trouble=replace(trouble, is_final=True))


def _held_up(node: str, report: ReplicaReport, otherwise: str) -> Lag:
    lag = _troubled(node, report, otherwise)
    return _ended(lag, report) if lag.trouble else lag


def _stuck(node: str, why: str, advice: Steps) -> Lag:
    return Lag(node, why, Trouble("NODE_LAGS", why, advice, is_final=True))


def _of_readiness(reports: Mapping[str, ReplicaReport | None]) -> Iterator[Lag]:
    """Yield what is left until a pair in sync runs its services, and could fail over."""
    known = {node: each for node, each in reports.items() if each is not None}
    for node, report in known.items():
        theirs, name = known.get(report.peer), report.name
        if report.is_serving and report.use.services == "starting":
            yield Lag(node, _work_on_services(report))
        elif report.takeover.unarmed_why:
            yield _ended(
                Lag(node, f"{name} cannot fail over yet: {report.takeover.unarmed_why}"), report
            )
        elif theirs and theirs.peer == node and report.is_in_sync and not theirs.is_in_sync:
            yield Lag(report.peer, f"it has not reported {name} in sync yet")


def _work_on_services(report: ReplicaReport) -> str:
    verb = "stops" if report.use.services == "stopping" else "starts"
    # Release 0.4 names none, and neither does a node that stops one that has left the list.
    names = ", ".join(report.use.changing_services) or f"the services of {report.name}"
    return f"it {verb} {names}"


def _awaits_outcome(volume: VolumeEntry, report: ReplicaReport) -> bool:
    """Return whether the entry has yet to say how its changed services have fared."""
    if report.use.services in ("failed", "waiting"):
        return volume.rejection is None and groups.may_become_final(volume)
    return report.is_serving and volume.trial is not None and report.use.services in ("running", "")


def _work_on_trial(volume: VolumeEntry) -> str:
    assert volume.trial is not None
    added = [each for each in keys.services_of(volume) if each not in volume.trial.former]
    names = [each if isinstance(each, str) else each["service"] for each in added]
    return f"it makes sure that {', '.join(names) or 'each service'} can run"


def _work_on_creation(creation: Creation, report: ReplicaReport) -> str:
    if creation.source:
        return f"it copies {creation.source}"
    is_ready = report.is_serving and report.is_in_sync and not report.health.missing
    if not is_ready and report.health.level != "ok" and report.health.sentence:
        return report.health.sentence
    if creation.filesystem:
        return f"it creates the {creation.filesystem} filesystem"
    return f"it prepares {report.name}"


def of_settings(view: ClusterView, volume: VolumeEntry, counter: int) -> Iterator[Lag]:
    """Yield what is left until every replica has the entry with this counter, and its services."""
    for replica in volume.placed:
        report = view.report_of(volume.name, replica)
        if not view.is_up(replica.node):
            yield _down(replica.node, "takes the change")
        elif report is None:
            yield _not_started(view, volume.name, replica)
        elif report.counter < counter:
            yield Lag(replica.node, f"it has not applied the settings of {volume.name} yet")
        elif report.trouble is not None and report.trouble.code == "RESOURCE_SHORTAGE":
            # It has the settings, and they may end its wait at its next attempt to open.
            yield from _of_heartbeat(view, replica.node)
        elif report.trouble is not None and (
            report.trouble.is_final or report.trouble.code == "NAME_IN_BOTH"
        ):
            yield _troubled(replica.node, report, "")
        elif volume.standby is not None:  # its services wait for its activation
            yield from _of_heartbeat(view, replica.node)
        elif report.is_serving and report.use.services in ("starting", "stopping", "stopped"):
            yield Lag(replica.node, _work_on_services(report))
        elif _awaits_outcome(volume, report):
            yield Lag(replica.node, _work_on_trial(volume))
        else:
            yield from _of_heartbeat(view, replica.node)


def of_dropped_services(view: ClusterView, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield the nodes on which a service that has left the list has failed to stop."""
    for replica in volume.placed:
        report = view.report_of(volume.name, replica)
        if report is not None and (trouble := report.use.failed_stop):
            yield Lag(replica.node, trouble.why, trouble)


def of_creation(
    view: ClusterView, volume: VolumeEntry, *, allows_degraded: bool = False
) -> Iterator[Lag]:
    """Yield what is left until a new volume is served, and could fail over.

    One that starts on one replica does not wait for the second. With `allows_degraded`, one with
    three replicas does not wait for a third whose node is down.
    """
    if (stall := clones.stalled_by(view, volume)) is not None:
        node, trouble = stall
        yield Lag(node, trouble.why, trouble)
        return
    if volume.lacks_second:
        volume = replace(volume, replicas=volume.replicas[:1], move=None)
    elif allows_degraded and volume.has_three and not view.is_up(volume.nodes[2]):
        volume = replace(volume, replicas=volume.replicas[:2], move=None)
    lags = list(of_settings(view, volume, volume.counter))
    reports = [view.report_of(volume.name, each) for each in volume.replicas]
    first = reports[0]
    if first is None or not all(each.is_unconfirmed for each in lags):
        yield from lags
        return
    if volume.creation is not None:
        node, report = volume.nodes[0], first
        if volume.creation.is_local:
            node, report = _slowest(dict(zip(volume.nodes, reports, strict=True)), node, report)
        yield _troubled(node, report, _work_on_creation(volume.creation, report))
    elif not any(each and each.is_serving for each in reports):
        yield Lag(volume.nodes[0], first.health.sentence)
    else:
        yield from _of_readiness(dict(zip(volume.nodes, reports, strict=True)))
        for replica in volume.replicas:
            yield from _of_filling(view, volume, replica)
        if volume.has_three:
            yield from _of_sync(view, volume, volume.nodes)


def _slowest(
    reports: Mapping[str, ReplicaReport | None], node: str, report: ReplicaReport
) -> tuple[str, ReplicaReport]:
    """Return the node whose copy has got least far, with its report, or else the given ones."""
    copying = {n: each for n, each in reports.items() if each and each.copying.percent is not None}
    if report.trouble is not None or not copying:
        return node, report
    return min(copying.items(), key=lambda pair: pair[1].copying.percent or 0)


def _primary_of(view: ClusterView, volume: VolumeEntry) -> tuple[str, ReplicaReport] | None:
    """Return the one node that reports serving a volume, with that report."""
    found = list(view.serving_reports(volume).items())
    return found[0] if len(found) == 1 else None


def _of_sync(view: ClusterView, volume: VolumeEntry, nodes: Iterable[str]) -> Iterator[Lag]:
    """With three replicas: yield a lag until the primary and these nodes report them in sync."""
    name = volume.name
    if (found := _primary_of(view, volume)) is None:
        yield _unserved(view, volume)
        return
    primary, report = found
    yield from _of_heartbeat(view, primary)
    for replica in (each for each in volume.placed if each.node in nodes):
        node = replica.node
        own = view.report_of(name, replica)
        if not view.is_up(node):
            yield _down(node, f"gets the data of {name}")
        elif own is None:
            yield _not_started(view, name, replica)
        elif node in report.three.in_sync and node in own.three.in_sync:
            yield from _of_heartbeat(view, node)
        else:
            lag = _troubled(node, own, f"its replica of {name} is not in sync yet")
            yield _ended(lag, own)


def of_revival(view: ClusterView, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield what is left until an undeleted volume is served, with its services running.

    Its second replica follows as in a rebuild, so that node may be down. Only a serving primary
    removes `revival`. A stray that is taken back has none: its replicas only start again, and an
    operator may have to promote one.
    """
    first_only = replace(volume, replicas=volume.replicas[:1], move=None)
    if volume.revival is None:
        yield from of_settings(view, first_only, volume.counter)
    else:
        lags = [each for each in of_creation(view, first_only) if not each.is_unconfirmed]
        yield from lags or [Lag(volume.nodes[0], "it brings the replica back")]


def of_rename(view: ClusterView, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield what is left until each replica runs under the new name, and the volume is served.

    While its failover is paused, no node becomes primary by itself.
    """
    name = volume.name
    reports = {each.node: view.report_of(name, each) for each in volume.replicas}
    started = {node: each for node, each in reports.items() if each and each.name == name}
    for node, report in reports.items():
        if not view.is_up(node):
            yield _down(node, "renames its replica")
        elif report is None:
            yield Lag(node, f"it has not started {name} yet")
        elif node not in started:
            yield _troubled(node, report, f"it renames {report.name} to {name}")
        elif not report.is_in_sync and not report.three.is_follower:
            yield _ended(_troubled(node, report, f"{name} is not in sync yet"), report)
        else:
            yield from _of_heartbeat(view, node)
    if len(started) < len(reports) or any(
        each.takeover.is_failover_paused for each in started.values()
    ):
        return
    if not view.primaries_of(volume):
        first = volume.nodes[0]
        yield _ended(Lag(first, f"no node serves {name} yet"), started[first])
    elif volume.has_three:
        yield from _of_sync(view, volume, volume.nodes)
    yield from _of_readiness(started)


def of_deletion(view: ClusterView, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield the nodes that still run a replica of a deleted volume, or keep one that is purged."""
    for replica in volume.named_replicas:
        if view.state_of(replica.node) is not NodeState.REMOVED:
            yield from _of_removal(view, volume, replica)
    for node in view.keepers():
        for each in view.reports[node].wastebasket:
            if each.kept.entry_id == volume.id and is_purged(each.kept, view.catalogue):
                yield _of_erasure(view, node, each)


def _of_erasure(view: ClusterView, node: str, report: KeptReport) -> Lag:
    trouble = report.trouble
    if not view.is_up(node):
        return _down(node, "erases its replica")
    if trouble is not None and (trouble.code == "NODE_LAGS" or report.kept.worth is Worth.MISSING):
        return Lag(node, trouble.why, replace(trouble, code="NODE_LAGS", is_final=True))
    return Lag(node, "it erases its replica")


def _of_removal(view: ClusterView, volume: VolumeEntry, replica: PlacedReplica) -> Iterator[Lag]:
    work = "removes its replica" if view.are_upgraded([replica.node]) else "erases its replica"
    if not view.is_up(replica.node):
        yield _down(replica.node, work)
    elif (report := view.report_of(volume.name, replica)) is not None:
        # A report from before the order may have a trouble that does not hinder the removal.
        trouble = report.trouble
        if trouble and trouble.is_final and trouble.code not in ("VOLUME_IN_USE", "REPLICA_KEPT"):
            report = replace(report, trouble=None)
        yield _troubled(replica.node, report, f"it {work}")
    else:
        yield from _of_heartbeat(view, replica.node)


def of_move(view: ClusterView, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield what is left until a move has ended, and both replicas report that they have the data.

    The end of a move within a node is not in the entry: the copy begins after the entry changes.
    Of three replicas, only the newest must be in sync with the primary. The third may be lost too.
    """
    yield from _of_ending(view, volume)
    if volume.move is not None or volume.relocation is not None:
        return
    if volume.has_three:
        yield from _of_joining(view, volume, volume.replicas[-1])
        return
    for replica in volume.replicas:
        yield from _of_filling(view, volume, replica)


def _of_joining(view: ClusterView, volume: VolumeEntry, replica: PlacedReplica) -> Iterator[Lag]:
    """With three replicas: yield what is left until one has the data, and is in sync."""
    lags = list(_of_filling(view, volume, replica))
    if not all(each.is_unconfirmed for each in lags):
        yield from lags
        return
    yield from _of_sync(view, volume, [replica.node])
    report = view.report_of(volume.name, replica)
    if report is not None and report.three.awaits_snapshots:
        yield Lag(replica.node, f"it copies the snapshots of {volume.name}")


def of_replica_count(view: ClusterView, volume: VolumeEntry, count: int) -> Iterator[Lag]:
    """Yield what is left until a volume has this many replicas, and each is in sync."""
    name = volume.name
    if volume.wanted_replicas != count:
        why = f"another request has given {name} {volume.wanted_replicas} replicas meanwhile"
        yield _stuck(volume.nodes[0], why, f"replctl list {name}")
    elif volume.is_shrinking:
        yield _of_shrinking(view, volume)
    elif volume.move is not None or volume.relocation is not None:
        yield from _of_ending(view, volume)
    else:
        yield from _of_ending(view, volume)
        of_replica = _of_joining if volume.has_three else _of_filling
        lags = (lag for replica in volume.replicas for lag in of_replica(view, volume, replica))
        yield from dict.fromkeys(lags)


def _of_shrinking(view: ClusterView, volume: VolumeEntry) -> Lag:
    if (found := _primary_of(view, volume)) is None:
        return _unserved(view, volume)
    primary, report = found
    node = third_replica.surplus(view, volume, report)
    work = f"it takes the replica on {node} out of {volume.name}"
    if not third_replica.may_leave(volume, node, report):
        work += ", once the two others are in sync"
    return _held_up(primary, report, work)


def require_moved(volume: VolumeEntry, leaving: str, to: str, disk: str, device: str) -> None:
    """Raise Refused if a move has ended, and its replica is not where it was to go.

    `to`, `disk` and `device` are empty if the request has left them open.
    """
    if volume.move or volume.relocation or volume.is_deleted:
        return
    old = volume.replica_on(leaving)
    if old is not None and (old.node, old.folder) != (to, disk):
        failed = [f"{each.newcomer}: {each.why}" for each in volume.setbacks[-1:] if each.why]
        why = failed[0] if failed else "the move was cancelled"
        what = f"{volume.name} stays on {leaving}."
        raise Refused(what, why, "replctl events", code="MOVE_FAILED")
    new = volume.replica_on(to)
    is_there = new is not None and disk in ("", new.folder) and device in ("", new.backing)
    if to and not is_there:
        what = f"{volume.name} has not moved to {disk or device or 'a disk'} on {to}."
        places = " and ".join(f"{each.backing} on {each.node}" for each in volume.replicas)
        raise Refused(what, f"its replicas are {places}", "replctl events", code="MOVE_FAILED")


def of_cancellation(view: ClusterView, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield what is left until a move is called off. If it was too late for that, see it end."""
    yield from _of_ending(view, volume)
    is_called_off = any(not each.why for each in volume.setbacks[-1:])
    if volume.move or volume.relocation:
        return
    if is_called_off:
        yield from _of_return(view, volume, volume.setbacks[-1].leaving)
        return
    for replica in volume.replicas:
        if not _was_whole(view, volume, replica):
            yield from _of_filling(view, volume, replica)


def _of_return(view: ClusterView, volume: VolumeEntry, node: str) -> Iterator[Lag]:
    """With three replicas: yield a lag while the one that was leaving catches up.

    A move is also cancelled because that cannot happen now, so nothing else is waited for.
    """
    if not volume.has_three or (found := _primary_of(view, volume)) is None:
        return
    _primary, report = found
    if (
        report.copying.is_resyncing
        and node == report.three.third
        and node not in report.three.in_sync
    ):
        yield Lag(node, f"it gets the changes of {volume.name}", percent=report.copying.percent)


def _was_whole(view: ClusterView, volume: VolumeEntry, replica: PlacedReplica) -> bool:
    """Return whether the last report of the replica, however old, shows it with the data."""
    last = view.reports.get(replica.node)
    report = last.replicas.get(volume.name) if last else None
    if report is None or report.replica_id != replica.id:
        return False
    return _has_data(view, replica.node, report)


def _has_data(view: ClusterView, node: str, report: ReplicaReport) -> bool:
    """Return whether a report shows a whole replica. Release 0.3 does not have that field."""
    if view.are_upgraded([node]):
        return report.is_whole
    return report.is_whole or report.is_in_sync or report.is_serving


def _of_ending(view: ClusterView, volume: VolumeEntry) -> Iterator[Lag]:
    """Yield what is left until the entry has no move, and the retired replica is put away."""
    if volume.move is not None:
        of_running = _of_move_among_three if volume.has_three else _of_running_move
        yield of_running(view, volume, volume.move)
        return
    if volume.relocation is not None:
        yield _of_relocation(view, volume, volume.relocation)
        return
    # A move is also the way to give up the replica of a dead node.
    for replica in (each.replica for each in volume.retired if view.is_up(each.replica.node)):
        lags = [each for each in _of_removal(view, volume, replica) if not each.is_unconfirmed]
        report = view.report_of(volume.name, replica)
        lag = lags[0] if lags else Lag(replica.node, "it removes its replica")
        # One of three has had no primary since it was excluded, so it reports that it is blocked.
        is_expected = report is not None and bool(report.three.members) and lag.trouble is None
        yield _ended(lag, report) if lags and not is_expected else lag
    yield from _of_readiness({r.node: view.report_of(volume.name, r) for r in volume.replicas})


def _of_relocation(view: ClusterView, volume: VolumeEntry, relocation: Move) -> Lag:
    node, work = relocation.leaving, f"it moves {volume.name} to {relocation.newcomer.folder}"
    if not view.is_up(node):
        return _down(node, "gets its replica")
    if not view.primaries_of(volume):
        return _unserved(view, volume)
    report = view.report_of(volume.name, next(r for r in volume.replicas if r.node == node))
    # The old replica's own trouble is no hindrance.
    return _held_up(node, report, work) if report and report.is_blocked else Lag(node, work)


def _of_filling(view: ClusterView, volume: VolumeEntry, replica: PlacedReplica) -> Iterator[Lag]:
    """Yield a lag unless the replica's node reports that it has the data."""
    name, node = volume.name, replica.node
    report = view.report_of(name, replica)
    if not view.is_up(node):
        yield _down(node, f"gets the data of {name}")
    elif report is None:
        yield _not_started(view, name, replica)
    elif _has_data(view, node, report):
        yield from _of_heartbeat(view, node)
    elif report.is_disconnected:
        why = f"it lacks data of {name}, which an operator has disconnected"
        yield _stuck(node, why, Step(command=f"replctl connect {name}", node=node))
    elif report.has_failed:
        yield _stuck(node, f"its disk for {name} has failed", f"replctl list {name}")
    else:
        yield _ended(_troubled(node, report, f"it gets the data of {name}"), report)


def _of_running_move(view: ClusterView, volume: VolumeEntry, move: Move) -> Lag:
    name, to = volume.name, move.newcomer.node
    reports = {each.node: view.report_of(name, each) for each in volume.placed}
    leaving, staying, newcomer = reports[move.leaving], reports[volume.staying], reports[to]
    if (trouble := rebuilding.stranded(view, volume)) is not None:
        return _stuck(volume.staying, trouble.why, trouble.advice)
    if not view.is_up(volume.staying):
        return _down(volume.staying, "ends the move" if move.is_cancelled else "continues the move")
    if leaving is not None and leaving.is_serving:
        work = "ends the move" if move.is_cancelled else f"hands {name} to {volume.staying} first"
        return _held_up(move.leaving, leaving, f"it {work}")
    if not view.primaries_of(volume):
        return _unserved(view, volume)
    if not move.is_cancelled and not view.is_up(to):
        return _down(to, "gets its replica")
    # Without an order for this newcomer, the primary tries another one.
    if move.is_ordered and not move.is_cancelled and newcomer is not None and newcomer.trouble:
        return _held_up(to, newcomer, "")
    if staying is None:
        return Lag(volume.staying, f"it has not started {name} yet")
    work = f"ends the move of {name}" if move.is_cancelled else f"copies {name} to {to}"
    return _held_up(
        volume.staying, staying, ": ".join(filter(None, (f"it {work}", staying.copying.move_why)))
    )


def _of_move_among_three(view: ClusterView, volume: VolumeEntry, move: Move) -> Lag:
    name, to = volume.name, move.newcomer.node
    if (found := _primary_of(view, volume)) is None:
        return _unserved(view, volume)
    primary, report = found
    if move.is_cancelled:
        return _held_up(primary, report, f"it ends the move of {name}")
    if not view.is_up(to):
        return _down(to, "gets its replica")
    newcomer = view.report_of(name, move.newcomer)
    # Without an order for this newcomer, the primary tries another one.
    if move.is_ordered and newcomer is not None and newcomer.trouble:
        return _held_up(to, newcomer, "")
    if move.leaving in report.three.members:
        return _held_up(primary, report, f"it makes {move.leaving} the follower of {name} first")
    return _held_up(primary, report, f"it copies {name} to {to}")


def _unserved(view: ClusterView, volume: VolumeEntry) -> Lag:
    """Return the lag of a move whose volume has no primary.

    A switch or a failover takes a while. Only then does the lack of a primary end a wait.
    """
    name, why = volume.name, f"no node serves {volume.name}, so it cannot move"
    if volume.has_three and not (volume.move or volume.relocation):
        why = f"no node serves {name}"
    reports = filter(None, (view.report_of(name, each) for each in volume.replicas))
    if all(each.is_blocked for each in reports):
        return _stuck(volume.nodes[0], why, f"replctl list {name}")
    return Lag(volume.nodes[0], why)


def of_node_state(view: ClusterView, node: str, wanted: NodeState) -> Iterator[Lag]:
    """Yield what is left of a request for this state, which a later request may have replaced."""
    if (state := view.state_of(node)) is wanted:
        yield from of_node(view, node)
    else:
        yield _stuck(node, f"another request has made it {state.value} meanwhile", "replctl list")


def of_node(view: ClusterView, node: str) -> Iterator[Lag]:
    """Yield what is left until a node has given up what its state demands."""
    entry = view.catalogue.nodes[node]
    if view.is_up(node) and view.reports[node].counter < entry.counter:
        yield Lag(node, f"it has not learnt yet that it is {entry.state.value}")
    if entry.state is NodeState.ACTIVE:
        return
    if view.is_up(node):
        yield from _of_heartbeat(view, node)
        for report in view.reports[node].replicas.values():
            if report.peer and (entry.state is NodeState.DRAINED or not report.replica_id):
                yield from _of_handover(view, node, report)
    elif entry.state is NodeState.DRAINED:
        yield from _of_takeovers(view, node)
    if entry.state is not NodeState.DRAINED:
        yield from _of_emptying(view, node)
        yield from (Lag(node, each.why, each) for each in leftovers.on_node(view, node))


def _of_takeovers(view: ClusterView, node: str) -> Iterator[Lag]:
    """Yield the volumes of a node that is down, unless another node reports serving them.

    The node may have lost only etcd, and still be their primary.
    """
    others = {each: view.reports[each].replicas for each in view.reports if view.is_up(each)}
    names = [each.name for each in view.catalogue.live if each.replica_on(node)]
    for name in (*names, *leftovers.file_volumes(view, node)):
        found = {other: theirs[name] for other, theirs in others.items() if name in theirs}
        # Other pairs may have volumes of the same name in their files.
        reports = {other: r for other, r in found.items() if r.replica_id or r.peer == node}
        why = f"it does not report, and no other node serves {name}"
        if serving := [other for other, each in reports.items() if each.is_serving]:
            yield from _of_heartbeat(view, serving[0])
        elif all(each.is_blocked for each in reports.values()):
            yield _stuck(node, why, f"replctl list {name}")
        else:
            yield Lag(node, why)


def _of_handover(view: ClusterView, node: str, report: ReplicaReport) -> Iterator[Lag]:
    name, peer = report.name, report.peer
    volume = view.catalogue.named(name) if report.replica_id else None
    if volume is not None and volume.has_three and volume.replica_on(node):
        yield from _of_stepping_aside(view, volume, node, report)
        return
    theirs = view.reports[peer].replicas.get(name) if view.is_up(peer) else None
    stays = f"it stays the primary of {name}, because {peer}"
    if report.is_switching or (report.is_peer_primary and theirs and not theirs.is_serving):
        yield Lag(node, f"it hands {name} to {peer}")
    elif not report.is_serving:
        yield from _of_readiness({node: report, peer: theirs})
    elif view.state_of(peer) is not NodeState.ACTIVE:
        yield _stuck(node, f"{stays} is drained too", f"replctl node resume {peer}")
    elif not report.is_in_sync and (theirs is None or theirs.is_unusable or theirs.is_held_back):
        lag = _stuck(node, f"{stays} does not run it", f"replctl status {name}")
        may_return = theirs is None or not theirs.is_blocked
        if may_return and view.state_of(node) is NodeState.DRAINED:
            # The peer may be rebooting. So `node drain` waits until its timeout, and does not fail.
            lag = replace(lag, trouble=None)
        yield lag
    else:
        rest = "" if report.is_in_sync else ", once that is in sync"
        yield _held_up(node, report, f"it hands {name} to {peer}{rest}")


def _of_stepping_aside(
    view: ClusterView, volume: VolumeEntry, node: str, own: ReplicaReport
) -> Iterator[Lag]:
    """With three replicas: yield a lag until the two other nodes are a pair in sync."""
    name = volume.name
    if own.is_stopped or own.is_unusable:
        return  # the node's stop takes no copy away
    if (found := _primary_of(view, volume)) is None:
        yield _unserved(view, volume)
        return
    primary, report = found
    others = [each for each in volume.nodes_without(node) if each != volume.excluded]
    if volume.move is not None and volume.excluded not in ("", node):
        others.append(volume.move.newcomer.node)
    drained = [each for each in others if view.state_of(each) is not NodeState.ACTIVE]
    behind = [each for each in others if each not in report.three.in_sync]
    if node not in report.three.members and len(report.three.members) == 2 and report.is_in_sync:
        members = (each for each in volume.placed if each.node in report.three.members)
        pair = {each.node: view.report_of(name, each) for each in members}
        yield from _of_sync(view, volume, report.three.members)
        yield from _of_readiness(pair)
    elif behind:
        # That replica may be about to return from a reboot, and a plain drain has a time limit.
        why = f"{name} would have one copy without it, because {behind[0]} is not in sync"
        lag = Lag(
            node, why, Trouble("NODE_LAGS", why, f"replctl list {name}"), report.copying.percent
        )
        theirs = view.reports[behind[0]].replicas.get(name) if view.is_up(behind[0]) else None
        yield _ended(lag, theirs)
    elif drained and not (report.is_switching or volume.move or volume.is_shrinking):
        why = f"{name} needs it for its two copies, because {drained[0]} is drained too"
        yield _stuck(node, why, f"replctl node resume {drained[0]}")
    else:
        yield _held_up(primary, report, f"it makes {node} the follower of {name}")


def of_disk(view: ClusterView, node: str, path: str) -> Iterator[Lag]:
    """Yield what is left until no volume uses a drained disk, and each replica has a successor."""
    if view.drain_of(node, path) is None:
        yield _stuck(node, f"the drain of {path} was ended meanwhile", "repeat the command")
        return
    yield from _of_emptying(view, node, path)
    if not view.is_up(node):
        yield _down(node, f"empties {path}")
    elif not view.reports[node].disks:
        yield Lag(node, "it has not reported its disks yet")
    else:
        yield from _of_heartbeat(view, node)
        yield from (Lag(node, each.why, each) for each in leftovers.on_disk(view, node, path))


def of_mark(view: ClusterView, node: str, path: str) -> Iterator[Lag]:
    """Yield what is left until a disk that was just marked is reported as usable."""
    disk = view.disk_at(node, path)
    if not view.is_up(node):
        yield _down(node, "reports its disk")
    elif disk is not None and disk.trouble is not None:
        yield Lag(node, disk.trouble.why, disk.trouble)
    elif disk is None or disk.state != disk_marks.OK:
        yield Lag(node, f"it has not reported {path} as usable yet")
    else:
        yield from _of_heartbeat(view, node)


def _of_emptying(view: ClusterView, node: str, path: str = "") -> Iterator[Lag]:
    """Yield what is left until no volume has a replica on the node, or on one of its disks."""

    def is_meant(replica: PlacedReplica) -> bool:
        return replica.node == node and path in ("", replica.folder)

    for volume in view.catalogue.live:
        is_placed = any(map(is_meant, volume.placed))
        retired = (each.replica for each in volume.retired)
        if is_placed and not (volume.move or volume.relocation):
            yield _awaited_move(view, volume)
        elif is_placed or any(is_meant(each) and view.is_up(each.node) for each in retired):
            yield from _of_ending(view, volume)
        else:  # it may have left just now
            reports = {r.node: view.report_of(volume.name, r) for r in volume.replicas}
            yield from (each for each in _of_readiness(reports) if each.trouble is None)
            replica = volume.replica_on(node)
            if replica is not None and _may_be_successor(view, replica, path):
                of_replica = _of_joining if volume.has_three else _of_filling
                yield from of_replica(view, volume, replica)


def _may_be_successor(view: ClusterView, replica: PlacedReplica, path: str) -> bool:
    """Return whether a replica may have been built in place of one on its node's drained disk."""
    node = replica.node
    disk = view.disk_at(node, replica.folder)
    drain = view.drain_of(node, path)
    if disk is None or view.drain_of(node, disk.path) is not None:
        return False
    # Any other drain builds in place only what was broken. A second broken disk is not its concern.
    return (drain is not None and drain.is_in_place) or view.takes_replicas(node, disk)


def _awaited_move(view: ClusterView, volume: VolumeEntry) -> Lag:
    for replica in volume.replicas:
        if (report := view.report_of(volume.name, replica)) is not None and report.is_serving:
            return _held_up(replica.node, report, f"{volume.name} waits for its turn to move")
    return _unserved(view, volume)
