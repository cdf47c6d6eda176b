"""`wait`, `promote`, `failover status` and `splitbrain resolve` on a volume with three replicas."""

import json

import pytest

from repl.api.status import read_volume
from repl.cli.commands.wait import judge
from tests.api import three
from tests.cli import recorded
from tests.cli.commands.test_role import posted

VOLUME = "/v1/volumes/db"


@pytest.mark.parametrize(
    ("status", "is_reached"),
    [
        (three.primary(), True),
        (three.secondary(), True),
        (three.follower(), True),
        (three.primary(third=three.away("gamma")), False),
        (three.primary(third=three.target("gamma")), False),
        (three.secondary(["alpha", "beta"]), False),
        (three.cut_off(), False),
    ],
)
def test_in_sync_means_all_three(status, is_reached):
    assert judge(read_volume(status), "in-sync").reached == is_reached


def test_only_the_primary_waits_for_a_connection_to_the_third_node():
    assert not judge(read_volume(three.primary(third=three.away("gamma"))), "connected").reached
    assert judge(read_volume(three.secondary()), "connected").reached


def test_peer_dead_confirms_each_of_two_nodes(daemon, replctl):
    daemon.on("GET", VOLUME, (200, three.cut_off()))
    daemon.on("POST", f"{VOLUME}/promote", (200, {}))
    result = replctl("promote", "db", "--peer-dead", "alpha,beta,alpha")
    assert result.exit_status == 0 and result.err.count("You confirm") == 2
    assert posted(daemon)[0]["peer_dead"] == "alpha,beta"


@pytest.mark.parametrize("option", ["--peer-dead=alpha,beta", "--lose-data=db"])
def test_a_forced_promotion_names_the_two_nodes_to_keep_off(daemon, replctl, option):
    daemon.on("GET", VOLUME, (200, three.cut_off()))
    daemon.on("POST", f"{VOLUME}/promote", (200, {}))
    result = replctl("promote", "db", option)
    assert "keep alpha and beta off" in " ".join(result.err.split())


def test_peer_dead_dates_both_losses_by_the_last_contact_with_the_primary(daemon, replctl):
    status = three.cut_off()
    status["peers"][0]["contact_lost_time_s"] = 1_800_000_000.0
    status["replicas"]["third"]["contact_lost_time_s"] = 1_700_000_000.0
    daemon.on("GET", VOLUME, (200, status))
    daemon.on("POST", f"{VOLUME}/promote", (200, {}))
    result = replctl("promote", "db", "--peer-dead", "alpha,beta")
    assert result.err.count("contact was lost at 2027-01-1") == 2


@pytest.mark.parametrize(
    ("names", "code"), [("alpha,delta", "NO_SUCH_PEER"), ("alpha,", "USAGE"), (",", "USAGE")]
)
def test_peer_dead_with_a_wrong_name_promotes_nothing(daemon, replctl, names, code):
    daemon.on("GET", VOLUME, (200, three.cut_off()))
    result = replctl("--json", "promote", "db", "--peer-dead", names)
    assert json.loads(result.out)["error"]["code"] == code
    assert posted(daemon) == []


@pytest.mark.parametrize(("shown", "is_ready"), [(three.primary(), True), (three.cut_off(), False)])
def test_a_follower_shows_the_failover_of_the_members(daemon, replctl, shown, is_ready):
    daemon.serve_status(recorded.status(three.follower()))
    known = {"lease_s": 2.0, "prefer": None}
    blockers = [each | {"node": "gamma"} for each in shown["failover"]["blockers"]]
    shown = shown | {"failover": shown["failover"] | known | {"blockers": blockers}}
    daemon.on("GET", f"{VOLUME}/failover", (200, {"node": "alpha", "volume": shown}))
    assert json.loads(replctl("--json", "failover", "status").out)["ready"] == is_ready


@pytest.mark.parametrize(
    ("shown", "keep"),
    [(recorded.split_brain_shown(), "gamma"), (recorded.not_split_shown(), "alpha")],
)
def test_nodes_that_are_no_diverged_pair_resolve_nothing(daemon, replctl, shown, keep):
    daemon.on("GET", f"{VOLUME}/splitbrain", (200, shown | {"third": "gamma"}))
    result = replctl("--json", "splitbrain", "resolve", "db", "--keep", keep, "--confirm", "db")
    error = json.loads(result.out)["error"]
    assert error["code"] == "NOT_SPLIT" and "splitbrain show db" in error["next"]
    assert posted(daemon) == []
