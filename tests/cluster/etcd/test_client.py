"""The etcd client against voters that answer nonsense, stay silent or belong to other clusters."""

import asyncio
import base64

import pytest
import uvloop

from repl.cluster.etcd import client as client_module
from repl.cluster.etcd.causes import EtcdError
from repl.config.failover import Login
from tests.cluster.etcd.mock_voters import LOGIN, RANGE, SILENCE, TXN, http, mock_voters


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


def test_voter_that_another_has_outrun_keeps_its_connection():
    async def scenario():
        async with mock_voters() as (voters, client, _):
            slow = voters[0]
            slow.is_prompt.clear()
            assert await client.read("k") is None
            slow.is_prompt.set()
            while client._outrun:
                await asyncio.sleep(0.01)
            await client.post(slow.endpoint, RANGE, {}, 20.0)
            assert (slow.asked, slow.connections) == ([RANGE, RANGE], 1)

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


NO_LOGIN = http({"message": "etcdserver: user name is empty"}, 400)


def test_requests_share_one_login_and_a_swap_is_repeated_after_it():
    async def scenario():
        async with mock_voters(1) as ((voter,), client, _):
            client.use_login(Login("repl", "hunter22"))
            expired = http({"message": "etcdserver: invalid auth token"}, 401)
            voter.answers |= {RANGE: [*[NO_LOGIN] * 5, {}], TXN: [expired, SWAPPED]}
            voter.answers[LOGIN] = [{"token": "a.1"}, {"token": "b.2"}]
            assert await asyncio.gather(*(client.read("k") for _ in range(5))) == [None] * 5
            assert await client.swap("k", None, "v")
            assert voter.asked.count(LOGIN) == 2

    uvloop.run(scenario())


@pytest.mark.parametrize(
    "answer",
    [http(b"? hunter22", 400), http({"message": "? hunter22"}, 400), {"token": "hunter22\n"}],
    ids=case_id,
)
def test_error_never_repeats_the_password(answer):
    async def scenario():
        async with mock_voters(1) as ((voter,), client, _):
            client.use_login(login := Login("repl", "hunter22"))
            voter.answers |= {RANGE: NO_LOGIN, LOGIN: answer}
            with pytest.raises(EtcdError) as failure:
                await client.read("k")
            assert "hunter22" not in f"{failure.value} {login}"

    uvloop.run(scenario())


def test_refused_login_is_not_repeated_at_once_unless_the_password_is_new():
    async def scenario():
        async with mock_voters(1) as ((voter,), client, _):
            refused = http({"message": "etcdserver: authentication failed"}, 400)
            voter.answers |= {RANGE: NO_LOGIN, LOGIN: refused}
            for password in ("a", "a", "a", "b"):
                client.use_login(Login("repl", password))
                with pytest.raises(EtcdError) as failure:
                    await client.read("k")
                assert "password_file" in str(failure.value.remedy)
            assert voter.asked.count(LOGIN) == 2

    uvloop.run(scenario())


def test_a_command_that_outlasts_the_client_gets_an_ordinary_error():
    async def ask_after_close():
        client = client_module.EtcdClient(["http://127.0.0.1:1"], None)
        await client.close()
        await client.read("key")

    with pytest.raises(EtcdError):
        asyncio.run(ask_after_close())
