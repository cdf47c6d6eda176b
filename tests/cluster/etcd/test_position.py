"""The measurement of etcd's position, against voters that lag, refuse or answer nonsense."""

import asyncio

import pytest
import uvloop

from repl.cluster.etcd import client as client_module
from repl.cluster.etcd import position as position_module
from repl.cluster.etcd.position import PositionMeter
from repl.cluster.etcd.voters import VoterWatch
from repl.core.model.failover import LogPosition, RegisterRequest
from repl.node.supervisor import arbiter as arbiter_module
from repl.node.supervisor.arbiter import EtcdArbiter
from tests.cluster.etcd.mock_voters import RANGE, SILENCE, STATUS, TXN, http, mock_voters

HEADER = {"cluster_id": "7", "member_id": "0", "revision": "20"}
GOOD = {"header": HEADER, "raftIndex": "30", "raftAppliedIndex": "30", "raftTerm": "3"}
POSITION = LogPosition(cluster_id=7, term=3, revision_before=20, raft_index=30, revision_after=20)
REFUSAL = http({"message": "etcdserver: permission denied"}, 403)


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """On a busy machine, no timeout may stand in for the answer that a test has set."""
    monkeypatch.setattr(client_module, "READ_TIMEOUT_S", 20.0)
    monkeypatch.setattr(position_module, "READ_TIMEOUT_S", 20.0)
    monkeypatch.setattr(position_module, "REUSE_S", 60.0)


def with_voter(scenario, status=GOOD):
    async def run():
        async with mock_voters(1) as ((voter,), client, settings):
            voter.header, voter.answers[STATUS] = HEADER, status
            await scenario(voter, PositionMeter(client), settings)

    uvloop.run(run())


def test_status_is_asked_between_two_reads():
    async def scenario(voter, meter, _):
        voter.answers[RANGE] = [{}, {"header": HEADER | {"revision": "25"}}]
        assert await meter.position("k", is_fresh=False) == POSITION._replace(revision_after=25)
        assert voter.asked == [RANGE, STATUS, RANGE]

    with_voter(scenario)


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (GOOD | {"raftAppliedIndex": "8", "raftTerm": "2"}, POSITION._replace(term=0)),
        (GOOD | {"header": HEADER | {"member_id": "1"}}, None),
        (GOOD | {"header": HEADER | {"revision": "19"}}, None),
        ({}, None),
        (REFUSAL, None),
        *((GOOD | {"raftIndex": bad}, None) for bad in (30, "-1", "", "²", str(1 << 64), [])),
    ],
    ids=lambda value: ascii(value)[-40:],
)
def test_status_that_may_lag_or_is_nonsense_is_not_used(status, expected):
    async def scenario(_voter, meter, _):
        assert await meter.position("k", is_fresh=True) == expected

    with_voter(scenario, status)


def test_volumes_share_a_measurement_but_a_fresh_one_begins_after_its_call():
    async def scenario(voter, meter, _):
        await asyncio.gather(*(meter.position("k", is_fresh=False) for _ in range(100)))
        assert voter.asked.count(STATUS) == 1
        # The first call starts a measurement. The others come too late for it, and share the next.
        await asyncio.gather(*(meter.position("k", is_fresh=True) for _ in range(100)))
        assert voter.asked == [RANGE, STATUS, RANGE] * 3

    with_voter(scenario)


@pytest.mark.parametrize("status", [GOOD, REFUSAL, SILENCE], ids=["given", "refused", "silent"])
def test_claim_is_followed_by_a_measurement_and_succeeds_without_one(status, monkeypatch):
    monkeypatch.setattr(VoterWatch, "run", lambda _: asyncio.sleep(0))
    monkeypatch.setattr(arbiter_module, "POSITION_DEADLINE_S", 0.2 if status is SILENCE else 20.0)

    async def scenario(voter, _meter, settings):
        voter.answers[TXN] = {"succeeded": True, "responses": [{"response_put": {}}]}
        arbiter, results = EtcdArbiter(settings, "alpha", lambda *_, **__: None), asyncio.Queue()
        arbiter.serve(RegisterRequest(1, "k"), results.put_nowait)
        assert not (await results.get()).error
        arbiter.serve(RegisterRequest(2, "k", None, "claim", True), results.put_nowait)
        result = await results.get()
        await arbiter.close()
        assert result.swapped and result.position == (POSITION if status is GOOD else None)
        if status is GOOD:
            assert voter.asked[-4:] == [TXN, RANGE, STATUS, RANGE]

    with_voter(scenario, status)
