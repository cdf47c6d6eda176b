"""Fuzz target: bytes of a peer into a link, and its messages into a gateway in a session.

Claims: the pieces make no difference; a bad frame or message ends the link once, with a reason;
no assertion of the gateway fails; every request that reaches the volume lies inside it; whatever is
decoded can be encoded again, and then decodes to the same.
"""

import struct
from functools import cache

from crc32c import crc32c

from nbdserver.protocol import NBD_CMD_BLOCK_STATUS, NBD_CMD_FLUSH, NBD_CMD_TRIM, NBD_CMD_WRITE
from nbdserver.requests import Request, StatusRequest
from repl.core.forwarding import messages
from repl.core.forwarding.messages import Account, Doubts, Forward, Heard, Reply
from repl.node.worker.forwarding import frames
from repl.node.worker.forwarding.link import ForwardingLink
from repl.node.worker.forwarding.result import RequestResult, block_status, failure
from tests.core.forwarding.two_gateways import FIRST, SIZE_BYTES, Gateways
from tests.fuzz.fake_loop import FakeLoop, FakeSocket
from tests.fuzz.grammar import Grammar
from tests.fuzz.inputs import claim, parted, pieces, sentence, whole

#: Type, command, flags, payload length, number, offset and length.
FIELDS = ((0, 1), (1, 1), (2, 2), (4, 4), (8, 8), (16, 8), (24, 8))


def encoded(message):
    found = []
    frames.encode(message, found, [])
    return b"".join(found)


def received(parts, chance, as_host):
    """Return the frames that came out of the link, encoded again, and why it ended."""
    both = Gateways()
    side = both.alpha if as_host else both.beta
    for block in range(4):
        side.request("a" if as_host else "b", "own", block, writes=block < 3)
    came, lost = [], []

    def take(batch):
        for message in batch:
            came.append(encoded(message))
            side.gateway.receive(message)
            side.collect()
            for request in (job.op for job in side.jobs if isinstance(job.op, Request)):
                claim(request.offset + request.length <= SIZE_BYTES, "a request is out of range")
            if len(came) % 2:
                side.finish()

    loop, sock = FakeLoop(chance), FakeSocket(parts, ends=False, chance=chance)
    ForwardingLink(loop, sock, SIZE_BYTES, 5.0, take, lost.append)
    loop.run(sock)
    claim(len(lost) == sock.closed and (lost or sock.taken), "it stands still, or ends twice")
    for reason in lost:
        sentence(reason)
    return came, lost


def run(data):
    """One input: the stream in one piece and in many."""
    choices, stream = parted(data)
    as_host, chance = choices.flag(0, 0), choices.random()
    at_once, lost = received(whole(stream), None, as_host)
    in_pieces, lost_too = received(pieces(stream, chance), chance, as_host)
    claim(bool(lost) == bool(lost_too), "the pieces decide whether the stream is good")
    # Frames that came in one piece with a damaged one are dropped with it.
    claim(at_once == in_pieces[: len(at_once) if lost else None], "the pieces change the frames")
    for frame in in_pieces:
        (again,), _ = frames.Decoder(SIZE_BYTES).decode(memoryview(frame), 0, len(frame))
        claim(encoded(again) == frame, "a frame changes on its way")


def split(stream):
    found, position = [], 0
    while position < len(stream):
        size = int.from_bytes(stream[position + 4 : position + 8], "big")
        found.append(stream[position : position + frames.HEADER_BYTES + size])
        position += frames.HEADER_BYTES + size
    return found


def repair(frame):
    """A frame whose length and checksums are right."""
    if len(frame) < frames.HEADER_BYTES:
        return frame
    payload = frame[frames.HEADER_BYTES :]
    head = frame[:4] + struct.pack(">I", len(payload)) + frame[8:32]
    head += struct.pack(">I", crc32c(payload))
    return head + struct.pack(">I", crc32c(head)) + payload


def _conversations():
    """What a forwarder sends its host, and what a host sends its forwarder."""

    def forward(number, command, offset, length, payload=None):
        request = Request(None, command, 0, b"", offset, length, payload)
        return Forward(number, request, frames.changes_data(command), offset, length)

    both = Gateways()
    term, data = both.alpha.gateway.term, memoryview(b"data" * 8)
    doubts, account = Doubts(((5, 0, 32), (6, 8192, 512)), 0), Account((2,), (3,), False, 1)
    status = StatusRequest(None, NBD_CMD_BLOCK_STATUS, 0, b"", 0, 512, {1: "base:allocation"})
    offer = messages.Offer(9, 7, SIZE_BYTES, doubts)
    both.beta.gateway.receive(offer)
    (join,) = both.beta.gateway.take().send
    of_forwarder = [
        *(forward(2, NBD_CMD_WRITE, 65536, 32, data), forward(3, NBD_CMD_TRIM, 0, 8192), Heard(1)),
        *(forward(4, NBD_CMD_FLUSH, 0, 0), Forward(7, status, False, 0, 512), messages.Ping(1)),
        *(messages.Join(term, 8, doubts, account), forward(5, NBD_CMD_WRITE, 0, 32, data)),
        *(messages.Ready(), messages.NewWriter(4), offer, messages.Decline(), messages.End()),
    ]
    of_host = [
        *(Reply(2, None), Reply(3, failure(95, "slow", 0)), Reply(5, RequestResult([data, 4064]))),
        *(messages.AskHeard(), messages.Generations((FIRST,)), messages.Settled(4), offer),
        *(messages.Welcome(join.session, (FIRST,), account), Reply(4, RequestResult([data]))),
        *(messages.End(), Reply(5, block_status({1: [(512, 3)]}))),
    ]
    return [[encoded(message) for message in each] for each in (of_host, of_forwarder)]


@cache
def grammar():
    return Grammar(split, [frame for each in _conversations() for frame in each], FIELDS, repair)


def seeds():
    """An honest conversation with each side."""
    return [
        bytes([as_host]) + bytes(7) + b"".join(conversation)
        for as_host, conversation in enumerate(_conversations())
    ]
