"""A client whose TLS ends in the worker, as a holder's does. Each case runs on both paths."""

from __future__ import annotations

import contextlib
import dataclasses
import random
import ssl

import pytest

from nbdserver.limits import Limits
from nbdserver.protocol import NBD_CMD_DISC
from tests.fuzz.lane.client import Client, Exchange, Request, read, write
from tests.fuzz.lane.pair import Pair, Setup, run_pair

BLOCK = 4096
MIB = 1 << 20


@pytest.fixture(params=[True, False], ids=["lane", "python"])
def setup(request: pytest.FixtureRequest) -> Setup:
    return Setup(has_lane=request.param, has_tls=True, are_clients_tcp=True)


async def warm_client(pair: Pair) -> Client:
    client = pair.client()
    await pair.warm_up(client)
    return client


def ask_at_once(client: Client, requests: list[Request]) -> list[Exchange]:
    """Send the requests so that one receive takes them all."""
    return [client.ask(request, cuts=False) for request in requests]


@pytest.mark.parametrize("limits", [Limits(), Limits(in_flight_requests=2)])
def test_requests_that_wait_in_the_session_are_served_without_further_input(
    setup: Setup, limits: Limits
) -> None:
    # The first makes the receiver expect a large payload, and read only as far as that goes.
    requests = [write(MIB, b"l" * MIB), write(0, b"u" * 100)]
    requests += [write(number * BLOCK, bytes([number]) * BLOCK) for number in range(1, 20)]

    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        for _ in range(5):
            exchanges = ask_at_once(client, requests)
            await pair.until(lambda: client.is_done, "all replies")
            assert all(each.has_succeeded for each in exchanges)

    run_pair(dataclasses.replace(setup, limits=limits), scenario)


@pytest.mark.parametrize("length", [96 << 10, MIB])
@pytest.mark.parametrize("disconnects", [False, True])
def test_replies_that_the_socket_refuses_arrive_whole_also_before_a_close(
    setup: Setup, length: int, disconnects: bool
) -> None:
    data = random.Random(1).randbytes(length)

    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        await pair.ask(client, write(MIB, data))
        await pair.warm_up(client)
        client.end.pause_reading()
        exchange = client.ask(read(MIB, length))
        await pair.until(lambda: not client.connection.sends_directly, "the socket is full")
        if disconnects:
            client.end.send(Request(NBD_CMD_DISC).encoded(client.style, 0))
            await pair.until(lambda: client.connection.disconnect_asked, "the client leaves")
        client.end.resume_reading()
        await pair.until(lambda: client.is_done, "the reply")
        assert exchange.data == data
        if disconnects:
            await pair.until(lambda: client.end.has_ended, "the close")
        else:
            await pair.warm_up(client)

    run_pair(dataclasses.replace(setup, has_small_buffers=True, are_clients_tcp=False), scenario)


def test_a_damaged_record_ends_the_connection_and_writes_nothing(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        damaged = write(MIB, b"d" * BLOCK).encoded(client.style, 1)
        client.end.send(damaged, damages_record=True)
        await pair.until(lambda: client.end.has_ended, "the close")
        assert (await pair.ask(pair.client(), read(MIB))).data == bytes(BLOCK)

    run_pair(setup, scenario)


def test_bytes_behind_a_close_notify_do_not_keep_the_connection_open(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        tls = client.end._tls
        assert tls is not None
        with contextlib.suppress(ssl.SSLWantReadError):
            tls.session.unwrap()
        client.end._sock.sendall(tls.to_send.read() + b"more")
        await pair.until(lambda: client.connection.closed, "the close")

    run_pair(setup, scenario)


def test_a_client_that_has_asked_for_too_many_new_keys_is_not_lent(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(pair: Pair) -> None:
        connection = (await warm_client(pair)).connection
        monkeypatch.setattr(connection, "divert", lambda _connection: False)
        assert connection.may_lend_input
        with monkeypatch.context() as patch:
            patch.setattr("repl.system.tls.stream.OWN_BYTES_MAX", -1)
            assert not connection.may_lend_input

    run_pair(setup, scenario)


def test_no_data_is_sent_from_a_file_past_the_session(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        assert not pair.client().connection.sends_at_once(BLOCK)

    run_pair(setup, scenario)
