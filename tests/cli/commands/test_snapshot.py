"""`replctl snapshot create` without a name, and `snapshot list` without a volume."""

import json
import time

import pytest

from repl.config.snapshots import PERIODS
from repl.messages.errors import Refused
from repl.node.supervisor.snapshots.schedule import names_at

CREATE = ("POST", "/v1/volumes/db/snapshot-create")
NOW_S = 1_798_363_911
NAME = "manual-20261227-093151"


def taken(name):
    return 200, {"name": name, "volumes": ["db"], "frozen": True, "doubt": "", "reason": ""}


def refusal(code):
    return 409, {"error": Refused("It is refused.", "for a reason", code=code).to_json()}


def names_sent(daemon):
    return [body["name"] for method, path, body in daemon.requests if (method, path) == CREATE]


@pytest.fixture
def stopped_clock(monkeypatch):
    monkeypatch.setattr(time, "time", lambda: NOW_S)


def test_a_snapshot_without_a_name_is_named_after_the_time(daemon, replctl, stopped_clock):
    daemon.on(*CREATE, taken(NAME))
    assert NAME in replctl("snapshot", "create", "db").err
    assert names_sent(daemon) == [NAME]
    assert NAME not in names_at(tuple((each, 1) for each in PERIODS), NOW_S).values()


def test_a_second_snapshot_in_one_second_gets_a_number(daemon, replctl, stopped_clock):
    daemon.on(*CREATE, refusal("SNAPSHOT_EXISTS"), taken(f"{NAME}-2"))
    assert replctl("snapshot", "create", "db").exit_status == 0
    assert names_sent(daemon) == [NAME, f"{NAME}-2"]


@pytest.mark.parametrize(
    ("words", "code"), [(["db", "mine"], "SNAPSHOT_EXISTS"), (["db"], "NOT_PRIMARY")]
)
def test_any_other_refusal_is_not_repeated(daemon, replctl, words, code):
    daemon.on(*CREATE, refusal(code))
    assert replctl("--json", "snapshot", "create", *words).error()["code"] == code
    assert len(names_sent(daemon)) == 1


def test_a_name_that_the_daemon_might_delete_is_refused(daemon, replctl):
    name = "temporary-export-0123456789abcdef-01234567"
    daemon.on(*CREATE, taken(name))
    assert replctl("--json", "snapshot", "create", "db", name).error()["code"] == "USAGE"
    assert names_sent(daemon) == []


@pytest.fixture
def cluster(daemon):
    """This node has `web`. Others have `db`, and a volume in their files."""
    daemon.on("GET", "/v1/status", (200, {"volumes": [{"name": "web"}], "cluster": {"state": ""}}))
    ids = {"web": "1", "db": "2", "in-files": None}
    listed = [{"name": name, "id": each} for name, each in ids.items()]
    daemon.on("GET", "/v1/cluster", (200, {"volumes": listed}))
    for name in ("db", "web"):
        snapshot = {"name": f"of-{name}", "made_at_s": NOW_S, "nodes": ["alpha"], "damaged": False}
        snapshot |= {"used_bytes": 4096, "freed_bytes": None}
        daemon.on("GET", f"/v1/volumes/{name}/snapshots", (200, {"snapshots": [snapshot]}))


def test_a_list_without_a_volume_covers_the_whole_cluster(replctl, cluster):
    result = replctl("snapshot", "list")
    assert result.exit_status == 0
    rows = [line.split()[:2] for line in result.out.splitlines()]
    assert rows == [["VOLUME", "NAME"], ["db", "of-db"], ["web", "of-web"]]


def test_a_volume_that_does_not_answer_fails_the_list_of_the_others(daemon, replctl, cluster):
    daemon.on("GET", "/v1/volumes/db/snapshots", refusal("NODE_UNREACHABLE"))
    result = replctl("--json", "snapshot", "list")
    found = json.loads(result.out)
    assert result.exit_status == Refused.exit_status
    assert [each["volume"] for each in found["volumes"]] == ["web"]
    assert [each["volume"] for each in found["unlisted"]] == ["db"]
