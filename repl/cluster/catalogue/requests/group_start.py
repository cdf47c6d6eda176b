"""Whether the services of a group may start, judged by live answers about a mounted volume."""

from __future__ import annotations

import enum
import hashlib
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.groups import Forks, forks_of, mounts_of, with_forks
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests.answers import Answer, Answers
from repl.config.services import ServiceSettings, layout_digest, own_place, split_at_own_volume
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


@dataclass(frozen=True, slots=True)
class Lineup:
    """What a primary of the leader tells the other replicas about the group."""

    node: str
    #: The counter of the leader's entry there.
    counter: int
    #: The `mounts_digest` of the other volumes that its `start` list mounts.
    mounts: str
    #: The `own_digest` of its `start` list.
    own: str = ""
    #: The `mounts_counter` of the leader's entry there.
    mounts_counter: int = 0
    #: A digest of the names of its programs.
    programs: str = ""


def lineup_of(
    node: str, leader: VolumeEntry, mounts: Mapping[str, str], start: Sequence[ServiceSettings]
) -> Lineup:
    """Return the lineup of a node that has this entry, and the list `start` in effect."""
    names = sorted(set().union(*split_at_own_volume(start)))
    programs = _digest(names) if names else ""
    digests = mounts_digest(leader, mounts), own_digest(start)
    return Lineup(node, leader.counter, *digests, leader.mounts_counter, programs)


def _listed(leader: VolumeEntry) -> Lineup:
    """Return the lineup of the entry's own list."""
    return lineup_of("", leader, mounts_of(leader), keys.parsed(leader).start)


def _has_same_mounts(one: Lineup, other: Lineup) -> bool:
    return (one.mounts, one.own) == (other.mounts, other.own)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()


def mounts_digest(leader: VolumeEntry, mounts: Mapping[str, str]) -> str:
    """Return a digest of the volumes and their mount points, which always fits into a notice."""
    # A name can pass to another volume between two lists.
    ids = {each.name: each.id for each in leader.mounted}
    places = sorted((ids.get(name, 0), directory) for name, directory in mounts.items())
    return _digest(places)


def own_digest(start: Sequence[ServiceSettings]) -> str:
    """Return a digest of how a list gives programs its own volume, or "" if it gives it to none."""
    return layout_digest(start) if own_place(start) else ""


def with_mounts_counter(known: VolumeEntry | None, new: VolumeEntry) -> VolumeEntry:
    """Return the entry that is to follow `known`, with the right `mounts_counter`."""
    if known is None or not (keys.services_of(known) or known.mounts_counter):
        return replace(new, mounts_counter=new.counter if keys.services_of(new) else 0)
    is_same = (keys.services_of(known), known.mounted) == (keys.services_of(new), new.mounted)
    if is_same or _has_same_mounts(_listed(known), _listed(new)):
        # An older release drops the field.
        return replace(new, mounts_counter=known.mounts_counter or known.counter)
    return replace(new, mounts_counter=new.counter)


def lost_lineup(old: VolumeEntry, new: VolumeEntry) -> Lineup | None:
    """Return the lineup of an entry, if the one that outranks it has never had its mounts.

    That happens if etcd has lost a change, and the outdated entry was then written often enough.
    """
    if new.is_deleted or not 0 < new.mounts_counter < old.mounts_counter:
        return None
    last = _listed(old)
    return None if is_entry_current(new, last) else last


def is_entry_current(leader: VolumeEntry, last: Lineup) -> bool:
    """Return whether the entry's own list may follow the last primary's."""
    return _may_follow(leader, _listed(leader), last)


def judge_lineup(
    node: str,
    leader: VolumeEntry,
    mounts: Mapping[str, str],
    start: Sequence[ServiceSettings],
    last: Lineup,
) -> Hindrance | None:
    """Return why the list `start`, with these other mounts, must not follow the last primary's.

    A node without etcd still replicates, so it can get the data of a list that it has never seen.
    """
    if _may_follow(leader, lineup_of(node, leader, mounts, start), last):
        return None
    whose = f"of {last.node}" if last.node else "of a change that etcd has lost"
    why = f"{node} has an outdated `start` list, whose mounts differ from those {whose}"
    words = f"let {node} reach etcd, and set the new list again if etcd has lost it"
    advice = Step(words, "replctl status", node=node)
    return Hindrance(leader.name, Cause.FOREIGN, why, advice)


def _may_follow(leader: VolumeEntry, ours: Lineup, last: Lineup) -> bool:
    """Return whether no program of our list could miss what it has written to a volume."""
    is_later = leader.counter >= last.counter
    if last.mounts_counter:
        # If etcd has lost the change, any later write raises the counter of the outdated entry.
        is_later = (leader.mounts_counter or leader.counter) >= last.mounts_counter
    if is_later and _has_same_mounts(ours, _listed(leader)):
        return True
    if ours.mounts != last.mounts:
        return False
    if not ours.programs:
        return True
    # A program may have run with other mounts in between, and have been taken out with them.
    has_missed_mounts = bool(last.mounts_counter) and not is_later
    is_program_doubtful = has_missed_mounts and ours.programs != last.programs
    return last.own in ("", ours.own) and not is_program_doubtful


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
