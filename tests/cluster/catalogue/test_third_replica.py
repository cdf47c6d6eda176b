"""Moves, rebuilds, drains and the change to two replicas, for a volume with three."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import DrainedDisk, NodeState, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import DiskReport
from repl.cluster.catalogue.placement import handovers, third_replica
from repl.cluster.catalogue.placement.handovers import Exchange, Switch
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.cluster.catalogue.placement.stalls import Stall
from repl.cluster.catalogue.requests import effects, orders
from repl.messages.errors import Refused
from tests.cluster.catalogue.three import GIB, Cluster

REPLACE_AFTER_S = 1800


def decide(cluster, **known):
    """Let the primary decide once. A new entry is written, and its nodes have not taken it yet."""
    (node,) = cluster.view.primaries_of(cluster.volume)
    report = cluster.replica(node)
    away_s = {n: max(cluster.silent_s[n], 1.0) for n in cluster.volume.nodes}
    absences = {n: Stall(s, s) for n, s in away_s.items() if n not in report.three.in_sync}
    primary = Primary(node, report, (1,), Stall(), False, REPLACE_AFTER_S, absences=absences)
    primary = replace(primary, **known)
    decided = third_replica.decide(cluster.view, cluster.volume, primary, cluster.random_id)
    if isinstance(decided, VolumeEntry):
        cluster.write(decided)
    return decided


def step(cluster, named, third=""):
    """Let the nodes report these roles, and the primary decide. Return the entry."""
    cluster.run(named, third)
    decide(cluster)
    return cluster.volume


def handover(cluster):
    (node,) = cluster.view.primaries_of(cluster.volume)
    return handovers.due(cluster.view, cluster.volume, node, cluster.replica(node))


def set_replicas(cluster, count):
    changes = [f"replicas={count}"]
    view, volume = cluster.view, cluster.volume
    cluster.write(orders.change_with_replicas(view, volume, changes, 2, cluster.random_id))


def move(cluster, leaving, to=""):
    cluster.write(orders.move(cluster.view, cluster.volume, leaving, to, "", cluster.random_id))


def set_state(cluster, node, state):
    cluster.write(orders.set_state(cluster.view, node, state))
    cluster.change_report(node, counter=cluster.catalogue.nodes[node].counter)


def others_on(cluster, node):
    return "".join(keys.settings_on(node, cluster.volume, may_create=False).others)


def retired(cluster):
    return "".join(each.replica.node for each in cluster.volume.retired)


def moving(leaving="c"):
    """Return a cluster in which d is being filled in place of `leaving`."""
    cluster = Cluster().create("abc")
    move(cluster, leaving, "d")
    assert step(cluster, "abc".replace(leaving, "") + leaving).excluded == leaving
    return cluster


# The number of replicas.


def test_a_third_replica_is_added_in_a_further_zone():
    cluster = Cluster("abcd", zones="xyxz").create("ab")
    set_replicas(cluster, 3)
    assert cluster.volume.nodes == ("a", "b", "d")


def test_a_growth_is_done_when_the_third_is_in_sync():
    cluster = Cluster().create("ab")
    set_replicas(cluster, 3)
    assert step(cluster, "ab", third="c").is_growing
    assert list(effects.of_replica_count(cluster.view, cluster.volume, 3))
    assert not step(cluster, "abc").is_growing
    assert not list(effects.of_replica_count(cluster.view, cluster.volume, 3))


def test_a_setting_can_be_removed_in_the_request_that_adds_the_third():
    cluster = Cluster().create("ab", "export=any")
    changes = ["replicas=3", "export="]
    view, volume = cluster.view, cluster.volume
    assert orders.change_with_replicas(view, volume, changes, 2, cluster.random_id).has_three


def test_a_shrink_retires_the_follower_once_the_primary_has_dropped_it():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    assert step(cluster, "bca").excluded == "a"
    assert [others_on(cluster, node) for node in "abc"] == ["bc", "c", "b"]
    assert step(cluster, "bca").has_three
    assert step(cluster, "bc", third="a").has_three
    assert step(cluster, "bc").nodes == ("b", "c")
    assert retired(cluster) == "a"


def test_a_shrink_removes_the_dead_replica():
    cluster = Cluster().create("abc")
    cluster.kill("a")
    set_replicas(cluster, 2)
    step(cluster, "bc", third="a")
    assert step(cluster, "bc").nodes == ("b", "c")


def test_a_shrink_takes_the_follower_back_if_the_secondary_dies_meanwhile():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    step(cluster, "abc")
    cluster.kill("b")
    assert step(cluster, "a").excluded == ""
    assert step(cluster, "ac").excluded == "b"


def test_a_shrink_says_why_it_waits_while_only_one_replica_is_in_sync():
    cluster = Cluster("abc").create("abc")
    cluster.kill("b")
    cluster.kill("c")
    set_replicas(cluster, 2)
    cluster.run("a")
    assert "until two are in sync" in decide(cluster).why


def test_a_shrink_keeps_two_zones():
    cluster = Cluster("abc", zones="xxy").create("abc")
    set_replicas(cluster, 2)
    assert step(cluster, "abc").excluded == ""
    assert handover(cluster) == Exchange("b")
    assert step(cluster, "acb").excluded == "b"


def test_a_shrink_removes_a_damaged_replica_before_a_sound_one():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    cluster.run("abc")
    cluster.change_replica("b", has_damage=True)
    assert third_replica.surplus(cluster.view, cluster.volume) == "b"


def test_three_replicas_take_a_shrink_back():
    cluster = Cluster().create("abc")
    before = cluster.volume
    set_replicas(cluster, 2)
    step(cluster, "abc")
    set_replicas(cluster, 3)
    assert replace(cluster.volume, counter=before.counter) == before
    assert next(effects.of_replica_count(cluster.view, cluster.volume, 2)).trouble.is_final


def test_the_number_of_replicas_does_not_change_during_a_move():
    with pytest.raises(Refused, match="now") as raised:
        set_replicas(moving(), 2)
    assert raised.value.code == "VOLUME_BUSY"


# Moves.


def test_a_leaving_primary_switches_and_is_exchanged_before_it_is_excluded():
    cluster = Cluster().create("abc")
    move(cluster, "a", "d")
    assert step(cluster, "abc").excluded == ""
    assert handover(cluster) == Switch("b")
    assert step(cluster, "bac").excluded == ""
    assert handover(cluster) == Exchange("a")
    assert [others_on(cluster, node) for node in "abcd"] == ["bc", "ac", "ab", "bc"]
    assert step(cluster, "bca").excluded == "a"
    assert [others_on(cluster, node) for node in "abcd"] == ["bc", "cd", "bd", "bc"]


def test_a_move_ends_only_when_the_newcomer_is_in_sync():
    cluster = moving()
    assert step(cluster, "ab", third="d").move
    assert step(cluster, "abd").nodes == ("a", "b", "d")
    assert retired(cluster) == "c"


def test_a_replica_is_not_excluded_for_a_newcomer_that_does_not_run():
    cluster = Cluster().create("abc")
    move(cluster, "c", "d")
    cluster.run("abc")
    cluster.change_replica("d", trouble=Trouble("BACKING_UNKNOWN", "it is not adopted yet"))
    assert decide(cluster) is None


def test_an_excluded_replica_that_has_become_a_member_is_taken_back():
    assert step(moving(), "ac").excluded == ""


def test_a_report_of_an_earlier_entry_ends_no_move():
    cluster = moving()
    cluster.run("abd")
    cluster.change_replica("a", counter=cluster.volume.counter - 1)
    assert decide(cluster) is None


def test_the_only_undamaged_replica_does_not_move():
    cluster = Cluster().create("abc")
    move(cluster, "c", "d")
    cluster.run("abc")
    for node in "ab":
        cluster.change_replica(node, has_damage=True)
    assert "only good copy" in decide(cluster).why


def step_with_damage(cluster, named):
    """Like `step`, while a and b report damage. Return the decision."""
    cluster.run(named)
    for node in "ab":
        cluster.change_replica(node, has_damage=True)
    return decide(cluster)


@pytest.mark.parametrize("named", ["ab", "abd"])
def test_the_excluded_replica_is_taken_back_if_both_others_turn_out_damaged(named):
    cluster = moving()
    step_with_damage(cluster, named)
    assert (cluster.volume.excluded, cluster.volume.retired) == ("", ())


def test_a_loss_that_only_the_primary_has_reported_keeps_the_leaving_replica():
    cluster = moving()
    cluster.run("abd")
    assert decide(cluster, damaged=("a", "b")).move


@pytest.mark.parametrize("named", ["abd", "ab", "abc"])
def test_a_replica_that_is_taken_back_for_a_heal_is_not_excluded_again(named):
    cluster = moving()
    step_with_damage(cluster, "abd")
    step_with_damage(cluster, named)
    assert cluster.volume.excluded == ""


def test_a_replica_that_catches_up_for_a_heal_is_not_excluded_again():
    cluster = moving()
    step_with_damage(cluster, "abd")
    cluster.run("ab", third="c")
    cluster.change_replica("c", is_whole=False)
    assert "only good copy" in decide(cluster, damaged=("a", "b")).why


def moving_while_c_is_down(stage, down_s):
    """Return a cluster that moves c to d, and the nodes that are in sync."""
    if stage == "ordered":
        cluster = Cluster().create("abc")
        move(cluster, "c", "d")
    else:
        cluster = moving()
    cluster.silent_s["c"] = down_s
    return cluster, "abd" if stage == "joined" else "ab"


@pytest.mark.parametrize("stage", ["ordered", "joined"])
def test_a_move_beside_damage_waits_for_a_leaving_node_that_is_down(stage):
    cluster, named = moving_while_c_is_down(stage, REPLACE_AFTER_S - 1)
    step_with_damage(cluster, named)
    assert "only good copy" in step_with_damage(cluster, named).why


def test_a_node_that_is_down_does_not_get_the_place_of_the_only_second_copy_back():
    cluster, _named = moving_while_c_is_down("joined", 100)
    cluster.silent_s["b"] = 100
    step_with_damage(cluster, "a")
    assert cluster.volume.excluded == "c"


@pytest.mark.parametrize("stage", ["ordered", "joined"])
def test_a_move_beside_damage_gives_the_leaving_node_up_after_replace_after(stage):
    cluster, named = moving_while_c_is_down(stage, REPLACE_AFTER_S)
    assert isinstance(step_with_damage(cluster, named), VolumeEntry)


@pytest.mark.parametrize("stage", ["ordered", "joined"])
def test_a_move_beside_damage_gives_a_removed_node_up_at_once(stage):
    cluster, named = moving_while_c_is_down(stage, 100)
    set_state(cluster, "c", NodeState.REMOVED)
    assert isinstance(step_with_damage(cluster, named), VolumeEntry)


@pytest.mark.parametrize("stage", ["ordered", "joined"])
def test_a_move_beside_damage_gives_a_replica_that_cannot_be_opened_the_usual_time(stage):
    cluster, named = moving_while_c_is_down(stage, 0)

    def step_after(away_s):
        cluster.run(named)
        cluster.change_replica("c", is_closed=True)
        absences = {} if cluster.volume.excluded else {"c": Stall(away_s, away_s)}
        return decide(cluster, damaged=("a", "b"), absences=absences)

    step_after(100)
    assert "only good copy" in step_after(100).why
    step_after(REPLACE_AFTER_S)
    step_after(REPLACE_AFTER_S)
    assert cluster.volume.move.is_replacement
    assert cluster.volume.excluded == "c"


def test_a_move_beside_damage_waits_for_a_leaving_replica_that_is_disconnected():
    cluster, named = moving_while_c_is_down("ordered", 0)
    cluster.run(named)
    cluster.change_replica("c", is_disconnected=True)
    absences = {"c": Stall(REPLACE_AFTER_S, REPLACE_AFTER_S)}
    assert "disconnected" in decide(cluster, damaged=("a", "b"), absences=absences).why


def test_a_shrink_beside_damage_gives_a_node_that_is_down_the_usual_time():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    cluster.silent_s["c"] = 100
    assert "only good copy" in step_with_damage(cluster, "ab").why
    cluster.silent_s["c"] = REPLACE_AFTER_S
    assert step_with_damage(cluster, "ab").excluded == "c"
    assert step_with_damage(cluster, "ab").nodes == ("a", "b")


@pytest.mark.parametrize("silent_s", [0, 100])
def test_a_shrink_takes_the_excluded_replica_back_if_both_others_turn_out_damaged(silent_s):
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    assert step(cluster, "abc").excluded == "c"
    cluster.silent_s["c"] = silent_s
    step_with_damage(cluster, "ab")
    assert (cluster.volume.excluded, cluster.volume.retired) == ("", ())
    step_with_damage(cluster, "ab")
    assert (cluster.volume.excluded, cluster.volume.retired) == ("", ())


def test_a_damaged_primary_does_not_switch_for_a_shrink_until_it_may_leave():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    cluster.run("ab")
    cluster.change_replica("a", has_damage=True)
    assert handover(cluster) is None
    cluster.run("abc")
    cluster.change_replica("a", has_damage=True)
    assert handover(cluster) == Switch("b")


def test_a_shrink_does_not_take_the_report_of_a_starting_replica_for_proof_of_no_damage():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    cluster.silent_s["c"] = 100
    cluster.run("ab")
    cluster.change_replica("a", has_damage=True)
    cluster.change_replica("b", is_in_sync=False, in_sync=())
    assert "only good copy" in decide(cluster).why


def test_a_shrink_does_not_wait_if_a_staying_replica_has_no_damage():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    cluster.silent_s["c"] = 100
    cluster.run("ab")
    cluster.change_replica("a", has_damage=True)
    assert decide(cluster).excluded == "c"


@pytest.mark.parametrize(("damaged", "lacking"), ["ab", "ba"])
@pytest.mark.parametrize("asked", ["move", "drain", "shrink"])
def test_a_replica_that_lacks_a_snapshot_is_no_good_copy_of_it(asked, damaged, lacking):
    cluster = leaving_while_c_is_down(asked)
    cluster.run("ab")
    cluster.change_replica(damaged, has_damage=True)
    assert "only good copy" in decide(cluster, lacking=(lacking,)).why


@pytest.mark.parametrize("asked", ["move", "drain", "shrink"])
def test_the_wait_lasts_until_the_primary_has_verified_its_snapshots(asked):
    cluster = leaving_while_c_is_down(asked)
    cluster.run("ab")
    cluster.change_replica("a", has_unverified=True)
    assert "only good copy" in decide(cluster).why
    cluster.change_replica("a", has_unverified=False)
    assert not isinstance(decide(cluster), Trouble)


@pytest.mark.parametrize("silent_s", [0, 100])
@pytest.mark.parametrize("asked", ["move", "drain", "shrink"])
def test_the_wait_lasts_until_the_primary_has_fetched_what_it_lacked_beside_damage(asked, silent_s):
    cluster = leaving_while_c_is_down(asked)
    cluster.silent_s["c"] = silent_s
    cluster.run("ab")
    known = {"lacking": ("a",), "lacks_beside_damage": True}
    assert "only good copy" in decide(cluster, **known).why
    assert "only good copy" in decide(cluster, **known, absences={"c": Stall()}).why
    cluster.silent_s["c"] = REPLACE_AFTER_S
    assert isinstance(decide(cluster, **known), VolumeEntry)


@pytest.mark.parametrize("asked", ["move", "shrink"])
def test_the_wait_for_what_the_primary_lacks_outlasts_the_return_of_the_leaving_replica(asked):
    cluster = leaving_while_c_is_down(asked)
    cluster.silent_s["c"] = 0
    cluster.run("abc")
    assert "only good copy" in decide(cluster, lacking=("a",), lacks_beside_damage=True).why
    assert decide(cluster).excluded == "c"


def test_a_lack_beside_former_damage_does_not_bring_an_excluded_replica_back():
    cluster = Cluster().create("abc")
    move(cluster, "c", "d")
    cluster.run("abc")
    decide(cluster)
    for named in ("abc", "ab"):
        cluster.run(named)
        decide(cluster, lacking=("a",), lacks_beside_damage=True)
        assert cluster.volume.excluded == "c"


@pytest.mark.parametrize("asked", ["move", "drain", "shrink"])
def test_a_primary_that_has_lost_a_snapshot_to_a_fault_waits_for_an_absent_replica(asked):
    cluster = leaving_while_c_is_down(asked)
    cluster.run("ab")
    assert "db has lost a snapshot on a" in decide(cluster, has_lost_snapshot=True).why


@pytest.mark.parametrize("asked", ["move", "shrink"])
def test_the_wait_for_a_lost_snapshot_lasts_until_the_returned_replica_has_supplied_it(asked):
    cluster = leaving_while_c_is_down(asked)
    cluster.silent_s["c"] = 0
    cluster.run("abc")
    cluster.change_replica("c", has_unverified=True)
    assert "only good copy" in decide(cluster, has_lost_snapshot=True).why
    cluster.change_replica("c", has_unverified=False)
    assert "only good copy" in decide(cluster, has_lost_snapshot=True, lacking=("a", "b")).why
    assert decide(cluster, has_lost_snapshot=True, lacking=("a",)).excluded == "c"


def test_a_primary_that_waits_for_a_snapshot_that_it_lacks_says_so():
    cluster = leaving_while_c_is_down("drain")
    cluster.silent_s["b"] = 100
    cluster.run("a")
    assert "db lacks a snapshot on a" in decide(cluster, lacking=("a",)).why


def test_a_lacking_snapshot_holds_no_drain_up_without_damage():
    cluster = leaving_while_c_is_down("drain")
    cluster.run("ab")
    assert decide(cluster, lacking=("a", "b")).move.is_replacement


def test_a_shrink_that_waits_for_a_closed_replica_advises_no_rebuild():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    cluster.run("ab")
    cluster.change_replica("c", is_closed=True)
    advice = str(decide(cluster, damaged=("a", "b")).advice)
    assert "replicas=3" in advice and "replctl move" not in advice


def test_a_shrink_beside_damage_keeps_a_replica_that_catches_up():
    cluster = Cluster().create("abc")
    set_replicas(cluster, 2)
    cluster.run("ab", third="c")
    cluster.change_replica("c", is_whole=False)
    assert "only good copy" in decide(cluster, damaged=("a", "b"), absences={}).why


def test_two_drained_nodes_beside_damage_both_get_the_usual_time():
    cluster = Cluster("abcde").create("abc")
    for node in "bc":
        set_state(cluster, node, NodeState.EVACUATED)
        cluster.silent_s[node] = 100
    assert "only good copy" in step_with_damage(cluster, "a").why
    cluster.silent_s["b"] = REPLACE_AFTER_S
    assert step_with_damage(cluster, "a").move.leaving == "b"


def test_a_drain_beside_damage_waits_for_its_node_before_the_move_has_begun():
    cluster = Cluster().create("abc")
    set_state(cluster, "c", NodeState.EVACUATED)
    cluster.silent_s["c"] = 100
    assert "only good copy" in step_with_damage(cluster, "ab").why
    cluster.silent_s["c"] = REPLACE_AFTER_S
    assert step_with_damage(cluster, "ab").move.is_replacement


def draining_in_place():
    """Return a cluster in which c is to build its replica anew on its second disk."""
    cluster = Cluster("abc").create("abc")
    folder = cluster.volume.replica_on("c").folder
    disks = [DiskReport(each, capacity_bytes=10 * GIB) for each in (folder, "/two")]
    cluster.change_report("c", disks=tuple(disks))
    cluster.write(orders.set_disk(cluster.view, "c", folder, DrainedDisk(folder, is_in_place=True)))
    return cluster


def test_a_drain_in_place_does_not_begin_while_the_good_copy_is_stopped():
    cluster = draining_in_place()
    cluster.run("ab")
    cluster.change_replica("b", has_damage=True)
    cluster.change_replica("c", trouble=Trouble("VOLUME_STOPPED", "it is stopped"))
    assert "has stopped db on c" in decide(cluster, lacking=("a",)).why
    assert decide(cluster).relocation.leaving == "c"


def test_a_drain_in_place_becomes_a_rebuild_if_a_closed_replica_is_not_needed():
    cluster = draining_in_place()
    assert not step(cluster, "abc").relocation.is_replacement
    cluster.run("ab")
    cluster.change_replica("b", has_damage=True)
    cluster.change_replica("c", is_closed=True)
    assert decide(cluster).relocation.is_replacement


def test_a_drain_in_place_is_put_off_if_the_good_copy_cannot_be_opened():
    cluster = draining_in_place()
    assert step(cluster, "abc").relocation
    cluster.run("ab")
    cluster.change_replica("b", has_damage=True)
    cluster.change_replica("c", is_closed=True)
    assert decide(cluster, lacking=("a",)).relocation is None

    cluster.run("ab")
    cluster.change_replica("b", has_damage=True)
    cluster.change_replica("c", is_closed=True)
    assert "only good copy" in decide(cluster, lacking=("a",)).why
    absences = {"c": Stall(REPLACE_AFTER_S, REPLACE_AFTER_S)}
    assert decide(cluster, lacking=("a",), absences=absences).relocation.is_replacement


def leaving_while_c_is_down(asked):
    """Return a cluster in which c is to leave, and has been down for a short time."""
    cluster = Cluster().create("abc")
    if asked == "move":
        move(cluster, "c", "d")
    elif asked == "shrink":
        set_replicas(cluster, 2)
    else:
        set_state(cluster, "c", NodeState.EVACUATED)
    cluster.silent_s["c"] = 100
    return cluster


@pytest.mark.parametrize("asked", ["move", "drain"])
@pytest.mark.parametrize("silent_s", [0, 100])
def test_a_restart_of_a_staying_replica_does_not_end_the_wait_for_the_good_copy(asked, silent_s):
    cluster = leaving_while_c_is_down(asked)
    cluster.run("a")
    cluster.silent_s["b"] = silent_s
    cluster.change_replica("a", has_damage=True)
    assert "only good copy" in decide(cluster).why


@pytest.mark.parametrize("asked", ["move", "drain"])
def test_the_wait_for_the_good_copy_holds_no_rebuild_up_if_a_staying_replica_is_lost(asked):
    cluster = leaving_while_c_is_down(asked)
    cluster.run("a")
    cluster.change_replica("a", has_damage=True)
    cluster.change_replica("b", has_failed=True)
    decide(cluster)
    assert cluster.volume.move.is_replacement


def test_a_move_ends_beside_damage_once_the_newcomer_is_a_member():
    cluster = moving()
    step_with_damage(cluster, "adb")
    assert retired(cluster) == "c"


@pytest.mark.parametrize("leaving", "ac")
def test_no_replica_leaves_while_another_copies_snapshots(leaving):
    cluster = Cluster().create("abc")
    move(cluster, leaving, "d")
    cluster.run("abc")
    cluster.change_replica("b", awaits_snapshots=True)
    assert (decide(cluster), handover(cluster)) == (None, None)


def test_a_cancelled_move_takes_the_old_replica_back_and_retires_the_newcomer():
    cluster = moving()
    cluster.write(orders.cancel_move(cluster.volume))
    assert step(cluster, "ab", third="d").excluded == ""
    assert step(cluster, "ab", third="d").move
    assert step(cluster, "ab", third="c").nodes == ("a", "b", "c")
    assert retired(cluster) == "d"


@pytest.mark.parametrize(("is_resyncing", "waits"), [(True, True), (False, False)])
def test_a_cancellation_waits_for_the_old_replica_only_while_that_catches_up(is_resyncing, waits):
    cluster = moving()
    cluster.write(orders.cancel_move(cluster.volume))
    step(cluster, "ab", third="d")
    step(cluster, "ab", third="c")
    cluster.run("ab", third="c")
    cluster.change_replica("a", is_resyncing=is_resyncing)
    lags = effects.of_cancellation(cluster.view, cluster.volume)
    assert ("c" in [each.node for each in lags]) == waits


def test_the_members_mark_changes_for_the_replica_that_has_no_link():
    def unlinked(cluster):
        return [keys.settings_on(n, cluster.volume, may_create=False).unlinked for n in "ab"]

    cluster = moving()
    assert unlinked(cluster) == ["c", "c"]
    step(cluster, "a", third="d")
    assert unlinked(cluster) == ["d", "d"]


@pytest.mark.parametrize(("lost", "left"), ["ba", "ab"])
def test_the_leaving_replica_is_taken_back_until_a_lost_member_has_returned(lost, left):
    cluster = moving()
    cluster.silent_s[lost] = 20.0
    step(cluster, left, third="d")
    assert others_on(cluster, left) == f"{lost}c"
    assert step(cluster, left, third="c").excluded == ""
    assert step(cluster, f"{left}c", third=lost).excluded == ""
    cluster.silent_s[lost] = 0.0
    assert step(cluster, f"{left}{lost}c").excluded == "c"


@pytest.mark.parametrize(
    "state", [{"is_whole": False}, {"has_failed": True}, {"is_disconnected": True}]
)
def test_a_leaving_replica_that_cannot_catch_up_is_not_taken_back(state):
    cluster = moving()
    cluster.run("a", third="d")
    cluster.change_replica("c", **state)
    decide(cluster)
    assert cluster.volume.excluded == "c"


def test_a_leaving_replica_that_dies_after_its_return_leaves_its_place_to_the_newcomer():
    cluster = moving()
    step(cluster, "a", third="d")
    cluster.kill("c")
    step(cluster, "a", third="c")
    assert step(cluster, "a", third="c").excluded == "c"
    cluster.silent_s["c"] = 0.0
    assert step(cluster, "a", third="d").excluded == "c"


def test_a_cancellation_comes_too_late_for_a_newcomer_that_has_joined():
    cluster = moving()
    cluster.write(orders.cancel_move(cluster.volume))
    assert step(cluster, "ad").nodes == ("a", "b", "d")


def test_a_sound_replica_does_not_move_while_another_is_down():
    cluster = Cluster().create("abc")
    cluster.kill("c")
    with pytest.raises(Refused) as raised:
        move(cluster, "b")
    assert raised.value.next_step.endswith("--from c")


def test_no_newcomer_is_a_node_of_an_older_release():
    cluster = Cluster().create("abc")
    cluster.change_report("d", feature_level=0)
    with pytest.raises(Refused) as raised:
        move(cluster, "c")
    assert "d: its release knows no volumes with three replicas" in raised.value.why


def test_a_move_is_not_done_while_its_newcomer_is_down():
    cluster = moving()
    step(cluster, "abd")
    cluster.write(replace(cluster.volume, retired=()))
    cluster.run("abd")
    assert not list(effects.of_move(cluster.view, cluster.volume))
    cluster.kill("d")
    assert list(effects.of_move(cluster.view, cluster.volume))


def test_a_long_move_does_not_fail_because_the_leaving_replica_has_had_no_primary():
    cluster = moving()
    step(cluster, "abd")
    cluster.run("abd")
    cluster.change_replica(retired(cluster), is_blocked=True)
    (lag,) = effects.of_move(cluster.view, cluster.volume)
    assert lag.trouble is None


def test_an_exchange_waits_for_the_services_of_the_switch_before_it():
    cluster = Cluster().create("abc")
    set_state(cluster, "a", NodeState.DRAINED)
    cluster.run("bac")
    cluster.change_replica("b", services="starting")
    assert handover(cluster) is None
    cluster.change_replica("b", services="running")
    assert handover(cluster) == Exchange("a")


# Rebuilding.


def test_a_dead_replica_is_rebuilt_on_a_spare():
    cluster = Cluster().create("abc")
    cluster.kill("a")
    assert step(cluster, "bc", third="a").move.is_replacement
    assert step(cluster, "bc", third="a").excluded == "a"
    assert step(cluster, "bcd").nodes == ("b", "c", "d")


def test_a_replica_that_the_generation_still_lists_is_not_rebuilt():
    cluster = Cluster().create("abc")
    cluster.kill("b")
    cluster.change_replica("a", in_sync=("a", "c"))
    assert decide(cluster) is None


def test_each_of_two_dead_replicas_can_be_rebuilt_on_request():
    cluster = Cluster("abcde").create("abc")
    cluster.kill("b")
    cluster.kill("c")
    cluster.run("a")
    move(cluster, "c", "d")
    step(cluster, "a", third="c")
    assert step(cluster, "ad", third="b").nodes == ("a", "b", "d")
    cluster.run("ad", third="b")
    assert not list(effects.of_move(cluster.view, cluster.volume))


def test_without_a_spare_the_advice_names_two_replicas():
    cluster = Cluster("abc").create("abc")
    cluster.kill("c")
    cluster.run("ab", third="c")
    assert decide(cluster).next.endswith("replctl set db replicas=2")


def test_an_evacuation_moves_the_replica():
    cluster = Cluster().create("abc")
    set_state(cluster, "b", NodeState.EVACUATED)
    assert step(cluster, "abc").move.leaving == "b"


# Drains.


@pytest.mark.parametrize(
    ("named", "due"), [("abc", Switch("b")), ("bac", Exchange("a")), ("bca", None)]
)
def test_a_drain_is_done_only_when_its_node_is_the_follower(named, due):
    cluster = Cluster().create("abc")
    set_state(cluster, "a", NodeState.DRAINED)
    cluster.run(named)
    assert handover(cluster) == due
    assert bool(list(effects.of_node(cluster.view, "a"))) == bool(due)


def test_a_drain_does_not_succeed_on_a_report_that_is_not_confirmed():
    cluster = Cluster().create("abc")
    set_state(cluster, "c", NodeState.DRAINED)
    cluster.unconfirmed = frozenset("b")
    assert [lag.node for lag in effects.of_node(cluster.view, "c")] == ["b"]


def test_a_drain_waits_while_it_would_leave_one_copy():
    cluster = Cluster().create("abc")
    cluster.kill("c")
    set_state(cluster, "b", NodeState.DRAINED)
    cluster.run("ab", third="c")
    (lag,) = effects.of_node(cluster.view, "b")
    assert "one copy" in lag.why


def test_a_second_drain_names_the_node_to_resume():
    cluster = Cluster().create("abc")
    for node in "bc":
        set_state(cluster, node, NodeState.DRAINED)
    assert handover(cluster) is None
    (lag,) = effects.of_node(cluster.view, "b")
    assert lag.trouble.next == "replctl node resume c"
