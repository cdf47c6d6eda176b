"""What the nodes of a volume say when they are asked, and the commands that this forbids.

A report in etcd may be seconds old, or restored. So each rule here rests on live answers, and
treats a missing one as "not known". The functions named `require_` raise Refused.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from repl.cluster.catalogue.model.entries import NodeState, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, ReplicaReport
from repl.cluster.catalogue.model.wastebasket import HealthProof, file_suffix
from repl.cluster.catalogue.placement import third_replica
from repl.cluster.catalogue.recovery import last_of_three
from repl.messages.errors import Refused
from repl.messages.fences import advice_for_fence, describe_hold
from repl.messages.steps import Advice, Step, Steps

#: The states in which no service of a replica runs.
_IDLE_SERVICES: Final = ("", "stopped", "held", "unformatted")


@dataclass(frozen=True, slots=True)
class Answer:
    """One node's answer about one volume, which is known by its id."""

    #: None if the node runs no replica of that volume.
    report: ReplicaReport | None = None
    #: The ids of its lineage, newest first.
    generations: tuple[int, ...] = ()
    #: It is open, and has never had data.
    is_blank: bool = False
    #: Its node has never admitted a client, because the creation has not ended.
    is_creating: bool = False
    #: It serves, but its requests wait for a permit.
    is_frozen: bool = False
    #: It has stored a generation without its peer.
    is_degraded: bool = False
    #: Since all its replicas were last in sync, it has served on an operator's word, or may have.
    is_forced: bool = True
    #: What uses it apart from services and clients, such as "a backup reads it". Otherwise "".
    activity: str = ""
    #: An operation that has begun and not ended, and may wait for an operator. Otherwise "".
    unfinished: str = ""
    #: It serves clients, and has its lease.
    takes_writes: bool = False
    #: The node and the number of its first hold.
    hold: tuple[str, int] | None = None
    #: The id of the fork of its data. A forced promotion or an adoption begins another.
    fork: str = ""
    #: The id of its group's leader in that node's catalogue, or 0.
    leader_id: int = 0
    #: The first reason why it would not fail over, apart from the voters; or "".
    failover_blocker: str = ""
    undo_versions: int = 0
    is_standby: bool = False
    #: The id of the fork that its last activation has begun, or else of the first volume that had
    #: this data. 0 if it has none.
    root_line: int = 0


@dataclass(frozen=True, slots=True)
class Use:
    """How a volume is in use on one node, and what ends that."""

    how: str
    advice: Steps


#: By node. None for a node that has not answered.
Answers = Mapping[str, Answer | None]


def reports_in(answers: Answers) -> dict[str, ReplicaReport]:
    """Return the state of each replica that runs."""
    return {node: each.report for node, each in answers.items() if each and each.report}


def serving(answers: Answers) -> list[str]:
    """Return the nodes that serve the volume."""
    return [node for node, report in reports_in(answers).items() if report.is_serving]


def damaged(answers: Answers) -> tuple[str, ...]:
    """Return the nodes that list damage in their replica or in its snapshots."""
    return tuple(sorted(node for node, report in reports_in(answers).items() if report.has_damage))


def source_of(answers: Answers) -> str:
    """Return the one node that serves the volume, and whose replica is undamaged; or ""."""
    nodes = serving(answers)
    answer = answers[nodes[0]] if len(nodes) == 1 else None
    if answer is None or answer.report is None or answer.is_frozen or answer.report.has_damage:
        return ""
    return nodes[0]


def serves_without(answers: Answers, node: str) -> bool:
    """Return whether an undamaged replica serves, and has durably continued without `node`."""
    answer = answers.get(source_of(answers))
    if answer is None or answer.report is None:
        return False
    if answer.report.three.members:
        # A replica whose node the primary does not know has an empty name, and may be this one.
        return {node, ""}.isdisjoint(answer.report.three.named)
    return answer.is_degraded and answer.report.peer == node


def stays_redundant(volume: VolumeEntry, node: str, others: Answers) -> bool:
    """Return whether the primary has both of three replicas in sync that are not on `node`."""
    report = reports_in(others).get(source_of(others))
    return report is not None and third_replica.may_leave(volume, node, report)


def may_rejoin(volume: VolumeEntry, node: str, others: Answers) -> bool:
    """Return whether the replica on `node`, which has lost its metadata, may be overwritten.

    The primary must have every acknowledged write by proof, and no damage that the file could heal.
    """
    replica, answer = volume.replica_on(node), others.get(source_of(others))
    # Only a file name with the replica's id says that the backing is this replica.
    if replica is None or not replica.backing.endswith(file_suffix(replica.id)):
        return False
    if answer is None or answer.report is None or answer.is_forced or answer.report.has_diverged:
        return False
    is_same = volume.volume_id in (0, answer.report.volume_id)
    return is_same and serves_without(others, node)


def proof_of(
    volume: VolumeEntry, answers: Answers, listing: Mapping[str, Any] | None
) -> HealthProof | Trouble:
    """Return what a volume holds, or why that cannot be trusted.

    listing: its primary's result of the command `snapshots`.
    """
    if damaged(answers):
        return Trouble("REPLICA_KEPT", "the volume has damaged blocks", is_final=True)
    answer = answers.get(source_of(answers))
    if answer is None or answer.report is None or listing is None:
        return Trouble("REPLICA_KEPT", "no primary answers for the volume")
    if volume.volume_id not in (0, answer.report.volume_id):
        return Trouble("REPLICA_KEPT", "the volume does not have two replicas in sync")
    # The kept replica may have the only good copy of a snapshot that is suspect on the others.
    held = [each["id"] for each in listing["snapshots"] if not _is_only_suspect(each)]
    ids = [*held, *listing.get("deleted", ())]
    snapshots = frozenset(int(each, 16) for each in ids)
    lone = frozenset(int(each["id"], 16) for each in listing["snapshots"] if _is_lone(each))
    report = answer.report
    return HealthProof(report.volume_id, answer.generations, snapshots, lone, report.is_in_sync)


def _is_lone(snapshot: Mapping[str, Any]) -> bool:
    trusted = set(snapshot["nodes"]).difference(snapshot.get("suspect_on", ()))
    return len(trusted) < 2 or bool(snapshot.get("doubted"))


def _is_only_suspect(snapshot: Mapping[str, Any]) -> bool:
    suspect_on = snapshot.get("suspect_on", ())
    return bool(suspect_on) and set(snapshot["nodes"]) <= set(suspect_on)


def final_generation(answers: Answers) -> int:
    """Return the id of the generation that has every acknowledged write; 0 if that is not known."""
    nodes, reports = serving(answers), reports_in(answers)
    if not nodes and len(reports) == len(answers) and all(r.is_in_sync for r in reports.values()):
        nodes = list(reports)[:1]
    elif not nodes:
        nodes = _idle_members(answers)[:1]
    answer = answers[nodes[0]] if len(nodes) == 1 else None
    if answer is None or answer.report is None or not answer.generations:
        return 0
    # A member that does not answer may have taken over.
    is_certain = answer.report.is_in_sync or answer.is_degraded or None not in answers.values()
    return answer.generations[0] if is_certain else 0


def _idle_members(answers: Answers) -> list[str]:
    """Return the two members of three replicas if they are in sync, and no node has anything newer.

    Without a primary the follower is not connected, so only its lineage can tell that.
    """
    found = {node: each for node, each in answers.items() if each and each.report}
    reports = reports_in(answers)
    members = [
        node for node, each in reports.items() if each.is_in_sync and node in each.three.members
    ]
    if len(members) != 2 or len(found) != len(answers):
        return []
    known = found[members[0]].generations
    has_newest = all(
        each.is_blank or (each.generations and each.generations[0] in known)
        for each in found.values()
    )
    return members if has_newest else []


def is_unwritten(volume: VolumeEntry, answers: Answers) -> bool:
    """Return whether no client or service can ever have written to a new volume."""
    if volume.creation is None or not volume.creation.is_guarded:
        return False
    if volume.restored_backup:  # it had data before, and its former replicas may have that still
        return False
    found = [answers.get(node) for node in volume.nodes]
    return all(
        each and (each.report is None or (each.is_creating and not each.report.use.user))
        for each in found
    )


def use_on(node: str, answer: Answer, name: str, *, with_services: bool = True) -> Use | None:
    """Return what uses the volume `name` on a node. Every refusal and preview goes by this.

    with_services: False for a command that stops the services itself.
    """
    if (report := answer.report) is None:
        return None
    if with_services and report.use.services not in _IDLE_SERVICES:
        return Use("its services run", Step(command=f"replctl services stop {name}", node=node))
    # A service that is a device may be the holder.
    if (holder := report.use.holder) and (with_services or report.use.user):
        advice = Step("unmount it, or", f"replctl detach {name}", node=holder)
        return Use(f"it is {describe_hold(holder)}", advice_for_fence(holder, name) or advice)
    if report.use.user:
        return Use(report.use.user, "unmount or detach it, and disconnect its clients")
    if answer.activity:
        return Use(answer.activity, "end that, or repeat the command when it has ended")
    return None


def require_unused(volume: VolumeEntry, answers: Answers) -> None:
    """Refuse to delete a volume that anything but its services uses."""
    for node, answer in answers.items():
        if answer and (use := use_on(node, answer, volume.name, with_services=False)):
            what = f"Cannot delete {volume.name}: it is in use."
            raise Refused(what, f"{node}: {use.how}", use.advice, code="VOLUME_IN_USE")


def require_adoptable(
    view: ClusterView,
    volume: VolumeEntry,
    node: str,
    others: Answers,
    *,
    loses_data: bool,
    way_on: Steps = "",
) -> None:
    """Refuse to make the backing on `node` the volume's data beside another replica with data.

    way_on: the cluster's advice for the volume, if it has any.
    """
    name, what = volume.name, f"Cannot adopt {volume.name} on {node}."
    for primary in serving(others):
        advice: Steps = f"keep that one, and overwrite this one:  {_discard(name, node)}"
        raise Refused(what, f"{primary} serves it", advice, code="OTHER_REPLICA_HAS_DATA")
    whys = []
    for other, answer in others.items():
        if answer is not None:
            if answer.report is not None and not answer.is_blank:
                whys.append(f"{other} has a replica that may hold data")
        elif view.state_of(other) is NodeState.REMOVED:
            continue
        elif other in volume.named_nodes:
            whys.append(f"{other} has a replica, and does not answer")
        elif volume.lacks_second:
            # The entry may be old, and the node that it names as the second need not know that.
            whys.append(f"{other} does not answer, and may have got its second replica")
    whys += [
        f"{other} keeps a former replica (replctl list --deleted)"
        for other, kept in view.kept()
        if kept.entry_id == volume.id and kept.worth.is_usable
    ]
    if whys and not loses_data:
        advice = Advice(
            way_on or f"bring that replica into service:  replctl list {name}",
            Step(
                "or adopt this one",
                f"replctl volume adopt {name} --lose-data --confirm {name}",
                node=node,
                loses="the writes that only the other replicas have",
            ),
        )
        raise Refused(what, "\n".join(whys), advice, code="OTHER_REPLICA_HAS_DATA")


def require_discardable(
    volume: VolumeEntry, node: str, others: Answers, way_on: Steps = ""
) -> None:
    """Refuse to discard the replica on `node` unless a current one serves.

    way_on: the cluster's advice for the volume, if it has any.
    """
    if source_of(others):
        return
    name, nodes = volume.name, serving(others)
    why = f"the replica on {nodes[0]} is damaged or waits" if nodes else "no other node serves it"
    raise Refused(
        f"Cannot discard the replica of {name} on {node}.",
        f"{why}, so this replica may be the only one with some of the data",
        Advice(
            way_on or f"bring another replica into service first:  replctl list {name}",
            Step(
                "or discard it",
                f"replctl volume adopt {name} --discard --confirm {name} --lose-data",
                node=node,
                loses="what only this replica has",
            ),
        ),
        code="ADOPT_LAST_COPY",
    )


def _discard(name: str, node: str) -> Step:
    return Step(
        "to overwrite it",
        f"replctl volume adopt {name} --discard --confirm {name}",
        node=node,
        loses="what that replica holds",
    )


def require_no_primary(volume: VolumeEntry, node: str, others: Answers) -> None:
    """Refuse a forced promotion of `node` beside a primary that has answered."""
    for primary in serving(others):
        raise Refused(
            f"Cannot promote {volume.name} on {node}.",
            f"{primary} has just answered that it is the primary",
            Advice(
                Step(f"use it on {primary}", node=primary),
                Step("or first", f"replctl demote {volume.name}", node=primary),
            ),
            code="PRIMARY_ANSWERS",
        )


def require_not_succeeded(volume: VolumeEntry, node: str, others: Answers) -> None:
    """Refuse a forced promotion of a node that leaves, if its newcomer has joined."""
    if volume.move is None or volume.move.leaving != node:
        return
    name, to = volume.name, volume.move.newcomer.node
    if (report := reports_in(others).get(to)) is not None and report.is_whole:
        raise Refused(
            f"Cannot promote {name} on {node}.",
            f"{to} has taken its place in a move, and may have later writes",
            f"see which node to promote:  replctl list {name}",
            code="OTHER_REPLICA_HAS_DATA",
        )


def require_newest(volume: VolumeEntry, node: str, own: Answer | None, others: Answers) -> None:
    """Refuse a forced promotion of one of three replicas, if another that answers is newer.

    Only a primary connects to the third node, so the worker cannot see this.
    """
    if not volume.has_three or own is None or own.report is None or not own.generations:
        return
    for other, answer in others.items():
        if answer is not None and _is_newer(other, answer, node, own):
            raise Refused(
                f"Cannot promote {volume.name} on {node}.",
                f"{other} answers, and has a later generation, so it may have later writes",
                f"see which node to promote:  replctl list {volume.name}",
                code="OTHER_REPLICA_HAS_DATA",
            )


def _is_newer(other: str, theirs: Answer, node: str, own: Answer) -> bool:
    assert own.report is not None
    if theirs.report is None or not theirs.report.is_whole or theirs.report.is_unusable:
        return False
    if not theirs.generations or theirs.generations[0] in own.generations:
        return False
    if own.report.is_serving:  # its report has no generation
        return own.generations[0] in theirs.generations
    # The same rule as in the advice, so that the advised command is never refused.
    return last_of_three.best_of({node: own.report, other: theirs.report}) == other


def unchecked(volume: VolumeEntry, others: Answers, *, has_etcd: bool) -> list[str]:
    """Return a warning for each thing that the answers leave open."""
    silent = [node for node, each in others.items() if each is None]
    nodes = [node for node in silent if node in volume.named_nodes or not has_etcd]
    found = [f"{node} does not answer, so it was not checked." for node in nodes]
    if not has_etcd:
        found.append(
            f"etcd does not answer, so it was not checked whether {volume.name} has moved."
        )
    return found
