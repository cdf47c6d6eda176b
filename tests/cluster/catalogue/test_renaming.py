"""When a volume may be renamed, and what the cluster makes of a node that has yet to follow."""

import json
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import encoding, reports
from repl.cluster.catalogue.model.entries import Catalogue, Creation, Deletion, Move, NodeState
from repl.cluster.catalogue.model.fates import fates_in
from repl.cluster.catalogue.model.reports import FileVolume, KeptReport, ReplicaReport
from repl.cluster.catalogue.model.wastebasket import DiscardCause, Kept, Worth
from repl.cluster.catalogue.placement import placement
from repl.cluster.catalogue.requests import effects, orders, renaming
from repl.cluster.catalogue.requests.answers import Answer
from repl.cluster.catalogue.requests.renaming import Rename
from repl.messages.errors import ReplError
from tests.cluster.catalogue.three import GIB, Cluster


@pytest.fixture
def cluster():
    return Cluster().create("ab")


def answers_of(cluster):
    return {node: Answer(cluster.replica(node)) for node in cluster.volume.nodes}


def planned(cluster, answers=None):
    answers = answers or answers_of(cluster)
    return renaming.renamed(cluster.view, cluster.volume, "shop", answers, 100)


def rename(cluster):
    cluster.write(planned(cluster))
    return cluster.catalogue.named("shop")


def follow(cluster, node):
    cluster.change_report(node, replicas={"shop": replace(cluster.replica(node), name="shop")})


def error_of(function, *arguments):
    with pytest.raises(ReplError) as raised:
        function(*arguments)
    return raised.value


def change_entry(**fields):
    return lambda cluster: cluster.write(replace(cluster.volume, **fields))


def change_replica(node, **fields):
    return lambda cluster: cluster.change_replica(node, **fields)


def add_volume(name, **fields):
    return lambda cluster: cluster.write(replace(cluster.volume, id=99, name=name, **fields))


def start_move(cluster):
    newcomer = replace(cluster.volume.replicas[0], node="c", id=98)
    cluster.write(replace(cluster.volume, move=Move("a", newcomer)))


def keep_a_namesake(cluster):
    replicas = {**cluster.reports["b"].replicas, "shop": ReplicaReport("shop", 97)}
    cluster.change_report("b", replicas=replicas)


OBSTACLES = {
    "claim": ("VOLUME_OWNED", change_entry(pvc="shop/db,ext4,ReadWriteOnce", pvc_counter=9)),
    "label": ("VOLUME_OWNED", change_entry(owner="proxmox/repl/vm-1-disk-0", owner_counter=9)),
    "name taken": ("VOLUME_EXISTS", add_volume("shop")),
    "name in files": (
        "VOLUME_EXISTS",
        lambda it: it.change_report("d", files={"shop": FileVolume("/x", False, {})}),
    ),
    "name not put away": ("VOLUME_BUSY", keep_a_namesake),
    "old node": ("PEER_TOO_OLD", lambda it: it.change_report("d", feature_level=0)),
    "creation": ("VOLUME_BUSY", change_entry(creation=Creation())),
    "move": ("VOLUME_BUSY", start_move),
    "copy": ("VOLUME_BUSY", add_volume("copy", creation=Creation(source="db@then"))),
    "node down": ("NODE_UNREACHABLE", lambda it: it.kill("b")),
    "services": ("VOLUME_IN_USE", change_replica("a", services="running")),
    "holder": ("VOLUME_IN_USE", change_replica("a", holder="d")),
    "client": ("VOLUME_IN_USE", change_replica("b", user="it is attached")),
    "resync": ("PEER_NOT_IN_SYNC", change_replica("b", is_in_sync=False)),
    "late report": ("VOLUME_BUSY", change_replica("b", counter=0)),
}


@pytest.mark.parametrize("case", OBSTACLES)
def test_a_rename_is_refused(cluster, case):
    code, arrange = OBSTACLES[case]
    arrange(cluster)
    assert error_of(planned, cluster).code == code


@pytest.mark.parametrize("name", ["pvc-0b7e5c1a-93d4-4c1e-8f27-5a6b7c8d9e0f", "csi-" + "0a" * 16])
def test_a_volume_of_the_csi_driver_is_refused_without_a_recorded_claim(cluster, name):
    volume = replace(cluster.volume, name=name)
    error = error_of(renaming.renamed, cluster.view, volume, "shop", {}, 100)
    assert error.code == "VOLUME_OWNED"


def test_the_advice_to_stop_the_services_names_their_node(cluster):
    cluster.change_replica("a", services="running")
    assert error_of(planned, cluster).next_step.startswith("on a:  replctl services stop db")


def test_a_node_that_counts_as_up_must_answer(cluster):
    assert error_of(planned, cluster, answers_of(cluster) | {"b": None}).code == "NODE_UNREACHABLE"


def test_a_pending_snapshot_dir_stops_a_rename_only_on_a_node_that_would_not_move_them(cluster):
    cluster.change_replica("b", pending=("snapshot_dir",))
    cluster.change_report("b", feature_level=reports.SNAPSHOT_DIR_LEVEL)
    assert planned(cluster).name == "shop"
    cluster.change_report("b", feature_level=reports.RENAME_LEVEL)
    assert error_of(planned, cluster).code == "SNAPSHOTS_AT_STAKE"


def test_a_backup_counts_as_a_use(cluster):
    answers = answers_of(cluster) | {"b": Answer(cluster.replica("b"), activity="a backup")}
    assert error_of(planned, cluster, answers).code == "VOLUME_IN_USE"


def test_three_replicas_must_all_be_in_sync():
    cluster = Cluster().create("abc")
    assert planned(cluster).name == "shop"
    cluster.change_replica("a", in_sync=("a", "b"))
    assert error_of(planned, cluster).code == "PEER_NOT_IN_SYNC"


def test_only_the_name_changes_and_a_node_without_a_replica_may_be_down(cluster):
    cluster.kill("d")
    assert replace(planned(cluster), name="db", former_names=()) == cluster.volume


def test_a_repeated_request_means_the_renamed_volume(cluster):
    renamed = rename(cluster)
    assert renaming.target(cluster.view, Rename("db", "shop")) == renamed


def test_a_repeated_request_means_a_new_volume_of_the_old_name_unless_it_has_the_id(cluster):
    old = cluster.volume
    renamed = rename(cluster)
    cluster.write(replace(old, id=99))
    assert renaming.target(cluster.view, Rename("db", "shop")).id == 99
    assert renaming.target(cluster.view, Rename("db", "shop", old.id)) == renamed


def test_a_request_with_the_old_name_is_told_the_new_one(cluster):
    rename(cluster)
    assert "shop" in error_of(orders.find, cluster.view, "db").why


def test_the_old_name_is_free_once_every_replica_has_followed(cluster):
    rename(cluster)
    follow(cluster, "a")
    cluster.kill("b")
    assert error_of(cluster.plan).code == "VOLUME_BUSY"
    follow(cluster, "b")
    assert cluster.plan().name == "db"


def test_a_removed_node_does_not_keep_the_old_name(cluster):
    rename(cluster)
    follow(cluster, "a")
    cluster.write(replace(cluster.catalogue.nodes["b"], state=NodeState.REMOVED))
    assert cluster.plan().name == "db"


def test_a_rename_is_done_only_when_every_replica_runs_under_the_new_name(cluster):
    renamed = rename(cluster)
    follow(cluster, "a")
    assert [each.node for each in effects.of_rename(cluster.view, renamed)] == ["b"]
    follow(cluster, "b")
    assert list(effects.of_rename(cluster.view, renamed)) == []


def test_a_replica_under_the_old_name_still_counts_as_the_primary(cluster):
    renamed = rename(cluster)
    assert cluster.view.primaries_of(renamed) == ["a"]


def test_a_deletion_waits_for_a_replica_under_the_old_name(cluster):
    cluster.write(deleted := orders.tombstone(rename(cluster), Deletion()))
    assert [each.node for each in effects.of_deletion(cluster.view, deleted)] == ["a", "b"]


def test_a_former_replica_on_a_node_that_is_down_gets_the_new_name(cluster):
    kept = Kept(7, cluster.volume.id, "db", DiscardCause.RETIRED, Worth.OLDER, "/srv/db.7.img", GIB)
    cluster.change_report("d", wastebasket=(KeptReport(kept),))
    cluster.kill("d")
    rename(cluster)
    assert cluster.view.kept() == [("d", replace(kept, name="shop"))]


@pytest.mark.parametrize("step", [1, -1])
def test_a_change_after_a_restore_of_etcd_does_not_take_the_name_back(cluster, step):
    rival = replace(cluster.volume, counter=50, size_bytes=2 * GIB)
    (merged,) = Catalogue().merged([rename(cluster), rival][::step]).live
    assert (merged.name, merged.size_bytes) == ("shop", 2 * GIB)


def test_each_rename_is_later_than_the_last_whatever_the_clock_says(cluster):
    first = rename(cluster)
    for node in "ab":
        report = replace(cluster.replica(node), name="shop", counter=first.counter)
        cluster.change_report(node, replicas={"shop": report})
    answers = {node: Answer(cluster.reports[node].replicas["shop"]) for node in "ab"}
    back = renaming.renamed(cluster.view, first, "db", answers, 5)
    assert back.renamed_s > first.renamed_s
    assert back.previous_name == "shop"


def test_only_a_renamed_entry_has_a_format_that_older_releases_leave_alone(cluster):
    assert json.loads(encoding.encode(cluster.volume))["format"] == 1
    renamed = rename(cluster)
    text = encoding.encode(renamed)
    assert json.loads(text)["format"] == 3
    assert encoding.decode_entry(renamed.key, text) == renamed


def test_an_older_node_that_joins_later_gets_no_replica(cluster):
    renamed = rename(cluster)
    cluster.change_report("d", feature_level=0)
    assert placement.candidates(cluster.view, renamed, "a") == ["c"]


def test_the_stores_are_told_of_a_rename(cluster):
    renamed = rename(cluster)
    (fate,) = fates_in(cluster.catalogue)
    assert (fate.name, fate.former_names, fate.is_deleted) == ("shop", renamed.former_names, False)
