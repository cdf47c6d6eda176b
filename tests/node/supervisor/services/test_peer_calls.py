"""Calls between supervisors over notices that are lost, late or malformed."""

import asyncio
import json

import pytest

from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.services import peer_calls, reports
from repl.node.supervisor.services.peer_calls import PeerCalls
from tests.node.supervisor.services.test_runner import in_loop, until


class Line:
    """Two ends. `withholds` picks the notices that do not arrive."""

    def __init__(self, handler):
        self.withholds = lambda notice: False
        self.withheld, self.runs = [], 0
        self.caller = PeerCalls("r0", "beta", lambda text: self._carry(text, self.callee))
        self.callee = PeerCalls("r0", "alpha", lambda text: self._carry(text, self.caller))
        self.callee.handlers = {"work": self._work}
        self._handler = handler

    async def _work(self, args):
        self.runs += 1
        return await self._handler(args)

    async def _carry(self, text, end):
        if self.withholds(json.loads(text)):
            self.withheld.append(text)
        else:
            asyncio.get_running_loop().call_soon(end.on_notice, text)


async def echo(args):
    return args


@pytest.fixture(autouse=True)
def quick_pings(monkeypatch):
    monkeypatch.setattr(peer_calls, "PING_PAUSE_S", 0.01)


async def failure_of(call):
    with pytest.raises(ReplError) as failure:
        await call
    return failure.value


@in_loop
async def test_long_call_returns_its_result():
    async def slow(args):
        await asyncio.sleep(0.1)
        return args

    assert await Line(slow).caller.call("work", {"a": 1}) == {"a": 1}


@pytest.mark.parametrize("letter", ["x", '"', "\x1b", "\U0001f600"])
@in_loop
async def test_error_of_any_length_arrives_printable_with_its_code(letter):
    async def refuse(_args):
        raise Refused(*[letter * 9000] * 3, code="VOLUME_BUSY")

    error = await failure_of(Line(refuse).caller.call("work"))
    assert (type(error), error.code) == (Refused, "VOLUME_BUSY")
    assert error.why.isprintable() and error.why


@in_loop
async def test_unknown_verb_is_refused():
    assert (await failure_of(Line(echo).caller.call("newer"))).code == "PEER_TOO_OLD"


@pytest.mark.parametrize(
    ("withholds", "runs"), [(lambda n: "call" in n, 0), (lambda n: n.get("result") == {}, 1)]
)
@in_loop
async def test_lost_call_or_reply_is_noticed(withholds, runs):
    line = Line(echo)
    line.withholds = withholds
    assert (await failure_of(line.caller.call("work"))).code == "TIMED_OUT"
    assert line.runs == runs


@in_loop
async def test_call_that_arrives_late_is_not_run(monkeypatch):
    line = Line(echo)
    line.withholds = lambda notice: "call" in notice or "error" in notice
    await failure_of(line.caller.call("work"))
    later_s = peer_calls.volume_now_s() + peer_calls.FRESH_S
    monkeypatch.setattr(peer_calls, "volume_now_s", lambda: later_s)
    line.callee.on_notice(line.withheld.pop())
    await until(lambda: line.withheld)
    assert (json.loads(line.withheld[0])["error"]["code"], line.runs) == ("CALLER_GONE", 0)


@in_loop
async def test_malformed_notices_run_nothing_and_break_nothing():
    line = Line(echo)
    call = {"call": "1", "verb": "work", "args": {}, "clock_s": peer_calls.volume_now_s()}
    notices = [None, 7, [], {"reply": "1"}, {"report": 1}, {"ping": "x" * 3900, "about": ""}]
    notices += [call | {"clock_s": value} for value in (float("nan"), 1e300, -1.0, "1", None)]
    notices += [call | {"args": []}, call | {"verb": {}}, call | {"call": "\ud800" * 600}]
    for text in ["", "{", "[" * 3999, *map(json.dumps, notices)]:
        line.callee.on_notice(text)
        await asyncio.sleep(0)
    assert await line.caller.call("work") == {}
    assert line.runs == 1


@pytest.mark.parametrize(
    "reply", [{}, {"error": 7}, {"error": {"code": "X", "exit_status": "y", "what": ["\x1b"]}}]
)
@in_loop
async def test_malformed_reply_is_an_error(reply):
    async def answer(text):
        calls.on_notice(json.dumps({"reply": json.loads(text)["ping"], **reply}))

    calls = PeerCalls("r0", "beta", answer)
    assert (await failure_of(calls.call("work"))).code == "UNEXPECTED"


@pytest.mark.parametrize(
    "fields",
    [{}, {"state": [], "blockers": {}}, {"blockers": [1, {"code": "X", "why": "", "next": ""}]}],
)
def test_malformed_report_says_nothing(fields):
    assert reports.read_report(fields) == {
        "state": "unknown",
        "blockers": [],
        "start": None,
        "mounted": "",
    }
