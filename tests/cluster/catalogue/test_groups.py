"""Which volumes a service may mount, and when it may start."""

import json
import shlex
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import encoding, groups, keys
from repl.cluster.catalogue.model.entries import Creation, Deletion, Standby, Trouble
from repl.cluster.catalogue.model.reports import RENAME_LEVEL, FileVolume, ReplicaReport
from repl.cluster.catalogue.placement import placement, rebuilding
from repl.cluster.catalogue.requests import group_requests, group_start, list_history, orders
from repl.cluster.catalogue.requests.answers import Answer
from repl.cluster.catalogue.requests.group_start import Cause
from repl.config.redaction import without_secrets
from repl.config.services import may_return, parse_service
from repl.messages.errors import ReplError
from tests.cluster.catalogue.three import GIB, Cluster
from tests.support.replica_reports import changed_report

SERVING = ReplicaReport("wal", is_serving=True)


def mount(name, directory="/srv/other"):
    return f'start+={{ service = "mount:{directory}", volume = "{name}" }}'


def planned(cluster, name, *changes):
    return orders.change(cluster.view, cluster.catalogue.named(name), changes)


def code_of(function, *arguments):
    with pytest.raises(ReplError) as raised:
        function(*arguments)
    return raised.value.code


@pytest.fixture
def cluster():
    """`db` mounts `wal`. `free` and `spare` have no services."""
    cluster = Cluster().create("ab")
    for name in ("wal", "free", "spare"):
        order = orders.NewVolume(name, GIB, Creation(), nodes=["b", "c"])
        entry = orders.create(cluster.view, order, "", cluster.random_id)
        cluster.write(replace(entry, creation=None))
    cluster.write(replace(planned(cluster, "db", mount("wal", "/srv/wal")), trial=None))
    return cluster


def test_the_volumes_of_a_group_know_each_other(cluster):
    assert groups.mounts_of(cluster.volume) == {"wal": "/srv/wal"}
    assert groups.leader_of(cluster.catalogue, "wal") == cluster.volume
    assert groups.leader_of(cluster.catalogue, "free") is None


@pytest.mark.parametrize(
    ("name", "change", "code"),
    [
        ("db", mount("db"), "USAGE"),
        ("db", mount("wal"), "USAGE"),
        ("db", mount("../x"), "USAGE"),
        ("db", mount("free", "/srv/wal/"), "USAGE"),
        ("db", mount("free", "/srv/wal/inner"), "USAGE"),
        ("db", "start+=mount:/srv", "USAGE"),
        ("db", 'start+={ service = "device", volume = "free" }', "USAGE"),
        ("db", 'start+={ service = "mount:/x", volume = 1 }', "USAGE"),
        ("db", mount("typo"), "NO_SUCH_VOLUME"),
        ("wal", mount("db"), "VOLUME_IN_GROUP"),
        ("wal", "start+=unit:nfs", "VOLUME_IN_GROUP"),
        ("free", mount("wal"), "VOLUME_IN_GROUP"),
        ("free", mount("db"), "VOLUME_IN_USE"),
    ],
)
def test_a_bad_entry_a_circle_a_chain_and_a_second_claim_are_refused(cluster, name, change, code):
    assert code_of(planned, cluster, name, change) == code


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"owner": "vm-100-disk-0"}, "VOLUME_OWNED"),
        ({"pvc": "shop/data"}, "VOLUME_OWNED"),
        ({"standby": Standby("far", "free", "1", 60), "standby_counter": 1}, "IS_STANDBY"),
        ({"creation": Creation()}, "VOLUME_BUSY"),
    ],
)
def test_a_volume_with_another_purpose_is_not_added(cluster, fields, code):
    cluster.write(replace(cluster.catalogue.named("free"), **fields))
    assert code_of(planned, cluster, "db", mount("free")) == code


def test_a_volume_in_files_is_not_added(cluster):
    cluster.change_report("a", files={"old": FileVolume("/old", False, {})})
    assert code_of(planned, cluster, "db", mount("old")) == "NOT_IN_CATALOGUE"


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (None, "VOLUME_NOT_SERVED"),
        (Answer(changed_report(SERVING, holder="d")), "VOLUME_IN_USE"),
        (Answer(changed_report(SERVING, user="clients hold it")), "VOLUME_IN_USE"),
    ],
)
def test_only_a_primary_can_show_that_a_volume_is_unused(cluster, answer, code):
    answers = {cluster.catalogue.named("free").id: {"b": answer}}
    entry = planned(cluster, "db", mount("free"))
    assert code_of(group_requests.require_unused, cluster.view, entry, answers) == code


def test_a_node_of_0_5_prevents_a_group_and_gets_no_replica_of_one(cluster):
    cluster.change_report("d", feature_level=RENAME_LEVEL)
    assert code_of(planned, cluster, "spare", mount("free")) == "PEER_TOO_OLD"
    misfits = [e.name for e in cluster.catalogue.live if placement.misfit(cluster.view, e, "d", "")]
    assert misfits == ["db", "wal"]


def test_only_an_entry_that_mounts_others_has_the_new_format(cluster):
    leader = cluster.volume
    entries = [leader, planned(cluster, "db", "start="), orders.tombstone(leader, Deletion())]
    assert [json.loads(encoding.encode(each))["format"] for each in entries] == [4, 1, 1]
    assert encoding.decode_entry(leader.key, encoding.encode(leader)) == leader


def test_a_volume_stays_claimed_until_the_list_without_it_has_run(cluster):
    cluster.write(planned(cluster, "db", mount("free", "/srv/wal")))
    assert code_of(planned, cluster, "spare", mount("wal")) == "VOLUME_IN_GROUP"


@pytest.mark.parametrize("other", ["wal", ""])
def test_the_whole_list_that_last_ran_returns_after_several_changes(cluster, other):
    cluster.write(replace(planned(cluster, "db", "start+=mount:/srv/db"), trial=None))
    ran = cluster.volume.settings["start"]
    entry = (
        f'service = "mount:/srv/wal", volume = "{other}"' if other else 'service = "mount:/srv/db"'
    )
    cluster.write(planned(cluster, "db", f'start+={{ {entry}, options = "noatime" }}'))
    assert list(planned(cluster, "db", "start+=unit:typo").trial.former) == ran


def test_a_backup_carries_the_name_of_the_mounted_volume(cluster):
    assert without_secrets(cluster.volume.settings) == cluster.volume.settings


def test_neither_of_two_claims_from_different_histories_counts(cluster):
    cluster.write(replace(cluster.catalogue.named("free"), mounted=cluster.volume.mounted))
    assert groups.rightful_leader(cluster.catalogue, cluster.catalogue.named("wal")) is None


def cause_of(cluster, answers, recorded="1", accepted=""):
    wal = cluster.catalogue.named("wal")
    leader = groups.with_forks(cluster.volume, {wal.id: recorded})
    forks = {wal.id: accepted} if accepted else {}
    found = group_start.judge_mounted(cluster.view, leader, wal, answers, forks)
    return found and found.cause


def served(cluster, **fields):
    answer = Answer(SERVING, takes_writes=True, fork="1", leader_id=cluster.volume.id)
    return {"b": replace(answer, **fields)}


def test_another_fork_needs_an_acceptance(cluster):
    assert cause_of(cluster, served(cluster)) is None
    assert cause_of(cluster, served(cluster, fork="2")) is Cause.FORKED
    assert cause_of(cluster, served(cluster, fork="2"), accepted="2") is None


def test_an_acceptance_that_is_not_recorded_yet_ends_that_of_the_recorded_fork(cluster):
    assert cause_of(cluster, served(cluster), recorded="1", accepted="2") is Cause.FORKED


@pytest.mark.parametrize(("recorded", "fork"), [("1", "1/7"), ("1/7", "1/8"), ("1/7", "1")])
def test_an_overwritten_volume_needs_an_acceptance(cluster, recorded, fork):
    answers = served(cluster, fork=fork)
    assert cause_of(cluster, answers, recorded) is Cause.FORKED
    assert cause_of(cluster, answers, recorded, accepted=fork) is None


@pytest.mark.parametrize(("fork", "event"), [("1/7", "rolled back"), ("2/7", "promoted by force")])
def test_the_wait_names_its_cause(cluster, fork, event):
    leader = cluster.volume
    assert event in group_start.judge_fork(leader, leader, fork, {leader.id: "1"}).why


def test_a_start_is_the_first_until_each_volume_has_an_accepted_fork(cluster):
    leader = groups.with_forks(cluster.volume, {cluster.volume.id: "1"})
    assert group_start.is_first_start(leader, ["wal"])
    leader = groups.with_forks(leader, {cluster.catalogue.named("wal").id: "1"})
    assert not group_start.is_first_start(leader, ["wal"])


def test_a_volume_that_is_taken_out_needs_no_fork(cluster):
    assert not group_start.is_first_start(cluster.volume, [])


def test_a_volume_is_not_taken_unless_its_primary_knows_the_same_leader(cluster):
    assert cause_of(cluster, served(cluster, leader_id=0)) is Cause.FOREIGN


def test_the_first_start_spares_a_user_that_came_after_the_request(cluster):
    answers = served(
        cluster, report=changed_report(SERVING, holder="d", user="it is attached on d")
    )
    assert cause_of(cluster, answers, recorded="") is Cause.FOREIGN


def test_a_node_is_to_blame_only_if_the_volume_seems_to_have_a_primary(cluster):
    secondary = ReplicaReport("wal", peer="c")
    assert cause_of(cluster, {"b": Answer(secondary), "c": None}) is Cause.UNSERVED
    connected = Answer(replace(secondary, is_peer_primary=True))
    assert cause_of(cluster, {"b": connected, "c": None}) is Cause.UNREACHABLE


@pytest.mark.parametrize(
    ("former", "new", "returns"),
    [
        ("db app", "db wal app", False),
        ("db wal app", "db new app", False),
        ("db wal app", "db app", False),
        ("db wal spare app", "db new old app", False),
        ("db wal app", "db app wal", False),
        ("db wal", "db new", False),
        ("app", "db app", False),
        ("app db", "db app", False),
        ("wal app db", "wal db app", False),
        ("app", "db other", False),
        ("db app", "moved app", False),
        ("db ip", "moved ip", False),
        ("db app", "subvol app", False),
        ("db app", "noatime app", True),
        ("db wal app", "db wal-subvol app", False),
        ("app", "unit app", False),
        ("app", "app db other", True),
        ("other db", "other db app", True),
        ("ip", "db app ip", False),
        ("db wal app", "db wal app ip", True),
        ("db wal app", "db other wal app", True),
        ("db wal spare app", "db spare wal other", True),
        ("db app", "other app db", True),
    ],
)
def test_a_list_returns_only_if_no_program_would_miss_its_writes(former, new, returns):
    entries = {"db": "mount:/db", "app": "unit:app", "other": "unit:other", "ip": "ip:10.0.0.9/24"}
    entries |= {name: {"service": "mount:/wal", "volume": name} for name in ("wal", "new")}
    entries["moved"] = "mount:/moved"
    entries["subvol"] = {"service": "mount:/db", "options": "noatime,subvol=new"}
    entries["noatime"] = {"service": "mount:/db", "options": "noatime"}
    entries["wal-subvol"] = entries["wal"] | {"options": "subvolid=257"}
    entries["unit"] = "unit:db.mount"
    entries["old"] = {"service": "mount:/spare", "volume": "wal"}
    entries["spare"] = {"service": "mount:/spare", "volume": "new"}
    lists = ([parse_service(entries[word]) for word in each.split()] for each in (former, new))
    assert may_return(*lists) is returns


FAILURE = Trouble("SERVICE_FAILED", "it has failed")
REPLACE = mount("free", "/srv/wal")


def after_outcome(cluster, outcome, *changes):
    """Make each change, and return the entry once it has the primary's word on the last."""
    for change in changes:
        cluster.write(planned(cluster, "db", change))
    primary = rebuilding.Primary("a", SERVING, (), None, False, 0, trial=outcome)
    while (entry := rebuilding.with_facts(cluster.volume, primary)) is not None:
        cluster.write(entry)
    return cluster.volume


@pytest.mark.parametrize(
    "changes",
    [[REPLACE], [REPLACE, "start+=unit:typo"], ["start+=unit:typo", REPLACE]],
)
def test_no_failure_undoes_a_change_of_volumes(cluster, changes):
    assert groups.mounts_of(after_outcome(cluster, FAILURE, *changes)) == {"free": "/srv/wal"}


def test_a_failure_undoes_a_change_that_keeps_the_volumes(cluster):
    ran = cluster.volume.settings
    assert after_outcome(cluster, FAILURE, "start+=unit:typo").settings == ran


def test_a_change_that_the_primary_has_kept_stays(cluster):
    kept = Trouble(groups.KEPT, "it has failed")
    assert "unit:typo" in after_outcome(cluster, kept, "start+=unit:typo").settings["start"]


@pytest.mark.parametrize("change", [REPLACE, "start-=mount:/srv/wal"])
def test_the_advice_after_a_failed_change_of_volumes_restores_the_list(cluster, change):
    ran = after_outcome(cluster, True, "start+=unit:app")
    step = group_requests.way_back(after_outcome(cluster, FAILURE, change))
    back = planned(cluster, *shlex.split(step.command)[2:])
    assert (back.settings, back.mounted, back.trial) == (ran.settings, ran.mounted, None)


def test_a_failed_list_that_runs_later_frees_the_former_volume(cluster):
    after_outcome(cluster, FAILURE, REPLACE)
    entry = after_outcome(cluster, True)
    assert ([each.name for each in entry.mounted], entry.rejection) == (["free"], None)


def test_a_list_is_outdated_once_its_volume_has_passed_its_name_on(cluster):
    old = cluster.volume
    swapped = replace(old.mounted[0], id=cluster.catalogue.named("free").id)
    new = replace(old, mounted=(swapped,), counter=old.counter + 2)
    last = list_history.lineup_of(list_history.with_changes(old, new))
    assert not list_history.may_run(old, keys.parsed(old).start, last)


@pytest.mark.parametrize("is_recorded", [False, True])
def test_an_acceptance_does_not_cover_a_volume_that_it_has_left_out(cluster, is_recorded):
    db, wal = cluster.volume, cluster.catalogue.named("wal")
    db = groups.with_forks(db, {db.id: "1", wal.id: "2"})
    accepted = {db.id: "1/7"}
    if is_recorded:
        db, accepted = groups.with_forks(db, accepted), {}
    assert group_start.judge_fork(db, wal, "2", accepted).cause is Cause.FORKED
