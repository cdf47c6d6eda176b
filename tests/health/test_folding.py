"""Which findings are folded under another, and which keep a message of their own."""

import pytest

from repl.api.schema import ClusterStatus
from repl.api.status import read_node, read_volume
from repl.cluster.catalogue.model.entries import Trouble
from repl.cluster.catalogue.model.reports import DiskReport
from repl.health import explanations, folding, headline, health
from repl.health.finding import CRITICAL, DEGRADED, Finding
from tests.cli import recorded
from tests.health.outages import PROBLEM, Scene, blocked, in_sync, voter, without_alpha

NO_PLACE = Trouble("NO_PLACE", "no node can take it", "add a node")


def subjects(scene):
    """Return the machines and the volumes of each message."""
    return [(each["machines"], each["volumes"]) for each in folding.messages(scene.cluster())]


def alpha_off(**options):
    return Scene(without_alpha("db"), without_alpha("web"), off=["alpha"], **options)


def test_machine_that_is_off_is_one_message():
    assert subjects(alpha_off()) == [(["alpha"], ["db", "web"])]


def test_json_keeps_every_finding_and_points_to_the_cause():
    found = folding.to_json(alpha_off().cluster())
    assert [(each["cause"], each["follows_from"]) for each in found["findings"]] == [
        ("volume", [2]),
        ("volume", [2]),
        ("node-down", []),
        ("voter-down", [2]),
    ]
    assert recorded.fits(ClusterStatus, found)


def test_node_that_is_not_yet_known_to_be_down_is_one_message_too():
    scene = alpha_off()
    scene.silent_s["alpha"] = 7.0
    assert subjects(scene) == [(["alpha"], ["db", "web"])]


def test_node_that_has_lost_only_etcd_is_one_message():
    assert subjects(Scene(in_sync("db"), off=["alpha"])) == [(["alpha"], ["db"])]


@pytest.mark.parametrize("machine", ["witness", "gamma"])
def test_blocked_failovers_are_folded_under_the_machine_of_the_voter(machine):
    status = in_sync("db") | blocked("VOTER_DOWN")
    scene = Scene(status, off=[machine], nodes=("alpha", "beta", "gamma"))
    scene.voters[2] = voter(machine, False)
    assert subjects(scene) == [([machine], ["db"])]


def test_failover_that_has_a_second_blocker_is_not_folded():
    scene = Scene(in_sync("db") | blocked("VOTER_DOWN", "MOUNT_STAYS"), off=["witness"])
    assert subjects(scene) == [([], ["db"]), (["witness"], [])]


def test_replicas_on_a_broken_disk_are_folded_under_it():
    scene = Scene(without_alpha("db"), without_alpha("web"))
    scene.disks["alpha"] = (DiskReport("/srv", "unmarked", trouble=Trouble("D", "W", "N")),)
    for name in ("db", "web"):
        missing = Trouble("BACKING_MISSING", f"{name}.img is missing", "mount it", True)
        scene.change("alpha", name, is_closed=True, level="critical", trouble=missing)
    assert subjects(scene) == [(["alpha"], ["db", "web"])]


def test_lost_link_between_running_nodes_is_not_folded_under_another_outage():
    scene = Scene(without_alpha("db"), off=["witness"])
    assert subjects(scene) == [([], ["db"]), (["witness"], [])]


@pytest.mark.parametrize(
    "own",
    [
        {"backup": {"failure": PROBLEM}},
        {"space": {"low": True}},
        {"cut_by": "an operator"},
        {"disk_full": "no space"},
        {"verify": {"lost_bytes": 4096}},
        blocked("PAUSED", "PEER_NOT_IN_SYNC"),
    ],
    ids=lambda own: next(iter(own)),
)
def test_finding_with_a_cause_of_its_own_keeps_its_message(own):
    scene = Scene(without_alpha("db", **own), without_alpha("web"), off=["alpha"])
    first, outage = folding.messages(scene.cluster())
    assert (first["machines"], first["volumes"]) == ([], ["db"])
    assert outage["machines"] == ["alpha"] and "web" in outage["volumes"]


def test_finding_of_the_secondary_is_not_lost_under_the_outage():
    scene = Scene(in_sync("db") | blocked("VOTER_DOWN"), off=["witness"])
    scene.change("alpha", "db", level="degraded", sentence="W", next="N")
    assert folding.messages(scene.cluster())[0]["next"] == "on alpha, N"


def test_volume_that_no_node_serves_is_not_folded():
    scene = Scene(without_alpha("db", role="secondary", serving=False), off=["alpha"])
    levels = [each["level"] for each in folding.messages(scene.cluster())]
    assert levels == ["critical", "degraded"]


def test_finding_is_never_folded_under_a_milder_one():
    cause = Finding(DEGRADED, "node-down", "", part="p")
    effects = [Finding(level, "volume", "", follows=("p",)) for level in (CRITICAL, DEGRADED)]
    assert folding.causes_of([*effects, cause]) == [[], [2], []]


def test_finding_is_folded_only_if_all_its_causes_are_findings():
    effect = Finding(DEGRADED, "volume", "", follows=("p", "q"))
    assert folding.causes_of([effect, Finding(DEGRADED, "node-down", "", part="p")]) == [[], []]


def test_rebuild_without_any_other_node_is_folded():
    scene = alpha_off()
    scene.change("beta", "db", trouble=NO_PLACE)
    assert subjects(scene) == [(["alpha"], ["db", "web"])]


def test_rebuild_that_a_running_node_cannot_take_keeps_its_message():
    scene = alpha_off(nodes=("alpha", "beta", "gamma"))
    scene.change("beta", "db", trouble=NO_PLACE)
    assert subjects(scene) == [([], ["db"]), (["alpha"], ["web"])]


def test_voter_that_runs_on_a_down_node_keeps_its_message():
    scene = Scene(off=["alpha"])
    scene.voters[0] = voter("alpha", False, is_running=True)
    assert subjects(scene) == [(["alpha"], []), (["alpha"], [])]


def test_report_of_an_older_release_is_not_folded():
    scene = Scene(without_alpha("db"), off=["alpha"])
    scene.change("beta", "db", missing=(), is_due_to_absence=False)
    assert subjects(scene) == [([], ["db"]), (["alpha"], [])]


def test_status_shows_a_finding_with_its_own_cause_beside_the_verdict():
    volume = read_volume(without_alpha("db", backup={"failure": PROBLEM}))
    assert explanations.of_volumes([volume]).own["db"][-2:] == [
        ("Also", "the cause."),
        ("Then", "the step"),
    ]


def test_status_tells_a_problem_that_the_node_has_with_each_volume_once():
    problems = [
        {"code": "NO_PLACE", "why": f"no node for {name} ({size})", "next": f"move {name}"}
        for name, size in (("db", "1 GiB"), ("web", "2.5 GiB"))
    ]
    fields = recorded.status(in_sync("db"), in_sync("web")) | {"cluster": {"problems": problems}}
    node = read_node(fields)
    assert len(health.of_node(node)) == 2
    assert [label for label, _text in explanations.of_node(node)] == ["Why", "Next"]


def test_check_line_names_an_absent_peer_once_whatever_each_volume_has_written():
    volumes = [without_alpha("db"), without_alpha("web")]
    volumes[0]["peers"][0]["out_of_sync_bytes"] = 4096
    _level, line = headline.check_line(read_node(recorded.status(*volumes)))
    assert line.count("alpha") == 1
