"""Which kept copy an undelete uses, and what becomes of the others."""

import itertools
import re
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import forgetting, wastebasket
from repl.cluster.catalogue.model.entries import (
    Catalogue,
    Deletion,
    NodeEntry,
    PlacedReplica,
    Provenance,
    Standby,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import (
    FEATURE_LEVEL,
    RENAME_LEVEL,
    ClusterView,
    DiskReport,
    KeptReport,
    NodeReport,
)
from repl.cluster.catalogue.model.wastebasket import DiscardCause, Kept, Worth
from repl.cluster.catalogue.recovery.kept_copies import (
    Inventory,
    KeptFacts,
    nodes_with_other_copies,
)
from repl.cluster.catalogue.requests import orders, undeleting
from repl.cluster.catalogue.requests.undeleting import Undelete
from repl.core.model.lineage import Generation, Origin
from repl.core.model.record import VolumeRecord
from repl.messages.errors import ReplError
from repl.node.supervisor.wastebasket.files import history_of

#: Each node's id, which is also the id of its replica.
IDS = {"a": 1 << 40, "b": 2 << 40, "c": 3 << 40}
REPLICAS = tuple(PlacedReplica(node, IDS[node], f"/srv/db.{node}.img") for node in "ab")
TOMBSTONE = VolumeEntry(7, "db", 1 << 20, REPLICAS, is_deleted=True, deletion=Deletion(100))
PLAIN = Undelete("db", "db")
LOSING = replace(PLAIN, loses_data=True)


def copy(node, *generations, worth=Worth.UNKNOWN, snapshots=(), **facts):
    """Return a copy whose generations, oldest first, are written as their members' names."""
    lineage = []
    for counter, members in enumerate(generations, 1):
        ids = tuple(sorted(IDS[each] for each in members))
        identity = hash((counter, ids)) & (1 << 62) - 1
        primary = IDS[members[0]]
        lineage.insert(0, Generation(counter, identity, primary, ids, True, Origin.PROMOTED, 0))
    record = VolumeRecord(IDS[node], 1 << 20, 9, tuple(lineage), boot_id="boot", **facts)
    cause = DiscardCause.RETIRED if node == "c" else DiscardCause.DELETED
    worth = Worth.OLDER if node == "c" else worth
    kept = Kept(IDS[node], 7, "db", cause, worth, f"/srv/db.{node}.img", 1 << 20)
    kept = replace(kept, counter=len(lineage))
    return node, KeptFacts(kept, history_of(record, snapshots))


def cluster(copies, *, down="", old="", entries=(TOMBSTONE,)):
    """Return the view and the inventories."""
    reports = {}
    inventories = {}
    for node in IDS:
        own = tuple(facts for place, facts in copies if place == node)
        reports[node] = NodeReport(
            keep_s=60,
            disks=(DiskReport("/srv", filesystem=1, capacity_bytes=1 << 30),),
            wastebasket=tuple(KeptReport(each.kept) for each in own),
            feature_level=0 if node in old else FEATURE_LEVEL,
        )
        if node not in down + old:
            inventories[node] = Inventory(own)
    catalogue = Catalogue().merged([*(NodeEntry(node, f"{node}:1") for node in IDS), *entries])
    silent_s = {node: 99.0 if node in down else 0.0 for node in IDS}
    return ClusterView(catalogue, reports, silent_s), inventories


def outcome(copies, order=PLAIN, **state):
    """Return the node of the chosen copy, or the code of the refusal."""
    view, inventories = cluster(copies, **state)
    try:
        return undeleting.choose(view, order, inventories).chosen.node
    except ReplError as error:
        return error.code


def undeleted(copies, order, **state):
    """Return the view after an undelete, and the new volume."""
    view, inventories = cluster(copies, **state)
    choice = undeleting.choose(view, order, inventories)
    random_id = itertools.count(100).__next__
    volume, _notes = undeleting.revive(view, order, choice, choice.chosen.kept, random_id)
    return replace(view, catalogue=view.catalogue.merged([volume])), volume


MOVED = [copy("a", "ac", "ab"), copy("b", "ac", "ab"), copy("c", "ac")]
BEHIND = [copy("a", "ab", "a"), copy("b", "ab")]
DIVERGED = [copy("a", "ab", "a"), copy("b", "ab", "b")]


@pytest.mark.parametrize("order", [PLAIN, LOSING])
def test_the_last_replicas_outrank_a_retired_one_although_no_primary_was_asked(order):
    assert outcome(MOVED, order) == "a"


def test_the_replica_that_has_continued_alone_outranks_its_peer():
    assert outcome([copy("a", "ab"), copy("b", "ab", "b")]) == "b"


def test_a_replica_that_has_lost_its_cache_is_outranked_by_its_peer():
    assert outcome([copy("a", "ab", cache_lost=True), copy("b", "ab")]) == "b"


@pytest.mark.parametrize(
    ("copies", "state"),
    [
        pytest.param(DIVERGED, {}, id="split-brain"),
        pytest.param(BEHIND, {"down": "a"}, id="the newer one is down"),
        pytest.param(BEHIND[1:], {"down": "a"}, id="a node has missed the deletion"),
        pytest.param(MOVED, {"down": "ab"}, id="only the retired one is up"),
        pytest.param(MOVED, {"old": "ab"}, id="release 0.4 tells no lineage"),
        pytest.param([copy("a", "ab", "a", worth=Worth.MISSING), BEHIND[1]], {}, id="unmounted"),
        pytest.param(
            [copy("a", "ab", "a", everything_suspect=True), BEHIND[1]], {}, id="disk error"
        ),
    ],
)
def test_losing_data_is_no_choice_between_copies(copies, state):
    assert outcome(copies, LOSING, **state) == "KEPT_AMBIGUOUS"


def test_a_refusal_lists_each_copy_and_offers_each_fork():
    view, inventories = cluster([*DIVERGED, copy("c", "ac")])
    with pytest.raises(ReplError) as refusal:
        undeleting.choose(view, PLAIN, inventories)
    assert [node for node in IDS if f"{IDS[node]:016x} on" in refusal.value.why] == ["a", "b", "c"]
    assert [node for node in IDS if f"--id {IDS[node]:016x}" in refusal.value.next_step] == [
        "a",
        "b",
    ]


def test_a_file_that_is_gone_from_a_mounted_disk_is_not_waited_for():
    node, facts = copy("a", "ab", "a", worth=Worth.MISSING)
    assert outcome([(node, replace(facts, is_erased=True)), BEHIND[1]], LOSING) == "b"


def test_a_current_copy_needs_no_answer_from_its_peer():
    assert outcome([copy("a", "ab", worth=Worth.CURRENT)], down="b") == "a"


def test_a_copy_whose_peer_is_lost_may_lack_writes():
    assert outcome(BEHIND[1:]) == "KEPT_NOT_CURRENT"


@pytest.mark.parametrize("choice", [{"node": "b"}, {"entry_id": IDS["b"]}])
def test_an_operator_may_choose_an_older_copy_only_by_accepting_the_loss(choice):
    assert outcome(BEHIND, replace(PLAIN, **choice)) == "KEPT_NOT_CURRENT"
    assert outcome(BEHIND, replace(LOSING, **choice)) == "b"


def test_a_volumes_id_still_names_its_newest_copy():
    assert outcome(MOVED, replace(PLAIN, entry_id=TOMBSTONE.id)) == "a"


def test_a_slow_clock_does_not_bring_back_the_volume_from_before_an_undelete():
    later = replace(TOMBSTONE, id=8, origin=7, deletion=Deletion(50), replicas=REPLICAS[1:])
    node, facts = copy("b", "b", worth=Worth.CURRENT)
    copies = [copy("a", "ab", worth=Worth.CURRENT)]
    copies.append((node, replace(facts, kept=replace(facts.kept, entry_id=8))))
    assert outcome(copies, entries=(TOMBSTONE, later)) == "b"


def test_only_the_copies_that_the_chosen_one_covers_expire():
    copies = [copy("a", "ac", "ab", "a"), copy("b", "ac", "ab"), copy("c", "ac")]
    view, _volume = undeleted(copies, replace(LOSING, node="b"))
    expires = {
        node: bool(wastebasket.order_for(each.kept, view.catalogue)) for node, each in copies
    }
    assert (expires["a"], expires["c"]) == (False, True)


def test_a_twin_with_a_snapshot_of_its_own_is_spared():
    copies = [copy("a", "ab", snapshots=(1,)), copy("b", "ab", snapshots=(2,))]
    assert undeleted(copies, PLAIN)[1].provenance.spared == (IDS["b"],)


def with_history(of, **changes):
    node, facts = of
    return node, replace(facts, history=replace(facts.history, **changes))


def with_undo(of):
    node, facts = of
    return node, replace(facts, has_undo_versions=True)


def spared(copies, order=PLAIN, **state):
    ids = undeleted(copies, order, **state)[1].provenance.spared
    return "".join(node for node in IDS if IDS[node] in ids)


A = with_history(copy("a", "ac", "ab", worth=Worth.CURRENT, snapshots=(1,)), deleted_snapshots=(2,))
B = copy("b", "ac", "ab", worth=Worth.CURRENT, snapshots=(1,))


@pytest.mark.parametrize(
    "copies",
    [
        pytest.param([with_history(A, has_damage=True), B], id="damage"),
        pytest.param([with_history(A, doubted_snapshots=(1,)), B], id="unverified snapshot"),
        pytest.param([A, with_undo(B)], id="undo version"),
    ],
)
class TestATwinThatHasMore:
    def test_is_preferred(self, copies):
        assert outcome(copies) == "b"

    def test_is_spared(self, copies):
        assert spared(copies, replace(PLAIN, node="a")) == "b"


@pytest.mark.parametrize(
    ("retired", "is_spared"),
    [
        pytest.param(copy("c", "ac"), False, id="nothing more"),
        pytest.param(copy("c", "ac", snapshots=(1, 2)), False, id="deleted snapshot"),
        pytest.param(copy("c", "ac", snapshots=(3,)), True, id="only copy of a snapshot"),
        pytest.param(copy("c", "ac", "c"), True, id="writes of its own"),
        pytest.param(with_undo(copy("c", "ac")), True, id="undo version"),
    ],
)
def test_an_undelete_spares_a_retired_copy_that_has_more(retired, is_spared):
    assert spared([A, B, retired]) == "c" * is_spared


def test_of_the_silent_copies_without_snapshots_only_the_retired_one_is_spared():
    assert spared([A, B, copy("c", "ac")], down="bc") == "c"


def test_a_twin_that_is_down_is_spared_for_the_undo_version_in_its_last_report():
    view, inventories = cluster([A, B], down="b")
    report = replace(view.reports["b"], wastebasket=(KeptReport(B[1].kept, undo_versions=1),))
    view = replace(view, reports={**view.reports, "b": report})
    assert [each.node for each in undeleting.choose(view, PLAIN, inventories).spared] == ["b"]


def test_a_twin_that_is_down_is_spared_for_the_snapshots_in_its_last_report():
    view, inventories = cluster([A, B], down="b")
    report = replace(view.reports["b"], wastebasket=(KeptReport(B[1].kept, snapshots=1),))
    view = replace(view, reports={**view.reports, "b": report})
    assert [each.node for each in undeleting.choose(view, PLAIN, inventories).spared] == ["b"]


def test_a_twin_whose_snapshots_cannot_be_read_is_spared():
    node, facts = copy("b", "ac", "ab", worth=Worth.CURRENT)
    assert spared([A, (node, replace(facts, has_unreadable_snapshots=True))]) == "b"


def test_a_twin_is_preferred_to_one_that_listed_damage_at_the_deletion():
    tombstone = replace(TOMBSTONE, deletion=Deletion(100, damaged_on=("a",)))
    assert outcome([A, B], entries=(tombstone,)) == "b"


HEIR = VolumeEntry(8, "db", 1 << 20, (), origin=TOMBSTONE.id, born_s=200)
DELETED_HEIR = replace(HEIR, is_deleted=True, deletion=Deletion(300))


@pytest.mark.parametrize(
    ("entries", "heir_ids"),
    [
        pytest.param([TOMBSTONE, HEIR], [8], id="undeleted"),
        pytest.param([TOMBSTONE, DELETED_HEIR], [], id="deleted again"),
        pytest.param([TOMBSTONE, DELETED_HEIR, replace(HEIR, id=9, origin=8)], [9], id="twice"),
        pytest.param([TOMBSTONE, replace(HEIR, name="old", born_s=50)], [], id="earlier copy"),
        pytest.param([replace(TOMBSTONE, deletion=Deletion(100, 0, True)), HEIR], [], id="purged"),
    ],
)
def test_a_copy_waits_only_for_a_volume_that_has_undone_its_deletion(entries, heir_ids):
    heirs = wastebasket.heirs_of(B[1].kept, Catalogue().merged(entries))
    assert [each.id for each in heirs] == heir_ids


def test_the_time_of_a_copy_begins_again_when_the_undeleted_volume_is_deleted():
    catalogue = Catalogue().merged([TOMBSTONE, DELETED_HEIR])
    assert wastebasket.last_deletion_s(B[1].kept, catalogue) == DELETED_HEIR.deletion.at_s


def test_the_device_of_a_spared_copy_is_not_overwritten():
    copies = [
        (node, replace(each, kept=replace(each.kept, is_device=True, backing="/dev/db")))
        for node, each in DIVERGED
    ]
    _view, volume = undeleted(copies, replace(LOSING, node="a"))
    assert not volume.replicas[1].is_device


def test_a_purge_erases_a_spared_copy():
    view, _volume = undeleted(DIVERGED, replace(LOSING, node="a"))
    purged = replace(TOMBSTONE, deletion=Deletion(is_purged=True), counter=1)
    assert wastebasket.order_for(DIVERGED[1][1].kept, view.catalogue.merged([purged]))


def test_the_spared_copies_outlast_a_write_by_an_older_release():
    view, volume = undeleted(DIVERGED, replace(LOSING, node="a"))
    rewritten = replace(volume, provenance=None, counter=volume.counter + 1)
    assert view.catalogue.merged([rewritten]).named("db").provenance == volume.provenance


def test_the_tombstone_that_spares_a_copy_is_not_forgotten(monkeypatch):
    monkeypatch.setattr(forgetting, "TOMBSTONES_KEPT", 0)
    heir = replace(TOMBSTONE, id=8, replicas=(), provenance=Provenance("a", 1, (IDS["b"],)))
    view, _inventories = cluster(DIVERGED[1:], entries=(TOMBSTONE, heir))
    digest = forgetting.digest_of(view.catalogue)
    reports = {node: replace(each, stored_digest=digest) for node, each in view.reports.items()}
    assert forgetting.next_horizon(replace(view, reports=reports), 1000) is None


def test_a_repeated_undelete_succeeds_only_for_the_same_copy():
    order = replace(LOSING, entry_id=IDS["a"])
    view, volume = undeleted(DIVERGED, order)
    assert undeleting.already_back(view, order) == volume
    for other in (replace(order, entry_id=IDS["b"]), replace(LOSING, node="b")):
        with pytest.raises(ReplError) as refusal:
            undeleting.already_back(view, other)
        assert refusal.value.code == "VOLUME_EXISTS"


@pytest.mark.parametrize("order", [PLAIN, replace(PLAIN, entry_id=TOMBSTONE.id)])
def test_a_repeated_undelete_succeeds_beside_a_spared_copy_that_is_no_newer(order):
    view, volume = undeleted([with_undo(A), with_undo(B)], order)
    assert undeleting.already_back(view, order) == volume


def test_a_repeated_undelete_of_a_running_volume_succeeds_beside_an_older_copy():
    copies = [copy("a", "ac", "ab", worth=Worth.OLDER), copy("c", "ac")]
    running = VolumeEntry(7, "db", 1 << 20, REPLICAS[1:])
    order = replace(LOSING, new_name="old")
    view, volume = undeleted(copies, order, entries=(running,))
    assert undeleting.already_back(view, order) == volume


def test_a_repeated_undelete_succeeds_after_a_write_by_release_0_5():
    view, volume = undeleted([with_undo(A), with_undo(B)], PLAIN)
    provenance = replace(volume.provenance, covered=())
    rewritten = replace(volume, provenance=provenance, counter=volume.counter + 1)
    view = replace(view, catalogue=view.catalogue.merged([rewritten]))
    assert undeleting.already_back(view, PLAIN).id == volume.id


def refusal_of(copies, order, **state):
    view, inventories = cluster(copies, **state)
    with pytest.raises(ReplError) as refusal:
        undeleting.choose(view, order, inventories)
    return refusal.value


def test_the_copies_of_an_earlier_volume_are_named_if_the_last_one_has_none():
    purged = VolumeEntry(8, "db", 1 << 20, (), is_deleted=True, deletion=Deletion(200, 0, True))
    refusal = refusal_of(BEHIND, PLAIN, entries=(TOMBSTONE, purged))
    assert refusal.next_step.endswith(f"replctl undelete db --id {TOMBSTONE.id:016x}")


def test_a_mistyped_id_is_not_taken_for_the_loss_of_all_copies():
    refusal = refusal_of(BEHIND, replace(PLAIN, entry_id=0xBAD))
    assert refusal.next_step.endswith(f"replctl undelete db --id {TOMBSTONE.id:016x}")


def test_the_newer_copy_is_offered_before_the_older_one_that_was_named():
    advice = refusal_of(BEHIND, replace(PLAIN, entry_id=IDS["b"])).next_step
    assert re.findall(r"--id (\w+)", advice) == [f"{IDS[node]:016x}" for node in "ab"]


def test_the_advice_to_take_another_name_keeps_the_choice_of_the_copy():
    live = VolumeEntry(8, "db", 1 << 20, REPLICAS)
    order = replace(LOSING, entry_id=IDS["b"], node="b")
    view, _inventories = cluster(BEHIND, entries=(TOMBSTONE, live))
    with pytest.raises(ReplError) as refusal:
        undeleting.already_back(view, order)
    advice = refusal.value.next_step
    assert advice.endswith(f"undelete db --id {IDS['b']:016x} --from b --as NAME --lose-data")


def test_a_copy_from_before_a_restore_is_not_passed_over():
    node, facts = copy("c", "cb", "c")
    before = node, replace(facts, history=replace(facts.history, volume_id=8))
    restored = [copy(each, "ab", worth=Worth.CURRENT) for each in "ab"]
    assert outcome([*restored, before]) == "KEPT_AMBIGUOUS"


def test_a_node_with_several_other_copies_is_named_once():
    _node, first = copy("a", "ab")
    second = replace(first, kept=replace(first.kept, id=IDS["a"] + 1))
    _node, erased = copy("b", "ab")
    view, _inventories = cluster([("a", first), ("a", second), ("b", erased)])
    assert nodes_with_other_copies(view, erased.kept) == ["a"]


@pytest.mark.parametrize(
    ("of_twin", "new_name", "is_backed_up"),
    [({}, "db", True), ({}, "other", False), ({"start": ["unit:app"]}, "db", False)],
)
def test_a_copy_that_was_undeleted_to_be_read_takes_no_settings_from_the_volume(
    of_twin, new_name, is_backed_up
):
    settings = {"backup": {"store": "far", "every": "1h"}}
    replicas = (PlacedReplica("c", 5, "/srv/old.img"),)
    twin = VolumeEntry(8, "old", 1 << 20, replicas, of_twin, origin=TOMBSTONE.id)
    view, inventories = cluster(MOVED[:2], entries=(TOMBSTONE, twin))
    reports = {node: replace(each, stores=("far",)) for node, each in view.reports.items()}
    view = replace(view, reports=reports)
    order = Undelete("db", new_name)
    choice = undeleting.choose(view, order, inventories)
    kept = replace(choice.chosen.kept, settings=settings)
    volume, _notes = undeleting.revive(view, order, choice, kept, itertools.count(100).__next__)
    assert ("backup" in volume.settings) == is_backed_up


def second_copy(*entries, level=FEATURE_LEVEL):
    """Return the volume `old`, which is made of the retired copy beside these entries."""
    view, inventories = cluster(MOVED[2:], entries=entries)
    reports = {node: replace(each, feature_level=level) for node, each in view.reports.items()}
    view = replace(view, reports=reports)
    order = Undelete("db", "old", IDS["c"], loses_data=True)
    choice = undeleting.choose(view, order, inventories)
    kept = replace(choice.chosen.kept, settings={"snapshots": {"daily": 1}})
    return undeleting.revive(view, order, choice, kept, itertools.count(100).__next__)[0]


LIVE = replace(TOMBSTONE, is_deleted=False, deletion=None)


@pytest.mark.parametrize(
    ("entries", "is_second"),
    [
        pytest.param([TOMBSTONE], False, id="deleted"),
        pytest.param([LIVE], True, id="live"),
        pytest.param([TOMBSTONE, HEIR], True, id="undeleted"),
        pytest.param([TOMBSTONE, DELETED_HEIR, replace(HEIR, id=9, origin=8)], True, id="twice"),
    ],
)
def test_nothing_changes_a_second_copy_by_itself(entries, is_second):
    volume = second_copy(*entries)
    assert volume.provenance.is_second_copy == is_second
    assert ("snapshots" in volume.settings) != is_second


FOLLOWED = Standby("far", "db", "1", 30)


@pytest.mark.parametrize(
    "entries",
    [
        pytest.param([replace(LIVE, standby=FOLLOWED)], id="live"),
        pytest.param([replace(LIVE, standby_counter=2)], id="activated"),
        pytest.param([replace(TOMBSTONE, standby=FOLLOWED), HEIR], id="undeleted"),
    ],
)
def test_a_node_of_release_0_5_makes_no_second_copy_of_a_standby(entries):
    with pytest.raises(ReplError) as refusal:
        second_copy(*entries, level=RENAME_LEVEL)
    assert refusal.value.code == "PEER_TOO_OLD"


@pytest.mark.parametrize("mounts", [True, False])
def test_a_schedule_stays_off_while_the_mounts_of_other_volumes_do(mounts):
    node, facts = copy("a", "ab", worth=Worth.CURRENT)
    start = [{"service": "mount:/srv/wal", "volume": "wal"}] if mounts else []
    settings = {"start": start, "backup": {"store": "nas", "every": "1h"}}
    facts = replace(facts, kept=replace(facts.kept, settings=settings))
    view, inventories = cluster([(node, facts)])
    reports = {name: replace(each, stores=("nas",)) for name, each in view.reports.items()}
    view = replace(view, reports=reports)
    choice = undeleting.choose(view, PLAIN, inventories)
    volume, _notes = undeleting.revive(view, PLAIN, choice, facts.kept, itertools.count(9).__next__)
    assert ("backup" in volume.settings) != mounts


@pytest.mark.parametrize(
    "start",
    [
        [{"service": "mount:/srv/wal", "volume": "wal"}, "unit:app"],
        ["mount:/srv/db", "unit:app"],
        ["mount:/srv/db"],
        ["unit:srv-db.mount", "unit:app"],
        ["unit:other"],
        [],
    ],
)
def test_nothing_of_a_list_is_enabled_that_has_missed_a_change(start):
    node, facts = copy("a", "ab", worth=Worth.CURRENT)
    outdated = {"start": ["unit:app"], "backup": {"store": "nas", "every": "1h"}}
    leader = replace(TOMBSTONE, is_deleted=False, settings={"start": start})
    leader = replace(leader, list_changes=("1", "2"))
    view, inventories = cluster([(node, facts)], entries=[orders.tombstone(leader, Deletion())])
    reports = {name: replace(each, stores=("nas",)) for name, each in view.reports.items()}
    view = replace(view, reports=reports)
    choice = undeleting.choose(view, PLAIN, inventories)
    kept = replace(facts.kept, settings=outdated)
    volume, _notes = undeleting.revive(view, PLAIN, choice, kept, itertools.count(9).__next__)
    assert volume.settings == {}
