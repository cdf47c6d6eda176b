"""A new client begins only when nobody who left can act any more, and is never held up for long."""

from __future__ import annotations

import asyncio
import socket

import pytest

from nbdserver.connection import State
from nbdserver.limits import Limits
from tests.nbdserver.conftest import Run
from tests.nbdserver.guarded_export import GuardedExport, works
from tests.nbdserver.held_backend import MIB
from tests.nbdserver.raw_client import eventually, read, write


def test_first_client_begins_at_once(run: Run) -> None:
    async def scenario() -> None:
        guarded = GuardedExport()
        first, second = guarded.connect(), guarded.connect()
        await works(first)
        await works(second)
        first.connection.abandon()
        second.connection.abandon()
        guarded.assert_empty(first, second)

    run(scenario())


@pytest.mark.covers("nbd/barrier")
@pytest.mark.parametrize("how", ["abandoned", "closed", "half-closed", "reset"])
def test_new_client_waits_for_the_requests_of_one_who_left(run: Run, how: str) -> None:
    async def scenario() -> None:
        guarded = GuardedExport()
        old = guarded.connect(tcp=how == "reset")
        await old.client.send(write(0, b"old") * 3)
        await old.held(3)
        if how == "abandoned":
            old.connection.abandon()
        elif how == "closed":
            old.client.close()
        elif how == "half-closed":
            old.client.sock.shutdown(socket.SHUT_WR)
        else:
            old.client.reset()
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        cleared = asyncio.ensure_future(guarded.barrier.clear())
        await eventually(lambda: old.connection.state is not State.OPEN, "its end is read")
        assert (new.backend.held, cleared.done()) == ([], False)
        old.backend.answer(2)
        assert new.backend.held == []
        old.backend.answer()
        await new.held(1)
        await cleared
        new.backend.answer()
        assert await new.client.reply() == (0, 1)
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


def test_requests_that_are_not_read_yet_are_waited_for_too(run: Run) -> None:
    async def scenario() -> None:
        guarded = GuardedExport()
        old = guarded.connect(Limits(in_flight_requests=1))
        await old.client.send(b"".join(write(0, b"old", cookie=i) for i in range(3)))
        await old.held(1)
        old.client.sock.shutdown(socket.SHUT_WR)
        new = guarded.connect()
        await new.client.send(write(0, b"new"))
        for _ in range(3):
            await old.held(1)
            assert new.backend.held == []
            old.backend.answer()
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


def test_client_who_stays_delays_no_other(run: Run) -> None:
    async def scenario() -> None:
        guarded = GuardedExport()
        stays = guarded.connect()
        await stays.client.send(write(0, b"x"))
        await stays.held(1)
        new = guarded.connect()
        await works(new)
        stays.backend.answer()
        stays.connection.abandon()
        new.connection.abandon()
        guarded.assert_empty(stays, new)

    run(scenario())


@pytest.mark.covers("nbd/barrier-limit", "nbd/limit-leave")
def test_client_who_left_and_takes_nothing_is_not_waited_for_longer_than_allowed(run: Run) -> None:
    async def scenario() -> None:
        guarded = GuardedExport(leave_s=0.1)
        limits = Limits(unsent_bytes=1)
        slow = guarded.connect(limits)
        slow.backend.answers_at_once = True
        await slow.client.send(read(0, 8 * MIB) * 20)
        await eventually(lambda: slow.connection.unsent_bytes > MIB, "it takes nothing")
        slow.client.sock.shutdown(socket.SHUT_WR)
        new = guarded.connect()
        assert slow.connection.may_still_act
        await works(new)
        assert slow.connection.state is State.CLOSED
        # What it asked for and had not been served was dropped, not done later.
        assert sum(slow.backend.batches) < 20
        new.connection.abandon()
        guarded.assert_empty(slow, new)

    run(scenario())


def test_leaving_client_with_nothing_but_answers_to_take_is_not_waited_for(run: Run) -> None:
    async def scenario() -> None:
        guarded = GuardedExport()
        slow = guarded.connect()
        slow.backend.answers_at_once = True
        await slow.client.send(read(0, 8 * MIB))
        await eventually(lambda: slow.connection.unsent_bytes > MIB, "it takes nothing")
        slow.client.sock.shutdown(socket.SHUT_WR)
        await eventually(lambda: slow.connection.state is State.FINISHING, "its end is read")
        new = guarded.connect()
        await works(new)
        assert len(await slow.client.read_to_end()) == 8 * MIB + 16
        new.connection.abandon()
        guarded.assert_empty(slow, new)

    run(scenario())


def test_client_who_leaves_while_waiting_is_never_served(run: Run) -> None:
    async def scenario() -> None:
        guarded = GuardedExport()
        old = guarded.connect()
        await old.client.send(write(0, b"old"))
        await old.held(1)
        old.connection.abandon()
        waiting = guarded.connect()
        waiting.connection.abandon("the volume is not served here any more")
        old.backend.answer()
        assert waiting.backend.batches == []
        guarded.assert_empty(old, waiting)

    run(scenario())
