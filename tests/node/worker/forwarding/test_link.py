"""The link's bytes: partial sends, large frames, damage, and replies that do not fit."""

import random

import pytest

from nbdserver.buffers import ByteBudget, ChunkPool
from nbdserver.protocol import NBD_CMD_BLOCK_STATUS, NBD_CMD_READ, NBD_CMD_WRITE
from nbdserver.requests import Request, StatusRequest
from repl.core.forwarding.messages import Forward, Heard, Reply
from repl.link.preamble import encode_refusal
from repl.node.worker.forwarding.link import BUFFER_BYTES, ForwardingLink
from repl.node.worker.forwarding.result import RequestResult, block_status, failure, fits
from tests.fuzz.fake_loop import FakeLoop, FakeSocket
from tests.fuzz.forwarding_link import encoded

SIZE_BYTES = 8 << 20


def link_to(parts, chance=None):
    loop, sock = FakeLoop(chance), FakeSocket(parts, ends=False, chance=chance)
    came, lost = [], []
    return (
        ForwardingLink(loop, sock, SIZE_BYTES, 5.0, came.extend, lost.append),
        loop,
        sock,
        came,
        lost,
    )


def write(number, payload, chunk=None):
    request = Request(None, NBD_CMD_WRITE, 0, b"", 0, len(payload), memoryview(payload), chunk)
    return Forward(number, request, True, 0, len(payload))


def test_received_payloads_stay_intact_while_later_ones_arrive():
    chance = random.Random(1)
    payloads = [chance.randbytes(size) for size in (1, BUFFER_BYTES, 3 << 20, *[70_000] * 20)]
    _, loop, sock, came, lost = link_to([b"".join(encoded(write(0, each)) for each in payloads)])
    loop.run(sock)
    assert [bytes(message.op.payload) for message in came] == payloads and not lost


@pytest.mark.parametrize("ends", ["sent", "closed"])
def test_buffers_are_held_until_the_socket_has_their_bytes(ends):
    chunk = ChunkPool(ByteBudget(), 1 << 30, 0).take()
    messages = [
        write(1, chunk.view[:90_000], chunk),
        Reply(2, RequestResult([b"ab", 7], chunk)),
        Heard(3),
    ]
    link, loop, sock, _, _ = link_to([], random.Random(2))
    chunk.retain()  # the result's reference
    link.send_messages(messages)
    assert chunk.holders == 3
    link.close() if ends == "closed" else loop.run(sock)
    assert chunk.holders == 1
    assert (sock.sent == b"".join(map(encoded, messages))) == (ends == "sent")


def test_every_damaged_byte_ends_the_link_at_once():
    frame = encoded(write(1, b"data"))
    for index in range(len(frame)):
        damaged = bytearray(frame)
        damaged[index] ^= 0x10
        _, loop, sock, came, lost = link_to([bytes(damaged)])
        loop.run(sock)
        assert not came and len(lost) == 1 and sock.closed


def test_refusal_of_the_preamble_is_passed_on():
    _, loop, sock, _, lost = link_to([encode_refusal("export-primary", "not exported there")])
    loop.run(sock)
    assert "not exported there" in lost[0]


def test_only_a_fitting_reply_is_passed_to_a_client():
    requests = {
        "write": Request(None, NBD_CMD_WRITE, 0, b"", 0, 4),
        "read": Request(None, NBD_CMD_READ, 0, b"", 0, 4),
        "status": StatusRequest(None, NBD_CMD_BLOCK_STATUS, 0, b"", 0, 4, {1: "base:allocation"}),
    }
    for result, fitting in (
        (None, {"write"}),
        (failure(95, "", None), set(requests)),
        (RequestResult([b"a", 3]), {"read"}),
        (RequestResult([b"abc"]), set()),
        (block_status({1: [(4, 0)]}), {"status"}),
        (block_status({1: [(5, 0)]}), set()),
        (block_status({2: [(4, 0)]}), set()),
    ):
        assert {name for name, request in requests.items() if fits(request, result)} == fitting
