"""`splitbrain show` survives any answer, and `resolve` requires the volume's name."""

from __future__ import annotations

import json
from typing import Any

import pytest

from repl.messages import errors
from tests.cli import recorded
from tests.cli.commands.test_role import QUESTION, at_a_terminal, posted
from tests.cli.conftest import Operator
from tests.cli.fake_daemon import FakeDaemon

SHOW = "/v1/volumes/r0/splitbrain"
RESOLVE = "/v1/volumes/r0/splitbrain-resolve"
KEEP_ALPHA = ("splitbrain", "resolve", "r0", "--keep", "alpha")


def serve(daemon: FakeDaemon, found: dict[str, Any], room_bytes: int | None = 1 << 30) -> None:
    """Serve a split-brain. `room_bytes` is beta's room for an undo; None for an old release."""
    daemon.serve_status(recorded.status(recorded.split_brain()))
    daemon.on("GET", SHOW, (200, found))
    room = None if room_bytes is None else {"free_bytes": room_bytes, "has_whole": False}
    daemon.on("GET", "/v1/volumes/r0/undo", (200, {"rooms": {"beta": room}}))


# show


def test_show_of_a_volume_that_is_well_is_no_failure(daemon: FakeDaemon, replctl: Operator) -> None:
    serve(daemon, recorded.not_split_shown())
    result = replctl("splitbrain", "show", "r0")
    assert (result.exit_status, result.err) == (0, "")
    assert recorded.not_split_shown()["why"] in result.out
    assert json.loads(replctl("--json", "splitbrain", "show", "r0").out) == (
        recorded.not_split_shown()
    )


def test_a_hostile_answer_is_shown_without_harm(daemon: FakeDaemon, replctl: Operator) -> None:
    odd = {"counter": "x", "origin": "\x1b[31m", "made_at_s": 1e300, "permit": 5, "answered": "y"}
    side = {
        "node": "be\x1bta\n",
        "role": None,
        "clients": "many",
        "client_names": [3],
        "changed_bytes_at_most": -1,
        "generations": [odd, 5, {}],
        "generations_left_out": "some",
    }
    serve(
        daemon,
        recorded.split_brain_shown(
            sides=[side, 7, {}], fork=odd, differing_bytes_at_most="x", why=4, next=None
        ),
    )
    result = replctl("splitbrain", "show", "r0")
    assert result.exit_status == 0
    assert "\x1b" not in result.out


# resolve


def test_a_choice_by_name_needs_no_terminal(daemon: FakeDaemon, replctl: Operator) -> None:
    serve(daemon, recorded.split_brain_shown())
    daemon.on("POST", RESOLVE, (200, {"reason": "alpha is kept; beta has discarded its changes"}))
    result = replctl(*KEEP_ALPHA, "--confirm", "r0")
    assert (result.exit_status, result.err) == (
        0,
        "alpha is kept; beta has discarded its changes\n",
    )
    assert posted(daemon) == [{"keep": "alpha"}]


@pytest.mark.parametrize("flags", [[], ["--confirm", "r1"], ["--confirm", ""]])
def test_a_choice_without_the_name_is_not_confirmed(
    daemon: FakeDaemon, replctl: Operator, flags: list[str]
) -> None:
    serve(daemon, recorded.split_brain_shown())
    result = replctl(*KEEP_ALPHA, *flags)
    assert result.exit_status == 7
    assert "replctl splitbrain resolve r0 --keep alpha --confirm r0" in result.err
    assert posted(daemon) == []


def test_a_choice_on_a_terminal_shows_both_sides_and_asks_for_the_name(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve(daemon, recorded.split_brain_shown())
    daemon.on("POST", RESOLVE, (200, {}))
    for typed, exit_status in (("yes\n", 7), ("r0\n", 0)):
        screen = at_a_terminal(monkeypatch, typed)
        assert replctl(*KEEP_ALPHA).exit_status == exit_status
        shown = screen.getvalue().partition(QUESTION)[0]
        assert "10.0.0.9:4711" in shown and "--lose-data" in shown
    assert posted(daemon) == [{"keep": "alpha"}]


@pytest.mark.parametrize("room_bytes", [None, 0, 8192, 12288])
def test_lack_of_room_for_an_undo_is_told_before_the_question_and_stops_no_script(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch, room_bytes: int | None
) -> None:
    serve(daemon, recorded.split_brain_shown(), room_bytes)
    daemon.on("POST", RESOLVE, (200, {}))
    scripted = replctl(*KEEP_ALPHA, "--confirm", "r0")
    assert scripted.exit_status == 0
    screen = at_a_terminal(monkeypatch, "no\n")
    assert replctl(*KEEP_ALPHA).exit_status == 7
    for said in (scripted.err, screen.getvalue().partition(QUESTION)[0]):
        assert ("UNDO" in said) == (room_bytes != 12288)


@pytest.mark.parametrize("flags", [[], ["--confirm", "r0"]])
def test_a_node_without_a_replica_cannot_be_kept(
    daemon: FakeDaemon, replctl: Operator, flags: list[str]
) -> None:
    serve(daemon, recorded.split_brain_shown())
    result = replctl("splitbrain", "resolve", "r0", "--keep", "gamma", *flags)
    assert result.exit_status == 4
    assert "alpha, beta" in result.err and "NO_SUCH_PEER" in result.err
    assert posted(daemon) == []


def test_nobody_is_asked_to_confirm_what_cannot_be_done(
    daemon: FakeDaemon, replctl: Operator
) -> None:
    serve(daemon, recorded.not_split_shown())
    result = replctl(*KEEP_ALPHA)
    assert result.exit_status == 5
    assert "[NOT_SPLIT]" in result.err and posted(daemon) == []


def test_a_refusal_keeps_its_message(daemon: FakeDaemon, replctl: Operator) -> None:
    serve(daemon, recorded.split_brain_shown())
    refusal = errors.Refused("No.", "beta is primary", "demote it", code="RESOLVE_PRIMARY")
    daemon.on("POST", RESOLVE, (409, {"error": refusal.to_json()}))
    result = replctl("--json", *KEEP_ALPHA, "--confirm", "r0")
    assert (result.exit_status, result.error()["code"]) == (5, "RESOLVE_PRIMARY")


def test_keep_is_required(replctl: Operator) -> None:
    assert replctl("splitbrain", "resolve", "r0").exit_status == 2
    assert replctl("splitbrain", "resolve", "r0", "--keep", "a b").exit_status == 2
