"""`replctl status`: the text, the single line for monitoring, and the JSON."""

from __future__ import annotations

import io
import json

import pytest

from repl.api.placeholders import unanswered_volume, unknown_volume
from repl.cli.output import write_data
from repl.cli.render.status import render_status
from repl.messages.errors import TimedOut
from tests.cli import recorded
from tests.cli.conftest import Operator, labelled
from tests.cli.fake_daemon import FakeDaemon


def test_split_brain_calls_neither_replica_up_to_date(daemon, replctl) -> None:
    daemon.serve_status(recorded.status(recorded.split_brain(), recorded.split_brain_away("r1")))
    assert "up-to-date" not in replctl("status").out


@pytest.mark.parametrize(("first", "points_on"), [("PAUSED", True), ("PEER_NOT_IN_SYNC", False)])
def test_further_blockers_are_mentioned_unless_they_follow_from_the_first(
    daemon, replctl, first, points_on
) -> None:
    blockers = [{"code": code, "why": "so", "next": "x"} for code in (first, "NOT_ARMED")]
    failover = {"engine": "etcd", "blockers": blockers}
    daemon.serve_status(recorded.status(recorded.volume(failover=failover)))
    line = labelled(replctl("status").out)["Failover"]
    assert f"[{first}]" in line and ("replctl failover status r0" in line) == points_on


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


@pytest.mark.parametrize("gap", [" ", "  "])
def test_only_a_known_width_wraps_and_it_keeps_commands_whole(daemon, replctl, monkeypatch, gap):
    command = "replctl promote r0 --peer-dead beta"
    long = recorded.volume("v" * 63, why="because " * 60, next=f"{'first ' * 8}run:{gap}{command}")
    long["peers"][0]["name"] = "n" * 63
    states = [
        recorded.resyncing(),
        recorded.alone("r1"),
        recorded.cut_off("r2"),
        recorded.closed("r3"),
    ]
    daemon.serve_status(recorded.status(long, *states))
    piped = replctl("status").out
    assert ("because " * 60).strip() in piped
    monkeypatch.setenv("COLUMNS", "80")
    wrapped = replctl("status").out
    assert max(map(len, wrapped.splitlines())) <= 80
    assert wrapped.split() == piped.split()
    assert wrapped.count(command) == 2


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
    result = replctl("--json", "status", "databse")
    assert result.exit_status == 4
    assert (result.error()["code"], result.error()["next"]) == (
        "NO_SUCH_VOLUME",
        "replctl status database",
    )


def test_health_in_the_json_of_one_volume_is_about_that_volume(daemon, replctl):
    status = recorded.status(recorded.volume("r0"), recorded.split_brain("r1"))
    daemon.serve_status(status | {"health": {"level": "critical", "sentence": "r1"}})
    assert json.loads(replctl("--json", "status", "r0").out)["health"]["level"] == "ok"
