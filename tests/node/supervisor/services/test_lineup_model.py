"""The lineups of three nodes, under random changes, crashes, full disks and losses of etcd."""

import itertools
import random
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import Catalogue, PlacedReplica, newer
from repl.cluster.catalogue.model.groups import mounts_of
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests.list_history import with_changes
from repl.node import heard_lineups
from repl.node.supervisor.services.group import Cluster, Group
from repl.node.supervisor.services.lineups import Lineups, notice_of, read_notice
from tests.node.supervisor.services.test_lineup_orders import BLANK, would_miss_writes, written

LISTS = ["", "app", "db app", "db app other", "db other", "old app", "db wal app"]
NAMES = "abc"
SEEDS = 100
STEPS = 60


class Node:
    """A supervisor and its worker. `stored`, `stored_lineups` and `files` outlast a crash."""

    def __init__(self, name, entry):
        self.name = name
        self.stored = entry
        self.stored_lineups = ()
        self.files = []
        self.is_full = False
        #: The entries whose lists have written this node's data, in that order.
        self.data = ()
        self.restart()

    def last_volume(self):
        return {"name": "db", "role": "primary" if self.is_primary else "secondary"}

    def view(self):
        return ClusterView(Catalogue().merged([self.entry]), {}, {})

    def restart(self):
        self.is_primary = False
        self.entry = self.stored
        self.lineups = Lineups()
        for lineup in (*self.stored_lineups, *self.files):
            self.lineups.add(BLANK.id, lineup)
        cluster = Cluster(self.view, None, None, None)
        self.group = Group(self.name, self, lambda: cluster, lambda: BLANK.id, self.lineups)
        self._follow_stored()

    def _follow_stored(self):
        self.lineups.hold([self.stored])
        self.group.outdated_list()  # the former list is still in effect
        self.group.start = keys.parsed(self.stored).start
        self.group.mounts = mounts_of(self.stored)

    def take(self, entry):
        before = self.view().catalogue
        self.entry = newer(self.entry, entry)
        self.lineups.keep_lost(self.name, before, self.view().catalogue, set())
        self.group.outdated_list()

    def store_lineups(self):
        if not self.is_full:
            self.stored_lineups = self.lineups.awaited(BLANK.id)
            self.files = []

    def store(self):
        self.store_lineups()
        if not self.is_full:
            self.stored = self.entry
            self._follow_stored()

    def hear(self, source, *, crashes):
        """Return whether the worker takes the data that follows the source's notice."""
        notice = notice_of(source.group.lineup())
        due = heard_lineups.to_store(notice, notice_of(self.group.lineup()))
        takes_data = not (self.is_full and any(is_needed for _, is_needed in due))
        told = read_notice(source.name, notice)
        stored = [] if self.is_full else [tuple(fields["changes"]) for fields, _ in due]
        self.files += [each for each in (told.own, *told.awaited) if each.changes in stored]
        if crashes:
            self.restart()
            return takes_data
        self.group.hear(told)
        return takes_data


class World:
    """The nodes and etcd."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.lists = self.random.sample(LISTS, self.random.choice([2, 3]))
        replicas = tuple(PlacedReplica(name, at, "/") for at, name in enumerate(NAMES, 1))
        self.entries = [with_changes(None, replace(BLANK, replicas=replicas))]
        #: By the nonce of an entry: its list, and the place of the entry that has set it.
        self.changes = {BLANK.nonce: ("", 0)}
        self.etcd = self.entries[0]
        self.write(self.random.choice(self.lists))
        self.nodes = [Node(name, self.etcd) for name in NAMES]
        self.trace = [self.changes[self.etcd.nonce]]

    def write(self, words, awaited=()):
        former = self.changes[self.etcd.nonce]
        self.etcd = written(self.etcd, words, awaited)
        self.changes[self.etcd.nonce] = former if former[0] == words else (words, len(self.entries))
        self.entries.append(self.etcd)

    def meet_etcd(self, node):
        node.take(self.etcd)
        self.etcd = node.entry
        if node.lineups.to_join(node.view().catalogue) and self.random.random() < 0.8:
            self.write(self.changes[self.etcd.nonce][0], node.lineups.awaited(BLANK.id))
            node.take(self.etcd)
        if self.random.random() < 0.8:
            node.store()
        return self.etcd.nonce

    def change(self, node):
        self.meet_etcd(node)
        self.write(self.random.choice(self.lists), node.lineups.awaited(BLANK.id))
        self.meet_etcd(node)
        if self.random.random() < 0.5:
            self.start(node)
        return self.changes[self.etcd.nonce], self.etcd.counter

    def restore_etcd(self, _node):
        """Go to any entry that there has been. The first one stands for an empty etcd."""
        self.etcd = self.random.choice(self.entries)
        return self.etcd.nonce

    def replicate(self, source):
        target = self.random.choice([each for each in self.nodes if each is not source])
        is_ahead = source.data[: len(target.data)] == target.data
        if target.is_primary or not is_ahead:
            return None
        crashes = self.random.random() < 0.3
        if target.hear(source, crashes=crashes):
            target.data = source.data
        return target.name, crashes

    def start(self, node):
        """Make a node with the newest data primary, and have it start its list if it may."""
        if any(len(each.data) > len(node.data) for each in self.nodes):
            return None
        for each in self.nodes:
            each.is_primary = each is node
        if node.group.outdated_list():
            return "waits"
        change = self.changes[node.stored.nonce]
        last = max((place for _, place in node.data), default=0)
        # The list may stand in for the last one that has run, or for one that was set after that.
        allowed = [words for words, place in self.changes.values() if place >= last]
        assert not all(would_miss_writes([change[0], each]) for each in allowed), self.trace
        node.data += (change,)
        return change

    def crash(self, node):
        node.restart()

    def store_lineups(self, node):
        node.store_lineups()

    def fill_or_free(self, node):
        node.is_full = not node.is_full and self.random.random() < 0.5
        return node.is_full

    def play(self, steps):
        # Uneven weights let one node miss a long series of changes.
        moves = list(itertools.product(steps, self.nodes))
        weights = [self.random.random() ** 3 for _ in moves]
        for step, node in self.random.choices(moves, weights, k=STEPS):
            self.trace.append(f"{step} {node.name}")
            self.trace[-1] += f" {getattr(self, step)(node)}"


ORDINARY = ["change", "meet_etcd", "replicate", "start"] * 2
ORDINARY += ["crash", "store_lineups", "fill_or_free"]


@pytest.mark.parametrize("losses", [0, 1, 3])
def test_no_list_runs_on_the_data_of_a_later_one(losses):
    for seed in range(SEEDS):
        World(seed).play(ORDINARY + ["restore_etcd"] * losses)


def test_no_node_waits_once_it_has_the_entry_of_an_etcd_that_has_lost_nothing():
    for seed in range(SEEDS):
        world = World(seed)
        world.play(ORDINARY)
        for node in world.nodes:
            node.is_full = False
            node.take(world.etcd)
            node.store()
            assert node.group.outdated_list() is None, world.trace


def test_setting_each_awaited_list_again_ends_any_wait():
    for seed in range(SEEDS):
        world = World(seed)
        world.play([*ORDINARY, "restore_etcd"])
        node = world.nodes[0]
        node.is_full = False
        world.meet_etcd(node)
        for words in [*world.lists, "", "db other app"]:
            world.write(words, node.lineups.awaited(BLANK.id))
            node.take(world.etcd)
            node.store()
        assert node.group.outdated_list() is None, world.trace
