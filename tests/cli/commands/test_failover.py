"""`replctl failover`: the verdict and its exit status, and pausing one volume or all."""

import json

import pytest

from repl.messages.errors import NoSuchThing, Refused
from tests.cli import recorded


def with_engine(name="r0", *codes, **changed):
    blockers = [
        {"code": code, "node": "beta", "why": f"why {code}\x1b[2J", "next": f"next {code}"}
        for code in codes
    ]
    failover = {"engine": "etcd", "lease_s": 2.0, "prefer": None, "paused": False, "armed": True}
    return recorded.volume(name, failover=failover | {"blockers": blockers}, **changed)


def refusal(code):
    return 409, {"error": Refused("Cannot pause.", "a test", "nothing", code=code).to_json()}


SILENT = recorded.closed(code="WORKER_SILENT")["problem"]


@pytest.mark.parametrize(
    ("volumes", "exit_status", "codes"),
    [
        ([with_engine()], 0, [[]]),
        ([with_engine("r0", "PAUSED", "VOTER_DOWN")], 10, [["PAUSED", "VOTER_DOWN"]]),
        ([with_engine(), with_engine("r1", "NOT_ARMED")], 10, [[], ["NOT_ARMED"]]),
        ([recorded.volume(failover=None)], 10, [["MANUAL"]]),
        ([recorded.volume()], 10, [["MANUAL"]]),  # an older daemon
        ([recorded.closed()], 10, [["VOLUME_NOT_OPEN"]]),
        ([recorded.volume(disk_state="diskless")], 10, [["VOLUME_NOT_OPEN"]]),
        ([with_engine(problem=SILENT)], 10, [["VOLUME_NOT_OPEN"]]),
        ([], 10, []),
    ],
)
def test_status_lists_every_blocker(daemon, replctl, volumes, exit_status, codes):
    daemon.serve_status(recorded.status(*volumes))
    as_json, as_text = replctl("--json", "failover", "status"), replctl("failover", "status")
    assert as_json.exit_status == as_text.exit_status == exit_status
    report = json.loads(as_json.out)
    assert report["ready"] == (exit_status == 0)
    assert [[each["code"] for each in v["blockers"]] for v in report["volumes"]] == codes
    for blocker in (each for volume in report["volumes"] for each in volume["blockers"]):
        assert blocker["code"] in as_text.out and blocker["next"] in as_text.out
    assert as_text.out and "\x1b" not in as_text.out


def test_status_explains_once_a_blocker_that_several_volumes_have(daemon, replctl):
    volumes = [with_engine(name, "PAUSED", "VOTER_DOWN") for name in ("r0", "r1", "r2")]
    for volume in volumes:
        volume["failover"]["blockers"][0]["next"] = f"resume {volume['name']}"
    volumes[2]["failover"]["blockers"][1]["why"] = "another voter"
    daemon.serve_status(recorded.status(*volumes))
    text = replctl("failover", "status").out
    counts = {"PAUSED on": 3, "why PAUSED": 1, "why VOTER_DOWN": 1, "another voter": 1}
    assert {words: text.count(words) for words in counts} == counts


def test_status_of_one_volume_ignores_the_others(daemon, replctl):
    daemon.serve_status(recorded.status(with_engine(), with_engine("r1", "PAUSED")))
    daemon.on("GET", "/v1/volumes/r2", (404, {"error": NoSuchThing("No r2.").to_json()}))
    exit_statuses = [replctl("failover", "status", each).exit_status for each in ("r0", "r1", "r2")]
    assert exit_statuses == [0, 10, 4]


@pytest.mark.parametrize("verb", ["pause", "resume"])
@pytest.mark.parametrize(
    ("named", "answers", "asked", "code"),
    [
        ([], {}, ["r0", "r1", "r2"], None),
        (["r1"], {}, ["r1"], None),
        (["r1"], {"r1": "FAILOVER_NO_RECORD"}, ["r1"], "FAILOVER_NO_RECORD"),
        ([], {"r0": "FAILOVER_NO_RECORD"}, ["r0", "r1", "r2"], "FAILOVER_NO_RECORD"),
        ([], {"r1": "ARBITER_UNREACHABLE"}, ["r0", "r1"], "ARBITER_UNREACHABLE"),
        ([], {"r0": "FAILOVER_MANUAL"}, ["r0"], "FAILOVER_MANUAL"),
    ],
)
def test_pause_and_resume_reach_every_volume_that_can_take_them(
    daemon, replctl, verb, named, answers, asked, code
):
    names = ["r0", "r1", "r2"]
    daemon.serve_status(recorded.status(*map(with_engine, names)))
    for name in names:
        answer = refusal(answers[name]) if name in answers else (200, {})
        daemon.on("POST", f"/v1/volumes/{name}/failover-{verb}", answer)
    result = replctl("--json", "failover", verb, *named)
    assert [path.split("/")[3] for method, path, _ in daemon.requests if method == "POST"] == asked
    if code is None:
        assert result.exit_status == 0
        assert json.loads(result.out) == {"paused": verb == "pause", "volumes": asked}
    else:
        assert (result.exit_status, result.error()["code"]) == (5, code)


def test_continue_on_a_primary_that_waits_for_a_grant_names_the_way_out(daemon, replctl):
    frozen = with_engine(alone={"peer": "beta", "for_s": 3.0}, next="replctl promote --peer-dead")
    daemon.serve_status(recorded.status(frozen))
    daemon.on("POST", "/v1/volumes/r0/continue", refusal("CONTINUE_NOT_NEEDED"))
    error = replctl("--json", "continue", "r0").error()
    assert (error["code"], error["next"]) == ("CONTINUE_NOT_NEEDED", frozen["next"])


@pytest.mark.parametrize("verb", ["pause", "resume"])
def test_all_volumes_are_not_known_without_the_catalogue(daemon, replctl, verb):
    daemon.serve_status(recorded.status() | {"cluster": {}})
    daemon.on("GET", "/v1/cluster", (200, {"stale": "etcd does not answer", "volumes": []}))
    result = replctl("--json", "failover", verb)
    assert (result.exit_status, result.error()["code"]) == (5, "CATALOGUE_UNAVAILABLE")


@pytest.mark.parametrize(("codes", "exit_status"), [([], 0), (["VOTER_DOWN"], 10)])
def test_node_without_replicas_answers_for_the_cluster(daemon, replctl, codes, exit_status):
    empty = recorded.status() | {"node": "gamma", "cluster": {"problems": []}}
    relayed = recorded.status(with_engine("r0", *codes))
    daemon.on("GET", "/v1/status", (200, empty))
    daemon.on("GET", "/v1/status?volume=r0", (200, relayed))
    daemon.on("GET", "/v1/cluster", (200, {"stale": "", "volumes": [{"name": "r0", "id": "07"}]}))
    result = replctl("--json", "failover", "status")
    (volume,) = json.loads(result.out)["volumes"]
    assert (result.exit_status, volume["primary"]) == (exit_status, "alpha")
    assert [each["code"] for each in volume["blockers"]] == codes
