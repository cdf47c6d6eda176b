"""The clients' memory limits hold in the lane, and at the hand-overs to Python."""

from __future__ import annotations

import pytest

from nbdserver.buffers import CHUNK_BYTES, ChunkPool
from repl.core.model.lane import Decline
from repl.core.replication.pinning import Pinning
from repl.node.worker.datapath.lane import handover, share
from tests.fuzz.lane.client import Client, read, write
from tests.fuzz.lane.pair import Pair, Setup, run_pair

MIB = 1 << 20
TOTAL_BYTES = 4 * MIB
CLIENTS = 3
REQUESTS = 10
#: Beyond the limit, each client may always have one request of 1 MiB.
HELD_BYTES_MAX = TOTAL_BYTES + CLIENTS * CHUNK_BYTES


@pytest.fixture(autouse=True)
def eager_lane(monkeypatch: pytest.MonkeyPatch) -> None:
    """The lane rests only if the core refuses it, so it gets every chance to exceed a limit."""
    monkeypatch.setattr(share, "REST_REQUESTS", 1 << 30)


async def warm_clients(pair: Pair) -> list[Client]:
    pair.budget.limit_bytes = TOTAL_BYTES
    clients = [pair.client() for _ in range(CLIENTS)]
    for client in clients:
        await pair.warm_up(client)
    return clients


def held_bytes(clients: list[Client]) -> int:
    return sum(each.connection.bytes_in_flight + each.connection.unsent_bytes for each in clients)


async def until_all_wait(pair: Pair, clients: list[Client]) -> None:
    """Wait until a limit has stopped the reading from each client, and check the memory."""

    def all_wait() -> bool:
        assert held_bytes(clients) <= HELD_BYTES_MAX
        return all(client.connection.limit_waits for client in clients)

    await pair.until(all_wait, "every client waits for memory")


def test_unread_replies_stay_within_the_limit_and_all_arrive_later() -> None:
    async def scenario(pair: Pair) -> None:
        clients = await warm_clients(pair)
        exchanges = []
        for client in clients:
            client.end.pause_reading()
            exchanges += [client.ask(read(n * MIB, MIB), cuts=False) for n in range(REQUESTS)]
        await until_all_wait(pair, clients)
        assert pair.alpha.share.declined[Decline.MEMORY]
        for client in clients:
            client.end.resume_reading()
        await pair.until(lambda: all(each.has_succeeded for each in exchanges), "the replies")
        await pair.until_memory_is_free()

    run_pair(Setup(), scenario)


@pytest.mark.parametrize("has_tls", [False, True])
def test_writes_that_python_takes_over_stay_within_the_limit(
    has_tls: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(pair: Pair) -> None:
        clients = await warm_clients(pair)
        monkeypatch.setattr(handover, "AGE_S_MAX", 0.0)
        pair.alpha_tap.end.pause_reading()
        payload = b"p" * MIB
        exchanges = [
            client.ask(write(number * MIB, payload), cuts=False)
            for client in clients
            for number in range(REQUESTS)
        ]
        await until_all_wait(pair, clients)
        pair.alpha_tap.end.resume_reading()
        await pair.until(lambda: all(each.has_succeeded for each in exchanges), "the replies")
        assert pair.beta.content().startswith(payload * REQUESTS)
        await pair.until_memory_is_free()

    run_pair(Setup(has_tls=has_tls), scenario)


def test_the_write_of_a_client_that_has_left_counts_until_it_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(handover, "AGE_S_MAX", 1000.0)
    monkeypatch.setattr(Pinning, "is_round_due", lambda _pinning: False)

    async def scenario(pair: Pair) -> None:
        client, *_others = await warm_clients(pair)
        pair.alpha_tap.end.pause_reading()
        client.ask(write(0, b"p" * 8192), cuts=False)
        lane = pair.alpha.volume.state.lane
        await pair.until(lane.spans, "the lane has begun the write")
        pair.alpha.engine.lane.is_enabled = False
        await pair.until(lambda: not lane.spans(), "the recall")
        client.connection.abandon()
        assert pair.budget.used_bytes == 8192
        pair.alpha_tap.end.resume_reading()
        await pair.until_memory_is_free()

    run_pair(Setup(), scenario)


def test_the_lane_keeps_no_memory_from_a_client_that_waits_for_it() -> None:
    async def scenario(pair: Pair) -> None:
        client, *_others = await warm_clients(pair)
        waiting = ChunkPool(pair.budget, TOTAL_BYTES, 0)
        pair.budget.wait(waiting, lambda: None)
        carried = pair.alpha.share.carried
        assert (await pair.ask(client, read(0))).has_succeeded
        assert pair.alpha.share.carried == carried
        waiting.close()
        await pair.warm_up(client)

    run_pair(Setup(), scenario)


def test_unused_buffers_do_not_keep_requests_from_the_lane() -> None:
    async def scenario(pair: Pair) -> None:
        client, *_others = await warm_clients(pair)
        idle = ChunkPool(pair.budget, 2 * TOTAL_BYTES, 2 * TOTAL_BYTES)
        idle.take(TOTAL_BYTES + CHUNK_BYTES).release()
        assert pair.budget.used_bytes == TOTAL_BYTES
        await pair.warm_up(client)

    run_pair(Setup(), scenario)
