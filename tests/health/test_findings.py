"""The findings of a volume, a node and the cluster, and their order."""

import pytest

from repl.api.schema import ClusterStatus, conform
from repl.api.status import read_node, read_volume
from repl.cluster.catalogue.model.entries import (
    Catalogue,
    NodeEntry,
    PlacedReplica,
    Trouble,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import ClusterView, NodeReport
from repl.cluster.catalogue.views import overview
from repl.health import cluster_view, folding, health
from repl.health.finding import Level
from repl.messages.steps import Advice
from tests.cli import recorded
from tests.support.replica_reports import report_with

PROBLEM = {"code": "ANY", "why": "W", "next": "N"}


def test_worse_finding_hides_no_other_and_each_keeps_its_own_step():
    fields = recorded.alone() | {
        "next": "the worker's",
        "snapshot_failure": PROBLEM | {"next": "the schedule's"},
        "backup": {"failure": PROBLEM | {"next": "the backup's"}},
        "repaired_sectors": {"total": 1},
        "verify": {"lost_bytes": 4096},
    }
    found = health.of_volume(read_volume(fields))
    assert [(each.level, each.cause) for each in found] == [
        (Level.CRITICAL, "data-lost"),
        (Level.DEGRADED, "peer-away"),
        (Level.DEGRADED, "schedule"),
        (Level.DEGRADED, "backup"),
        (Level.OK, "bad-sectors"),
    ]
    steps = ["the worker's", "the schedule's", "the backup's"]
    assert [str(each.advice) for each in found[1:4]] == steps


def test_findings_of_a_node_are_ranked_by_level():
    node = recorded.status() | {
        "hook": {"last_failure": "so"},
        "listeners": [{"waiting": True}],
        "watchdog": {"problem": PROBLEM | {"code": "WATCHDOG_STARVED"}},
    }
    assert [(each.level, each.code) for each in health.of_node(read_node(node))] == [
        (Level.CRITICAL, "WATCHDOG_STARVED"),
        (Level.DEGRADED, "ADDRESS_WAITING"),
        (Level.OK, "HOOK_FAILED"),
    ]


def cluster(*, silent_s=0.0, problem=None, down="", **of_beta):
    """Return a cluster whose primary alpha has last reported that all is well."""
    nodes, well = ("alpha", "beta", "gamma"), {"is_in_sync": True, "level": "ok"}
    replicas = (PlacedReplica("alpha", 1, "/a"), PlacedReplica("beta", 2, "/b"))
    entries = [*(NodeEntry(each, "") for each in nodes), VolumeEntry(1, "db", 4096, replicas, {})]
    reports = {
        "alpha": NodeReport(replicas={"db": report_with("db", 1, is_serving=True, **well)}),
        "beta": NodeReport(replicas={"db": report_with("db", 2, **well | of_beta)}),
        "gamma": NodeReport(problem=problem),
    }
    view = ClusterView(
        Catalogue().merged(entries), reports, {"alpha": silent_s, "beta": 0, "gamma": 0}
    )
    voters = [{"name": each, "usable": each != down} for each in ("alpha", "beta", "witness")]
    return conform(ClusterStatus, overview.of_cluster(view) | {"voters": voters})


@pytest.mark.parametrize(
    ("changes", "found", "step"),
    [
        ({}, [], ""),
        ({"silent_s": 3.0}, [], ""),
        ({"silent_s": 7.0}, [("volume", "db"), ("node-unknown", "alpha")], "on alpha:"),
        (
            {"level": "degraded", "is_in_sync": False, "next": "N"},
            [("volume", "db")],
            "on beta, N",
        ),
        ({"problem": Trouble("ANY", "W", "N")}, [("node", "gamma")], "on gamma, N"),
        (
            {"down": "witness"},
            [("voter-down", "witness")],
            "on gamma:  replctl cluster vote --from witness",
        ),
    ],
)
def test_cluster_is_ok_only_if_every_current_report_says_so(changes, found, step):
    listed = cluster(**changes)
    findings = health.of_cluster(listed)
    assert [(each.cause, each.subject) for each in findings] == found
    assert all(step in str(each.advice) for each in findings)
    assert cluster_view.level(listed) is (Level.DEGRADED if found else Level.OK)
    assert listed["volumes"][0]["in_sync"] == changes.get("is_in_sync", True)
    assert [cluster_view.witness_row(v)[0] for v in cluster_view.witnesses(listed)] == ["witness"]


def test_one_cause_with_a_step_for_each_volume_is_told_once():
    listed = cluster(level="degraded", next="replctl verify db")
    other = listed["volumes"][0] | {
        "name": "web",
        **Advice("replctl verify web").on("beta").to_json(),
    }
    (message,) = folding.messages(listed | {"volumes": [*listed["volumes"], other]})
    assert message["next"].endswith("replctl verify VOL")


@pytest.mark.parametrize(
    ("damaged_bytes", "lost_bytes", "is_advised"),
    [
        pytest.param(0, 0, True, id="no proof"),
        pytest.param(8192, 0, False, id="all is proven"),
        pytest.param(4096, 0, False, id="a heal comes first"),
        pytest.param(8192, 8192, False, id="all is lost"),
        pytest.param(4096, 4096, True, id="no proof beside a loss"),
    ],
)
def test_a_repair_is_advised_only_for_differences_without_a_proof(
    damaged_bytes, lost_bytes, is_advised
):
    verify = {
        "differing_bytes": 8192,
        "range_count": 2,
        "lost_bytes": lost_bytes,
        "damage": {"beta": {"damaged_bytes": damaged_bytes}},
    }
    found = health.of_volume(read_volume(recorded.volume(verify=verify)))
    assert any("--repair" in str(each.advice) for each in found) == is_advised
