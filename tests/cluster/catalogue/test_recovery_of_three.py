"""The advice for a volume with three replicas that no node serves, and the forced commands."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import (
    Catalogue,
    NodeEntry,
    NodeState,
    PlacedReplica,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import (
    FEATURE_LEVEL,
    ClusterView,
    DiskReport,
    NodeReport,
    ReplicaReport,
)
from repl.cluster.catalogue.recovery import recovery, restoring
from repl.cluster.catalogue.recovery.recovery import State
from repl.cluster.catalogue.requests import answers
from repl.cluster.catalogue.requests.answers import Answer
from repl.core.model.lineage import Generation, Origin
from repl.core.model.record import VolumeRecord
from repl.core.status import is_forced
from repl.messages.steps import Step
from tests.cluster.catalogue.test_recovery import REPORTS, SCHEDULE, code_of
from tests.meta.test_advice import faults_of
from tests.support.replica_reports import changed_report, report_with

REPLICAS = tuple(
    PlacedReplica(node, number, f"/srv/v.{number:08x}.img") for number, node in enumerate("abc", 1)
)
VOLUME = VolumeEntry(9, "v", 1 << 20, REPLICAS, SCHEDULE, volume_id=7)
#: What each node says of the generation in which a was primary, b secondary and c the follower.
ROLES = {
    "a": {"peer": "b", "third": "c"},
    "b": {"peer": "a", "third": "c"},
    "c": {"peer": "a", "third": "b", "is_follower": True},
}
NAMED = {"members": ("a", "b"), "follower": "c"}
LOSSES = ("down", "removed", "blank", "erased", "failed", "unmounted")
PEER_DEAD = "replctl promote v --peer-dead a,b"
LOSE_DATA = "replctl promote v --lose-data v"


class Scene:
    """The volume v on a, b and c, beside the spare d. Each argument is a key of `REPORTS`."""

    def __init__(self, a, b, c):
        self.situations = {"a": a, "b": b, "c": c, "d": "not started"}
        self.reports = {
            node: report_with("v", VOLUME.replica_on(node).id, **ROLES[node], **NAMED, **fields)
            for node, situation in self.situations.items()
            if (fields := REPORTS[situation]) is not None
        }

    def change(self, node, **fields):
        """Change a replica's report. For a node that is down, that is its last one."""
        report = self.reports.get(node) or ReplicaReport("v", VOLUME.replica_on(node).id)
        self.reports[node] = changed_report(report, **fields)
        return self

    @property
    def view(self):
        nodes = {}
        reports = {}
        silent_s = {}
        for node, situation in self.situations.items():
            state = NodeState.REMOVED if situation == "removed" else NodeState.ACTIVE
            nodes[node] = NodeEntry(node, f"{node}:7790", state=state)
            silent_s[node] = 60.0 if situation in ("down", "removed") else 0.0
            disk = "unmarked" if situation.startswith("unmounted") else "ok"
            reports[node] = NodeReport(
                stores=("far",),
                replicas={"v": self.reports[node]} if node in self.reports else {},
                keep_s=60,
                disks=(DiskReport("/srv", disk, 1, 1 << 20),),
                state_id=ord(node),
                feature_level=FEATURE_LEVEL,
            )
        return ClusterView(Catalogue(nodes, {9: VOLUME}), reports, silent_s)

    @property
    def recovery(self):
        return recovery.advise(self.view, VOLUME)

    @property
    def promotions(self):
        return [(s.node, s.command) for s in self.recovery.advice.steps if " promote " in s.command]

    def restored(self, volume=VOLUME):
        recovery.require_lost(self.view, volume)
        request = restoring.Restore("a", "far", "one", 1 << 20, 1000)
        return restoring.begin(self.view, volume, request, itertools.count(10).__next__)


# The follower is left.


@pytest.mark.parametrize(("a", "b"), list(itertools.product(LOSSES, repeat=2)))
def test_a_follower_that_is_left_alone_is_promoted_with_both_members_named(a, b):
    scene = Scene(a, b, "unsure")
    assert scene.promotions == [("c", PEER_DEAD)]
    assert "only an operator can promote" in scene.recovery.why


def test_members_that_are_down_are_to_be_brought_back_first_or_else_powered_off():
    advice = Scene("down", "down", "unsure").recovery
    assert [each.words.split(",")[0] for each in advice.advice.steps[:2]] == [
        "bring back a",
        "bring back b",
    ]
    assert "power off a and b" in advice.advice.steps[2].words
    assert not faults_of(str(advice.advice))


def test_a_follower_that_the_primary_last_reported_out_of_sync_is_called_stale():
    scene = Scene("down", "down", "unsure").change("a", is_serving=True, in_sync=("a", "b"))
    assert scene.promotions == [("c", LOSE_DATA)]
    assert "c was not in sync when a last reported" in scene.recovery.why


def test_a_follower_that_the_primary_last_reported_in_sync_is_not_called_stale():
    scene = Scene("down", "down", "unsure").change("a", is_serving=True, in_sync=("a", "b", "c"))
    assert scene.promotions == [("c", PEER_DEAD)]


def test_a_secondary_that_was_making_way_for_the_follower_is_not_called_stale():
    scene = Scene("down", "unsure", "unsure").change("a", is_serving=True, in_sync=("a", "c"))
    assert not any("--lose-data" in command for _, command in scene.promotions)
    assert "may lack writes" not in scene.recovery.why


def test_a_generation_that_the_new_secondary_has_not_stored_makes_no_survivor_stale():
    scene = Scene("down", "unsure", "unsure")
    swapped = {"members": ("a", "c"), "follower": "", "in_sync": ("a", "c")}
    generation = scene.reports["b"].takeover.generation + 1
    scene = scene.change("a", is_serving=True, generation=generation, **swapped)
    assert not any("--lose-data" in command for _, command in scene.promotions)


def test_a_failed_disk_with_a_later_generation_shows_that_the_follower_is_stale():
    scene = Scene("failed", "down", "unsure").change("a", generation=4)
    assert scene.promotions == [("c", LOSE_DATA)]


def test_a_follower_that_has_lost_power_needs_lose_data():
    assert Scene("down", "down", "lost power").promotions == [("c", LOSE_DATA)]


# Two replicas are left.


def test_a_follower_with_its_cache_is_preferred_to_a_member_of_its_generation_without():
    assert Scene("down", "lost power", "unsure").promotions == [("c", PEER_DEAD)]


def test_a_follower_on_another_fork_with_the_same_counter_is_not_preferred():
    scene = Scene("down", "lost power", "unsure").change("b", members=("b",), follower="")
    assert scene.promotions == [("b", LOSE_DATA)]


def test_a_member_that_knows_it_is_outdated_is_preferred_to_a_follower_dropped_earlier():
    scene = Scene("down", "outdated", "unsure").change("c", generation=1)
    assert scene.promotions == [("b", LOSE_DATA)]


def test_a_stale_member_is_not_promoted_beside_the_newer_third():
    scene = Scene("unsure", "removed", "unsure")
    scene.change("c", generation=5, peer="b", third="a", members=("b", "c"), is_follower=False)
    assert scene.promotions == [("c", PEER_DEAD)]


def test_the_follower_is_not_promoted_while_both_members_have_their_data():
    assert Scene("lost power", "lost power", "unsure").recovery.quoted_node == "a"
    assert Scene("lost power", "lost power", "unsure").promotions == []


# A member is left.


def test_a_member_names_both_other_nodes():
    scene = Scene("removed", "unsure", "removed")
    assert scene.promotions == [("b", "replctl promote v --peer-dead a,c")]


def test_a_members_own_step_comes_after_the_third_node_that_may_be_newer():
    steps = Scene("down", "unsure", "unmounted").recovery.advice.steps
    assert steps[0].words == "mount the disk /srv on c, which may have the newest data"
    assert steps[1] == Step("own step", node="b")


def test_a_split_brain_with_a_node_that_is_down_does_not_end_the_advice():
    scene = Scene("down", "unsure", "unsure").change("b", has_diverged=True)
    assert scene.promotions == [("b", LOSE_DATA)]


def test_every_forced_promotion_names_each_replica_that_may_return():
    situations = (*LOSSES, "unsure", "outdated", "half copied", "no metadata")
    for three in itertools.product(situations, repeat=3):
        scene = Scene(*three)
        for step in (each for each in scene.recovery.advice.steps if " promote " in each.command):
            if "--accept-half-copied" not in step.command:
                for node, situation in zip("abc", three, strict=True):
                    if situation in ("down", "failed", "unmounted", "no metadata"):
                        assert node in step.loses.split(), three


# No replica is left.


def test_a_backup_is_not_restored_while_the_third_replica_may_return():
    assert code_of(Scene("erased", "erased", "down").restored) == "VOLUME_NOT_LOST"


def test_a_lost_volume_is_restored_with_three_replicas():
    scene = Scene("erased", "blank", "removed")
    assert scene.recovery.state is State.BACKUP
    assert scene.restored().nodes == ("a", "b", "d")


def test_a_restored_volume_keeps_a_third_replica_for_which_no_node_is_fit_now():
    scene = Scene("erased", "removed", "removed")
    assert scene.restored().nodes == ("a", "d", "b")


def test_a_volume_that_was_shrinking_is_restored_as_a_pair():
    shrinking = replace(VOLUME, is_shrinking=True, excluded="c")
    restored = Scene("erased", "erased", "erased").restored(shrinking)
    assert (restored.nodes, restored.is_shrinking, restored.excluded) == (("a", "b"), False, "")


# What the nodes answer.


def answer(*generations, **fields):
    """Return the answer of a whole replica, whose generations are given newest first."""
    report = report_with("v", volume_id=7, is_whole=True, generation=len(generations), **fields)
    return Answer(report, generations, is_forced=False)


def test_a_forced_promotion_is_refused_beside_a_newer_replica_that_answers():
    others = {"a": None, "b": answer(2, 1)}
    own = answer(1, is_follower=True)
    assert code_of(lambda: answers.require_newest(VOLUME, "c", own, others)) == (
        "OTHER_REPLICA_HAS_DATA"
    )


@pytest.mark.parametrize("theirs", [(1,), (3, 2, 1), (9, 1)], ids=["older", "equal", "fork"])
def test_a_forced_promotion_passes_a_replica_that_is_not_newer(theirs):
    answers.require_newest(VOLUME, "c", answer(3, 2, 1), {"a": None, "b": answer(*theirs)})


def test_a_file_without_metadata_is_not_overwritten_while_the_primary_names_its_replica():
    primary = answer(1, is_serving=True, peer="b", **NAMED)
    assert not answers.may_rejoin(VOLUME, "c", {"a": primary, "b": answer(1)})


def test_a_file_without_metadata_is_not_overwritten_while_a_named_replica_has_no_name():
    primary = answer(1, is_serving=True, peer="b", members=("a", ""))
    assert not answers.may_rejoin(VOLUME, "c", {"a": primary, "b": answer(1)})


def test_a_file_without_metadata_rejoins_once_the_primary_has_dropped_it():
    primary = answer(2, 1, is_serving=True, peer="b", members=("a", "b"))
    assert answers.may_rejoin(VOLUME, "c", {"a": primary, "b": answer(2, 1)})


def test_a_forced_promotion_counts_until_all_three_replicas_have_joined_again():
    forced = Generation(1, 11, 3, (3,), True, Origin.PEER_DEAD, 0)
    paired = Generation(2, 12, 3, (2, 3), True, Origin.JOINED, 0)
    complete = replace(paired, counter=3, id=13, follower=1)
    record = VolumeRecord(3, 1 << 20, 7, (paired, forced), peer_name="b")
    assert is_forced(record)
    assert not is_forced(replace(record, lineage=(complete, paired, forced)))


def idle(follower):
    members = {node: answer(2, 1, is_in_sync=True, **NAMED) for node in "ab"}
    return members | {"c": follower}


def test_idle_members_tell_the_last_generation_although_the_follower_is_not_connected():
    assert answers.final_generation(idle(answer(2, 1, is_follower=True))) == 2


@pytest.mark.parametrize("follower", [None, answer(3, 2, 1)], ids=["silent", "promoted"])
def test_idle_members_cannot_tell_it_if_the_follower_may_have_served(follower):
    assert answers.final_generation(idle(follower)) == 0
