"""The findings about a replica that keeps dropping out or is slow, and their steps."""

import pytest

from repl.api.status import read_volume
from repl.health import explanations, health
from repl.health.finding import Level
from tests.api import three
from tests.cli import recorded

UNSTABLE = {"dropouts": [{"node": "beta", "seen_by": "alpha", "count": 5, "unusable_s": 250.0}]}
SLOW = {"slow_replicas": ["beta"]}
LISTED = {"in_catalogue": True}
MOVE = ("", "replctl move r0 --from beta")
CONNECT = ("alpha", "replctl connect r0")
DISCONNECT = ("beta", "replctl disconnect r0")


@pytest.mark.parametrize(
    ("fields", "code", "commands"),
    [
        (UNSTABLE, "REPLICA_UNSTABLE", [CONNECT]),
        (UNSTABLE | LISTED, "REPLICA_UNSTABLE", [CONNECT, MOVE]),
        (SLOW, "REPLICA_SLOW", [DISCONNECT]),
        (SLOW | LISTED, "REPLICA_SLOW", [MOVE, DISCONNECT]),
        (SLOW | LISTED | {"forwarding": {}}, "REPLICA_SLOW", [MOVE]),
        (SLOW | LISTED | {"move": {}}, "REPLICA_SLOW", [("", "replctl list r0"), DISCONNECT]),
    ],
)
def test_only_steps_that_work_are_advised(fields, code, commands):
    finding = health.judge_volume(read_volume(recorded.volume(**fields)))
    assert (finding.level, finding.code) == (Level.DEGRADED, code)
    assert [(each.node, each.command) for each in finding.advice if each.command] == commands


def test_two_slow_links_point_to_the_primary():
    volume = read_volume(three.primary() | {"slow_replicas": ["beta", "gamma"]})
    assert [each.node for each in health.judge_volume(volume).advice] == ["alpha"]


def test_an_absent_replica_is_not_called_slow():
    findings = health.of_volume(read_volume(recorded.alone() | SLOW))
    assert [each.cause for each in findings] == ["peer-away"]


def test_a_dropout_does_not_hide_the_series():
    lines = explanations.of_volumes([read_volume(recorded.alone() | UNSTABLE)]).own["r0"]
    assert "replctl connect r0" in str(lines)
