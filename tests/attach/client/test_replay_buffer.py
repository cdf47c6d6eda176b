"""Each request gets exactly one complete reply, wherever the connection is broken."""

from __future__ import annotations

import random
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nbdserver import protocol as nbd
from repl.attach.client.replay_buffer import (
    COOKIE,
    PENDING_BYTES_MAX,
    ReplayBuffer,
    ServerViolation,
)
from tests.nbdserver.raw_client import read, write


def reply(cookie: int, error: int = 0, payload: bytes = b"") -> bytes:
    return struct.pack(">IIQ", nbd.NBD_SIMPLE_REPLY_MAGIC, error, cookie) + payload


def keep(replay: ReplayBuffer, *requests: bytes) -> tuple[bytes, ...]:
    for each in requests:
        replay.keep(each)
    return requests


def receive(replay: ReplayBuffer, data: bytes) -> list[bytes]:
    """Return the replies that these bytes from the server complete."""
    replay.space()[: len(data)] = data
    return [
        reply(int.from_bytes(request[COOKIE]), error, bytes(payload))
        for request, error, payload in replay.on_received(len(data))
    ]


def test_requests_and_replies_pass_unchanged() -> None:
    replay = ReplayBuffer()
    asked = [read(4096, 512, cookie=1), write(0, b"x" * 512, cookie=2)]
    keep(replay, *asked)
    assert replay.unanswered() == asked
    answers = [reply(2), reply(1, payload=b"y" * 512)]
    assert receive(replay, b"".join(answers)) == answers
    assert not replay.unanswered()


def test_unanswered_requests_are_sent_again_in_their_order() -> None:
    replay = ReplayBuffer()
    asked = [write(n * 512, bytes([n]) * 512, cookie=n) for n in range(5)]
    keep(replay, *asked)
    receive(replay, reply(3) + reply(0))
    replay.on_server_lost()
    assert replay.unanswered() == [asked[1], asked[2], asked[4]]


def test_reply_cut_by_a_lost_connection_is_forgotten() -> None:
    replay = ReplayBuffer()
    (asked,) = keep(replay, read(0, 1000, cookie=7))
    assert receive(replay, reply(7, payload=b"a" * 999)) == []
    replay.on_server_lost()
    assert replay.unanswered() == [asked]
    whole = reply(7, payload=b"b" * 1000)
    assert receive(replay, whole) == [whole]


def test_error_for_the_medium_is_passed_on_without_payload() -> None:
    replay = ReplayBuffer()
    keep(replay, read(0, 4096, cookie=1))
    assert receive(replay, reply(1, nbd.NBD_EIO)) == [reply(1, nbd.NBD_EIO)]
    assert not replay.unanswered()


def test_shutdown_of_the_server_is_no_answer() -> None:
    replay = ReplayBuffer()
    (asked,) = keep(replay, write(0, b"x", cookie=1))
    with pytest.raises(ServerViolation):
        receive(replay, reply(1, nbd.NBD_ESHUTDOWN))
    replay.on_server_lost()
    assert replay.unanswered() == [asked]


@pytest.mark.parametrize("answer", [reply(9), b"\0" * 16, reply(1)[:4] + b"\0" * 12])
def test_reply_that_answers_nothing_drops_the_server(answer: bytes) -> None:
    replay = ReplayBuffer()
    keep(replay, read(0, 16, cookie=1))
    with pytest.raises(ServerViolation):
        receive(replay, answer)
    assert replay.unanswered()


@pytest.mark.parametrize("second", [5, 1])
def test_reply_before_a_violation_is_asked_for_again(second: int) -> None:
    replay = ReplayBuffer()
    (first,) = keep(replay, write(0, b"x", cookie=1))
    with pytest.raises(ServerViolation):
        receive(replay, reply(1) + reply(second))
    replay.on_server_lost()
    # The client never saw the first reply, so its request must still be unanswered.
    assert replay.unanswered() == [first]


def test_reader_of_much_is_full_until_it_is_answered() -> None:
    replay = ReplayBuffer()
    count = PENDING_BYTES_MAX // nbd.PAYLOAD_BYTES_MAX
    for cookie in range(count):
        assert not replay.full
        keep(replay, read(0, nbd.PAYLOAD_BYTES_MAX, cookie=cookie))
    assert replay.full
    receive(replay, reply(0, nbd.NBD_EIO))
    assert not replay.full


def _cut(data: bytes, generator: random.Random) -> list[bytes]:
    pieces = []
    while data:
        taken = generator.randint(1, max(1, min(len(data), 700)))
        pieces.append(data[:taken])
        data = data[taken:]
    return pieces


class _Server:
    """A server that replies in any order and forgets its requests when the connection breaks."""

    def __init__(self, generator: random.Random) -> None:
        self._generator = generator
        self.received = bytearray()

    def answers(self) -> bytes:
        asked = []
        while len(self.received) >= nbd.REQUEST_BYTES:
            _, _, command, cookie, _, length = nbd.REQUEST.unpack_from(self.received)
            payload = length if command == nbd.NBD_CMD_WRITE else 0
            end = nbd.REQUEST_BYTES + payload
            if len(self.received) < end:
                break
            del self.received[:end]
            body = b"d" * length if command == nbd.NBD_CMD_READ else b""
            asked.append(nbd.SIMPLE_REPLY.pack(nbd.NBD_SIMPLE_REPLY_MAGIC, 0, cookie) + body)
        self._generator.shuffle(asked)
        return b"".join(asked)


@given(seed=st.integers(0, 2**32), count=st.integers(1, 30))
def test_every_request_is_answered_once_whatever_is_cut(seed: int, count: int) -> None:
    generator = random.Random(seed)
    replay, server = ReplayBuffer(), _Server(generator)
    asked = []
    for cookie in range(count):
        length = generator.randint(0, 900)
        if generator.random() < 0.5:
            asked.append(read(0, length, cookie=cookie))
        else:
            asked.append(write(0, b"w" * length, cookie=cookie))
    answered: list[int] = []
    while asked or replay.unanswered():
        for _ in asked[: generator.randint(1, 5)]:
            for whole in keep(replay, asked.pop(0)):
                server.received += whole
        for piece in _cut(server.answers(), generator):
            if generator.random() < 0.1:
                replay.on_server_lost()
                server = _Server(generator)
                server.received += b"".join(replay.unanswered())
                break
            answered += [int.from_bytes(whole[8:16]) for whole in receive(replay, piece)]
    assert sorted(answered) == list(range(count))
