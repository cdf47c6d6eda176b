"""The wastebaskets' copies of a volume with three replicas, and its undelete."""

from dataclasses import replace

from repl.cluster.catalogue.model.entries import NodeEntry, NodeState, PlacedReplica
from repl.cluster.catalogue.model.wastebasket import DiscardCause, Kept, Worth, worth_of
from repl.cluster.catalogue.recovery.kept_copies import KeptFacts
from repl.core.model.lineage import Generation, Origin
from repl.core.model.record import VolumeRecord
from repl.core.model.retirement import whole_generations
from repl.node.supervisor.wastebasket.files import history_of
from tests.cluster.catalogue import test_kept_copies as pairs
from tests.cluster.catalogue.test_kept_copies import IDS, LOSING, PLAIN

REPLICAS = tuple(PlacedReplica(node, IDS[node], f"/srv/db.{node}.img") for node in "abc")
TOMBSTONE = replace(pairs.TOMBSTONE, replicas=REPLICAS)


def generation(counter, named, origin=Origin.JOINED):
    """Return a generation of these nodes: the primary, the secondary and the follower."""
    ids = [IDS[each] for each in named]
    members = tuple(sorted(ids[:2]))
    follower = sum(ids[2:])
    return Generation(
        counter, counter + ids[0], ids[0], members, True, origin, 0, follower=follower
    )


ALL = generation(1, "abc")
DROPPED = generation(2, "ab")
PROMOTED = generation(2, "c", Origin.PEER_DEAD)


def copy(node, *lineage, final=None, **facts):
    """Return a deleted replica. `final` is the generation that its tombstone names."""
    record = VolumeRecord(IDS[node], 1 << 20, 9, lineage, boot_id="boot", **facts)
    whole = whole_generations(record, "boot")
    worth = worth_of(whole, final.id if final else 0, is_retired=False)
    kept = Kept(IDS[node], 7, "db", DiscardCause.DELETED, worth, f"/srv/db.{node}.img", 1 << 20)
    return node, KeptFacts(replace(kept, counter=len(lineage)), history_of(record, ()))


def outcome(copies, order=PLAIN, **state):
    return pairs.outcome(copies, order, entries=(TOMBSTONE,), **state)


def undeleted(copies, *entries, tombstone=TOMBSTONE, **state):
    return pairs.undeleted(copies, PLAIN, entries=(tombstone, *entries), **state)[1]


IN_SYNC = [copy(node, ALL, final=ALL) for node in "abc"]


def test_a_follower_that_the_last_generation_names_is_current():
    assert IN_SYNC[2][1].kept.worth is Worth.CURRENT


def test_a_follower_that_has_lost_power_is_not_current():
    assert copy("c", ALL, final=ALL, cache_lost=True)[1].kept.worth is Worth.OLDER


def test_the_followers_copy_is_enough_while_both_members_are_down():
    assert outcome(IN_SYNC, down="ab") == "c"


def test_a_dropped_followers_copy_does_not_pass_over_members_that_are_down():
    copies = [copy(node, DROPPED, ALL, final=DROPPED) for node in "ab"]
    copies.append(copy("c", ALL, final=DROPPED))
    assert outcome(copies, LOSING, down="ab") == "KEPT_AMBIGUOUS"


def test_without_a_primary_two_members_do_not_pass_over_a_follower_that_is_down():
    assert outcome([copy(node, ALL) for node in "abc"], down="c") == "KEPT_NOT_CURRENT"


def test_the_copy_of_a_promoted_follower_is_newer_than_those_of_the_former_members():
    assert outcome([copy("a", ALL), copy("b", ALL), copy("c", PROMOTED, ALL)]) == "c"


def test_a_diverged_third_copy_makes_the_operator_choose():
    copies = [copy(node, DROPPED, ALL, final=DROPPED) for node in "ab"]
    copies.append(copy("c", PROMOTED, ALL, final=DROPPED))
    assert outcome(copies) == "KEPT_AMBIGUOUS"


def test_an_undeleted_volume_gets_its_three_replicas_back():
    assert undeleted(IN_SYNC).nodes == ("a", "b", "c")


def test_a_former_node_that_is_down_gets_the_third_replica_and_not_the_second():
    assert undeleted(IN_SYNC, down="b").nodes == ("a", "c", "b")


def test_with_only_two_nodes_left_it_comes_back_as_a_pair():
    removed = NodeEntry("c", "c:1", state=NodeState.REMOVED, counter=1)
    assert undeleted(IN_SYNC, removed, down="c").nodes == ("a", "b")


def test_beside_a_node_of_an_older_release_it_comes_back_as_a_pair():
    assert undeleted(IN_SYNC, old="c").nodes == ("a", "b")


def test_a_volume_that_was_shrinking_comes_back_as_a_pair():
    assert len(undeleted(IN_SYNC, tombstone=replace(TOMBSTONE, is_shrinking=True)).nodes) == 2
