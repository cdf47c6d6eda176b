"""Each node tells "two of three, still redundant" from "one copy left", in every output."""

import io

import pytest

from repl.api.placeholders import unanswered_volume
from repl.api.schema import VolumeStatus
from repl.api.status import read_node, read_volume
from repl.cli.render.status import render_status
from repl.health import headline, health
from repl.health.finding import Level
from repl.messages.errors import ReplError
from repl.node.http.metrics import METRICS
from repl.node.http.web.view import view_of
from tests.api import three
from tests.api.three import away, connected, target
from tests.cli import recorded

HEALTHY = {"alpha": three.primary(), "beta": three.secondary(), "gamma": three.follower()}
#: A case → the node, and its status.
TWO_OF_THREE = {
    "primary, third away": ("alpha", three.primary(third=away("gamma"))),
    "primary, third resynced": ("alpha", three.primary(third=target("gamma"))),
    "secondary": ("beta", three.secondary(["alpha", "beta"])),
    "third, being resynced": ("gamma", three.joining(["alpha", "beta"])),
}
ONE_COPY = {
    "primary, both away": ("alpha", three.primary(away("beta"), away("gamma"))),
    "primary, one resynced": ("alpha", three.primary(away("beta"), target("gamma"))),
    "third, being resynced": ("gamma", three.joining(["alpha"])),
}


def node_of(name, volume):
    return read_node(recorded.status(volume) | {"node": name})


def causes(volume):
    return [each.cause for each in health.of_volume(read_volume(volume))]


def verdict(volume):
    return health.judge_volume(read_volume(volume))


def text_of(name, volume):
    """Return the output of `replctl status`, with single spaces."""
    text = render_status(node_of(name, volume), io.StringIO())
    return "\n".join(" ".join(line.split()) for line in text.splitlines())


def samples(metric, name, volume):
    (definition,) = (each for each in METRICS if each.name == metric)
    return dict(definition.samples(node_of(name, volume)))


@pytest.mark.parametrize("volume", [*HEALTHY.values(), three.joining(["alpha"]), three.cut_off()])
def test_examples_fit_the_schema(volume):
    assert recorded.fits(VolumeStatus, volume)


@pytest.mark.parametrize("node", HEALTHY)
def test_no_node_has_a_finding_while_all_three_are_in_sync(node):
    assert causes(HEALTHY[node]) == []


@pytest.mark.parametrize("node", HEALTHY)
def test_each_node_shows_all_three_replicas_with_their_roles(node):
    text = text_of(node, HEALTHY[node])
    assert "3 of 3 replicas up-to-date" in text
    for line in ("alpha primary", "beta secondary", "gamma follower"):
        assert f"\n{line} up-to-date" in text


@pytest.mark.parametrize("node", HEALTHY)
def test_page_of_each_node_shows_all_three_replicas_as_well(node):
    (card,) = view_of(node_of(node, HEALTHY[node]), [])["volumes"]
    shown = {each["node"]: (each["role"], each["level"]) for each in card["replicas"]}
    roles = {"alpha": "primary", "beta": "secondary", "gamma": "follower"}
    assert shown == {name: (role, "ok") for name, role in roles.items()}


def test_follower_shows_neither_its_own_blockers_nor_its_idle_link():
    text = text_of("gamma", three.follower())
    assert "NOT_PROMOTABLE" not in text
    assert [line for line in text.splitlines() if "Link" in line] == ["Link to alpha: up"]
    links = view_of(node_of("gamma", three.follower()), [])["links"]
    assert [each["peer"]["name"] for each in links] == ["alpha"]


@pytest.mark.parametrize(("node", "volume"), TWO_OF_THREE.values(), ids=TWO_OF_THREE)
def test_two_of_three_is_degraded_and_still_redundant(node, volume):
    assert causes(volume) == ["two-of-three"]
    assert "replctl " in str(verdict(volume).advice)
    level, line = headline.check_line(node_of(node, volume))
    assert level is Level.DEGRADED and "still redundant" in line
    text = text_of(node, volume)
    assert "2 of 3 replicas up-to-date, still redundant" in text
    assert "lost redundancy" not in text
    assert samples("repl_volume_replicas_in_sync", node, volume) == {("db",): 2}


@pytest.mark.parametrize(("node", "volume"), ONE_COPY.values(), ids=ONE_COPY)
def test_one_copy_has_lost_redundancy(node, volume):
    assert verdict(volume).cause == "one-copy"
    assert "replctl " in str(verdict(volume).advice)
    assert "one copy left, on alpha" in headline.check_line(node_of(node, volume))[1]
    text = text_of(node, volume)
    assert "1 of 3 replicas up-to-date, one copy left" in text
    assert "has lost redundancy" in text and "still redundant" not in text
    assert samples("repl_volume_replicas_in_sync", node, volume) == {("db",): 1}


def test_node_without_a_connection_claims_neither_state():
    assert causes(three.cut_off()) == ["peer-away", "local-replica"]
    text = text_of("gamma", three.cut_off())
    assert "redundancy unknown" in text and "replctl list db" in text
    assert "lost redundancy" not in text and "beta unknown unknown" in text
    assert samples("repl_volume_replicas_in_sync", "gamma", three.cut_off()) == {}


def test_receiver_is_not_ok_until_the_primary_has_reported_the_third():
    assert verdict(three.secondary([])).cause == "two-of-three"


def test_silent_worker_vouches_for_no_replica():
    silent = unanswered_volume(read_volume(three.primary()), ReplError("It is silent."))
    text = text_of("alpha", silent)
    assert "redundancy unknown" in text and "gamma unknown unknown not connected" in text


def test_primary_with_a_failed_disk_is_no_copy():
    failed = three.primary(away("beta"), away("gamma"), disk_state="failed", serving=False)
    assert "one-copy" not in causes(failed)


def test_primary_shows_the_resync_of_the_third_node():
    volume = three.primary(third=target("gamma"))
    text = text_of("alpha", volume)
    assert "gamma joining inconsistent resyncing" in text
    assert "to gamma\n25.0 %" in text
    (card,) = view_of(node_of("alpha", volume), [])["volumes"]
    assert [(each["title"], each["percent"]) for each in card["progress"]] == [
        ("Resync to gamma", 25.0)
    ]


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"kind": "growing", "to": "gamma"}, "growing to three replicas with gamma"),
        ({"kind": "shrinking"}, "shrinking to two replicas"),
        ({"kind": "shrinking", "leaving": "gamma"}, "shrinking to two replicas without gamma"),
        (
            {"kind": "replacing", "leaving": "delta", "to": "gamma"},
            "replacing the replica on delta with one on gamma",
        ),
    ],
)
def test_change_of_the_replicas_is_named(change, words):
    assert f"Change {words}" in text_of("alpha", three.primary(replica_change=change)).split("\n")


@pytest.mark.parametrize(("newcomer", "may_cancel"), [("gamma", True), ("beta", False)])
def test_no_second_move_is_advised_during_a_move(newcomer, may_cancel):
    change = {"kind": "replacing", "leaving": "delta", "to": newcomer}
    text = text_of("alpha", three.primary(third=away("gamma"), replica_change=change))
    assert "--from" not in text
    assert ("replctl move db --cancel" in text) == may_cancel


def test_volume_that_shrinks_is_ok_with_the_two_that_stay():
    assert causes(three.primary(replicas=three.replicas(None, ["alpha", "beta"], wanted=2))) == []


@pytest.mark.parametrize(
    "volume",
    [
        three.primary(third=away("gamma", split_brain=True)),
        three.secondary(
            replicas=three.replicas(away("gamma", split_brain=True), ["alpha", "beta"])
        ),
    ],
)
def test_split_brain_with_the_third_node_is_critical(volume):
    found = verdict(volume)
    assert (found.level, found.cause) == (Level.CRITICAL, "split-brain")
    assert "gamma" in found.sentence
    assert samples("repl_peer_split_brain", "alpha", volume)["db", "gamma"]


def test_a_secondary_that_is_in_sync_with_its_primary_does_not_call_itself_diverged():
    replicas = three.replicas(away("gamma", split_brain=True), ["alpha", "beta"])
    text = text_of("beta", three.secondary(replicas=replicas))
    assert "\nbeta secondary up-to-date" in text
    assert "\ngamma unknown diverged" in text


def test_split_brain_is_over_once_another_primary_has_resynced_the_third_node():
    replicas = three.replicas(away("gamma", split_brain=True), three.NODES)
    assert causes(three.secondary(replicas=replicas)) == []


def test_refusal_by_the_third_node_is_named_with_the_workers_step():
    third = away("gamma", connection_state="refused")
    found = verdict(three.primary(third=third, next="free some space"))
    assert "the connection to gamma is refused" in found.sentence
    assert str(found.advice) == "free some space"


@pytest.mark.parametrize(
    ("code", "step"),
    [
        ("LINK_PORT_CLOSED", "start repld on gamma; if it runs, check"),
        ("LINK_CORRUPT", "check"),
        ("LINK_RESTARTED", "check"),
    ],
)
def test_cause_of_a_broken_link_to_the_third_node_is_explained(code, step):
    problem = {"code": code, "why": "it is so", "next": "check"}
    found = verdict(three.primary(third=away("gamma", link_problem=problem)))
    assert "it is so" in found.why
    assert str(found.advice).startswith(step)
    assert str(found.advice).endswith("replctl move db --from gamma")


def test_paused_resync_of_the_third_node_is_not_waited_for():
    found = verdict(three.primary(third=target("gamma", replication_state="paused")))
    assert str(found.advice).endswith("replctl resync db resume")


def test_pair_without_a_primary_is_told_to_promote_one_for_the_missing_replica():
    promotable = {"ok": True, "reason": "", "next": "", "code": ""}
    idle = [connected("alpha", role="secondary")]
    volume = three.secondary(["alpha", "beta"], peers=idle, promotable=promotable)
    assert str(verdict(volume).advice) == "replctl promote db"


def test_follower_without_a_primary_is_critical():
    stranded = three.cut_off() | {"failover": three.BARRED | {"stranded": True}}
    found = verdict(stranded)
    assert found.level is Level.CRITICAL and found.sentence.endswith("it is the follower")


def test_new_primary_does_not_claim_to_have_lost_a_contact_that_it_never_had():
    assert "Contact" not in text_of(
        "alpha", three.primary(third=away("gamma", contact_lost_before_s=1))
    )


def test_slow_follower_is_a_finding_of_the_primary():
    assert causes(three.primary(third=connected("gamma", slow_s=2.0))) == ["peer-slow"]


def test_stuck_disk_of_the_follower_is_not_taken_for_the_primarys():
    ailment = {"code": "DISK_STUCK", "node": "gamma", "why": "its disk hangs"}
    assert verdict(three.primary(fitness={"ailments": [ailment]})).level is Level.DEGRADED


def test_pair_without_redundancy_comes_before_a_volume_with_two_of_three():
    node = read_node(recorded.status(three.primary(third=away("gamma")), recorded.alone()))
    assert [each["name"] for each, _ in health.worst_first(node["volumes"])] == ["r0", "db"]
    assert "1 of 2 volumes has lost redundancy" in headline.judge_node(node).sentence


def test_in_sync_metric_of_the_peer_still_tells_of_redundancy():
    volume = three.primary(third=away("gamma"))
    assert samples("repl_peer_in_sync", "alpha", volume) == {("db", "beta"): True}


@pytest.mark.parametrize(
    ("volume", "in_sync"),
    [(recorded.volume(), {("r0",): 2}), (recorded.alone(), {("r0",): 1})],
)
def test_pair_counts_its_replicas_too(volume, in_sync):
    volume = volume | {"replicas": None}
    assert samples("repl_volume_replicas_wanted", "alpha", volume) == {("r0",): 2}
    assert samples("repl_volume_replicas_in_sync", "alpha", volume) == in_sync
