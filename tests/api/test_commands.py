"""What a request may say, and which HTTP status an error gets."""

from __future__ import annotations

import json

import pytest

from repl.api.commands import COMMANDS, Promote
from repl.api.declaration import arguments_of, parse_body
from repl.messages import errors
from repl.messages.errors import (
    ConfigInvalid,
    NoSuchThing,
    NotConfirmed,
    PermissionRefused,
    Refused,
    ReplError,
    TimedOut,
    UsageError,
)
from repl.node.http.server import http_status


@pytest.mark.parametrize("body", [b"", b"  \n", b"{}"])
@pytest.mark.parametrize("verb", sorted(COMMANDS))
def test_empty_body_stands_for_all_defaults(verb: str, body: bytes) -> None:
    assert parse_body(COMMANDS[verb], body) == {
        key: expected.default for key, expected in arguments_of(COMMANDS[verb]).items()
    }


def test_given_fields_replace_their_defaults() -> None:
    body = json.dumps({"peer_dead": "beta", "lose_data": True}).encode()
    assert parse_body(Promote, body) == {
        "peer_dead": "beta",
        "lose_data": True,
        "accept_half_copied": False,
    }
    assert parse_body(Promote, b'{"peer_dead": null}')["peer_dead"] is None


@pytest.mark.parametrize(
    "body", [b"{", b"\xff", b"[]", pytest.param(b"[" * 16_000, id="deep"), b'{"peer": "\\ud800"}']
)
def test_body_that_is_no_usable_object_is_a_usage_error(body: bytes) -> None:
    with pytest.raises(UsageError) as failure:
        parse_body(COMMANDS["connect"], body)
    assert "connect" in failure.value.what


@pytest.mark.parametrize(
    ("verb", "key", "value"),
    [
        ("promote", "loose_data", True),
        ("promote", "lose_data", 1),
        ("promote", "lose_data", None),
        ("promote", "lose_data", "yes"),
        ("promote", "peer_dead", True),
        ("connect", "peer", 7),
        ("demote", "discard", True),
        ("demote", "hand_over", True),
        ("demote", "by", "uid 7"),
        pytest.param("grow", "size_bytes", 10**400, id="huge"),
        pytest.param("grow", "size_bytes", -(10**400), id="huge and negative"),
        ("grow", "size_bytes", 2**64),
    ],
)
def test_unusable_field_is_a_usage_error_that_names_it(verb: str, key: str, value: object) -> None:
    with pytest.raises(UsageError) as failure:
        parse_body(COMMANDS[verb], json.dumps({key: value}).encode())
    assert verb in failure.value.what and key in failure.value.why


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (UsageError("x"), 400),
        (ConfigInvalid("x"), 400),
        (errors.ConfigMistake("x", "y", "repld.toml"), 400),
        (PermissionRefused("x"), 403),
        (NoSuchThing("x"), 404),
        (Refused("x"), 409),
        (NotConfirmed("x"), 409),
        (ReplError("x"), 500),
        (TimedOut("x"), 504),
        (TimedOut("x", code="WORKER_SILENT"), 503),
        (Refused("x", code="SHUTTING_DOWN"), 503),
    ],
)
def test_http_status_follows_the_kind_of_error(error: ReplError, status: int) -> None:
    assert http_status(error) == status


def test_error_survives_the_way_to_the_caller() -> None:
    error = Refused("what", "why", "next", code="DEMOTE_CLIENTS")
    back = errors.from_json(json.loads(json.dumps(error.to_json())))
    assert back.lines() == error.lines()
    assert type(back) is Refused
