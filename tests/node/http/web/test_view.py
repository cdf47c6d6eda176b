"""The view of recorded statuses: what the page says about the nodes, the link and the witness."""

import pytest

from repl.api.status import read_node
from repl.messages.units import describe_duration, format_size
from repl.node.http.web.view import view_of
from tests.cli import recorded
from tests.node.http import healthy
from tests.node.http.web.replicas import usage

DAMAGED = {"differing_bytes": 4096, "damage": {"beta": {"damaged_bytes": 4096}}}


def view(*volumes, **node):
    return view_of(read_node(recorded.status(*volumes) | node), [])


@pytest.mark.parametrize(
    ("volumes", "verdict", "link", "is_reachable", "replicas"),
    [
        ([recorded.volume()], "ok", "ok", True, ["ok", "ok"]),
        ([recorded.resyncing()], "degraded", "ok", True, ["ok", "degraded"]),
        ([recorded.volume(verify=DAMAGED)], "degraded", "ok", True, ["ok", "degraded"]),
        ([recorded.alone()], "degraded", "degraded", False, ["ok", "unknown"]),
        ([recorded.volume("a"), recorded.alone()], "degraded", "degraded", True, ["ok", "unknown"]),
        ([recorded.split_brain()], "critical", "critical", True, ["critical", "critical"]),
        ([recorded.split_brain_away()], "critical", "critical", False, ["critical", "critical"]),
    ],
)
def test_levels_follow_the_status_and_the_worst_volume_comes_first(
    volumes, verdict, link, is_reachable, replicas
):
    found = view(*volumes)
    (shown,) = found["links"]
    assert (found["verdict"]["level"], shown["state"]["level"]) == (verdict, link)
    assert shown["peer"]["is_reachable"] == is_reachable
    assert [replica["level"] for replica in found["volumes"][0]["replicas"]] == replicas
    assert bool(found["advice"]) == (verdict != "ok")


@pytest.mark.parametrize(("state", "percents"), [("running", [25.0]), ("finished", [])])
def test_verify_has_a_bar_until_it_has_finished(state, percents):
    run = {"kind": "verify", "state": state, "done_bytes": 1, "remaining_bytes": 3}
    (volume,) = view(recorded.volume(verify={"run": run}))["volumes"]
    assert [bar["percent"] for bar in volume["progress"]] == percents


@pytest.mark.parametrize(
    "trouble",
    [{}, {"low": True}, {"damaged": 1}, {"loss": {"code": "ANY", "why": "why", "next": "next"}}],
)
def test_snapshots_show_their_count_and_space_and_warn_of_trouble(trouble):
    snapshots = healthy.snapshots() | {"count": 321} | trouble
    found = view(recorded.volume(snapshots=snapshots))
    shown = dict(found["volumes"][0]["facts"])["Snapshot"]
    for figure in ("321", *(format_size(snapshots[key]) for key in ("used_bytes", "limit_bytes"))):
        assert figure in shown
    assert found["verdict"]["level"] == ("degraded" if trouble else "ok")
    assert ("Why" in dict(found["advice"])) == bool(trouble)


@pytest.mark.parametrize("trouble", [None, "failure", "overdue"])
def test_backup_shows_its_age_and_progress_and_warns_of_trouble(trouble):
    problem = {"code": "ANY", "why": "why", "next": "next"}
    found = view(recorded.volume(backup=healthy.backup() | {trouble: problem}))
    shown = dict(found["volumes"][0]["facts"])["Backup"]
    for figure in (describe_duration(250), "beta", format_size(1 << 20), format_size(1 << 30)):
        assert figure in shown
    assert ("ANY" in shown) == bool(trouble)
    assert dict(found["advice"]).get("Next") == (trouble and problem["next"])


def test_each_volume_is_explained_exactly_once():
    found = view(recorded.alone("a"), recorded.closed("b"))
    worst, other = found["volumes"]
    assert worst["name"] == "b"
    explained = [dict(lines) for lines in (found["advice"], worst["facts"], other["facts"])]
    assert ["Why" in lines for lines in explained] == [True, False, True]


def test_one_cause_stands_once_under_the_verdict():
    found = view(recorded.alone("a"), recorded.alone("b"), recorded.volume("c"))
    assert [label for label, _ in found["advice"] if label] == ["Volumes", "Why"]
    assert not any("Why" in dict(volume["facts"]) for volume in found["volumes"])


@pytest.mark.parametrize(("usable", "level"), [(3, "ok"), (2, "degraded"), (1, "critical")])
def test_witness_is_critical_without_a_majority(usable, level):
    voters = [
        {"endpoint": f"https://v{n}:2379", "name": "", "usable": n < usable, "why": ""}
        for n in range(3)
    ]
    assert view(recorded.volume(), voters=voters)["witness"]["state"]["level"] == level


def test_table_has_the_worst_volume_first_with_its_primary_and_its_usage():
    found = view(recorded.secondary("a", usage=usage(1 << 30)), recorded.alone("b"))["table"]
    rows = [dict(zip(found["heads"], row["cells"], strict=True)) for row in found["rows"]]
    shown = [(row["VOLUME"], row["HEALTH"], row["PRIMARY"], row["USED"]) for row in rows]
    assert shown == [("b", "degraded", "alpha", "unknown"), ("a", "ok", "beta", "1 GiB")]


def test_node_without_volumes_or_peers_has_no_link():
    assert view()["links"] == view(recorded.volume(peers=[]))["links"] == []


def test_a_rebuild_shows_its_rate_its_time_left_and_its_bottleneck():
    copy = {"remaining_bytes": 1 << 30, "rate_bytes_per_s": 10**7, "eta_s": 107}
    copy |= {"limited_by": "clients", "priority": "balanced"}
    found = view(recorded.alone("a") | {"move": {"to": "gamma", "progress": copy}})
    (bar,) = found["volumes"][0]["progress"]
    assert "gamma" in bar["title"]
    for figure in ("10 MB/s", describe_duration(107), "clients", "balanced"):
        assert figure in bar["detail"]
