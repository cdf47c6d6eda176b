"""Advice keeps its commands, machines and losses as values, and becomes text last."""

import json

import pytest

from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.entries import Trouble
from repl.core.model.failover import Blocker
from repl.core.wire import Fields
from repl.messages import errors
from repl.messages.steps import Advice, Step

RISKY = Advice(
    Step("bring alpha back", node="alpha"),
    Step("or serve", "replctl promote db --lose-data db", loses="the writes that only alpha has"),
)


@pytest.mark.parametrize(
    ("text", "step"),
    [
        ("try again", Step("try again")),
        ("replctl status db", Step(command="replctl status db")),
        ("see why:  dmesg | tail", Step("see why", "dmesg | tail")),
        ("make it:  mkdir '/a:  b; c'", Step("make it", "mkdir '/a:  b; c'")),
    ],
)
def test_short_form_is_one_step_with_the_same_text(text, step):
    assert Advice(text).steps == (step,)
    assert str(step) == text


@pytest.mark.parametrize(
    ("step", "text"),
    [
        (Step(command="df", node="beta"), "on beta:  df"),
        (Step("then", "df", where="both nodes"), "then on both nodes:  df"),
        (Step("to see it", "df", "beta"), "to see it, on beta:  df"),
        (Step("free space", node="beta"), "on beta, free space"),
        (Step("start beta", node="beta"), "start beta"),
        (Step("start beta-2", node="beta"), "on beta, start beta-2"),
        (Step("or", "wipe", "beta", loses="all"), "or (this loses all), on beta:  wipe"),
    ],
)
def test_text_names_the_machine_and_the_loss(step, text):
    assert str(step) == text


def test_advice_for_another_reader_gets_a_machine_only_where_it_has_none():
    both = Step(command="replctl config reload", where="both nodes")
    placed = (RISKY + both).on("beta")
    assert [step.place for step in placed] == ["alpha", "beta", "both nodes"]


def test_words_do_not_decide_the_machine():
    (step,) = Advice("if it runs on alpha:  replctl status db").on("beta")
    assert step.node == "beta"


def test_error_keeps_its_steps_through_json():
    sent = json.dumps(errors.Refused("No.", "because", RISKY).to_json())
    assert errors.from_json(json.loads(sent)).advice == RISKY


def test_error_keeps_its_text_field():
    assert errors.Refused("No.", "because", RISKY).to_json()["next"] == str(RISKY)


def test_report_keeps_its_steps_through_etcd():
    stored = encoding.encode(Trouble("NODE_LAGS", "why", RISKY))
    assert encoding.decode(Trouble, stored).advice == RISKY


def test_blocker_keeps_its_steps_through_a_frame():
    blocker = Blocker("PAUSED", "why", RISKY)
    assert Blocker.from_frame(Fields("STATUS", blocker.to_frame())) == blocker


def test_advice_that_a_frame_cuts_offers_no_command():
    blocker = Blocker("PAUSED", "why", Advice(Step("erase it", "rm -r /srv/" + "x" * 600)))
    received = Blocker.from_frame(Fields("STATUS", blocker.to_frame()))
    assert [step.command for step in received.advice] == [""]


def test_text_of_an_older_release_is_kept_and_offers_no_command_for_the_wrong_machine():
    text = "on alpha: replctl demote db; then:  replctl promote db"
    assert Advice.from_json({"next": text}).steps == (Step(text),)


@pytest.mark.parametrize("steps", [None, "text", [], [{}] * 1000])
def test_unusable_steps_leave_the_text(steps):
    assert str(Advice.from_json({"next": "wait", "next_steps": steps})) == "wait"
