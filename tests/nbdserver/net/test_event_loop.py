"""The loop of our programs watches a socket until its owner has seen the end."""

import asyncio
import socket

import pytest

from nbdserver.net.event_loop import new_event_loop
from repl.node.worker.datapath.lane.event_loop import new_watched_loop

LOOPS = [asyncio.new_event_loop, new_event_loop, new_watched_loop]
DEADLINE_S = 10


@pytest.fixture(params=LOOPS, ids=["stock", "preferred", "watched"])
def loop(request):
    made = request.param()
    yield made
    made.close()


@pytest.fixture
def reset_socket():
    """A socket with three unread bytes, whose other end was closed with unread bytes too."""
    ours, theirs = socket.socketpair()
    with ours:
        ours.send(b"reply")
        theirs.send(b"abc")
        theirs.close()
        yield ours


def test_a_reader_gets_the_bytes_before_a_reset_and_then_the_reset(loop, reset_socket):
    received = []
    ended = loop.create_future()

    def on_readable():
        try:
            received.append(reset_socket.recv(1))
        except ConnectionResetError:
            loop.remove_reader(reset_socket)
            ended.set_result(None)

    loop.add_reader(reset_socket, on_readable)
    loop.run_until_complete(asyncio.wait_for(ended, DEADLINE_S))
    assert received == [b"a", b"b", b"c"]


def test_a_reader_that_removes_itself_at_an_error_is_not_called_again(loop, reset_socket):
    calls = []

    def on_readable():
        calls.append(reset_socket.recv(1))
        loop.remove_reader(reset_socket.fileno())

    loop.add_reader(reset_socket.fileno(), on_readable)
    loop.run_until_complete(asyncio.sleep(0.02))
    assert calls == [b"a"]


def test_a_writer_can_be_added_in_the_turn_after_an_error(loop, reset_socket):
    writable = loop.create_future()

    def on_writable():
        loop.remove_reader(reset_socket)
        loop.remove_writer(reset_socket)
        writable.set_result(None)

    def on_readable():
        if reset_socket.recv(1) == b"a":
            loop.call_soon(loop.add_writer, reset_socket, on_writable)

    loop.add_reader(reset_socket, on_readable)
    loop.run_until_complete(asyncio.wait_for(writable, DEADLINE_S))
    assert not loop.remove_writer(reset_socket)
