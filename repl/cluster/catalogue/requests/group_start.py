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
from repl.config.services import ServiceSettings, layout_digest, list_digest, stand_ins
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
    """What a replica tells the others about the `start` list that may have written its data."""

    node: str
    #: The `mounts_digest` of the other volumes that the list mounts.
    mounts: str
    #: The list's `layout_digest`.
    own: str
    #: The list's `stand_ins`. The last one is its own digest.
    lists: tuple[str, ...]
    #: The two counters of the leader's entry there.
    mounts_counter: int
    services_counter: int
    #: The entry's two times, or 0.
    services_ms: int = 0
    base_ms: int = 0


def lineup_of(
    node: str, leader: VolumeEntry, mounts: Mapping[str, str], start: Sequence[ServiceSettings]
) -> Lineup:
    """Return the lineup of a node that has this entry, and the list `start` in effect."""
    return Lineup(
        node,
        mounts_digest(leader, mounts),
        layout_digest(start),
        stand_ins(start),
        # An older release drops both fields, and may have changed the list with that write.
        leader.mounts_counter or leader.counter,
        leader.services_counter or leader.counter,
        leader.services_ms,
        leader.base_ms,
    )


def _listed(leader: VolumeEntry) -> Lineup:
    """Return the lineup of the entry's own list."""
    return lineup_of("", leader, mounts_of(leader), keys.parsed(leader).start)


def _has_same_entries(one: VolumeEntry, other: VolumeEntry) -> bool:
    return (keys.services_of(one), one.mounted) == (keys.services_of(other), other.mounted)


def _has_same_mounts(one: Lineup, other: Lineup) -> bool:
    return (one.mounts, one.own) == (other.mounts, other.own)


def _has_same_list(one: Lineup, other: Lineup) -> bool:
    return (one.mounts, one.lists) == (other.mounts, other.lists)


def _stands_in(one: Lineup, other: Lineup) -> bool:
    """Return whether the first list is the second one, or a beginning with all its mounts."""
    return one.mounts == other.mounts and one.lists[-1] in other.lists


def _was_set_later(one: Lineup, other: Lineup) -> bool:
    """Return whether the times show that. Counters do not, if etcd has lost writes in between."""
    return 0 < other.services_ms < one.services_ms


def _knows_mounts(one: Lineup, other: Lineup) -> bool:
    # If etcd has lost a mount, an edit of the outdated list's programs does not make up for that.
    return _has_same_mounts(one, other) or one.mounts_counter >= other.mounts_counter


def is_as_new(one: Lineup, other: Lineup) -> bool:
    """Return whether the first lineup's list was set with the knowledge of the second one's."""
    if _was_set_later(other, one):
        return False
    if _was_set_later(one, other) and _has_same_list(one, other):
        return True  # a lost list is set again, so the counters of the lost history no longer count
    return _knows_mounts(one, other) and one.services_counter >= other.services_counter


def supersedes(told: Lineup, last: Lineup) -> bool:
    """Return whether a lineup that is told takes the place of the stored one."""
    return is_as_new(told, last) or (_was_set_later(told, last) and _knows_mounts(told, last))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()


def mounts_digest(leader: VolumeEntry, mounts: Mapping[str, str]) -> str:
    """Return a digest of the volumes and their mount points, which always fits into a notice."""
    # A name can pass to another volume between two lists.
    ids = {each.name: each.id for each in leader.mounted}
    places = sorted((ids.get(name, 0), directory) for name, directory in mounts.items())
    return _digest(places)


def has_had_services(volume: VolumeEntry) -> bool:
    """Return whether the entry has a `start` list, or is known to have had one."""
    return bool(keys.services_of(volume) or volume.services_counter)


def with_list_counters(known: VolumeEntry | None, new: VolumeEntry, now_ms: int) -> VolumeEntry:
    """Return the entry that is to follow `known`, with the counters and times of `start`."""
    if known is None or not has_had_services(known):
        first = new.counter if keys.services_of(new) else 0
        first_ms = now_ms if first else 0
        new = replace(new, services_ms=first_ms, base_ms=first_ms)
        return replace(new, mounts_counter=first, services_counter=first, guessed_counter=0)
    before = _listed(known)
    after = before if _has_same_entries(known, new) else _listed(new)
    is_same = _has_same_list(before, after)
    changed_ms = max(now_ms, before.services_ms + 1)  # this node's clock may be behind
    keeps_base = is_same or (before.base_ms and _stands_in(before, after))
    return replace(
        new,
        services_ms=before.services_ms if is_same else changed_ms,
        base_ms=before.base_ms if keeps_base else changed_ms,
        mounts_counter=before.mounts_counter if _has_same_mounts(before, after) else new.counter,
        services_counter=before.services_counter if is_same else new.counter,
        guessed_counter=known.guessed_counter if known.services_counter else known.counter,
    )


def lost_lineup(
    old: VolumeEntry, new: VolumeEntry, stored: Lineup | None, *, has_etcd_gone_back: bool
) -> Lineup | None:
    """Return the lineup to keep, if the entry that outranks `old` has never had the last list.

    That happens if etcd has lost a change, and the outdated entry was then written often enough.
    stored: the lineup that the node lags behind, if any.
    """
    if new.is_deleted:
        return None
    if stored is not None and not has_reached(old, stored):
        awaited = _ahead_of(new, stored)
        if not is_entry_current(new, awaited):
            return awaited
        is_untimed = not (stored.services_ms and new.services_ms)
        if is_untimed and not is_entry_current(old, stored) and not has_reached(new, stored):
            # An older release has dropped the times, which would show that the list is set again.
            return replace(_listed(new), node=stored.node)
    if _was_set_later(_listed(old), _listed(new)):
        return _listed(old)
    if _has_same_entries(old, new) or not has_had_services(old):
        return None
    last = _ahead_of(new, _listed(old)) if has_etcd_gone_back else _listed(old)
    return None if is_entry_current(new, last) else last


def _ahead_of(entry: VolumeEntry, last: Lineup) -> Lineup:
    """Return the lineup so that an entry does not pass it merely by an older release's writes."""
    if entry.mounts_counter <= entry.guessed_counter:
        last = replace(last, mounts_counter=max(last.mounts_counter, entry.counter + 1))
    if entry.services_counter <= entry.guessed_counter:
        last = replace(last, services_counter=max(last.services_counter, entry.counter + 1))
    return last


def as_heard(view: ClusterView, leader: VolumeEntry, told: Lineup) -> Lineup:
    """Return another replica's lineup so that guessed counters pass it only if etcd has had it."""
    replica = leader.replica_on(told.node)
    report = None if replica is None else view.last_report_of(leader.name, replica)
    is_reported = report is not None and report.counter >= told.services_counter
    listed = _listed(leader)
    if is_reported or _has_same_list(listed, told) or not is_as_new(listed, told):
        return told
    return _ahead_of(leader, told)


def unreported_lists(view: ClusterView, node: str) -> set[int]:
    """Return the ids of the node's volumes whose `start` list is later than its report.

    etcd has had each entry that a report in it names. It may have lost any later one.
    """

    def is_unreported(volume: VolumeEntry) -> bool:
        if (replica := volume.replica_on(node)) is None:
            return False
        report = view.last_report_of(volume.name, replica)
        return report is None or report.counter < (volume.services_counter or volume.counter)

    return {each.id for each in view.catalogue.live if is_unreported(each)}


def is_entry_current(leader: VolumeEntry, last: Lineup) -> bool:
    """Return whether the entry has the last primary's list, or a later one."""
    listed = _listed(leader)
    return _has_same_list(listed, last) or is_as_new(listed, last)


def has_reached(leader: VolumeEntry, last: Lineup) -> bool:
    """Return whether the entry is so new that its lineup can take the place of the last one.

    The same list is not enough. It may have been changed and changed back, and a restored etcd
    can bring the list in between.
    """
    listed = _listed(leader)
    # The counter of a volume that never had services rises with each write of its entry.
    is_plain = last.lists == stand_ins(()) and not last.services_ms
    if is_plain and _has_same_list(listed, last):
        return True
    lacks_time = bool(last.services_ms) and not has_had_services(leader)
    return is_as_new(listed, last) and not lacks_time


def without_outdated_list(leader: VolumeEntry, last: Lineup) -> VolumeEntry:
    """Return the entry without its services and its backups, if they have to wait for that list."""
    if _may_follow(leader, _listed(leader), last):
        return leader
    settings = {k: v for k, v in leader.settings.items() if k not in ("start", "backup")}
    return replace(leader, settings=settings)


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
    why = f"{node} has an outdated `start` list, which differs from that {whose}"
    words = f"let {node} reach etcd, and set the new list again if etcd has lost it"
    advice = Step(words, "replctl status", node=node)
    return Hindrance(leader.name, Cause.FOREIGN, why, advice)


def _may_follow(leader: VolumeEntry, ours: Lineup, last: Lineup) -> bool:
    """Return whether our list is no older than the last one, or does only what that would do."""
    if is_as_new(ours, last) and _has_same_list(ours, _listed(leader)):
        return True
    return ours.mounts == last.mounts and ours.lists[-1] in (*last.lists, list_digest(()))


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
