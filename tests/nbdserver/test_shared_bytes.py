"""The shared memory budget: a client holds only what it needs, and others get their share."""

from __future__ import annotations

import asyncio
import random
import socket

import pytest

from nbdserver import protocol as nbd
from nbdserver.buffers import ByteBudget
from tests.nbdserver.conftest import Run
from tests.nbdserver.held_backend import MIB, Served
from tests.nbdserver.raw_client import DEADLINE_S, eventually, read, request, write


@pytest.mark.covers("nbd/limit-total")
def test_half_a_request_keeps_no_large_buffer_from_others(run: Run) -> None:
    async def scenario() -> None:
        budget = ByteBudget(8 * MIB)
        idle, other = Served(budget=budget), Served(budget=budget)
        idle.backend.answers_at_once = True
        flush = request(nbd.NBD_CMD_FLUSH)
        await idle.client.send(write(0, bytes(3 * MIB)) + flush[:10])
        assert await idle.client.reply() == (0, 0)
        await other.client.send(read(0, 7 * MIB))
        await other.held(1)
        await idle.client.send(flush[10:])
        assert await idle.client.reply() == (0, 0)
        for served in (idle, other):
            served.connection.abandon()
            served.backend.answer()
            served.client.close()
        assert budget.used_bytes == 0

    run(scenario())


@pytest.mark.covers("nbd/limit-total")
def test_clients_that_wait_for_large_buffers_keep_none_from_each_other(run: Run) -> None:
    async def scenario() -> None:
        budget = ByteBudget(13 * MIB)
        clients = [Served(budget=budget) for _ in range(4)]
        large = write(0, bytes(8 * MIB), cookie=1)
        for each in clients:
            each.backend.answers_at_once = True
            # Its buffer serves again, and the header of something larger comes to lie in it.
            await each.client.send(write(0, bytes(3 * MIB)))
            assert await each.client.reply() == (0, 0)
        for each in clients:
            # All at once: none of them is asked for its buffer before it is in use.
            each.client.sock.sendall(request(nbd.NBD_CMD_FLUSH) + large[:100])
        async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as sending:
            for each in clients:
                sending.create_task(each.client.send(large[100:]))
        for each in clients:
            assert [await each.client.reply() for _ in range(2)] == [(0, 0), (0, 1)]
            each.connection.abandon()
            each.client.close()
        assert budget.used_bytes == 0

    run(scenario())


def test_what_lies_behind_a_large_read_keeps_no_bytes_that_it_needs(run: Run) -> None:
    async def scenario() -> None:
        budget = ByteBudget(9 * MIB)
        clients = [Served(budget=budget) for _ in range(2)]
        for each in clients:
            each.backend.answers_at_once = True
            # Its buffer serves again, for all that comes at once.
            await each.client.send(write(0, bytes(3 * MIB)))
            assert await each.client.reply() == (0, 0)
        behind = write(0, bytes(MIB // 2), cookie=2) * 5
        async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as sending:
            for each in clients:
                each.client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * MIB)
                sending.create_task(each.client.send(read(0, 7 * MIB, cookie=1) + behind))
            for each in clients:
                assert await each.client.reply() == (0, 1)
                await each.client.receive(7 * MIB)
                assert [await each.client.reply() for _ in range(5)] == [(0, 2)] * 5
        for each in clients:
            each.connection.abandon()
            each.client.close()
        assert budget.used_bytes == 0

    run(scenario())


@pytest.mark.covers("nbd/limit-total")
@pytest.mark.parametrize(
    "wanted", [read(0, 6 * MIB), write(0, bytes(6 * MIB))], ids=["read", "write"]
)
def test_large_request_has_its_turn_among_clients_that_always_want_more(
    run: Run, wanted: bytes
) -> None:
    async def scenario() -> None:
        budget = ByteBudget(8 * MIB)
        greedy, other = Served(budget=budget), Served(budget=budget)
        await greedy.client.send(read(0, MIB) * 200)
        await greedy.held(8)
        sending = asyncio.create_task(other.client.send(wanted))
        await eventually(lambda: budget.contended, "the other waits")
        taken = 0
        while not other.backend.held:
            assert taken < 100, "others always get ahead of it"
            await eventually(lambda: bool(greedy.backend.held), "it has asked for more")
            greedy.backend.answer(1)
            assert await greedy.client.reply() == (0, 0)
            taken += len(await greedy.client.receive(MIB)) // MIB
        await sending
        for each in (greedy, other):
            each.connection.abandon()
            each.backend.answer()
            each.client.close()
        assert budget.used_bytes == 0

    run(scenario())


@pytest.mark.parametrize("seed", range(6))
def test_clients_that_share_little_all_get_everything(run: Run, seed: int) -> None:
    chance = random.Random(seed)

    async def talk(served: Served) -> None:
        sizes = [chance.choice((1, 4096, 700_000, MIB + 5000, 3 * MIB, 7 * MIB)) for _ in range(12)]
        reads = [chance.random() < 0.5 for _ in sizes]
        asked = b"".join(
            read(0, size, cookie) if is_read else write(0, bytes(size), cookie)
            for cookie, (size, is_read) in enumerate(zip(sizes, reads, strict=True))
        )

        async def send() -> None:
            position = 0
            while position < len(asked):
                end = position + chance.choice((27, 29, 5000, MIB, 8 * MIB))
                await served.client.send(asked[position:end])
                position = end

        async with asyncio.TaskGroup() as group:
            group.create_task(send())
            for _ in sizes:
                error, cookie = await served.client.reply()
                assert error == 0
                if reads[cookie]:
                    assert len(await served.client.receive(sizes[cookie])) == sizes[cookie]

    async def scenario() -> None:
        budget = ByteBudget(chance.choice((9, 12, 16)) * MIB)
        clients = [Served(budget=budget) for _ in range(chance.randrange(2, 7))]

        async def answer() -> None:
            while True:
                for each in clients:
                    if chance.random() < 0.7:
                        each.backend.answer(chance.choice((None, 1, 2)))
                await asyncio.sleep(0)

        answering = asyncio.create_task(answer())
        async with asyncio.timeout(DEADLINE_S):
            await asyncio.gather(*map(talk, clients))
        answering.cancel()
        for each in clients:
            each.connection.abandon()
            each.client.close()
        assert budget.used_bytes == 0

    run(scenario())
