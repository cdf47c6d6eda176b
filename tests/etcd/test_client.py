"""The etcd client against voters that answer nonsense, stay silent or belong to other clusters."""

import base64

import pytest
import uvloop

from repl.etcd import client as client_module
from repl.etcd.client import EtcdError
from tests.etcd.mock_voters import RANGE, SILENCE, TXN, http, mock_voters


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def holding(value, key="k"):
    return {"count": "1", "kvs": [{"key": encoded(key), "value": encoded(value)}]}


SWAPPED = {"succeeded": True, "responses": [{"response_put": {}}]}
NOT_ETCD = [
    b"",
    b"SSH-2.0-OpenSSH\r\n",
    http({})[:-1],
    http(b"<html>It works!</html>"),
    http(b"\xff\xfe"),
    http(b"[" * 10000),
    http(b" " * 100000 + b"{}"),
    http({}),
    http([]),
    http(SWAPPED),
    http({"header": {"cluster_id": 7}} | SWAPPED),
    http({"header": {"cluster_id": "7"}} | SWAPPED, 500),
    http({"message": "etcdserver: no leader\n\x1b[2J"}, 503),
    http(b"", 307, "Location: /elsewhere\r\n"),
]
NO_READS = [
    holding("v", key="another"),
    {"count": "1"},
    {"kvs": "v"},
    {"kvs": holding("v")["kvs"] * 2},
    {"kvs": [{"key": encoded("k"), "value": "not base64!"}]},
    {"kvs": [{"key": encoded("k"), "value": 5}]},
]
NO_SWAPS = [{"succeeded": True}, SWAPPED | {"succeeded": "true"}, SWAPPED | {"succeeded": 1}]


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """On a busy machine, no timeout may stand in for the answer that a test has set."""
    monkeypatch.setattr(client_module, "READ_TIMEOUT_S", 20.0)


def case_id(answer):
    return ascii(answer)[-40:]


@pytest.mark.parametrize("answer", NOT_ETCD + NO_READS, ids=case_id)
def test_nonsense_is_neither_a_value_nor_a_missing_key(answer):
    async def scenario():
        async with mock_voters() as (voters, client, _):
            for voter in voters:
                voter.answers[RANGE] = answer
            with pytest.raises(EtcdError) as failure:
                await client.read("k")
            assert str(failure.value).isprintable()
            assert all(voter.endpoint in str(failure.value) for voter in voters)
            for voter in voters[1:]:
                voter.answers[RANGE] = holding("v")
            assert await client.read("k") == "v"

    uvloop.run(scenario())


@pytest.mark.parametrize("answer", NOT_ETCD + NO_SWAPS, ids=case_id)
def test_nonsense_is_no_successful_swap_and_is_not_repeated(answer):
    async def scenario():
        async with mock_voters() as (voters, client, _):
            for voter in voters:
                voter.answers[TXN] = [answer, SWAPPED]
            assert await client.read("k") is None
            with pytest.raises(EtcdError):
                await client.swap("k", None, "v")
            assert sum(voter.asked.count(TXN) for voter in voters) == 1
            assert await client.swap("k", None, "v")

    uvloop.run(scenario())


def test_silent_voter_delays_neither_the_read_nor_the_swap():
    async def scenario():
        async with mock_voters() as (voters, client, _):
            voters[0].answers[RANGE] = SILENCE
            for voter in voters[1:]:
                voter.answers |= {RANGE: holding("v"), TXN: SWAPPED}
            assert await client.read("k") == "v"
            assert await client.swap("k", "v", "w")
            assert TXN not in voters[0].asked

    uvloop.run(scenario())


@pytest.mark.parametrize("first", [b"", http({"message": "etcdserver: leader changed"}, 503)])
def test_read_survives_a_stale_connection_and_an_election(first):
    async def scenario():
        async with mock_voters() as (voters, client, _):
            voters[0].answers[RANGE] = SILENCE
            for voter in voters[1:]:
                voter.answers[RANGE] = [first, holding("v")]
            assert await client.read("k") == "v"

    uvloop.run(scenario())


def test_only_the_cluster_of_most_endpoints_is_believed():
    async def scenario():
        async with mock_voters() as (voters, client, _):
            for voter, cluster in zip(voters, "abc", strict=True):
                voter.header["cluster_id"] = cluster
                voter.answers |= {RANGE: holding(cluster), TXN: SWAPPED}
            with pytest.raises(EtcdError):
                await client.read("k")
            with pytest.raises(EtcdError):
                await client.swap("k", "a", "w")
            voters[2].header["cluster_id"], voters[2].answers[RANGE] = "b", holding("b")
            assert await client.read("k") == "b"
            assert await client.swap("k", "b", "w")

    uvloop.run(scenario())
