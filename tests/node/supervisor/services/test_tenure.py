"""When a node lets go of its services, and when it is overdue."""

import asyncio

import pytest

from repl.api.placeholders import unanswered_volume, unknown_volume
from repl.messages.errors import TimedOut
from repl.node.supervisor.services import programs, tenure
from repl.node.supervisor.services.states import Duty, State, StopReason
from repl.node.supervisor.services.tenure import Tenure
from tests.node.supervisor.services.stage import in_loop, until


def serving(*, member=True, in_doubt=False):
    status = unknown_volume("r0", 1 << 20, ["beta"])
    status["peers"][0]["member"] = member
    return status | {"role": "primary", "serving": True, "fitness": {"in_doubt": in_doubt}}


def silent(status):
    return unanswered_volume(status, TimedOut("", "", "", code="WORKER_SILENT"))


class Node:
    def __init__(self, stage, entry="a", has_engine=True):
        self.runner = stage.open(entry)
        self.tenure = Tenure(stage.site, self.runner, has_engine, lambda: self.hear(self.status))

    def hear(self, status):
        self.status = status
        self.tenure.follow(status)

    async def settle(self, status):
        self.hear(status)
        await self.runner.await_start()
        return self.runner.state


@pytest.fixture(autouse=True)
def short_times(monkeypatch):
    for name in ("DOUBT_S", "GONE_PAUSE_S", "FORCE_TIMEOUT_S"):
        monkeypatch.setattr(tenure, name, 0.02)
    monkeypatch.setattr(programs, "CANCEL_S", 0)


@pytest.mark.parametrize(
    ("has_engine", "member", "duty"),
    [(True, True, Duty.YIELD), (True, False, Duty.WAIT), (False, True, Duty.WAIT)],
)
@in_loop
async def test_silent_worker_costs_the_services_only_if_the_peer_can_take_over(
    stage, has_engine, member, duty
):
    node, status = Node(stage, has_engine=has_engine), serving(member=member)
    await node.settle(status)
    node.hear(silent(status))
    assert node.runner.duty is Duty.WAIT
    await asyncio.sleep(2 * tenure.DOUBT_S)
    await node.runner.await_start()
    assert (node.runner.duty, node.runner.has_started) == (duty, duty is Duty.WAIT)
    assert await node.settle(status) is State.RUNNING


@in_loop
async def test_doubt_stops_the_services_and_keeps_an_operators_hold(stage):
    node = Node(stage)
    await node.settle(serving())
    assert await node.settle(serving(in_doubt=True)) is State.STOPPED
    assert await node.settle(serving()) is State.RUNNING
    assert stage.events.count("LETTING_GO") == 1
    await node.runner.stop(StopReason.OPERATOR)
    await node.settle(serving(in_doubt=True))
    assert await node.settle(serving()) is State.HELD


@in_loop
async def test_node_is_overdue_only_while_a_service_outlasts_its_stop(stage):
    node = Node(stage, {"service": stage.entry("a"), "stop_timeout_s": 0.5})
    await node.settle(serving())
    stage.make("fail-stop-a")
    node.hear(serving(in_doubt=True))
    assert not node.tenure.is_overdue
    await until(lambda: node.tenure.is_overdue)
    stage.mend("fail-stop-a")
    node.runner.retry()
    await until(lambda: not node.tenure.is_overdue)
    assert not node.runner.has_started
