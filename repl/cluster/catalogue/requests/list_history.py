"""Whether a `start` list was set with the knowledge of each list that may have written the data.

An entry names the changes that have led to its list. Counters and clocks cannot show that, because
etcd may lose a change, or bring one back. docs/internals/groups.md has the rule.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.groups import mounts_of
from repl.cluster.catalogue.model.reports import ClusterView
from repl.config.services import ServiceSettings, list_digest, other_mounts, stand_ins

#: How many changes an entry names. Two lineups of that length fit into a notice.
CHANGES_MAX: Final = 32
_EMPTY: Final = list_digest(())


@dataclass(frozen=True, slots=True)
class Lineup:
    """What a replica tells the others about a `start` list that may have written its data."""

    #: The node that has told it. It is "" for an entry that an outdated one has replaced here.
    node: str
    #: A digest of the other volumes that the list mounts.
    mounts: str
    #: The list's `stand_ins`. The last one is its own digest.
    lists: tuple[str, ...]
    #: The `list_changes` and `list_appends` of its entry. The last change has set it.
    changes: tuple[str, ...]
    appends: int = 0

    @property
    def identity(self) -> tuple[str, str]:
        """What is equal for two lists that start the same things."""
        return self.mounts, self.lists[-1]

    @property
    def is_plain(self) -> bool:
        """Whether its volume is not known ever to have had services."""
        return self.lists[-1] == _EMPTY and len(self.changes) == 1


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()


def _mounts_digest(leader: VolumeEntry, mounts: Mapping[str, str]) -> str:
    # A name can pass to another volume between two lists.
    ids = {each.name: each.id for each in leader.mounted}
    places = sorted((ids.get(name, 0), directory) for name, directory in mounts.items())
    return _digest(places)


def _change_by(entry: VolumeEntry, identity: tuple[str, str]) -> str:
    """Return the name of the change that this write of an entry makes: COUNTER-LIST-NONCE."""
    return f"{entry.counter}-{_digest(identity)[:6]}-{entry.nonce % (1 << 32):08x}"


def _counter_of(change: str) -> int:
    counter = change.partition("-")[0]
    return int(counter[:20]) if counter.isdecimal() else 0


def _list_of(change: str) -> list[str]:
    return change.split("-")[1:2]


def lineup_of(leader: VolumeEntry) -> Lineup:
    """Return the lineup of an entry."""
    has_list = bool(keys.services_of(leader))
    mounts = _mounts_digest(leader, mounts_of(leader) if has_list else {})
    lists = stand_ins(keys.parsed(leader).start if has_list else ())
    # An older release drops the changes, and may have set the list with that write.
    changes = leader.list_changes or (_change_by(leader, (mounts, lists[-1])),)
    return Lineup("", mounts, lists, changes[-CHANGES_MAX:], leader.list_appends)


def has_had_services(volume: VolumeEntry) -> bool:
    """Return whether the entry has a `start` list, or is known to have had one."""
    return bool(keys.services_of(volume)) or len(volume.list_changes) > 1


# The rule.


def follows(one: Lineup, other: Lineup) -> bool:
    """Return whether the first list is the second one, or was set with the knowledge of it."""
    change = other.changes[-1]
    if change in one.changes:
        return True
    if len(other.changes) > 1:
        return False
    # An older release has dropped the name of that change. Only its counter and its list are left.
    counter = _counter_of(change)
    if other.is_plain:
        return one.lists[-1] == _EMPTY or counter <= _counter_of(one.changes[-1])
    spans = pairwise(one.changes)
    replaced = next((earlier for earlier, later in spans if counter < _counter_of(later)), "")
    return bool(replaced) and _list_of(replaced) == _list_of(change)


def may_run(leader: VolumeEntry, start: Sequence[ServiceSettings], last: Lineup) -> bool:
    """Return whether the list `start` may run on data that the last list may have written."""
    if has_caught_up(leader, start, last):
        return True
    has_same_mounts = _mounts_digest(leader, other_mounts(start)) == last.mounts
    return has_same_mounts and list_digest(start) in (*last.lists, _EMPTY)


def has_caught_up(leader: VolumeEntry, start: Sequence[ServiceSettings], last: Lineup) -> bool:
    """Return whether `start` is the list of this entry, and that follows the last one."""
    own = lineup_of(leader)
    return list_digest(start) == own.lists[-1] and follows(own, last)


def with_lineup(awaited: Sequence[Lineup], new: Lineup) -> tuple[Lineup, ...]:
    """Return the awaited lineups and a further one, without those that another of them follows."""
    others = tuple(each for each in awaited if not follows(new, each))
    return others if any(follows(each, new) for each in others) else (*others, new)


def without_outdated_list(leader: VolumeEntry, awaited: Sequence[Lineup]) -> VolumeEntry:
    """Return the entry without its services and its backups, if they have to wait."""
    if all(may_run(leader, keys.parsed(leader).start, each) for each in awaited):
        return leader
    settings = {k: v for k, v in leader.settings.items() if k not in ("start", "backup")}
    return replace(leader, settings=settings)


# Writing an entry.


def set_again(leader: VolumeEntry, awaited: Sequence[Lineup]) -> list[Lineup]:
    """Return the lineups that have the entry's list, from a change that it does not name."""
    own = lineup_of(leader)
    return [each for each in awaited if each.identity == own.identity and not follows(own, each)]


def with_changes(
    known: VolumeEntry | None, new: VolumeEntry, awaited: Sequence[Lineup] = ()
) -> VolumeEntry:
    """Return the entry that is to follow `known`, with the changes that have led to its list.

    awaited: the writer's lineups. If the entry has the list of one, it takes over its changes.
    """
    if new.is_deleted:
        return replace(new, list_changes=(), list_appends=0)
    after = lineup_of(replace(new, list_changes=()))
    if known is None:
        return replace(new, list_changes=after.changes, list_appends=0)
    before = lineup_of(known)
    new = replace(new, list_changes=before.changes, list_appends=before.appends)
    theirs = (change for each in set_again(new, awaited) for change in each.changes)
    # The entry's own last change must stay among its names.
    joined = [each for each in theirs if each not in before.changes][-CHANGES_MAX // 2 :]
    if before.identity == after.identity and not joined:
        return new
    changes = tuple(dict.fromkeys([*before.changes, *joined, *after.changes]))
    is_appended = not joined and before.mounts == after.mounts and before.lists[-1] in after.lists
    appends = before.appends + 1 if is_appended else 0
    return replace(new, list_changes=changes[-CHANGES_MAX:], list_appends=appends)


def with_list_of(former: VolumeEntry | None, entry: VolumeEntry) -> VolumeEntry:
    """Return an entry that has kept the `former` one's list, with the changes of that list."""
    if former is None:
        return replace(entry, list_changes=("0",), list_appends=0)  # any entry follows that
    return replace(entry, list_changes=lineup_of(former).changes, list_appends=former.list_appends)


# A change that is older than all that an entry names. An older release has dropped the names, or
# there were too many. The entry then follows it if etcd has had it.


def predates(last: Lineup, one: Lineup) -> bool:
    """Return whether the last list was set before the first change that `one` names."""
    return _counter_of(last.changes[-1]) < _counter_of(one.changes[0])


def lost_lineup(old: VolumeEntry, new: VolumeEntry, *, has_etcd_gone_back: bool) -> Lineup | None:
    """Return the lineup of `old`, unless the entry that outranks it follows that."""
    if new.is_deleted or old.is_deleted or not has_had_services(old):
        return None
    last = lineup_of(old)
    own = lineup_of(new)
    is_followed = follows(own, last) or (predates(last, own) and not has_etcd_gone_back)
    return None if is_followed else last


def was_in_etcd(view: ClusterView, leader: VolumeEntry, own: Lineup) -> bool:
    """Return whether etcd has had the change of a node's own lineup, by that node's report."""
    replica = leader.replica_on(own.node)
    report = None if replica is None else view.last_report_of(leader.name, replica)
    return report is not None and report.counter >= _counter_of(own.changes[-1])


def unreported_lists(view: ClusterView, node: str) -> set[int]:
    """Return the ids of the node's volumes of whose `start` list etcd may have lost a change."""
    held = (each for each in view.catalogue.live if each.replica_on(node))
    return {
        each.id for each in held if not was_in_etcd(view, each, replace(lineup_of(each), node=node))
    }
