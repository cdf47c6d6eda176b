"""When a move or a drain asks for a confirmation, and what it then sends."""

from __future__ import annotations

import pytest

from repl.messages.errors import NotConfirmed, UsageError
from tests.cli.commands.test_role import at_a_terminal

ENTRY = {"id": "0000000000000009", "nodes": ["alpha", "beta"], "primary": "beta"}
DONE = 200, {"done": True, "waiting": [], "changed": True, "entry": ENTRY, "notes": []}
REQUESTS = [
    ("move", ("move", "db", "--from=alpha"), "db"),
    ("node-drain", ("node", "drain", "alpha", "--replicas"), "alpha"),
    ("disk-drain", ("disk", "drain", "alpha", "/srv", "--in-place"), "alpha"),
]
each_request = pytest.mark.parametrize(("verb", "words", "name"), REQUESTS)


@pytest.fixture(autouse=True)
def listed(daemon):
    daemon.on("GET", "/v1/cluster", (200, {"volumes": [ENTRY | {"name": "db"}]}))


def at_stake(preview):
    return 409, {"error": NotConfirmed("No.", preview, code="SNAPSHOTS_AT_STAKE").to_json()}


def confirmations(daemon):
    posted = [body for method, _path, body in daemon.requests if method == "POST"]
    return [body.get("confirm", False) for body in posted]


@each_request
def test_a_request_that_loses_no_snapshot_asks_nothing(daemon, replctl, verb, words, name):
    daemon.on("POST", f"/v1/cluster/{verb}", DONE)
    assert replctl(*words).exit_status == replctl(*words, f"--confirm={name}").exit_status == 0
    # An older daemon would refuse either argument.
    posted = [body for method, _path, body in daemon.requests if method == "POST"]
    assert not any({"confirm", "dry_run"} & set(body) for body in posted)


@each_request
def test_the_typed_name_confirms_what_was_shown(daemon, replctl, monkeypatch, verb, words, name):
    daemon.on("POST", f"/v1/cluster/{verb}", at_stake("db@one"), at_stake("db@one"), DONE)
    screen = at_a_terminal(monkeypatch, f"{name}\n")
    assert replctl(*words).exit_status == 0
    assert "db@one" in screen.getvalue()
    assert confirmations(daemon) == [False, False, True]


def test_a_loss_that_grows_during_the_prompt_needs_another_answer(daemon, replctl, monkeypatch):
    daemon.on("POST", "/v1/cluster/move", at_stake("db@one"), at_stake("db@one db@two"), DONE)
    screen = at_a_terminal(monkeypatch, "db\nno\n")
    assert replctl("move", "db", "--from=alpha").exit_status == NotConfirmed.exit_status
    assert "db@two" in screen.getvalue()
    assert confirmations(daemon) == [False, False]


@each_request
def test_a_dry_run_that_the_daemon_does_not_know_ends_there(daemon, replctl, verb, words, name):
    unknown = UsageError(f"{verb}: the request cannot be used", "unknown key 'dry_run'")
    daemon.on("POST", f"/v1/cluster/{verb}", (400, {"error": unknown.to_json()}), DONE)
    daemon.on("GET", "/v1/version", (200, {"version": "0.3.0"}))
    result = replctl("--json", *words, "--dry-run", f"--confirm={name}")
    assert result.error()["code"] == "DAEMON_TOO_OLD"
    assert [body["dry_run"] for method, _path, body in daemon.requests if method == "POST"] == [
        True
    ]
