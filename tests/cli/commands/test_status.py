"""`replctl status`: the text, the single line for monitoring, and the JSON."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from typing import Any

import pytest

from repl.api.placeholders import unanswered_volume, unknown_volume
from repl.cli.output import write_data
from repl.cli.render.status import render_status
from repl.vocabulary.errors import TimedOut
from tests.cli import recorded
from tests.cli.conftest import Operator, labelled
from tests.cli.fake_daemon import FakeDaemon


def test_picture_of_a_resync(daemon: FakeDaemon, replctl: Operator, monkeypatch) -> None:
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    mounted = recorded.resyncing()
    mounted["attachment"] = {"device": "/dev/nbd0", "mount_points": ["/srv/data"]}
    mounted["peers"][0] |= {"encrypted": True, "round_trip_s": 0.00042}
    plain = recorded.secondary(peers=[recorded.peer(role="primary", encrypted=False)])
    daemon.serve_status(recorded.status(mounted, plain))
    result = replctl("status")
    assert (result.exit_status, result.err) == (0, "")
    assert result.out.splitlines() == [
        " DEGRADED  1 of 2 volumes has lost redundancy; service is up.        node alpha",
        "",
        " r0  40 GiB, 1 of 2 replicas up-to-date",
        "   alpha     primary    up-to-date    serving",
        "   beta      secondary  inconsistent  resyncing",
        "   Resync    ██████████████████▋───────────  to beta",
        "             62.1 %   6.1 GiB left   212 MB/s   about 33 s left",
        "   Link      up 0.4 ms, encrypted",
        "   Device    /dev/nbd0, mounted on /srv/data",
        "   Failover  manual, not ready: beta is not in sync",
        "   Why       beta was away 4 min 10 s; only changed blocks are copied.",
        "   Next      nothing to do. To wait for it:  replctl wait r0 --for in-sync",
        "",
        " r1  40 GiB, 2 of 2 replicas up-to-date",
        "   alpha     secondary  up-to-date    standby",
        "   beta      primary    up-to-date    in sync",
        "   Link      up, not encrypted",
        "   Failover  manual, ready: this node has every write",
    ]


def test_problem_is_shown_with_code_why_and_next(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.serve_status(recorded.status(recorded.closed()))
    out = replctl("status").out
    assert out.startswith(" CRITICAL  r0: not usable: The backing /srv/repl/r0.img is missing.")
    assert (
        labelled(out).items()
        >= {
            "alpha": "secondary diskless closed",
            "What": "The backing /srv/repl/r0.img is missing. [BACKING_MISSING]",
            "Why": "metadata exists, so nothing is created in its place",
            "Next": "mount the filesystem that holds it",
        }.items()
    )


def test_cut_off_secondary_is_told_what_its_promotion_needs(
    daemon: FakeDaemon, replctl: Operator
) -> None:
    daemon.serve_status(recorded.status(recorded.cut_off()))
    out = replctl("status").out
    assert "contact with beta was lost at 2026-09-21 " in out
    assert labelled(out)["Next"] == "if beta is stopped: replctl promote r0 --peer-dead beta"


def test_split_brain_calls_neither_replica_up_to_date(daemon, replctl) -> None:
    daemon.serve_status(recorded.status(recorded.split_brain(), recorded.split_brain_away("r1")))
    assert "up-to-date" not in replctl("status").out


def test_advice_is_given_once_and_never_leads_back_to_the_status(daemon, replctl) -> None:
    silent = recorded.closed("r1", "WORKER_SILENT")
    silent["problem"]["next"] = "replctl status r1"
    cut = recorded.alone() | {"why": "r0 is disconnected", "next": "replctl connect r0; or wait"}
    problem = {"code": "LINK_DISABLED", "why": "disconnected it", "next": "replctl connect r0"}
    cut["peers"][0]["link_problem"] = problem
    daemon.serve_status(recorded.status(cut, silent))
    out = replctl("status").out
    assert out.count("replctl connect r0") == 1 and "replctl status" not in out


@pytest.mark.parametrize(("first", "points_on"), [("PAUSED", True), ("PEER_NOT_IN_SYNC", False)])
def test_further_blockers_are_mentioned_unless_they_follow_from_the_first(
    daemon, replctl, first, points_on
) -> None:
    blockers = [{"code": code, "why": "so", "next": "x"} for code in (first, "NOT_ARMED")]
    failover = {"engine": "etcd", "blockers": blockers}
    daemon.serve_status(recorded.status(recorded.volume(failover=failover)))
    line = labelled(replctl("status").out)["Failover"]
    assert f"[{first}]" in line and ("replctl failover status r0" in line) == points_on


@pytest.mark.parametrize(
    ("volume", "answer"),
    [
        (recorded.volume(), "manual, ready:"),
        (recorded.alone(), "manual, not ready:"),
        (recorded.split_brain(), "manual, not ready:"),
        (recorded.cut_off() | {"promotable": {"ok": True}}, "manual, ready:"),
        (recorded.cut_off() | {"promotable": {"code": "PROMOTE_OUTDATED"}}, "manual, not ready:"),
        (
            recorded.cut_off() | {"promotable": {"code": "PROMOTE_NO_EVIDENCE"}},
            "manual, ready only",
        ),
    ],
)
def test_status_says_whether_a_manual_failover_would_work(daemon, replctl, volume, answer) -> None:
    daemon.serve_status(recorded.status(volume))
    assert labelled(replctl("status").out)["Failover"].startswith(answer)


@pytest.mark.parametrize("make", [recorded.volume, recorded.secondary])
def test_little_space_is_made_on_the_node_that_lacks_it(
    daemon: FakeDaemon, replctl: Operator, make: Callable[..., dict[str, Any]]
) -> None:
    """Not by a demotion of the primary on the other node, which is well."""
    promotable = {"ok": False, "reason": "beta is primary", "next": "on beta: replctl demote r0"}
    space = {"free_bytes": 1 << 20, "low": True}
    daemon.serve_status(recorded.status(make("r0", promotable=promotable, space=space)))
    out = replctl("status").out
    assert "little space under its backing" in out and "demote" not in out
    assert labelled(out)["Next"] == "free some space under the backing of r0 on this node"


@pytest.mark.parametrize(
    ("changed", "service"),
    [
        ({}, "standby"),
        ({"export": {"pending": True}}, "resuming"),
        ({"resume_pending": True}, "resuming"),
        ({"worker_pid": None}, "no response"),
        ({"role": "primary", "serving": True, "frozen": True}, "frozen"),
        ({"role": "primary"}, "not serving"),
        ({"role": "primary", "serving": True}, "serving"),
    ],
)
def test_service_is_a_word(
    daemon: FakeDaemon, replctl: Operator, changed: dict[str, object], service: str
) -> None:
    daemon.serve_status(recorded.status(recorded.secondary("r0", **changed)))
    assert labelled(replctl("status").out)["alpha"].endswith(f"up-to-date {service}")


def test_silent_worker_is_explained_once(daemon: FakeDaemon, replctl: Operator) -> None:
    fields = recorded.closed(code="WORKER_SILENT")
    fields["why"] = fields["problem"]["what"]
    fields["problem"]["why"] = ""
    daemon.serve_status(recorded.status(fields))
    lines = labelled(replctl("status").out)
    assert lines["alpha"].endswith(" no response")
    assert "What" in lines and "Next" in lines and "Why" not in lines


@pytest.mark.parametrize("role", ["primary", "secondary"])
@pytest.mark.parametrize("state", ["starting", "restarting", "stopping"])
def test_worker_in_transition_is_not_called_silent(daemon, replctl, role, state) -> None:
    error = TimedOut(f"r0: its worker is {state}", "it does not respond", code="WORKER_SILENT")
    volume = unanswered_volume(unknown_volume("r0", 1 << 30, ["beta"]), error)
    daemon.serve_status(recorded.status(volume | {"role": role, "worker_state": state}))
    out, check = replctl("status").out, replctl("status", "--check")
    assert labelled(out)["alpha"].endswith(state)
    assert "respon" not in out + check.out
    assert check.exit_status == (11 if role == "primary" else 10)


def test_hostile_fields_are_shown_harmlessly(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.serve_status(recorded.status(recorded.hostile()))
    for arguments in (["status"], ["status", "--check"]):
        result = replctl(*arguments)
        assert result.exit_status == (10 if "--check" in arguments else 0)
        assert all(char.isprintable() or char == "\n" for char in result.out)
    assert r"[bold]not markup[/bold] \x1b[2J :smile:" in replctl("status").out


def test_ascii_terminal_gets_ascii_bars_and_no_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.TextIOWrapper(io.BytesIO(), encoding="ascii", write_through=True)
    monkeypatch.setattr("sys.stdout", stream)
    fields = recorded.resyncing()
    fields["why"] = "größer"
    write_data(render_status(recorded.status(fields), stream))
    text = stream.buffer.getvalue().decode("ascii")
    assert "[##################------------]" in text
    assert "gr??er" in text


def test_only_a_known_width_wraps_and_it_keeps_commands_whole(daemon, replctl, monkeypatch) -> None:
    command = "replctl promote r0 --peer-dead beta"
    long = recorded.volume("v" * 63, why="because " * 60, next=f"{'first ' * 8}run:  {command}")
    long["peers"][0]["name"] = "n" * 63
    states = [recorded.resyncing(), recorded.alone(), recorded.cut_off(), recorded.closed()]
    daemon.serve_status(recorded.status(long, *states))
    piped = replctl("status").out
    assert ("because " * 60).strip() in piped
    monkeypatch.setenv("COLUMNS", "80")
    wrapped = replctl("status").out
    assert max(map(len, wrapped.splitlines())) <= 80
    assert wrapped.split() == piped.split()
    assert wrapped.count(command) == 2


def test_no_volumes_is_said(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.serve_status(recorded.status())
    assert "no volumes are configured" in replctl("status").out


@pytest.mark.parametrize(
    ("fields", "exit_status", "word"),
    [
        (recorded.volume(), 0, "OK"),
        (recorded.resyncing(), 10, "DEGRADED"),
        (recorded.split_brain(), 11, "CRITICAL"),
    ],
)
def test_check_is_one_line_and_its_exit_status(
    daemon: FakeDaemon, replctl: Operator, fields: dict[str, object], exit_status: int, word: str
) -> None:
    daemon.serve_status(recorded.status(fields))
    result = replctl("status", "--check")
    assert result.exit_status == exit_status
    [line] = result.out.splitlines()
    assert line.startswith(f"{word} ")
    as_json = replctl("--json", "status", "--check")
    assert as_json.exit_status == exit_status
    assert json.loads(as_json.out)["level"] == word.lower()


def test_check_of_one_volume_ignores_the_others(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.serve_status(recorded.status(recorded.split_brain(), recorded.volume("r1")))
    assert replctl("status", "r1", "--check").exit_status == 0
    assert replctl("status", "r0", "--check").exit_status == 11


def test_json_is_the_daemons_object(daemon: FakeDaemon, replctl: Operator) -> None:
    status = recorded.status(recorded.volume(), recorded.secondary())
    daemon.serve_status(status)
    assert json.loads(replctl("--json", "status").out) == status
    only = json.loads(replctl("--json", "status", "r1").out)
    assert only == {**status, "volumes": [status["volumes"][1]]}


def test_unknown_volume_names_the_nearest(daemon: FakeDaemon, replctl: Operator) -> None:
    daemon.serve_status(recorded.status(recorded.volume("database"), recorded.volume("r1")))
    result = replctl("status", "databse")
    assert result.exit_status == 4
    assert result.err.splitlines() == [
        "There is no volume databse on this node.  [NO_SUCH_VOLUME]",
        "Why   it has database, r1",
        "Next  replctl status database",
    ]


def test_health_in_the_json_of_one_volume_is_about_that_volume(daemon, replctl):
    status = recorded.status(recorded.volume("r0"), recorded.split_brain("r1"))
    daemon.serve_status(status | {"health": {"level": "critical", "sentence": "r1"}})
    assert json.loads(replctl("--json", "status", "r0").out)["health"]["level"] == "ok"
