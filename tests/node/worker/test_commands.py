"""Orders to a volume's core: asked again while a refusal passes, and worded."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from repl.api.commands import COMMANDS, JsonObject
from repl.core import actions, queries
from repl.core.model.timeouts import Timeouts
from repl.core.model.verdict import Verdict, granted, refused
from repl.messages.errors import Refused
from repl.node.worker import commands
from repl.node.worker.commands import call, roles
from tests.core.every_phase import at
from tests.node.worker.stand_ins import served_by

BUSY = refused("VOLUME_BUSY", "another change is in progress")


class CoreWithAnswers:
    """A core that gives one verdict after the other, the last one for ever."""

    name, node, is_primary = "r0", "alpha", True
    peer_names: tuple[str, ...] = ()
    timeouts = Timeouts(peer_timeout_s=0.2)

    def __init__(self, verdicts: list[Verdict]) -> None:
        self.verdicts = verdicts
        self.asked: list[actions.VolumeAction] = []
        self.handshakes_decided = 0

    def query(self, read: Callable[..., Any], *_arguments: str) -> Any:
        return self.handshakes_decided if read is queries.handshakes_decided else 0


class EngineWithAnswers:
    """As much of an engine as orders use."""

    def __init__(self, *verdicts: Verdict, clients: tuple[str, ...] = ()) -> None:
        self.volume = CoreWithAnswers(list(verdicts))
        self.clients = SimpleNamespace(names=list(clients))
        self.served = served_by(self)
        self.served.settings = SimpleNamespace(peer="beta")

    def _next(self) -> Verdict:
        verdicts = self.volume.verdicts
        return verdicts.pop(0) if len(verdicts) > 1 else verdicts[0]

    def command(self, action: actions.VolumeAction, answer: Callable[[Verdict], None]) -> None:
        self.volume.asked.append(action)
        answer(self._next())


async def run(
    verb: str, engine: EngineWithAnswers, wanted: Callable[[], bool] = lambda: True, **args: Any
) -> JsonObject:
    return await commands.run(engine.served, COMMANDS[verb](**args), wanted)


def carried_out(verb: str, engine: EngineWithAnswers, **args: Any) -> JsonObject:
    return asyncio.run(run(verb, engine, **args))


@pytest.fixture(autouse=True)
def _short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call, "TRANSIENT_STEP_S", 0.001)
    monkeypatch.setattr(roles, "TRANSIENT_STEP_S", 0.001)
    monkeypatch.setattr(roles, "HANDSHAKE_MARGIN_S", 0.01)


@pytest.mark.parametrize("verb", ["promote", "splitbrain-resolve"])
def test_a_refusal_that_passes_is_asked_again(verb: str) -> None:
    engine = EngineWithAnswers(BUSY, BUSY, granted("done"))
    assert carried_out(verb, engine, keep="alpha")["reason"] == "done"
    assert len(engine.volume.asked) == 3


def test_a_promotion_outlasts_a_handshake_that_nobody_answers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node that hangs accepts connections, and `--peer-dead` has to wait for their end."""
    monkeypatch.setattr(call, "TRANSIENT_WAIT_S", 0.0)
    greeting = refused("PROMOTE_HANDSHAKE", "the handshake with beta goes on")
    engine = EngineWithAnswers(*[greeting] * 20, granted("done"))
    assert carried_out("promote", engine, peer_dead="beta")["reason"] == "done"


def test_peer_dead_expires_at_the_next_handshake() -> None:
    """It hung, and runs on: a connection that ends a moment later makes the word no truer."""
    engine = EngineWithAnswers(BUSY)

    async def met_meanwhile() -> None:
        waiting = asyncio.create_task(run("promote", engine, peer_dead="beta"))
        while not engine.volume.asked:
            await asyncio.sleep(0)
        engine.volume.handshakes_decided += 1
        engine.volume.verdicts = [granted("promoted")]
        with pytest.raises(Refused):
            await waiting

    asyncio.run(met_meanwhile())


def test_a_waiting_promotion_is_cancelled_by_a_demotion() -> None:
    """`replctl mount --promote` that was interrupted orders one, and ends."""
    engine = EngineWithAnswers(BUSY)

    async def interrupted() -> None:
        waiting = asyncio.create_task(run("promote", engine))
        while not engine.volume.asked:
            await asyncio.sleep(0)
        engine.volume.verdicts = [granted("it was not primary")]
        assert (await run("demote", engine))["reason"] == "it was not primary"
        engine.volume.verdicts = [granted("promoted")]
        with pytest.raises(Refused) as caught:
            await waiting
        assert caught.value.code == "VOLUME_BUSY"

    asyncio.run(interrupted())


@pytest.mark.parametrize(
    "verb",
    [
        *("promote", "demote", "continue", "failover-pause", "failover-resume"),
        *("splitbrain-resolve", "adopt", "verify-start", "grow-stop"),
    ],
)
def test_a_final_refusal_is_raised_with_its_code(verb: str) -> None:
    engine = EngineWithAnswers(refused("SPLIT_BRAIN", "both were written", "look at it"))
    with pytest.raises(Refused) as caught:
        carried_out(verb, engine, keep="alpha")
    error = caught.value
    assert (error.code, error.why, error.next_step) == (
        "SPLIT_BRAIN",
        "both were written",
        "look at it",
    )
    assert "r0" in error.what


def test_a_refusal_that_never_passes_has_an_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call, "TRANSIENT_WAIT_S", 0.02)
    monkeypatch.setattr(CoreWithAnswers, "timeouts", Timeouts(peer_timeout_s=0.2, meeting_s=0.2))
    with pytest.raises(Refused) as caught:
        carried_out("promote", EngineWithAnswers(BUSY))
    assert "another change" in caught.value.why and caught.value.next_step
    assert "another change" not in caught.value.what, "it is said once"


def test_a_command_expires_in_a_process_pause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Whoever gave it was told that nobody answers, and may have promoted the other node."""
    times_s = iter([0.0, 3600.0])
    monkeypatch.setattr(call, "volume_now_s", lambda: next(times_s))
    engine = EngineWithAnswers(BUSY, granted("promoted"))
    with pytest.raises(Refused):
        carried_out("promote", engine)


def test_a_waiting_promotion_is_cancelled_when_its_caller_leaves() -> None:
    caller_waits = iter([True, True, False])
    engine = EngineWithAnswers(BUSY, BUSY, BUSY, granted("promoted"))
    with pytest.raises(Refused):
        carried_out("promote", engine, wanted=lambda: next(caller_waits))
    assert len(engine.volume.asked) == 3


def test_a_demotion_names_the_clients_that_bar_it() -> None:
    engine = EngineWithAnswers(granted("done"), clients=("one", "two"))
    with pytest.raises(Refused) as caught:
        carried_out("demote", engine, drop_clients=False)
    assert caught.value.code == "DEMOTE_CLIENTS" and "one, two" in caught.value.why
    assert carried_out("demote", engine, drop_clients=True)["reason"] == "done"


@pytest.mark.parametrize(
    ("stage", "code"), [("established-primary", "ADOPT_PRIMARY"), ("source", "ADOPT_")]
)
def test_a_discard_that_the_core_refuses_is_an_error(stage: str, code: str) -> None:
    engine = SimpleNamespace(volume=at(stage).volume)
    with pytest.raises(Refused) as caught:
        asyncio.run(commands.run(served_by(engine), COMMANDS["adopt"](discard=True)))
    assert caught.value.code.startswith(code)


def test_a_reachable_primary_is_not_discarded_for_another_replica() -> None:
    beta = at("established-secondary")
    engine = EngineWithAnswers(granted("promoted"))
    engine.volume.is_primary, engine.volume.peer_names = False, beta.volume.peer_names
    engine.volume.probe_peer = beta.volume.probe_peer
    engine.volume.query = beta.volume.query
    engine.run = beta.pair.run
    with pytest.raises(Refused) as caught:
        carried_out("promote", engine, lose_data=True)
    assert caught.value.code == "PROMOTE_PEER_REFUSED"
    assert "replctl disconnect r0" in caught.value.next_step
    assert not engine.volume.asked
    beta.pair.cut()
    beta.pair.run()
    assert carried_out("promote", engine, lose_data=True)["reason"] == "promoted"


def test_a_long_action_is_given_once_and_its_verdict_is_fetched_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(call, "FOLLOW_S", 0.01)
    engine, answers = EngineWithAnswers(), []
    engine.command = lambda _action, answer: answers.append(answer)
    engine.volume.query = lambda _query: 0

    async def follow() -> Verdict | None:
        request = call.Call(engine.served, lambda: True)
        return await request.follow(request.begin("key", actions.StopGrow()))

    async def repeated() -> None:
        assert [await follow(), await follow(), len(answers)] == [None, None, 1]
        answers[0](granted("done"))
        assert await follow() == granted("done")
        assert [await follow(), len(answers)] == [None, 2]

    asyncio.run(repeated())
