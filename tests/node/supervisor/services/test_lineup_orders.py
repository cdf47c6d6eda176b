"""The lineups of two nodes, under each order of changes, missed changes and a loss of etcd."""

import itertools
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import (
    Catalogue,
    MountedVolume,
    PlacedReplica,
    VolumeEntry,
)
from repl.cluster.catalogue.model.groups import mounts_of
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests import group_start
from repl.node.supervisor.services.group import Cluster, Group
from repl.node.supervisor.services.lineups import Lineups

ENTRIES = {
    "db": "mount:/db",
    "old": "mount:/old",
    "wal": {"service": "mount:/wal", "volume": "wal"},
    "app": "unit:app",
    "other": "unit:other",
}
MOUNTS = {"db", "old", "wal"}
LISTS = ["", "app", "db", "db app", "old app", "app db other", "db wal app", "db app other"]
HISTORIES = list(itertools.product(LISTS, repeat=3))
BLANK = VolumeEntry(1, "db", 1, (PlacedReplica("a", 1, "/a"), PlacedReplica("b", 2, "/b")))


def written(known, words):
    """Return the entry after a write that gives it this list."""
    new = keys.with_services(known, [ENTRIES[each] for each in words.split()])
    mounted = (MountedVolume("wal", 2),) if "wal" in words else ()
    new = replace(new, counter=known.counter + 1, mounted=mounted)
    return group_start.with_mounts_counter(known, new)


def seen_by_app(words):
    """Return the mounts with which the program starts."""
    return MOUNTS.intersection(words.partition("app")[0].split())


def would_miss_writes(history):
    """Return whether the program of the first list has last run with a mount that it lacks."""
    first, last = history[0], [each for each in history if "app" in each][-1:]
    return "app" in first and bool(seen_by_app(last[0]) - seen_by_app(first))


class Node:
    """A node's catalogue and lineups. It is also its worker."""

    def __init__(self, name, entry):
        self.name, self.catalogue, self.lineups = name, Catalogue(), Lineups()
        cluster = Cluster(lambda: ClusterView(self.catalogue, {}, {}), None, None, None)
        self.group = Group(name, self, lambda: cluster, lambda: entry.id, self.lineups)
        self.take(entry)

    def last_volume(self):
        return {"name": "db", "role": "primary"}

    def take(self, entry):
        before, self.catalogue = self.catalogue, self.catalogue.merged([entry])
        self.lineups.keep_lost(self.name, before, self.catalogue)
        self.group.outdated_list()  # the former list is still in effect
        self.group.start, self.group.mounts = keys.parsed(entry).start, mounts_of(entry)

    def tell(self, other):
        other.group.hear(group_start.Lineup(self.name, **self.group.lineup()))

    @property
    def waits(self):
        return self.group.outdated_list() is not None


def after(history):
    """Return the first entry, the primary that has run each list, and a node that has the first."""
    entry = first = written(BLANK, history[0])
    primary, missing = Node("a", first), Node("b", first)
    for words in history[1:]:
        entry = written(entry, words)
        primary.take(entry)
        primary.tell(missing)
    return first, primary, missing


def overtaken(entry, words):
    for _ in range(3):
        entry = written(entry, words)
    return entry


def is_waiting_after(fault, history):
    first, primary, missing = after(history)
    if fault != "missed":
        missing.take(overtaken(first, history[0]))
        primary.take(overtaken(first, history[0]))
    return (primary if fault == "lost by the primary" else missing).waits


@pytest.mark.parametrize("fault", ["missed", "lost", "lost by the primary"])
def test_no_program_starts_without_a_volume_that_it_has_written(fault):
    unsafe = filter(would_miss_writes, HISTORIES)
    assert [each for each in unsafe if not is_waiting_after(fault, each)] == []


def test_a_node_that_gets_the_last_entry_does_not_wait():
    for history in HISTORIES:
        _first, primary, missing = after(history)
        missing.take(primary.catalogue.volumes[1])
        assert not (primary.waits or missing.waits), history


def test_a_node_that_has_missed_no_change_of_the_mounts_does_not_wait():
    for history in itertools.product(["db app", "db app other", "db other"], repeat=3):
        assert not after(history)[2].waits, history


def test_a_write_by_an_older_release_makes_no_node_wait():
    for history in HISTORIES:
        _first, primary, missing = after(history[:2])
        dropped = replace(written(primary.catalogue.volumes[1], history[2]), mounts_counter=0)
        primary.take(dropped)
        primary.tell(missing)
        missing.take(written(dropped, history[2]))
        assert not (primary.waits or missing.waits), history


def test_setting_the_lost_list_again_ends_the_wait():
    for history in HISTORIES:
        first, primary, missing = after(history)
        outdated = overtaken(first, history[0])
        for node in (primary, missing):
            node.take(outdated)
            node.take(written(outdated, history[-1]))
            assert not node.waits, history
