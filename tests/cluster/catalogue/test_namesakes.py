"""A request means a volume or a snapshot, and never another one that has the same name."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import fates, forgetting
from repl.cluster.catalogue.model.entries import (
    Catalogue,
    Creation,
    Deletion,
    PlacedReplica,
    Provenance,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import FileVolume
from repl.cluster.catalogue.model.wastebasket import DiscardCause, Worth
from repl.cluster.catalogue.requests import orders, undeleting
from repl.cluster.catalogue.requests.undeleting import Undelete
from repl.messages.errors import ReplError
from repl.messages.fates import FormerName
from tests.cluster.catalogue import three
from tests.cluster.catalogue.test_kept_copies import REPLICAS, cluster, copy

PLAIN = Undelete("db", "db")
REAL = VolumeEntry(7, "db", 1 << 20, REPLICAS[:1], volume_id=70, born_s=10)
#: It was renamed aside, and back.
RETURNED = replace(REAL, former_names=(FormerName("db", 20), FormerName("aside", 50)))
OTHER = VolumeEntry(8, "db", 1 << 20, REPLICAS[1:], volume_id=80, born_s=30)
#: An undelete has made it of a former replica of REAL.
HEIR = replace(OTHER, origin=REAL.id, provenance=Provenance("c", 99))


def deleted(volume, at_s, **more):
    return replace(volume, is_deleted=True, deletion=Deletion(at_s, **more))


def kept_of(volume, **fields):
    """Return the current copy of a volume, on the node of its replica."""
    node, facts = copy(volume.nodes[0], volume.nodes[0], worth=Worth.CURRENT)
    return node, replace(facts, kept=replace(facts.kept, entry_id=volume.id, **fields))


def written(*steps):
    """Return the entries after each has been written at its time, by the writer's clock."""
    catalogue = Catalogue()
    for now_s, volume in steps:
        volume = forgetting.admitted(catalogue, volume, now_s)
        catalogue = catalogue.merged([volume])
    return catalogue


def undeleted_id(entries, copies=None, order=PLAIN):
    view, inventories = cluster(copies or [kept_of(REAL), kept_of(OTHER)], entries=entries)
    return undeleting.choose(view, order, inventories).chosen.kept.entry_id


def refusal_of(action, *arguments):
    with pytest.raises(ReplError) as refusal:
        action(*arguments)
    return refusal.value


def test_undelete_takes_a_volume_that_was_deleted_after_its_own_copy():
    assert undeleted_id([deleted(HEIR, 40), deleted(RETURNED, 60)]) == REAL.id


@pytest.mark.parametrize("second_s", [100, 5], ids=["in the same second", "by a slow clock"])
def test_undelete_takes_the_volume_whose_deletion_was_written_last(second_s):
    steps = [(1, OTHER), (100, deleted(OTHER, 100)), (2, REAL), (second_s, deleted(REAL, second_s))]
    assert undeleted_id(written(*steps).volumes.values()) == REAL.id


def test_a_repeated_deletion_keeps_its_time():
    first = deleted(OTHER, 100)
    purged = orders.tombstone(first, Deletion(300, is_purged=True))
    catalogue = written((100, first), (200, deleted(REAL, 200)), (300, replace(purged, counter=1)))
    assert catalogue.volumes[OTHER.id].deletion.at_s == 100


def test_undelete_lists_the_volumes_that_an_older_release_has_deleted_in_one_second():
    refusal = refusal_of(undeleted_id, [deleted(REAL, 100), deleted(OTHER, 100)])
    assert refusal.code == "KEPT_AMBIGUOUS"
    assert all(f"--id {each.id:016x}" in refusal.next_step for each in (REAL, OTHER))


def test_undelete_prefers_a_deleted_volume_to_a_former_replica_of_its_namesake():
    former = kept_of(OTHER, cause=DiscardCause.RETIRED, worth=Worth.OLDER, since_s=200)
    order = Undelete("db", "old", loses_data=True)
    assert undeleted_id([deleted(REAL, 100), OTHER], [kept_of(REAL), former], order) == REAL.id


def test_a_creation_that_was_undone_is_no_deleted_volume():
    entries = [deleted(REAL, 100), deleted(OTHER, 200, is_undo=True)]
    assert undeleted_id(entries, [kept_of(REAL)]) == REAL.id


def repeat(order, entries, copies=()):
    view, _inventories = cluster(copies, entries=entries)
    return undeleting.already_back(view, order)


U = replace(HEIR, name="u")


@pytest.mark.parametrize("origin", [REAL, deleted(REAL, 20)], ids=["running", "deleted"])
def test_a_repeated_undelete_finds_its_volume(origin):
    assert repeat(Undelete("db", "u"), [origin, U]) == U


@pytest.mark.parametrize("entries", [[deleted(REAL, 20), U], [U]], ids=["known", "forgotten"])
def test_an_undelete_of_a_mistyped_name_repeats_no_other(entries):
    assert refusal_of(repeat, Undelete("typo", "u"), entries).code == "VOLUME_EXISTS"


@pytest.mark.parametrize("entry_id", [0, REAL.id])
def test_a_copy_from_before_the_deletion_does_not_pass_for_the_undeleted_volume(entry_id):
    entries = written((10, REAL), (30, U), (30, deleted(REAL, 30))).volumes.values()
    order = Undelete("db", "u", entry_id)
    assert refusal_of(repeat, order, entries, [kept_of(REAL)]).code == "VOLUME_EXISTS"


def test_an_older_copy_that_was_chosen_does_not_pass_for_the_newest():
    newest = kept_of(REAL)
    older = replace(U, provenance=Provenance("c", 99, (newest[1].kept.id,)))
    refusal = refusal_of(repeat, Undelete("db", "u"), [deleted(REAL, 20), older], [newest])
    assert refusal.code == "VOLUME_EXISTS"


def test_a_copy_that_had_the_name_for_a_while_does_not_inherit_the_backups():
    copied = replace(HEIR, name="old", former_names=(FormerName("db", 40),))
    catalogue = Catalogue().merged([copied, deleted(RETURNED, 60)])
    assert not fates.fate_of(catalogue, copied).origin_id


def test_an_undelete_by_a_slow_clock_inherits_the_backups():
    catalogue = written((10, REAL), (100, deleted(REAL, 100)), (50, U))
    assert fates.fate_of(catalogue, catalogue.volumes[U.id]).origin_id == f"{REAL.volume_id:016x}"


def clone(nodes, source, snapshot_id):
    creation = Creation(source=source, source_id=snapshot_id)
    order = orders.NewVolume("test", three.GIB, creation, source_nodes=["a"])
    return orders.create(nodes.view, order, "a", nodes.random_id)


def with_clone(**fields):
    """Return a cluster with a copy of the snapshot 1 that was named db@nightly, and that copy."""
    nodes = three.Cluster()
    volume = replace(clone(nodes, "db@nightly", "1"), **fields)
    nodes.catalogue = nodes.catalogue.merged([volume])
    return nodes, volume


@pytest.mark.parametrize("state", [{}, {"creation": None}], ids=["copying", "finished"])
def test_a_clone_of_a_later_snapshot_with_the_same_name_repeats_no_other(state):
    nodes, _volume = with_clone(**state)
    assert refusal_of(clone, nodes, "db@nightly", "2").code == "VOLUME_EXISTS"


@pytest.mark.parametrize("source", ["db@nightly", "renamed@nightly"])
def test_a_repeated_clone_finds_its_volume(source):
    nodes, volume = with_clone(creation=None)
    assert clone(nodes, source, "1") == volume


def test_a_clone_knows_its_snapshot_after_a_write_by_an_older_release():
    nodes, volume = with_clone()
    rewritten = replace(volume, creation=None, source_id="", counter=volume.counter + 1)
    nodes.catalogue = nodes.catalogue.merged([rewritten])
    assert clone(nodes, "db@nightly", "1").id == volume.id


def test_a_finished_clone_of_an_older_release_passes_for_no_snapshot():
    nodes, _volume = with_clone(creation=None, source_id="")
    assert refusal_of(clone, nodes, "db@nightly", "1").code == "VOLUME_EXISTS"


def import_beside(replicas):
    """Import db from the files of b, while the catalogue has a db with these replicas."""
    nodes = three.Cluster()
    nodes.write(replace(REAL, replicas=replicas))
    nodes.change_report("b", files={"db": FileVolume("/srv/db.img", False, {})})
    return orders.take_over(nodes.view, "db", nodes.random_id)


def test_a_namesake_in_the_catalogue_does_not_pass_for_an_imported_volume():
    assert refusal_of(import_beside, REAL.replicas).code == "VOLUME_EXISTS"


def test_a_repeated_import_finds_its_volume():
    replica = PlacedReplica("b", 1, "/srv/db.img", is_imported=True)
    assert import_beside((replica,)).id == REAL.id


def test_a_name_of_two_live_volumes_is_not_enough_to_delete_one():
    view, _inventories = cluster([], entries=[REAL, OTHER])
    refusal = refusal_of(lambda: orders.to_delete(view, "db", 0, must_be_unique=False))
    assert refusal.code == "NAME_IN_BOTH"
    assert orders.to_delete(view, "db", OTHER.id, must_be_unique=False) == OTHER
