"""The rules of the verdict: what is critical, what is degraded, and what is healthy."""

from __future__ import annotations

from typing import Any

import pytest

from repl.api.status import read_node, read_volume
from repl.health.finding import Level
from repl.health.headline import check_line, judge_node
from repl.health.health import judge_volume
from tests.cli import recorded

OTHER_PRIMARY = recorded.peer(connection_state="refused", last_handshake={"both_primary": True})
DIFFERENT = {"differing_bytes": 4096, "range_count": 1}
DAMAGED = DIFFERENT | {"damage": {"beta": {"damaged_bytes": 4096}}}
HEALED = {"damage": {"beta": {"healed_bytes": 8192, "is_repeated": True}}}


@pytest.mark.parametrize(
    ("fields", "level", "cause"),
    [
        (recorded.volume(), Level.OK, "none"),
        (recorded.secondary(), Level.OK, "none"),
        (recorded.volume(peers=[]), Level.OK, "none"),
        (recorded.secondary(peers=[]), Level.OK, "none"),
        (recorded.volume(serving=False), Level.CRITICAL, "not-serving"),
        (recorded.split_brain(), Level.CRITICAL, "split-brain"),
        (recorded.split_brain_away(), Level.CRITICAL, "split-brain"),
        (recorded.closed(), Level.CRITICAL, "not-open"),
        (recorded.resyncing(), Level.DEGRADED, "peer-behind"),
        (recorded.alone(), Level.DEGRADED, "peer-away"),
        (recorded.cut_off(), Level.DEGRADED, "peer-away"),
        (recorded.secondary(worker_pid=None), Level.DEGRADED, "no-worker"),
        (recorded.closed(code="WORKER_SILENT"), Level.DEGRADED, "no-worker"),
        (recorded.volume(worker_pid=None, serving=False), Level.CRITICAL, "not-serving"),
        (recorded.volume(peers=[], disk_state="failed"), Level.DEGRADED, "local-replica"),
        (recorded.secondary(disk_state="outdated"), Level.DEGRADED, "local-replica"),
        (recorded.volume(frozen=True), Level.DEGRADED, "frozen"),
        (recorded.alone() | {"alone": {"peer": "beta"}}, Level.CRITICAL, "no-permit"),
        (recorded.cut_off() | {"failover": {"stranded": True}}, Level.CRITICAL, "stranded"),
        (recorded.volume(failover={"blockers": [{}]}), Level.DEGRADED, "no-failover"),
        (recorded.volume(space={"low": True}), Level.DEGRADED, "space-low"),
        (recorded.volume(peers=[recorded.peer(slow_s=2.1)]), Level.DEGRADED, "peer-slow"),
        (recorded.volume(peers=[OTHER_PRIMARY]), Level.CRITICAL, "split-brain"),
        (recorded.volume(backup={"running": {}}), Level.OK, "none"),
        (recorded.volume(backup={"failure": {}}), Level.DEGRADED, "backup"),
        (recorded.secondary(backup={"overdue": {}}), Level.DEGRADED, "backup"),
        (recorded.volume(verify=DIFFERENT), Level.DEGRADED, "replicas-differ"),
        (recorded.volume(verify=DAMAGED), Level.DEGRADED, "damaged"),
        (recorded.volume(verify=DAMAGED | {"lost_bytes": 4096}), Level.CRITICAL, "data-lost"),
        (recorded.volume(verify=HEALED), Level.OK, "none"),
        (recorded.hostile(), Level.DEGRADED, "peer-away"),
    ],
)
def test_verdict_of_a_volume(fields: dict[str, Any], level: Level, cause: str) -> None:
    finding = judge_volume(read_volume(fields))
    assert (finding.level, finding.cause) == (level, cause)


@pytest.mark.parametrize("state", ["disconnected", "connecting", "refused", "odd", None])
def test_peer_that_is_not_connected_degrades(state: str | None) -> None:
    fields = recorded.volume(peers=[recorded.peer(connection_state=state)])
    assert judge_volume(read_volume(fields)).level is Level.DEGRADED


@pytest.mark.parametrize(
    "state", ["off", "settling", "sync-source", "sync-target", "paused", "verify-source", None]
)
def test_peer_that_is_not_established_degrades(state: str | None) -> None:
    fields = recorded.volume(peers=[recorded.peer(replication_state=state)])
    assert judge_volume(read_volume(fields)).level is Level.DEGRADED


@pytest.mark.parametrize(
    ("counter", "code", "level"),
    [
        (0, "LINK_UNKNOWN_VOLUME", Level.DEGRADED),
        (3, "LINK_UNKNOWN_VOLUME", Level.CRITICAL),
        (0, "LINK_WRONG_NODE", Level.CRITICAL),
    ],
)
def test_new_volume_that_the_peer_still_lacks_is_not_critical(counter, code, level) -> None:
    problem = {"code": code, "why": "so", "next": "x"}
    peer = recorded.peer(connection_state="refused", disk_state="unknown", link_problem=problem)
    fields = recorded.secondary(
        disk_state="inconsistent", generation={"counter": counter}, peers=[peer]
    )
    assert judge_node(read_node(recorded.status(fields))).level is level


def test_one_bad_peer_of_two_degrades() -> None:
    peers = [recorded.peer(), recorded.peer(name="gamma", disk_state="failed")]
    finding = judge_volume(read_volume(recorded.volume(peers=peers)))
    assert (finding.level, finding.cause) == (Level.DEGRADED, "peer-behind")
    assert "gamma" in finding.sentence


def test_check_line_names_every_sick_volume_worst_first_and_each_reason_once() -> None:
    volumes = [recorded.volume("v1"), recorded.alone("v2"), recorded.split_brain("v3")]
    node = read_node(recorded.status(*volumes, recorded.alone("v4")))
    level, line = check_line(node)
    away, split = (judge_volume(node["volumes"][index]).sentence for index in (1, 2))
    assert (level, line) == (Level.CRITICAL, f"CRITICAL v3: {split}; v2, v4: {away}")


@pytest.mark.parametrize(
    ("volumes", "level", "cause"),
    [
        ([], Level.OK, "none"),
        ([recorded.volume(), recorded.volume("r1")], Level.OK, "none"),
        ([recorded.secondary(worker_pid=None)], Level.DEGRADED, "no-worker"),
        ([recorded.secondary(worker_pid=None), recorded.alone()], Level.DEGRADED, "peer-away"),
        ([recorded.alone(), recorded.closed("r1")], Level.CRITICAL, "not-open"),
    ],
)
def test_node_has_the_verdict_of_its_worst_volume(volumes, level: Level, cause: str) -> None:
    finding = judge_node(read_node(recorded.status(*volumes)))
    assert (finding.level, finding.cause) == (level, cause)


@pytest.mark.parametrize(
    "status", [{}, {"volumes": None}, {"volumes": {"r0": 1}}, {"volumes": [3]}]
)
def test_status_of_another_form_is_read_as_no_volumes(status: dict[str, Any]) -> None:
    assert read_node(status)["volumes"] == []


def test_stranded_node_gives_its_reason_once() -> None:
    reason = "beta does not know whether it has every write"
    blocker = {"code": "OUTAGE_UNPROVEN", "why": reason, "next": ""}
    failover = {"engine": "etcd", "stranded": True, "blockers": [blocker]}
    fields = recorded.cut_off() | {"failover": failover, "why": f"alpha is away; {reason}"}
    assert judge_volume(read_volume(fields)).why.count(reason) == 1


@pytest.mark.parametrize("disk_state", ["inconsistent", "failed", "outdated"])
def test_unusable_replica_is_critical_once_no_other_node_serves(disk_state: str) -> None:
    fields = recorded.cut_off() | {"disk_state": disk_state, "volume_id": "5f0c"}
    assert judge_volume(read_volume(fields)).level is Level.DEGRADED
    fields["recovery"] = {"state": "waiting", "why": "no node serves it", "next": "start alpha"}
    finding = judge_volume(read_volume(fields))
    assert (finding.level, finding.why or finding.sentence) == (Level.CRITICAL, "no node serves it")
