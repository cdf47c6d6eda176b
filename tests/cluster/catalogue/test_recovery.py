"""The advice for a volume that no node serves, and the entry that restores a lost one."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import keys, standbys
from repl.cluster.catalogue.model.entries import (
    Catalogue,
    Move,
    NodeEntry,
    NodeState,
    PlacedReplica,
    Retired,
    Revival,
    Standby,
    Trouble,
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
from repl.cluster.catalogue.recovery import recovery, restoring
from repl.cluster.catalogue.recovery.recovery import State
from repl.cluster.catalogue.requests import answers, effects, orders
from repl.cluster.catalogue.requests.answers import Answer
from repl.cluster.catalogue.views import overview
from repl.messages.errors import Refused
from repl.messages.fates import FormerName
from repl.messages.steps import Step
from tests.support.replica_reports import report_with

SCHEDULE = {"backup": {"store": "far", "every": "1h"}, "start": ["mount:/srv/v"]}
RESTORE = ("a", "replctl backup restore far v@latest --volume v --if-lost")
LOSE_DATA = "replctl promote v --lose-data v"
C_IS_DEAD = Step("", "replctl promote v --peer-dead c", loses="any later write")


def closed(code):
    return {"is_closed": True, "trouble": Trouble(code, "why", "its own step", is_final=True)}


def whole(promotion, generation=3):
    fields = {"is_whole": True, "volume_id": 7, "generation": generation}
    return fields | {"promotion": promotion, "is_promotable": not promotion, "next": "own step"}


#: The fields of a replica's report in each situation. Its disk or its node may be affected too.
REPORTS = {
    "erased": closed("BACKING_MISSING"),
    "blank": {"is_blank": True},
    "removed": None,
    "down": None,
    "unmounted": closed("BACKING_MISSING"),
    "unmounted without metadata": closed("DISK_UNUSABLE"),
    "unmounted and blank": {"is_blank": True},
    "returned": closed("BACKING_MISSING") | {"is_backing_back": True},
    "stopped": {"trouble": Trouble("VOLUME_STOPPED", "why", "its own step")},
    "opening": {},
    "not started": None,
    "no metadata": closed("BACKING_UNKNOWN"),
    "foreign": closed("BACKING_FOREIGN"),
    "failed": whole("DISK_FAILED") | {"has_failed": True},
    "half copied": {"volume_id": 7, "promotion": "PROMOTE_INCONSISTENT"},
    "promotable": whole(""),
    "unsure": whole("PROMOTE_NO_EVIDENCE"),
    "unsure of c": whole("PROMOTE_NO_EVIDENCE") | {"next_steps": (C_IS_DEAD,)},
    "lost power": whole("PROMOTE_CACHE_LOST"),
    "outdated": whole("PROMOTE_OUTDATED", generation=2),
}
GONE = ("erased", "blank", "removed")


class Scene:
    """The volume v on a and b, beside the spare node c. Each argument is a key of `REPORTS`."""

    def __init__(self, a, b, settings=SCHEDULE):
        replicas = (PlacedReplica("a", 1, "/srv/v.1.img"), PlacedReplica("b", 2, "/srv/v.2.img"))
        self.volume = VolumeEntry(9, "v", 1 << 20, replicas, settings, volume_id=7)
        self.situations = {"a": a, "b": b, "c": "not started"}
        #: The wastebasket of c.
        self.kept = []
        self.older = ""
        self.feature_level = FEATURE_LEVEL
        self.random_id = itertools.count(10).__next__

    def keep(self, worth=Worth.OLDER, **fields):
        kept = Kept(5, 9, "v", DiscardCause.RETIRED, worth, "/srv/v.5.img", 1 << 20)
        self.kept.append(KeptReport(replace(kept, **fields)))
        return self

    def _report(self, node):
        situation = self.situations[node]
        replicas = {}
        if (fields := REPORTS[situation]) is not None:
            replica_id = self.volume.replica_on(node).id
            replicas["v"] = report_with("v", replica_id, peer="ab"[node == "a"], **fields)
        state = "unmarked" if situation.startswith("unmounted") else "ok"
        return NodeReport(
            stores=("far",),
            replicas=replicas,
            keep_s=60,
            wastebasket=tuple(self.kept) if node == "c" else (),
            disks=(DiskReport("/srv", state, 1, 1 << 20),),
            state_id=ord(node),
            feature_level=0 if node in self.older else self.feature_level,
        )

    @property
    def view(self):
        nodes = {}
        silent_s = {}
        for node, situation in self.situations.items():
            state = NodeState.REMOVED if situation == "removed" else NodeState.ACTIVE
            nodes[node] = NodeEntry(node, f"{node}:7790", state=state)
            silent_s[node] = 60.0 if situation in ("down", "removed") else 0.0
        reports = {node: self._report(node) for node in nodes}
        return ClusterView(Catalogue(nodes, {9: self.volume}), reports, silent_s)

    @property
    def recovery(self):
        return recovery.advise(self.view, self.volume)

    @property
    def commands(self):
        return [(each.node, each.command) for each in self.recovery.advice.steps if each.command]

    def restore(self, node="a", backup_id="one"):
        recovery.require_lost(self.view, self.volume)
        request = restoring.Restore(node, "far", backup_id, 1 << 20, 1000)
        self.volume = restoring.begin(self.view, self.volume, request, self.random_id)
        for each in self.volume.nodes:
            if self.situations[each] != "removed":
                self.situations[each] = "blank"
        return self.volume


def code_of(attempt):
    with pytest.raises(Refused) as raised:
        attempt()
    return raised.value.code


def test_a_restore_is_advised_and_permitted_only_if_both_replicas_are_gone():
    for a, b in itertools.product(REPORTS, repeat=2):
        scene = Scene(a, b)
        is_lost = a in GONE and b in GONE
        assert ("backup restore" in str(scene.recovery.advice)) == is_lost, (a, b)
        if not is_lost:
            assert code_of(scene.restore) == "VOLUME_NOT_LOST", (a, b)


def test_each_step_that_forces_or_gives_up_a_replica_names_the_loss():
    risky = ("--lose-data", "--peer-dead", "node remove", "disk mark")
    for a, b in itertools.product(REPORTS, repeat=2):
        for step in Scene(a, b).recovery.advice.steps:
            if any(each in step.command for each in risky):
                assert step.loses, step


def test_the_advice_is_never_empty_and_adopts_only_a_backing_without_metadata():
    for a, b in itertools.product(REPORTS, repeat=2):
        scene = Scene(a, b)
        assert str(scene.recovery.advice) and "replctl list" not in str(scene.recovery.advice), (
            a,
            b,
        )
        for node, command in scene.commands:
            if "adopt" in command and "--discard" not in command:
                assert scene.situations[node] == "no metadata", (a, b)


@pytest.mark.parametrize(
    ("a", "b", "first"),
    [
        ("unmounted", "lost power", ("b", LOSE_DATA)),
        ("unmounted", "unsure", ("b", "replctl promote v --peer-dead a")),
        ("blank", "unsure", ("b", LOSE_DATA)),
        ("removed", "outdated", ("b", LOSE_DATA)),
        ("outdated", "promotable", ("b", "replctl promote v")),
        ("no metadata", "lost power", ("b", LOSE_DATA)),
        ("blank", "no metadata", ("b", "replctl volume adopt v")),
        ("erased", "no metadata", ("b", "replctl volume adopt v --lose-data --confirm v")),
        ("outdated", "stopped", ("b", "replctl volume start v")),
        ("erased", "returned", ("b", "replctl volume stop v && replctl volume start v")),
        ("half copied", "down", ("", "replctl node remove b --background")),
        ("erased", "unmounted", ("", "replctl disk mark b /srv")),
        ("erased", "half copied", ("b", f"{LOSE_DATA} --accept-half-copied")),
        ("erased", "foreign", ("b", "replctl volume adopt v --discard --lose-data --confirm v")),
        ("erased", "blank", RESTORE),
        ("removed", "removed", ("c", RESTORE[1])),
    ],
)
def test_the_first_command_is_that_of_the_best_replica(a, b, first):
    scene = Scene(a, b)
    assert scene.commands[0] == first
    assert overview.of_volume(scene.view, scene.volume)["next"] == str(scene.recovery.advice)


@pytest.mark.parametrize("absent", ["down", "unmounted", "unmounted and blank"])
@pytest.mark.parametrize("other", ["erased", "lost power", "no metadata", "half copied"])
def test_a_replica_that_may_return_is_named_before_any_command(absent, other):
    first = Scene(other, absent).recovery.advice.steps[0]
    assert not first.command and " b," in first.words


def test_the_way_back_of_two_failed_replicas_has_all_its_steps():
    restart = "replctl volume stop v && replctl volume start v"
    assert Scene("failed", "failed").commands[:4] == [
        ("a", restart),
        ("b", restart),
        ("a", f"{LOSE_DATA} --accept-half-copied"),
        ("b", "replctl resync v --full --from a"),
    ]


def test_nobody_is_told_to_repair_an_inconsistent_replica():
    first = Scene("unsure", "half copied").recovery.advice.steps[0]
    assert (first.node, first.command) == ("a", LOSE_DATA)


def test_a_replica_that_awaits_a_former_peer_keeps_its_own_advice():
    first = Scene("unsure of c", "half copied").commands[0]
    assert first == ("a", C_IS_DEAD.command)


def test_a_replica_whose_peer_is_down_keeps_its_own_advice_about_the_takeover():
    advice = Scene("down", "unsure", settings={}).recovery
    assert (advice.quoted_node, str(advice.advice)) == ("b", "on b, own step")


@pytest.mark.parametrize("forced", ["outdated", "unsure", "no metadata", "half copied"])
def test_a_replica_is_not_forced_without_a_word_about_the_backups(forced):
    assert ("", "replctl backup list far") in Scene("erased", forced).commands


def test_a_volume_in_files_is_listed_with_the_step_of_its_whole_replica():
    scene = Scene("unmounted", "lost power")
    reports = {
        node: replace(report, replicas={"v": replace(report.replicas["v"], replica_id=0)})
        for node, report in scene.view.reports.items()
        if report.replicas
    }
    view = replace(scene.view, catalogue=Catalogue(scene.view.catalogue.nodes), reports=reports)
    assert overview.of_cluster(view)["volumes"][0]["next"] == "on b, own step"


def test_a_missing_device_is_not_taken_for_lost():
    scene = Scene("erased", "erased")
    device = PlacedReplica("b", 2, "/dev/sdb", is_device=True)
    scene.volume = replace(scene.volume, replicas=(scene.volume.replicas[0], device))
    assert scene.recovery.state is State.WAITING
    scene.situations["b"] = "blank"
    assert scene.restore().replicas[1] == device


def test_a_newcomer_that_has_joined_is_promoted_in_place_of_the_leaving_replica():
    scene = Scene("erased", "outdated")
    scene.volume = replace(scene.volume, move=Move("b", PlacedReplica("c", 3, "/srv/v.3.img")))
    scene.situations["c"] = "lost power"
    assert scene.commands[0] == ("c", LOSE_DATA)


def test_without_a_schedule_no_copy_is_known():
    assert Scene("erased", "blank", settings={}).recovery.state is State.NO_COPY


def test_a_lost_volume_has_the_backups_of_the_volume_that_mounts_it():
    scene = Scene("erased", "erased", settings={})
    mounts = {"start": [{"service": "mount:/srv/v", "volume": "v"}]}
    leader = VolumeEntry(8, "db", 1 << 20, (), SCHEDULE | mounts)
    catalogue = replace(scene.view.catalogue, volumes={8: leader, 9: scene.volume})
    view = replace(scene.view, catalogue=catalogue)
    assert recovery.advise(view, scene.volume).state is State.BACKUP


def test_a_node_of_an_older_release_cannot_confirm_a_loss():
    scene = Scene("erased", "erased")
    scene.older = "b"
    assert code_of(scene.restore) == "VOLUME_NOT_LOST"


@pytest.mark.parametrize(
    ("fields", "state"),
    [
        ({}, State.WASTEBASKET),
        ({"entry_id": 5, "cause": DiscardCause.FOUND}, State.WASTEBASKET),
        ({"worth": Worth.MISSING, "backing": "/other/v.5.img"}, State.WAITING),
        ({"worth": Worth.MISSING}, State.BACKUP),
        ({"worth": Worth.INCOMPLETE}, State.BACKUP),
        ({"entry_id": 8, "cause": DiscardCause.DELETED}, State.BACKUP),
    ],
    ids=["older", "no metadata", "unmounted", "erased", "incomplete", "another volume"],
)
def test_a_wastebasket_that_may_have_a_copy_precedes_the_backup(fields, state):
    assert Scene("erased", "erased").keep(**fields).recovery.state is state


def test_a_former_replica_on_a_node_that_is_down_is_waited_for():
    scene = Scene("erased", "erased")
    retired = Retired(PlacedReplica("c", 5, "/srv/v.5.img"))
    scene.volume = replace(scene.volume, retired=(retired,))
    scene.situations["c"] = "down"
    assert scene.commands == [("", "replctl node remove c --background")]


def test_a_former_replica_does_not_take_the_place_of_a_backup_that_may_be_newer():
    command = "replctl undelete v --id 0000000000000005 --as v-former-1 --lose-data"
    assert Scene("erased", "erased").keep().commands[0] == ("", command)


def test_no_step_deletes_a_volume_whose_last_copy_could_then_expire():
    assert "replctl delete" not in str(
        Scene("erased", "erased", settings={}).keep().recovery.advice
    )


def test_the_volume_that_a_former_replica_was_saved_as_is_named_as_the_last_copy():
    scene = Scene("erased", "erased", settings={})
    saved = VolumeEntry(8, "saved", 1 << 20, (), origin=9)
    catalogue = replace(scene.view.catalogue, volumes={8: saved, 9: scene.volume})
    advice = recovery.advise(replace(scene.view, catalogue=catalogue), scene.volume)
    assert "saved" in advice.advice.steps[0].words


def test_a_restore_keeps_the_entry_and_the_old_files_but_not_the_volume_id():
    scene = Scene("erased", "blank")
    old = scene.volume
    new = scene.restore()
    assert (new.id, new.nodes, new.settings) == (old.id, old.nodes, old.settings)
    assert new.volume_id != old.volume_id
    assert new.retired == tuple(map(Retired, old.replicas))


def test_a_volume_that_is_being_restored_has_no_client_service_or_schedule():
    settings = keys.settings_on("a", Scene("erased", "blank").restore(), may_create=True)
    assert settings.is_copying and not settings.start and settings.backup is None


def test_a_volume_that_is_being_restored_is_critical_although_it_has_a_primary(monkeypatch):
    scene = Scene("erased", "blank")
    scene.restore()
    serving = whole("") | {"is_serving": True, "is_in_sync": True, "level": "ok"}
    monkeypatch.setitem(REPORTS, "blank", serving)
    assert overview.of_volume(scene.view, scene.volume)["level"] == "critical"
    assert scene.commands == [("a", "replctl backup restore far one --volume v --if-lost")]


def test_a_failed_create_does_not_delete_a_volume_that_is_being_restored():
    volume = Scene("erased", "blank").restore()
    assert not answers.is_unwritten(volume, {"a": Answer(), "b": Answer()})


def test_a_repeated_restore_continues_on_its_node_and_only_the_last_one_can_finish():
    scene = Scene("erased", "blank")
    first = scene.restore()
    assert code_of(lambda: scene.restore("b")) == "NO_PLACE"
    second = scene.restore(backup_id="two")
    assert (second.replicas, second.volume_id) == (first.replicas, first.volume_id)
    assert (
        code_of(lambda: restoring.finish(second, "one", first.volume_id)) == "RESTORE_INTERRUPTED"
    )
    assert code_of(lambda: restoring.finish(second, "two", 7)) == "RESTORE_INTERRUPTED"
    assert restoring.finish(second, "two", first.volume_id).creation is None


def test_a_restore_whose_node_is_lost_begins_again_once_that_node_is_removed():
    scene = Scene("erased", "blank")
    scene.restore()
    scene.situations["a"] = "down"
    assert code_of(lambda: scene.restore("b")) == "VOLUME_NOT_LOST"
    scene.situations["a"] = "removed"
    assert scene.restore("b").nodes == ("b", "c")


def test_one_node_is_enough_for_a_restore():
    volume = Scene("removed", "removed").restore("c")
    assert volume.nodes[0] == "c" and volume.lacks_second


@pytest.mark.parametrize("situation", ["erased", "down"])
@pytest.mark.parametrize("leaving", "ab")
def test_a_move_without_any_usable_replica_does_not_advise_the_opposite_move(situation, leaving):
    scene = Scene("erased", situation)
    with pytest.raises(Refused) as refusal:
        orders.move(scene.view, scene.volume, leaving, "", "", scene.random_id)
    assert refusal.value.next_step == "replctl list v"


def undeleted(a, b, name="v"):
    """Return the scene of a volume that was undeleted from `name`, whose twin copy c keeps."""
    scene = Scene(a, b).keep(Worth.CURRENT, entry_id=8, name=name, cause=DiscardCause.DELETED)
    scene.volume = replace(scene.volume, origin=8)
    return scene


@pytest.mark.parametrize("name", ["v", "old"])
def test_the_copy_that_an_undelete_has_not_used_is_saved_before_a_restore(name):
    command = f"replctl undelete {name} --id 0000000000000005 --as v-former-1 --lose-data"
    assert undeleted("removed", "blank", name).commands == [("", command)]


@pytest.mark.parametrize(("situation", "words"), [("down", "remove a"), ("removed", "undelete")])
def test_the_advice_goes_on_if_a_node_dies_during_an_undelete(situation, words):
    scene = undeleted(situation, "blank")
    scene.volume = replace(scene.volume, revival=Revival("a", 4))
    assert words in scene.commands[0][1]


def test_a_restore_ends_an_undelete_whose_node_is_lost():
    scene = Scene("removed", "blank")
    volume = replace(scene.volume, origin=8, revival=Revival("a", 4))
    request = restoring.Restore("b", "far", "backup-1", 1 << 20, 100)
    assert restoring.begin(scene.view, volume, request, scene.random_id).revival is None


def lost_standby(a="erased", b="erased"):
    scene = Scene(a, b)
    scene.volume = standbys.recorded(scene.volume, Standby("home --key-file=/k", "db", "1", 30))
    return scene


def test_a_lost_standby_is_restored_from_the_backups_that_it_follows():
    command = "replctl backup restore home --key-file=/k db@latest --volume v --if-lost"
    assert lost_standby().commands == [("a", command)]


def test_a_lost_standby_is_not_restored_by_a_release_that_would_make_an_ordinary_volume():
    scene = lost_standby()
    scene.feature_level = RENAME_LEVEL
    assert scene.commands == []


def test_a_standby_without_metadata_is_restored_rather_than_adopted_as_an_ordinary_volume():
    assert "--discard" in lost_standby("no metadata", "blank").commands[0][1]


def test_a_standby_stays_recorded_after_a_write_by_an_older_release():
    scene = lost_standby()
    rewritten = replace(scene.volume, standby=None, standby_counter=0, counter=5)
    assert scene.view.catalogue.merged([rewritten]).named("v").standby == scene.volume.standby


def test_an_activation_outranks_an_earlier_record_of_the_standby():
    scene = lost_standby()
    activated = standbys.recorded(replace(scene.volume, counter=5), None)
    assert scene.view.catalogue.merged([activated]).named("v").standby is None


def test_the_saved_replica_of_a_deleted_namesake_is_not_named_as_a_copy():
    scene = Scene("erased", "erased", settings={})
    earlier = replace(scene.volume, id=3, replicas=(), is_deleted=True)
    saved = VolumeEntry(4, "v-former-1", 1 << 20, (), origin=earlier.id)
    view = replace(scene.view, catalogue=scene.view.catalogue.merged([earlier, saved]))
    assert saved.name not in str(recovery.advise(view, scene.volume).advice)


def test_a_file_without_metadata_is_saved_although_it_has_a_former_name_of_the_volume():
    scene = Scene("erased", "erased").keep(entry_id=5, name="old", cause=DiscardCause.FOUND)
    scene.volume = replace(scene.volume, former_names=(FormerName("old", 1),))
    assert scene.recovery.state is State.WASTEBASKET


def test_a_node_that_keeps_a_former_volume_is_not_merely_awaited():
    scene = Scene("erased", "not started")
    view = scene.view
    former = report_with("v", 99, trouble=Trouble("VOLUME_IN_USE", "why", "its own step"))
    reports = {**view.reports, "b": replace(view.reports["b"], replicas={"v": former})}
    (step,) = recovery.advise(replace(view, reports=reports), scene.volume).ways
    assert (step.node, step.command) == ("b", "replctl status")


def test_no_command_waits_for_a_node_on_which_another_volume_has_the_name():
    scene = Scene("erased", "not started")
    view = scene.view
    clash = Trouble("NAME_IN_BOTH", "why", "its own step", is_final=True)
    other = report_with("v", 99, trouble=clash)
    reports = {**view.reports, "b": replace(view.reports["b"], replicas={"v": other})}
    lags = effects.of_settings(replace(view, reports=reports), scene.volume, 0)
    assert [each.trouble for each in lags if each.node == "b"] == [clash]


def test_a_volume_that_began_on_one_replica_is_not_adopted_while_any_node_is_silent():
    scene = Scene("erased", "erased")
    begun = replace(scene.volume, lacks_second=True)
    others = {"b": Answer(), "elsewhere": None}
    answers.require_adoptable(scene.view, scene.volume, "a", others, loses_data=False)
    with pytest.raises(Refused) as raised:
        answers.require_adoptable(scene.view, begun, "a", others, loses_data=False)
    assert "elsewhere does not answer" in raised.value.why
