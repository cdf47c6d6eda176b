"""Random histories of a volume, whose undelete is judged by what each copy really contains."""

import itertools
import random
from dataclasses import dataclass, field, replace

import pytest

from repl.cluster.catalogue.model import wastebasket
from repl.cluster.catalogue.model.entries import Deletion
from repl.cluster.catalogue.model.reports import KeptReport
from repl.cluster.catalogue.model.wastebasket import Worth
from repl.cluster.catalogue.recovery import kept_copies
from repl.cluster.catalogue.requests import undeleting
from repl.messages.errors import ReplError
from tests.cluster.catalogue.test_kept_copies import IDS, LOSING, PLAIN, TOMBSTONE, cluster, copy

SEEDS = range(1500)
#: The generations of each node's copy, oldest first: without and with a time alone.
LINEAGES = {
    "a": [("ac", "ab"), ("ac", "ab", "a")],
    "b": [("ac", "ab"), ("ac", "ab", "b")],
    "c": [("ac",), ("ac", "c")],
}
SNAPSHOTS = (1, 2)


@dataclass
class Replica:
    """What a copy contains, whatever its node tells of it."""

    node: str
    generations: tuple[str, ...]
    snapshots: list[int] = field(default_factory=list)
    doubted: list[int] = field(default_factory=list)
    has_undo: bool = False
    has_damaged_block: bool = False
    has_damaged_snapshots: bool = False

    @property
    def writes(self):
        return {f"write in {each}" for each in self.generations}

    def contents(self, deleted):
        found = self.writes
        for each in set(self.snapshots) - set(deleted):
            found.add(f"snapshot {each}")
            if each not in self.doubted and not self.has_damaged_snapshots:
                found.add(f"good snapshot {each}")
        if self.has_undo:
            found.add(f"undo version on {self.node}")
        if not self.has_damaged_block:
            found.add("good block")
        return found

    def facts(self, worth, deleted):
        _node, facts = copy(self.node, *self.generations, worth=worth, snapshots=self.snapshots)
        history = replace(
            facts.history,
            doubted_snapshots=tuple(self.doubted),
            deleted_snapshots=tuple(set(deleted) - set(self.snapshots)),
            has_damage=self.has_damaged_block,
        )
        return replace(facts, history=history, has_undo_versions=self.has_undo)


def draw_replica(dice, node):
    def some(items, share):
        return [each for each in items if dice.random() < share]

    replica = Replica(node, LINEAGES[node][dice.random() < 0.2], some(SNAPSHOTS, 0.6))
    replica.doubted = some(replica.snapshots, 0.2)
    replica.has_undo = dice.random() < 0.1
    replica.has_damaged_block = dice.random() < 0.1
    replica.has_damaged_snapshots = node != "c" and dice.random() < 0.1
    return replica


def draw_cluster(dice, replicas, deleted):
    """Return the view and the inventories after the deletion. The copy on c is retired."""
    last_writes = replicas["a"].writes | replicas["b"].writes
    has_primary = dice.random() < 0.7
    copies = []
    for node, replica in replicas.items():
        worth = Worth.CURRENT if replica.writes >= last_writes else Worth.OLDER
        copies.append((node, replica.facts(worth if has_primary else Worth.UNKNOWN, deleted)))
    damaged_on = tuple(node for node, each in replicas.items() if each.has_damaged_snapshots)
    tombstone = replace(TOMBSTONE, deletion=Deletion(100, damaged_on=damaged_on))
    down = "".join(node for node in replicas if dice.random() < 0.2)
    view, inventories = cluster(copies, down=down, entries=(tombstone,))
    reports = {}
    for node, facts in copies:
        replica = replicas[node]
        kept = KeptReport(facts.kept, 0, len(replica.snapshots), None, int(replica.has_undo))
        reports[node] = replace(view.reports[node], wastebasket=(kept,))
    return replace(view, reports=reports), inventories


def play(seed):
    """Return what an undelete has done wrong, or None if it was refused."""
    dice = random.Random(seed)
    replicas = {node: draw_replica(dice, node) for node in IDS}
    deleted = [each for each in SNAPSHOTS if dice.random() < 0.2]
    view, inventories = draw_cluster(dice, replicas, deleted)
    order = replace(dice.choice([PLAIN, LOSING]), node=dice.choice(["", "", *IDS]))
    try:
        choice = undeleting.choose(view, order, inventories)
    except ReplError:
        return None
    random_id = itertools.count(100).__next__
    volume, _notes = undeleting.revive(view, order, choice, choice.chosen.kept, random_id)
    view = replace(view, catalogue=view.catalogue.merged([volume]))
    chosen = replicas[choice.chosen.node]
    faults = []
    for node, kept in view.kept():
        lost = replicas[node].contents(deleted) - chosen.contents(deleted)
        if lost and wastebasket.order_for(kept, view.catalogue):
            faults.append(f"{min(lost)} expires on {node}")
    if not is_repeated(view, order):
        faults.append("a repetition fails")
    is_newest = chosen.writes >= replicas["a"].writes | replicas["b"].writes
    if is_repeated(view, PLAIN) and not is_newest:
        faults.append("an older copy passes for the newest")
    return faults


def is_repeated(view, order):
    try:
        return undeleting.already_back(view, order) is not None
    except ReplError:
        return False


def test_an_undelete_gives_up_nothing_and_can_be_repeated():
    played = {seed: faults for seed in SEEDS if (faults := play(seed)) is not None}
    assert len(played) > len(SEEDS) // 3
    assert {seed: faults for seed, faults in played.items() if faults} == {}


@pytest.mark.parametrize("name", ["_has_more_snapshots", "_was_damaged", "_may_have_more"])
def test_the_histories_show_the_lack_of_a_rule(name, monkeypatch):
    monkeypatch.setattr(kept_copies, name, lambda *_arguments: False)
    assert any(map(play, SEEDS))
