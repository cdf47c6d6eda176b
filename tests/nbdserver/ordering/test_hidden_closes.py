"""The barrier waits for a closed TCP client whose FIN is queued behind its data."""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket

import pytest

from nbdserver.connection import State
from nbdserver.limits import Limits
from nbdserver.ordering.reconnect_barrier import POLL_S, QUIET_S
from tests.nbdserver.conftest import Run
from tests.nbdserver.guarded_export import GuardedExport, works
from tests.nbdserver.held_backend import MIB, Served, tcp_pair
from tests.nbdserver.raw_client import eventually, read, write

#: Linux's number, which the socket module does not export: bytes a second.
SO_MAX_PACING_RATE = 47


async def fill(served: Served) -> None:
    """Send writes until the sockets take no more."""
    sock, request, sent = served.client.sock, write(0, b"old" * 1024), 0
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
    served.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    sock.setblocking(False)
    full = 0
    while full < 10:
        try:
            sent += sock.send(request[sent % len(request) :])
            full = 0
        except BlockingIOError:
            full += 1
            await asyncio.sleep(0.01)


@pytest.mark.covers("nbd/barrier-closed-window")
def test_goodbye_behind_a_full_window_is_waited_for(run: Run) -> None:
    async def scenario() -> None:
        guarded = GuardedExport()
        old = guarded.connect(Limits(in_flight_requests=2), tcp=True)
        await fill(old)
        await old.held(2)
        old.client.close()
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        await asyncio.sleep(4 * POLL_S)
        assert not old.connection.client_has_left, "its goodbye cannot arrive"
        assert old.connection.may_still_act
        while old.connection in guarded.barrier.connections:
            assert new.backend.held == []
            old.backend.answer()
            await asyncio.sleep(0.001)
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


@pytest.mark.covers("nbd/barrier-in-transit")
@pytest.mark.parametrize("read_first", [False, True])
def test_goodbye_behind_bytes_that_are_still_coming_is_waited_for(
    run: Run, read_first: bool
) -> None:
    """A burst closes the window long before the socket here is full; and what was read of it may
    end in the middle of a request."""

    async def scenario() -> None:
        guarded = GuardedExport()
        old = guarded.connect(tcp=True)
        await works(old)
        burst, sock = write(0, b"old" * (MIB // 4)), old.client.sock
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MIB)
        if read_first:
            before = old.connection.bytes_received
            await old.client.send(burst[:1000])
            await eventually(lambda: old.connection.bytes_received == before + 1000, "it is read")
            new = guarded.connect()
            await asyncio.sleep(POLL_S)
            burst = burst[1000:]
        assert sock.send(burst) == len(burst)
        old.client.close()
        if not read_first:
            new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        await old.held(1)
        await asyncio.sleep(4 * POLL_S)
        assert new.backend.held == [], "it could be undone by what the old one has sent"
        old.backend.answer()
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


def test_goodbye_that_was_lost_once_is_waited_for(run: Run) -> None:
    """Linux sends the end of a burst again after 0.2 s at the earliest."""

    async def scenario() -> None:
        guarded = GuardedExport()
        old = guarded.connect(tcp=True)
        await works(old)
        burst, before = write(0, b"old" * 1024), old.connection.bytes_received
        await old.client.send(burst[:-1000])
        read_bytes = before + len(burst) - 1000
        await eventually(lambda: old.connection.bytes_received == read_bytes, "it is read")
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        await asyncio.sleep(0.21)
        assert new.backend.held == []
        await old.client.send(burst[-1000:])
        old.client.close()
        await old.held(1)
        assert new.backend.held == [], "it could be undone by what the old one has sent"
        old.backend.answer()
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


@pytest.mark.covers("nbd/barrier-closed-window")
def test_client_that_fills_its_window_and_lives_delays_no_other_for_long(run: Run) -> None:
    async def scenario() -> None:
        guarded = GuardedExport(leave_s=0.2)
        lives = guarded.connect(Limits(in_flight_requests=2), tcp=True)
        await fill(lives)
        await lives.held(2)
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=9))
        await asyncio.sleep(0.3)
        assert new.backend.held == [], "nothing of it was read meanwhile"
        answers = asyncio.ensure_future(lives.client.read_to_end())
        while not new.backend.held:
            assert lives.connection.state is State.OPEN
            lives.backend.answer()
            await asyncio.sleep(0.001)
        new.connection.abandon()
        lives.connection.abandon()
        new.backend.answer()
        lives.backend.answer()
        await answers
        guarded.assert_empty(lives, new)

    run(scenario())


def test_client_that_came_and_left_while_another_is_heard_delays_no_other(run: Run) -> None:
    """It cannot be waited for by itself, nor by who came before it."""

    async def scenario() -> None:
        guarded = GuardedExport()
        busy = guarded.connect(tcp=True)
        await busy.client.send(write(0, b"x" * 4096)[:100])
        await eventually(lambda: busy.connection.bytes_received == 100, "a part of it is read")
        first, brief = guarded.connect(), guarded.connect()
        brief.client.close()
        await first.client.send(write(0, b"new", cookie=1))
        await first.held(1)
        last = guarded.connect()
        await works(last)
        first.backend.answer()
        for each in (busy, first, last):
            each.connection.abandon()
        await eventually(lambda: not guarded.barrier.connections, "everybody is gone")
        guarded.assert_empty(busy, first, brief, last)

    run(scenario())


@pytest.mark.covers("nbd/barrier-replies-due")
def test_client_that_took_its_answers_and_left_behind_a_burst_is_waited_for(run: Run) -> None:
    """The server still has answers for it, but no unread one is there to make its end a reset."""

    async def scenario() -> None:
        guarded = GuardedExport()
        old = guarded.connect(Limits(unsent_bytes=1, in_flight_requests=1), tcp=True)
        sock, reply_bytes = old.client.sock, MIB + 16
        old.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 256 << 10)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        await old.client.send(read(0, MIB))
        await old.held(1)
        old.backend.answer()
        assert 0 < old.connection.unsent_bytes < reply_bytes
        await fill(old)
        # The loop does not run while the client takes what the kernel has, leaves and comes back.
        while select.select([sock], [], [], 0.1)[0]:
            assert sock.recv(MIB)
        old.client.close()
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        await old.held(1)
        await asyncio.sleep(4 * POLL_S)
        assert new.backend.held == [], "it could be undone by what the old one has sent"
        while old.connection in guarded.barrier.connections:
            assert new.backend.held == []
            old.backend.answer()
            await asyncio.sleep(0.001)
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


@pytest.mark.covers("nbd/barrier-closed-window")
def test_client_of_which_more_is_read_but_nothing_answered_may_have_left(run: Run) -> None:
    """What is read of it was sent before it closed, and only an answer would meet a reset."""

    async def scenario() -> None:
        guarded = GuardedExport(leave_s=0.2)
        old = guarded.connect(Limits(in_flight_requests=100), tcp=True)
        await works(old)
        # The loop does not run meanwhile, so that the window is full when the new one comes.
        sock, request, sent = old.client.sock, write(0, b"old" * 1024), 0
        old.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        sock.setblocking(False)
        while select.select([], [sock], [], 0.1)[1]:
            sent += sock.send(request[sent % len(request) :])
        old.client.close()
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        await old.held(100)
        await asyncio.sleep(0.5)
        assert not old.connection.client_has_left, "its goodbye cannot arrive"
        while old.connection in guarded.barrier.connections:
            assert new.backend.held == [], "it could be undone by what the old one has sent"
            old.backend.answer()
            await asyncio.sleep(0.001)
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


@pytest.mark.covers("nbd/barrier-closed-window")
def test_goodbye_is_waited_for_where_the_window_closed_before_the_socket_was_full(run: Run) -> None:
    """With the sizes that the system gives, the window of a young connection closes early."""

    async def scenario() -> None:
        guarded = GuardedExport()
        old = guarded.connect(Limits(in_flight_requests=2), tcp=True)
        # All of it is sent before anything is read.
        sock, burst, sent = old.client.sock, write(0, b"old!" * 1024) * 200, 0
        sock.setblocking(False)
        while sent < len(burst) and select.select([], [sock], [], 0.1)[1]:
            sent += sock.send(burst[sent:])
        old.client.close()
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        await old.held(2)
        await asyncio.sleep(6 * POLL_S)
        while old.connection in guarded.barrier.connections:
            assert new.backend.held == [], "it could be undone by what the old one has sent"
            old.backend.answer()
            await asyncio.sleep(0.001)
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


def fills_its_window_and_leaves(client: socket.socket) -> None:
    """It sends until nothing more is taken, and closes: its goodbye cannot arrive."""
    client.setblocking(False)
    while select.select([], [client], [], 0.1)[1]:
        client.send(bytes(MIB))
    client.close()


@pytest.mark.covers("nbd/barrier-tls")
@pytest.mark.parametrize("when", ["before it comes back", "long after that"])
def test_client_that_left_behind_a_tls_process_that_stands_still_is_waited_for(
    run: Run, when: str
) -> None:
    """Answers that the process has not passed on meet no reset, and are no sign of life."""

    async def scenario() -> None:
        guarded = GuardedExport(leave_s=0.2)
        wire, client = tcp_pair()
        # The client of this end is the process.
        old = guarded.connect(wire=wire)
        await old.client.send(read(0, 1) + read(0, 8 * MIB))
        await old.held(2)
        if when == "before it comes back":
            old.backend.answer()
            assert old.connection.unsent_bytes > MIB, "the socket between the two is full"
        fills_its_window_and_leaves(client)
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        await asyncio.sleep(0.3)
        old.backend.answer(1)
        await asyncio.sleep(4 * POLL_S)
        assert new.backend.held == [], "it could be undone by what the process has not passed on"
        # It goes on and finds out that the client is gone.
        old.client.close()
        await eventually(lambda: old.connection.client_has_left, "the process has closed")
        old.backend.answer()
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


@pytest.mark.covers("nbd/barrier-in-transit")
def test_goodbye_behind_what_a_tls_process_is_passing_on_is_waited_for(run: Run) -> None:
    """Of a burst over TLS what has come may be here while nothing is left on the wire."""

    async def scenario() -> None:
        guarded = GuardedExport()
        wire, client = tcp_pair()
        old = guarded.connect(wire=wire)
        await asyncio.sleep(4 * POLL_S)
        client.send(b"encrypted")
        assert wire.recv(MIB) == b"encrypted"
        # A whole request, so that nothing shows that more will come.
        old.client.sock.send(write(0, b"old"))
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        await old.held(1)
        await asyncio.sleep(POLL_S / 2)
        await old.client.send(write(0, b"old"))
        client.close()
        await old.held(2)
        await asyncio.sleep(4 * POLL_S)
        assert new.backend.held == [], "it could be undone by what the old one has sent"
        old.client.close()
        old.backend.answer()
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


def test_connections_that_nobody_uses_yet_hold_up_no_other(run: Run) -> None:
    """Clients that use several open them one after the other."""

    async def scenario() -> None:
        guarded = GuardedExport()
        several = [guarded.connect(tcp=True) for _ in range(4)]
        assert not any(each.connection.is_being_heard(QUIET_S) for each in several)
        await works(several[-1])
        for each in several:
            each.connection.abandon()
        guarded.assert_empty(*several)

    run(scenario())


@pytest.mark.covers("nbd/barrier-in-transit")
def test_burst_that_takes_its_time_on_the_network_is_waited_for_to_its_end(run: Run) -> None:
    """What a client had sent when it closed goes on coming, and is read as it comes."""

    async def scenario() -> None:
        guarded = GuardedExport()
        old = guarded.connect(tcp=True)
        await works(old)
        sock, request = old.client.sock, write(0, b"old!" * (16 << 10))
        sock.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, 2 * MIB)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * MIB)
        assert sock.send(request * 16) == len(request) * 16
        old.client.close()
        new = guarded.connect()
        await new.client.send(write(0, b"new", cookie=1))
        while len(old.backend.held) < 16:
            assert new.backend.held == [], "it could be undone by what is still coming"
            await asyncio.sleep(0.001)
        old.backend.answer()
        await new.held(1)
        new.backend.answer()
        new.connection.abandon()
        guarded.assert_empty(old, new)

    run(scenario())


@pytest.mark.covers("nbd/barrier-in-transit")
def test_client_that_sends_for_long_delays_no_other_beyond_its_time(run: Run) -> None:
    async def scenario() -> None:
        guarded = GuardedExport(leave_s=0.2)
        slow = guarded.connect(tcp=True)
        await works(slow)
        sock, request = slow.client.sock, write(0, bytes(8 * MIB))
        sock.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, MIB)
        sending = asyncio.ensure_future(slow.client.send(request))
        await asyncio.sleep(POLL_S)
        new = guarded.connect()
        await works(new)
        assert slow.backend.held == [], "its request is still coming"
        slow.connection.abandon()
        new.connection.abandon()
        with contextlib.suppress(ConnectionError):
            await sending
        guarded.assert_empty(slow, new)

    run(scenario())
