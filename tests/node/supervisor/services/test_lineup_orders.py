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
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport, ReplicaReport
from repl.cluster.catalogue.requests import list_history
from repl.core.model.failover import NOTICE_CHARACTERS_MAX
from repl.node.supervisor.services.group import Cluster, Group
from repl.node.supervisor.services.lineups import Lineups, Told, notice_of, read_notice

ENTRIES = {
    "db": "mount:/db",
    "old": "mount:/old",
    "wal": {"service": "mount:/wal", "volume": "wal"},
    "app": "unit:app",
    "other": "unit:other",
    "subvol": {"service": "mount:/db", "options": "subvol=new"},
    "patient": {"service": "unit:app", "start_timeout_s": 900},
    "ip": "ip:10.0.0.9/24",
}
MOUNTS = {"db", "old", "wal", "subvol"}
LISTS = ["", "app", "db", "db app", "old app", "app db other", "db wal app", "db app other"]
LISTS += ["subvol app", "db other app", "ip", "db ip"]
HISTORIES = list(itertools.product(LISTS, ["app", "db wal app"], LISTS))
NONCES = itertools.count(1)
BLANK = VolumeEntry(1, "db", 1, (PlacedReplica("a", 1, "/a"), PlacedReplica("b", 2, "/b")))


def written(known, words, awaited=()):
    """Return the entry after a write that gives it this list, by a node with these lineups."""
    new = keys.with_services(known, [ENTRIES[each] for each in words.split()])
    mounted = (MountedVolume("wal", 2),) if "wal" in words else ()
    new = replace(new, counter=known.counter + 1, nonce=next(NONCES), mounted=mounted)
    return list_history.with_changes(known, new, awaited)


def by_older_release(entry):
    return replace(entry, list_changes=(), list_appends=0)


def would_miss_writes(history):
    """Return whether the first list starts anything that the last one does not, or not that way."""
    first, last = history[0].split(), history[-1].split()
    lacks_mount = bool(first and MOUNTS.intersection(last).difference(first))
    return lacks_mount or first != last[: len(first)]


class Node:
    """A node's catalogue and lineups. It is also its worker."""

    def __init__(self, name, entry):
        self.name, self.catalogue, self.lineups = name, Catalogue(), Lineups()
        self.reports = {}
        cluster = Cluster(lambda: ClusterView(self.catalogue, self.reports, {}), None, None, None)
        self.group = Group(name, self, lambda: cluster, lambda: entry.id, self.lineups)
        self.primary = "a"
        self.take(entry)

    def last_volume(self):
        role = "primary" if self.primary == self.name else "secondary"
        return {"name": "db", "role": role}

    def take(self, entry, *, has_etcd_gone_back=False):
        before, self.catalogue = self.catalogue, self.catalogue.merged([entry])
        in_doubt = {entry.id} if has_etcd_gone_back else set()
        self.lineups.keep_lost(self.name, before, self.catalogue, in_doubt)
        self.group.outdated_list()  # the former list is still in effect
        self.group.start, self.group.mounts = keys.parsed(entry).start, mounts_of(entry)

    def tell(self, other):
        other.group.hear(read_notice(self.name, notice_of(self.group.lineup())))

    def set(self, known, words):
        """Write the list, and return the entry."""
        self.take(entry := written(known, words, self.lineups.awaited(known.id)))
        return entry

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


@pytest.mark.parametrize("last", ["db app", "db patient", "db app other", "db app other ip"])
def test_a_list_that_is_the_beginning_of_the_last_one_does_not_wait(last):
    assert not after(["db app", "old app", last])[2].waits


def test_an_edit_of_an_outdated_list_does_not_make_up_for_a_lost_mount():
    first, _primary, missing = after(["app", "db app"])
    missing.take(written(overtaken(first, "app"), "app other"))
    assert missing.waits


def test_a_lost_change_by_an_older_release_makes_a_node_wait():
    first, primary, missing = after(["app"])
    primary.take(by_older_release(written(first, "db app")))
    primary.tell(missing)
    missing.take(overtaken(first, "app"))
    assert missing.waits


def after_loss_and_older_writes(history):
    """Return the outdated entry and both nodes, after an older release has written it."""
    entry, *nodes = after(history)
    entry = overtaken(entry, history[0])
    for has_etcd_gone_back in (True, False, False):
        entry = by_older_release(written(entry, history[0]))
        for node in nodes:
            node.take(entry, has_etcd_gone_back=has_etcd_gone_back)
    return entry, *nodes


def test_an_older_release_cannot_make_an_outdated_list_current():
    for history in filter(would_miss_writes, HISTORIES):
        _entry, primary, missing = after_loss_and_older_writes(history)
        assert primary.waits and missing.waits, history


def test_an_upgrade_does_not_make_an_outdated_list_current():
    for history in filter(would_miss_writes, HISTORIES):
        first, *nodes = after(history)
        upgraded = overtaken(by_older_release(overtaken(first, history[0])), history[0])
        for node in nodes:
            node.take(upgraded, has_etcd_gone_back=True)
            node.take(written(upgraded, history[0]))
            assert node.waits, history


def test_an_upgraded_node_heeds_a_list_that_etcd_has_lost():
    for history in filter(would_miss_writes, HISTORIES):
        first, primary, _missing = after(history)
        upgraded = Node("b", by_older_release(overtaken(first, history[0])))
        primary.tell(upgraded)
        assert upgraded.waits, history


def test_an_upgraded_node_does_not_wait_for_a_reported_list_that_it_has_changed():
    for words in LISTS:
        known = written(BLANK, "db app")
        returning, upgraded = Node("a", known), Node("b", by_older_release(written(known, words)))
        upgraded.reports["a"] = NodeReport(replicas={"db": ReplicaReport("db", 1, known.counter)})
        returning.tell(upgraded)
        assert not upgraded.waits, words


def test_an_edit_after_an_upgrade_does_not_make_up_for_a_lost_mount():
    first, primary, _missing = after(["app", "db app"])
    edited = written(by_older_release(overtaken(first, "app")), "app other")
    primary.take(edited, has_etcd_gone_back=True)
    assert primary.waits


def test_an_older_release_cannot_end_the_wait_with_a_list_in_between():
    first, _primary, missing = after(["app", "old app", "db app"])
    missing.take(by_older_release(overtaken(first, "old app")))
    assert missing.waits


@pytest.mark.parametrize(("reported", "in_doubt"), [(None, {1}), (0, {1}), (1, set())])
def test_only_a_report_of_the_list_shows_that_etcd_has_not_lost_it(reported, in_doubt):
    catalogue = Catalogue().merged([overtaken(written(BLANK, "app"), "app")])
    replicas = {"db": ReplicaReport("db", 1, reported)} if reported is not None else {}
    view = ClusterView(catalogue, {"a": NodeReport(replicas=replicas)}, {})
    assert list_history.unreported_lists(view, "a") == in_doubt


def test_an_older_release_can_set_the_lost_list_again():
    for history in HISTORIES:
        entry, *nodes = after_loss_and_older_writes(history)
        for node in nodes:
            node.take(by_older_release(written(entry, history[-1])))
            assert not node.waits, history


def test_an_upgraded_node_takes_no_change_for_a_lost_one():
    known = overtaken(written(BLANK, "db app"), "db app")
    for words in LISTS:
        node = Node("a", by_older_release(known))
        node.take(written(known, words))
        assert not node.waits, words


def test_a_secondary_tells_its_list_too():
    first = written(BLANK, "app")
    missing, current = Node("a", first), Node("b", written(first, "db app"))
    missing.primary = current.primary = None
    current.tell(missing)
    assert missing.waits


def test_another_outdated_secondary_does_not_end_the_wait():
    first, _primary, missing = after(["app", "db app"])
    other = Node("c", first)
    other.primary = None
    other.tell(missing)
    assert missing.waits


def test_a_primary_with_the_beginning_of_the_last_list_passes_that_on():
    first, _primary, missing = after(["db", "db other", "db app"])
    between = Node("c", written(first, "db other"))
    missing.primary = "b"
    missing.tell(between)
    assert between.waits


def test_a_write_by_an_older_release_makes_no_node_wait():
    for history in HISTORIES:
        _first, primary, missing = after(history[:2])
        dropped = by_older_release(written(primary.catalogue.volumes[1], history[2]))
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


@pytest.mark.parametrize("is_guessed", [False, True])
def test_a_restored_etcd_does_not_bring_back_a_list_that_was_undone(is_guessed):
    for words, between in itertools.product(LISTS, LISTS):
        first = written(BLANK, words)
        restored = written(first, between)
        missing = Node("b", first)
        Node("a", written(restored, words)).tell(missing)
        missing.take(by_older_release(overtaken(restored, between)) if is_guessed else restored)
        assert missing.waits or not would_miss_writes([between, words]), (words, between)


def test_two_restores_of_etcd_do_not_bring_back_a_list_that_was_undone():
    history = ["db app", "old app", "db app", "app", "db app"]
    entries = list(itertools.accumulate(history, written, initial=BLANK))[1:]
    missing = Node("b", entries[0])
    Node("a", entries[-1]).tell(missing)
    for restored in entries[1:4]:
        missing.take(restored)
    assert missing.waits


def test_a_lost_change_does_not_replace_a_list_that_was_set_after_the_loss():
    first = written(BLANK, "old app")
    lost = overtaken(written(overtaken(first, "old app"), "app"), "app")
    node = Node("a", written(first, "db app"))
    node.take(lost)
    assert node.waits


def test_a_change_passes_after_the_lost_list_was_set_again():
    first, _primary, missing = after(["app", "old app", "app", "old app", "db app"])
    again = missing.set(first, "db app")
    assert not missing.waits
    missing.take(written(again, "db other app"))
    assert not missing.waits


def test_a_node_that_passes_a_guessed_list_on_still_tells_its_own():
    for history in filter(would_miss_writes, HISTORIES):
        first, source, _missing = after(history)
        outdated = by_older_release(overtaken(first, history[0]))
        upgraded, third = Node("b", outdated), Node("c", outdated)
        source.primary = None
        upgraded.tell(source)
        source.tell(third)
        assert third.waits, history


def test_no_edit_of_an_outdated_list_ends_the_wait():
    first, _primary, missing = after(["db app", "db other"])
    missing.set(overtaken(first, "db app"), "db app other")
    assert missing.waits


def test_a_lost_change_does_not_replace_the_first_list_of_a_volume():
    created = list_history.with_changes(None, BLANK)
    lost = written(overtaken(created, ""), "app")
    node = Node("a", written(created, "db app"))
    node.take(lost)
    assert node.waits


def test_a_node_that_has_missed_more_changes_than_an_entry_names_does_not_wait():
    entry = written(BLANK, "old app")
    node = Node("a", entry)
    for words in ["app", "db app"] * list_history.CHANGES_MAX:
        entry = written(entry, words)
    node.take(entry)
    assert not node.waits


def test_a_copy_that_an_older_release_has_kept_makes_no_node_wait():
    known = overtaken(written(BLANK, "db app"), "db app")
    for words in LISTS:
        current = Node("b", written(known, words))
        Node("a", by_older_release(known)).tell(current)
        assert not current.waits, words


def test_a_notice_holds_many_long_lineups():
    lists = ("0" * 16,) * 33
    changes = (f"{2**63}-000000-00000000",) * list_history.CHANGES_MAX
    lineup = list_history.Lineup("a", "0" * 64, lists, changes)
    assert len(notice_of(Told(lineup, (lineup,) * 20))) <= NOTICE_CHARACTERS_MAX


def test_a_list_can_be_set_again_after_many_lost_changes():
    first, _primary, missing = after(["app", *["old app", "db app"] * list_history.CHANGES_MAX])
    missing.set(missing.set(first, "db app"), "db other app")
    assert not missing.waits


def test_a_node_that_refuses_the_first_list_makes_no_other_node_wait():
    entry = overtaken(written(BLANK, "app"), "app")
    refusing, other = Node("a", entry), Node("b", entry)
    refusing.lineups.hold([list_history.with_list_of(None, keys.with_services(entry, []))])
    refusing.tell(other)
    assert not other.waits


def test_a_node_keeps_its_list_if_the_outdated_entry_has_lost_its_replica_too():
    first = written(BLANK, "app")
    node = Node("b", written(first, "db app"))
    node.take(replace(overtaken(first, "app"), replicas=BLANK.replicas[:1]))
    node.take(overtaken(overtaken(first, "app"), "app"))
    assert node.waits


def test_a_stray_entry_that_is_taken_back_does_not_replace_a_later_list():
    first = written(BLANK, "app")
    lineups = Lineups()
    before = Catalogue(strays={first.id: written(first, "db app")})
    lineups.keep_lost("a", before, Catalogue().merged([overtaken(first, "app")]), set())
    assert lineups.awaited(first.id)
