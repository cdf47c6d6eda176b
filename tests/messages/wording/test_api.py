"""What the control API and its client say of a request or an answer that went wrong."""

from __future__ import annotations

import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from repl.api.client import Client
from repl.api.commands import COMMANDS, Demote, Promote
from repl.api.declaration import parse_body
from repl.messages.errors import UsageError
from repl.node.http import events
from tests.api.test_client import BROKEN_OFF, failure_of
from tests.cli.fake_daemon import FakeDaemon


@pytest.mark.parametrize(
    ("verb", "body", "words"),
    [
        ("promote", b"{", "not JSON"),
        ("promote", b"\xff", "not JSON"),
        ("promote", b"[]", "not a JSON object"),
        pytest.param("promote", b"[" * 16_000, "too deep", id="deep"),
        ("promote", b'{"peer_dead": "\\ud800"}', "lone surrogate"),
        ("promote", b'{"loose_data": true}', "unknown key 'loose_data'"),
        ("promote", b'{"lose_data": 1}', "lose_data is true or false, not 1"),
        ("promote", b'{"lose_data": null}', "lose_data is true or false, not null"),
        ("promote", b'{"lose_data": "yes"}', "lose_data is true or false"),
        ("promote", b'{"peer_dead": true}', "peer_dead is the node"),
        ("connect", b'{"peer": 7}', "peer is the peer's name"),
        ("demote", b'{"discard": true}', "drop_clients"),
        ("demote", b'{"hand_over": true}', "unknown key 'hand_over'"),
        ("demote", b'{"by": "uid 7"}', "unknown key 'by'"),
    ],
)
def test_refusal_of_a_body_says_what_is_wrong(verb: str, body: bytes, words: str) -> None:
    with pytest.raises(UsageError) as failure:
        parse_body(COMMANDS[verb], body)
    assert words in failure.value.why


def test_endless_answer_is_called_too_long(daemon: FakeDaemon, monkeypatch) -> None:
    monkeypatch.setattr("repl.api.client.RESPONSE_BYTES_MAX", 100)
    daemon.on("GET", "/v1/status", (200, {"node": "x" * 200}))
    assert "longer than 100 bytes" in failure_of(Client(daemon.socket_path).status).why


@pytest.mark.parametrize("raw", BROKEN_OFF)
def test_connection_broken_off_leaves_only_a_command_open(daemon: FakeDaemon, raw: bytes) -> None:
    daemon.on("GET", "/v1/status", raw)
    daemon.on("POST", "/v1/volumes/r0/demote", raw)
    client = Client(daemon.socket_path)
    assert "not known" not in failure_of(client.status).why
    acting = failure_of(lambda: client.run(Demote(), "r0"))
    assert "not known whether the command was run" in acting.why


def test_command_that_timed_out_may_still_be_run(tmp_path: Path) -> None:
    path = str(tmp_path / "silent.sock")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(8)
        assert "may still be run" in failure_of(lambda: Client(path).run(Promote(), "r0", 0.05)).why


@pytest.mark.parametrize(("after", "words"), [(7, "no longer kept"), (5000, "was never assigned")])
def test_gap_in_the_events_says_how_it_came_about(after: int, words: str) -> None:
    assert words in events._gap(after, SimpleNamespace(last_number=20, dropped_number=15))["text"]
