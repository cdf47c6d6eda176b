"""Whether the services of a group may start, judged by live answers about a mounted volume."""

from __future__ import annotations

import enum
from collections.abc import Collection
from dataclasses import dataclass

from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.groups import Forks, forks_of, with_forks
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests.answers import Answer, Answers
from repl.messages.steps import Step, Steps


class Cause(enum.Enum):
    """Why a volume of a group is not to be mounted now."""

    #: No node serves it, so no other node could run the services either.
    UNSERVED = enum.auto()
    #: It seems to have a primary that this node cannot reach. Another node may reach it.
    UNREACHABLE = enum.auto()
    #: It may belong to something else.
    FOREIGN = enum.auto()
    #: It may lack writes on which the other volumes of the group rely.
    FORKED = enum.auto()


@dataclass(frozen=True, slots=True)
class Hindrance:
    """One reason not to start, with the volume that it concerns."""

    volume: str
    cause: Cause
    why: str
    advice: Steps


def primary_in(answers: Answers) -> tuple[str, Answer] | None:
    """Return the node that takes the volume's writes, and its answer."""
    found = ((node, each) for node, each in answers.items() if each and each.takes_writes)
    return next(found, None)


def judge_fork(
    leader: VolumeEntry, volume: VolumeEntry, fork: str, accepted: Forks
) -> Hindrance | None:
    """Judge the present fork of any volume of the group.

    accepted: the forks that this node has accepted, and that the entry does not have yet.
    """
    # The recorded fork returns if a split-brain is resolved for it, and lacks the later writes.
    expected = accepted.get(volume.id, forks_of(with_forks(leader, accepted)).get(volume.id))
    if expected is None or expected == fork:
        return None
    event = "promoted by force, adopted or restored after a loss"
    if expected.partition("/")[0] == fork.partition("/")[0]:
        event = "rolled back or restored, or used with a volume that went back in time"
    why = f"{volume.name} was {event}, so its data may not fit that of the other volumes"
    advice = Step("check that they fit together, then", f"replctl services start {leader.name}")
    return Hindrance(volume.name, Cause.FORKED, why, advice)


def is_first_start(leader: VolumeEntry, names: Collection[str]) -> bool:
    """Return whether the services mount these volumes, and the entry lacks a fork for that."""
    forks = [each.fork for each in leader.mounted if each.name in names]
    return bool(forks) and not all([leader.fork, *forks])


def unrecorded_start(leader: VolumeEntry, problem: str) -> Hindrance:
    """Return why a first start waits: without its record, any later data would pass too."""
    why = f"their first start with these volumes must be recorded, and it cannot be: {problem}"
    advice = Step("bring etcd back, and they start by themselves", "replctl failover status")
    return Hindrance(leader.name, Cause.FORKED, why, advice)


def outdated_list(node: str, leader: VolumeEntry, source: str) -> Hindrance:
    """Return why a node's list must not follow that of the node `source`, or else a lost one."""
    whose = f"of {source}" if source else "of a change that etcd has lost"
    why = f"{node} has an outdated `start` list, which differs from that {whose}"
    words = f"let {node} reach etcd, and set the new list again if etcd has lost it"
    advice = Step(words, "replctl status", node=node)
    return Hindrance(leader.name, Cause.FOREIGN, why, advice)


def judge_mounted(
    view: ClusterView, leader: VolumeEntry, other: VolumeEntry, answers: Answers, accepted: Forks
) -> Hindrance | None:
    """Return why the leader's services may not take `other` now."""
    name = other.name
    listing = f"replctl list {name}"
    if (found := primary_in(answers)) is None:
        if node := _unreached(view, answers):
            why = f"{node} has {name}, and does not answer this node"
            return Hindrance(name, Cause.UNREACHABLE, why, f"check the network to {node}")
        return Hindrance(name, Cause.UNSERVED, f"no node serves {name}", listing)
    primary, answer = found
    # One of the two nodes may have an outdated catalogue, by which the hold must not be taken.
    if answer.leader_id != leader.id:
        why = f"{primary} serves {name}, and does not know it as a volume of {leader.name}"
        return Hindrance(name, Cause.FOREIGN, why, listing)
    assert answer.report is not None
    is_new = other.id not in forks_of(leader) and other.id not in accepted
    # A user may have come between the request's check and now.
    if is_new and answer.report.use.user and answer.report.use.holder not in leader.nodes:
        why = f"{name} is in use: {answer.report.use.user}"
        return Hindrance(name, Cause.FOREIGN, why, "unmount or detach it, and stop its clients")
    return judge_fork(leader, other, answer.fork, accepted)


def successors(primary: str, answer: Answer) -> set[str]:
    """Return the nodes that could take a volume over, by the answer of its primary."""
    if (report := answer.report) is None:
        return set()
    secondary = {report.peer} if report.is_in_sync else set()
    return (secondary | set(report.three.in_sync)) - {primary}


def _unreached(view: ClusterView, answers: Answers) -> str:
    """Return a node that has not answered, although it runs and may well be the primary; or ""."""
    silent = [node for node, each in answers.items() if each is None]
    for report in live.reports_in(answers).values():
        if report.is_peer_primary and report.peer in silent:
            return report.peer
    is_all_silent = len(silent) == len(answers)
    return next(filter(view.is_up, silent), "") if is_all_silent else ""
