"""Calls between supervisors over notices that are lost, late or malformed."""

import asyncio
import json
from typing import Annotated

import pytest

from repl.api.commands import COMMANDS, BackupOnPeer, SnapshotCreate, SnapshotRollback
from repl.api.declaration import PeerCommand
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.backups.backups import ExchangeReports, TakeTurn
from repl.node.supervisor.backups.reports import SILENCE
from repl.node.supervisor.remote import peer_calls
from repl.node.supervisor.remote.peer_calls import PeerCalls
from repl.node.supervisor.services import reports
from repl.node.supervisor.services.switch import CheckSwitch, GiveVolume, TakeVolume
from repl.node.supervisor.services.volume_services import RetryServices
from repl.node.supervisor.workers.sentinels import Wake
from tests.node.supervisor.services.test_runner import in_loop, until


class Work(PeerCommand, verb="work", result="amount"):
    amount: Annotated[int, "any number"] = 0


class Line:
    """Two ends. `withholds` picks the notices that do not arrive."""

    def __init__(self, handler, kind=Work):
        self.withholds = lambda notice: False
        self.withheld, self.runs = [], 0
        self.caller = PeerCalls("r0", "beta", lambda text: self._carry(text, self.callee))
        self.callee = PeerCalls("r0", "alpha", lambda text: self._carry(text, self.caller))
        self.callee.handlers = {kind: self._work}
        self._handler = handler

    async def _work(self, command):
        self.runs += 1
        return await self._handler(command)

    async def _carry(self, text, end):
        if self.withholds(json.loads(text)):
            self.withheld.append(text)
        else:
            asyncio.get_running_loop().call_soon(end.on_notice, text)


async def echo(command):
    return vars(command)


@pytest.fixture(autouse=True)
def quick_pings(monkeypatch):
    monkeypatch.setattr(peer_calls, "PING_PAUSE_S", 0.01)


async def failure_of(call):
    with pytest.raises(ReplError) as failure:
        await call
    return failure.value


@in_loop
async def test_long_call_returns_its_result():
    async def slow(command):
        await asyncio.sleep(0.1)
        return vars(command)

    assert await Line(slow).caller.run(Work(amount=1)) == {"amount": 1}


@pytest.mark.parametrize("letter", ["x", '"', "\x1b", "\U0001f600"])
@in_loop
async def test_error_of_any_length_arrives_printable_with_its_code(letter):
    async def refuse(_command):
        raise Refused(*[letter * 9000] * 3, code="VOLUME_BUSY")

    error = await failure_of(Line(refuse).caller.run(Work()))
    assert (type(error), error.code) == (Refused, "VOLUME_BUSY")
    assert error.why.isprintable() and error.why


async def carried(command):
    """Return the notice that carries a command, and the command that the callee's handler gets."""
    notices, received = [], []

    async def receive(command):
        received.append(command)
        return {}

    line = Line(receive, type(command))
    line.withholds = notices.append
    assert await line.caller.run(command) == dict.fromkeys(command.result)
    return next(each for each in notices if "call" in each), received[0]


BACKUP_TEXTS = ("run", "name", "location", "key_file", "credentials_file", "store_id")
BACKUP = {key: key for key in BACKUP_TEXTS} | {"full": True, "rate_bytes_per_s": 9, "cancels": True}
TURN = {"store": "far", "now_s": 5, "every_s": 60}


@pytest.mark.parametrize(
    ("command", "verb", "args"),
    [
        (CheckSwitch(), "check", {}),
        (GiveVolume(drop_clients=True, by="uid 0"), "give", {"drop_clients": True, "by": "uid 0"}),
        (
            TakeVolume(by="uid 0", or_back=True),
            "take",
            {"by": "uid 0", "or_back": True, "is_synced": False},
        ),
        (RetryServices(), "retry", {}),
        (Wake(volume="r1"), "wake", {"volume": "r1"}),
        (
            SnapshotCreate(name="s", for_backup=True),
            "snapshot-create",
            {"name": "s", "together": "", "backup": True},
        ),
        (
            SnapshotRollback(name="s"),
            "snapshot-rollback",
            {"name": "s", "abandon": False, "dry_run": False},
        ),
        (BackupOnPeer(**BACKUP), "backup-on-peer", BACKUP | {"here": False}),
        (TakeTurn(**TURN), "backup-scheduled", TURN),
        (ExchangeReports(report=SILENCE), "backup-report", SILENCE),
    ],
)
@in_loop
async def test_command_travels_with_the_verb_and_keys_of_earlier_releases(command, verb, args):
    notice, received = await carried(command)
    assert (notice["verb"], notice["args"]) == (verb, args)
    assert vars(command).items() <= vars(received).items()
    assert (verb in COMMANDS) != isinstance(command, PeerCommand)


def test_unknown_and_unusable_arguments_are_ignored():
    command = TakeVolume.from_peer({"drop_clients": True, "by": 7, "or_back": "yes", "verb": "x"})
    assert vars(command) == {}


@in_loop
async def test_long_arguments_are_cut_but_never_a_snapshots_volumes():
    _, backup = await carried(BackupOnPeer(**dict.fromkeys(BACKUP_TEXTS, "x" * 9000)))
    assert backup.location == "x" * 600
    together = ",".join(["v" * 64] * 15)
    _, snapshot = await carried(SnapshotCreate(name="s", together=together))
    assert snapshot.together == together


@in_loop
async def test_unknown_verb_is_refused():
    assert (await failure_of(Line(echo).caller.run(Wake()))).code == "PEER_TOO_OLD"


@pytest.mark.parametrize(
    ("withholds", "runs"),
    [(lambda n: "call" in n, 0), (lambda n: n.get("result") == {"amount": 0}, 1)],
)
@in_loop
async def test_lost_call_or_reply_is_noticed(withholds, runs):
    line = Line(echo)
    line.withholds = withholds
    assert (await failure_of(line.caller.run(Work()))).code == "TIMED_OUT"
    assert line.runs == runs


@in_loop
async def test_call_that_arrives_late_is_not_run(monkeypatch):
    line = Line(echo)
    line.withholds = lambda notice: "call" in notice or "error" in notice
    await failure_of(line.caller.run(Work()))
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
    assert await line.caller.run(Work()) == {"amount": 0}
    assert line.runs == 1


@pytest.mark.parametrize(
    "reply", [{}, {"error": 7}, {"error": {"code": "X", "exit_status": "y", "what": ["\x1b"]}}]
)
@in_loop
async def test_malformed_reply_is_an_error(reply):
    async def answer(text):
        calls.on_notice(json.dumps({"reply": json.loads(text)["ping"], **reply}))

    calls = PeerCalls("r0", "beta", answer)
    assert (await failure_of(calls.run(Work()))).code == "UNEXPECTED"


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
        "unreached": "",
    }
