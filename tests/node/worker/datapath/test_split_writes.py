"""Waiting writes leave in their order and within the credit, and a split one has one reply."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from nbdserver.protocol import NBD_CMD_FLAG_FUA, NBD_CMD_TRIM, NBD_CMD_WRITE, NBD_EIO
from nbdserver.requests import Request
from repl.core.model.link_load import PIECE_BYTES_MIN
from repl.node.worker.datapath.own_writes import OwnWrites
from repl.node.worker.datapath.split_writes import WaitingWrites, payload_bytes

PIECE = PIECE_BYTES_MIN


class Client(OwnWrites):
    """A connection that records its replies."""

    def __init__(self) -> None:
        super().__init__()
        self.replies: list[tuple[Request, int]] = []
        self.is_abandoned = False

    def write(self, offset: int, length: int, flags: int = 0) -> Request:
        data = memoryview(random.Random(offset).randbytes(length))
        return Request(self, NBD_CMD_WRITE, flags, b"", offset, length, data)

    def reply(self, request, error=0, data=None, hold=None, text="", at=None):
        self.replies.append((request, error))

    def abandon(self, reason="abandoned", limit=""):
        self.is_abandoned = True


def waiting(*requests: Request) -> WaitingWrites:
    writes = WaitingWrites()
    for request in requests:
        writes.append(request)
    return writes


def pieces_of(request: Request) -> list[Request]:
    writes = waiting(request)
    pieces: list[Request] = []
    while not writes.is_empty:
        pieces += writes.take(PIECE, PIECE)
    return pieces


def answer(piece: Request, error: int = 0) -> None:
    piece.connection.reply(piece, error)


@given(
    st.lists(st.tuples(st.integers(0, 8 * PIECE), st.integers(1, 8 * PIECE)), max_size=6),
    st.integers(PIECE, 5 * PIECE),
)
def test_the_pieces_write_what_the_requests_would(spans, credit_bytes):
    requests = [Client().write(offset, length) for offset, length in spans]
    expected = bytearray(16 * PIECE)
    for request in requests:
        expected[request.offset : request.offset + request.length] = request.payload
    written = bytearray(16 * PIECE)
    writes = waiting(*requests)
    while not writes.is_empty:
        taken = writes.take(credit_bytes, PIECE)
        assert 0 < sum(map(payload_bytes, taken)) <= credit_bytes
        for piece in taken:
            written[piece.offset : piece.offset + piece.length] = piece.payload
    assert written == expected


def test_a_cut_never_lies_inside_a_block():
    pieces = pieces_of(Client().write(512, 3 * PIECE))
    assert [piece.offset for piece in pieces] == [512, PIECE, 2 * PIECE, 3 * PIECE]


def test_a_small_write_waits_instead_of_being_split():
    request = Client().write(PIECE // 2, PIECE)
    writes = waiting(request)
    assert writes.take(PIECE - 1, PIECE) == []
    assert writes.take(PIECE, PIECE) == [request]


def test_a_trim_needs_no_credit_but_keeps_its_place():
    client = Client()
    write = client.write(0, PIECE)
    trim = Request(client, NBD_CMD_TRIM, 0, b"", 0, 1 << 30)
    writes = waiting(write, trim)
    assert writes.take(0, PIECE) == []
    assert writes.take(PIECE, PIECE) == [write, trim]


def test_each_piece_of_a_fua_write_is_one():
    pieces = pieces_of(Client().write(0, 2 * PIECE, NBD_CMD_FLAG_FUA))
    assert [piece.flags for piece in pieces] == [NBD_CMD_FLAG_FUA] * 2


def test_the_reply_waits_for_every_piece():
    client = Client()
    request = client.write(0, 3 * PIECE)
    first, second, third = pieces_of(request)
    answer(third)
    answer(first)
    assert client.replies == []
    answer(second)
    assert client.replies == [(request, 0)]


def test_the_reply_waits_for_the_part_that_has_not_begun():
    client = Client()
    (first,) = waiting(client.write(0, 2 * PIECE)).take(PIECE, PIECE)
    answer(first)
    assert client.replies == []


def test_the_error_of_one_piece_fails_the_write():
    client = Client()
    request = client.write(0, 2 * PIECE)
    first, second = pieces_of(request)
    answer(first, NBD_EIO)
    answer(second)
    assert client.replies == [(request, NBD_EIO)]


def test_an_abandoned_rest_closes_the_client_and_frees_the_request():
    client = Client()
    request = client.write(0, 3 * PIECE)
    writes = waiting(request)
    answer(*writes.take(PIECE, PIECE))
    (rest,) = writes.take_all()
    rest.connection.abandon()
    answer(rest)
    assert client.is_abandoned
    assert client.replies == [(request, 0)]
