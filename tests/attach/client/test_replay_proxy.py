"""Each request gets exactly one complete reply, wherever the connection is broken."""

from __future__ import annotations

import random
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nbdserver import protocol as nbd
from repl.attach.client.replay_buffer import (
    PENDING_BYTES_MAX,
    ClientViolation,
    ReplayBuffer,
    ServerViolation,
)
from tests.nbdserver.raw_client import disc, read, request, write


def reply(cookie: int, error: int = 0, payload: bytes = b"") -> bytes:
    return struct.pack(">IIQ", nbd.NBD_SIMPLE_REPLY_MAGIC, error, cookie) + payload


def test_requests_and_replies_pass_unchanged() -> None:
    replay = ReplayBuffer()
    asked = [read(4096, 512, cookie=1), write(0, b"x" * 512, cookie=2)]
    assert replay.requests_in(b"".join(asked)) == asked
    answers = [reply(2), reply(1, payload=b"y" * 512)]
    assert replay.replies_in(b"".join(answers)) == answers
    assert not replay.unanswered()


def test_trim_is_sent_as_a_zeroing_that_may_free_space() -> None:
    def packed(command):
        return nbd.REQUEST.pack(
            nbd.NBD_REQUEST_MAGIC, nbd.NBD_CMD_FLAG_FUA, command, b"cookie_1", 512, 2**32 - 512
        )

    replay = ReplayBuffer()
    assert replay.requests_in(packed(nbd.NBD_CMD_TRIM)) == [packed(nbd.NBD_CMD_WRITE_ZEROES)]
    assert replay.unanswered() == [packed(nbd.NBD_CMD_WRITE_ZEROES)]


def test_unanswered_requests_are_sent_again_in_their_order() -> None:
    replay = ReplayBuffer()
    asked = [write(n * 512, bytes([n]) * 512, cookie=n) for n in range(5)]
    replay.requests_in(b"".join(asked))
    replay.replies_in(reply(3) + reply(0))
    replay.on_server_lost()
    assert replay.unanswered() == [asked[1], asked[2], asked[4]]


def test_reply_cut_by_a_lost_connection_is_forgotten() -> None:
    replay = ReplayBuffer()
    (asked,) = replay.requests_in(read(0, 1000, cookie=7))
    assert replay.replies_in(reply(7, payload=b"a" * 999)) == []
    replay.on_server_lost()
    assert replay.unanswered() == [asked]
    whole = reply(7, payload=b"b" * 1000)
    assert replay.replies_in(whole) == [whole]


def test_error_for_the_medium_is_passed_on_without_payload() -> None:
    replay = ReplayBuffer()
    replay.requests_in(read(0, 4096, cookie=1))
    assert replay.replies_in(reply(1, nbd.NBD_EIO)) == [reply(1, nbd.NBD_EIO)]
    assert not replay.unanswered()


def test_shutdown_of_the_server_is_no_answer() -> None:
    replay = ReplayBuffer()
    (asked,) = replay.requests_in(write(0, b"x", cookie=1))
    with pytest.raises(ServerViolation):
        replay.replies_in(reply(1, nbd.NBD_ESHUTDOWN))
    replay.on_server_lost()
    assert replay.unanswered() == [asked]


@pytest.mark.parametrize("answer", [reply(9), b"\0" * 16, reply(1)[:4] + b"\0" * 12])
def test_reply_that_answers_nothing_drops_the_server(answer: bytes) -> None:
    replay = ReplayBuffer()
    replay.requests_in(read(0, 16, cookie=1))
    with pytest.raises(ServerViolation):
        replay.replies_in(answer)
    assert replay.unanswered()


@pytest.mark.parametrize("second", [5, 1])
def test_reply_before_a_violation_is_asked_for_again(second: int) -> None:
    replay = ReplayBuffer()
    (first,) = replay.requests_in(write(0, b"x", cookie=1))
    with pytest.raises(ServerViolation):
        replay.replies_in(reply(1) + reply(second))
    replay.on_server_lost()
    # The client never saw the first reply, so its request must still be unanswered.
    assert replay.unanswered() == [first]


@pytest.mark.parametrize(
    "sent",
    [
        b"GET / HTTP/1.1\r\nHost: nowhere\r\n\r\n",
        request(nbd.NBD_CMD_WRITE, length=nbd.PAYLOAD_BYTES_MAX + 1),
        read(0, 1, cookie=3) + read(0, 1, cookie=3),
    ],
)
def test_what_is_no_request_is_the_clients_violation(sent: bytes) -> None:
    with pytest.raises(ClientViolation):
        ReplayBuffer().requests_in(sent)


def test_nothing_is_taken_after_the_goodbye() -> None:
    replay = ReplayBuffer()
    first = write(0, b"x", cookie=1)
    assert replay.requests_in(first + disc() + read(0, 1, cookie=2)) == [first]
    assert replay.left
    assert replay.requests_in(read(0, 1, cookie=3)) == []


def test_reader_of_much_is_full_until_it_is_answered() -> None:
    replay = ReplayBuffer()
    count = PENDING_BYTES_MAX // nbd.PAYLOAD_BYTES_MAX
    for cookie in range(count):
        assert not replay.full
        replay.requests_in(read(0, nbd.PAYLOAD_BYTES_MAX, cookie=cookie))
    assert replay.full
    replay.replies_in(reply(0, nbd.NBD_EIO))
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
    asked = b""
    for cookie in range(count):
        length = generator.randint(0, 900)
        if generator.random() < 0.5:
            asked += read(0, length, cookie=cookie)
        else:
            asked += write(0, b"w" * length, cookie=cookie)
    answered: list[int] = []
    pieces = _cut(asked, generator)
    while pieces or replay.unanswered():
        if pieces:
            for whole in replay.requests_in(pieces.pop(0)):
                server.received += whole
        for piece in _cut(server.answers(), generator):
            if generator.random() < 0.1:
                replay.on_server_lost()
                server = _Server(generator)
                server.received += b"".join(replay.unanswered())
                break
            answered += [int.from_bytes(whole[8:16]) for whole in replay.replies_in(piece)]
    assert sorted(answered) == list(range(count))
