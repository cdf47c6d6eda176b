"""Hostile and broken clients against a real server: each loses at most its own connection.

Every test keeps a second, honest client busy on the same server and checks that it never noticed,
and that descriptors and memory come back to where they were.
"""

from __future__ import annotations

import os
import random
import socket
import struct

import pytest

from nbdserver import protocol as nbd
from nbdserver.protocol import Option, Reply
from tests.nbdserver.honest import Honest
from tests.nbdserver.raw_client import (
    FIXED_NEWSTYLE_NO_ZEROES,
    RawClient,
    disc,
    go,
    info_data,
    option,
    read,
    request,
    write,
)
from tests.nbdserver.serving import ServerProcess

MIB = 1 << 20


@pytest.fixture
def server(one_server: ServerProcess) -> ServerProcess:
    """One server for all tests here: each must leave it as it was."""
    return one_server


def reset(client: RawClient) -> None:
    client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.sock.close()


@pytest.mark.covers("nbd/noise")
@pytest.mark.parametrize(
    "noise",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"\xff" * 4096,
        FIXED_NEWSTYLE_NO_ZEROES + b"IHAVEOPX" + bytes(8),
        FIXED_NEWSTYLE_NO_ZEROES + b"IHAVEOPT" + struct.pack(">II", Option.GO, 64 << 20),
        FIXED_NEWSTYLE_NO_ZEROES + b"IHAVEOPT" + struct.pack(">II", 99, 0xFFFFFFFF),
        FIXED_NEWSTYLE_NO_ZEROES + option(Option.EXPORT_NAME, b"\xff\xfe"),
        FIXED_NEWSTYLE_NO_ZEROES + option(Option.EXPORT_NAME, b"unknown"),
        FIXED_NEWSTYLE_NO_ZEROES + go() + option(Option.LIST) * 2,
        FIXED_NEWSTYLE_NO_ZEROES + go() + request(0, magic=0x12560953),
        FIXED_NEWSTYLE_NO_ZEROES + go() + request(0, magic=0x21E41C71),
    ],
)
def test_violation_loses_only_its_own_connection(
    server: ServerProcess, honest: Honest, noise: bytes
) -> None:
    with RawClient.to_tcp(server.port) as client:
        client.send(noise)
        assert client.is_closed_by_server()
    honest.works()


@pytest.mark.covers("nbd/bad-strings")
@pytest.mark.parametrize(
    "data",
    [
        option(77, bytes(60_000)),
        option(Option.GO, struct.pack(">I", 0xFFFFFFFF) + b"x\0\0"),
        option(Option.INFO, b"\0\0\0\3vol\xff\xff"),
        option(Option.LIST, b"data"),
        option(Option.GO, info_data(b"../../etc/passwd\0")),
        option(Option.GO, info_data(b"x" * 5000)),
        go(b"%n%n%s"),
    ],
)
def test_bad_option_is_refused_and_the_next_one_works(
    server: ServerProcess, honest: Honest, data: bytes
) -> None:
    with RawClient.to_tcp(server.port) as client:
        client.greet()
        client.send(data)
        assert client.option_reply().type >= Reply.ERR_UNSUP
        client.send(go())
        while client.option_reply().type != Reply.ACK:
            pass
        assert client.ask_read(0, 10) == bytes(10)
    honest.works()


@pytest.mark.covers("nbd/disconnect-anywhere")
def test_hang_up_at_any_byte_leaves_no_trace(server: ServerProcess, honest: Honest) -> None:
    conversation = FIXED_NEWSTYLE_NO_ZEROES + go() + write(0, b"xyz") + read(0, 3)
    for cut in range(len(conversation)):
        with RawClient.to_tcp(server.port) as client:
            client.send(conversation[:cut])
            if cut % 2:
                reset(client)
    honest.works()


@pytest.mark.covers("nbd/out-of-range")
def test_out_of_range_requests_keep_the_stream_and_write_nothing(
    server: ServerProcess, honest: Honest
) -> None:
    size = server.size_bytes
    with RawClient.to_unix(server.socket) as client:
        client.go()
        for offset in (size - 100, size, 2**63, 2**64 - 100):
            assert client.ask(write(offset, b"z" * 200)) == nbd.NBD_ENOSPC
            assert client.ask(read(offset, 200)) == nbd.NBD_EINVAL
            assert client.ask(request(nbd.NBD_CMD_TRIM, offset, 200)) == nbd.NBD_EINVAL
            assert client.ask(request(nbd.NBD_CMD_WRITE_ZEROES, offset, 200)) == nbd.NBD_ENOSPC
            assert client.ask(request(nbd.NBD_CMD_BLOCK_STATUS, offset, 200)) == nbd.NBD_EINVAL
        assert client.ask_read(size - 200, 200) == bytes(200)


def test_fast_zero_is_done_or_refused_and_misplaced_it_is_an_error(
    server: ServerProcess, honest: Honest
) -> None:
    fast = nbd.NBD_CMD_FLAG_FAST_ZERO
    with RawClient.to_unix(server.socket) as client:
        client.go()
        done = client.ask(request(nbd.NBD_CMD_WRITE_ZEROES, 0, 4096, flags=fast))
        assert done in (0, nbd.NBD_ENOTSUP)
        assert client.ask(request(nbd.NBD_CMD_TRIM, 0, 4096, flags=fast)) == nbd.NBD_EINVAL
        assert client.ask(write(0, b"x", flags=fast)) == nbd.NBD_EINVAL
        assert client.ask(request(nbd.NBD_CMD_WRITE_ZEROES, 0, 4096)) == 0


@pytest.mark.covers("nbd/oversize")
def test_write_above_the_largest_payload_is_consumed_and_refused(
    server: ServerProcess, honest: Honest
) -> None:
    with RawClient.to_unix(server.socket) as client:
        client.go()
        assert client.ask(write(0, bytes(33 * MIB))) == nbd.NBD_EINVAL
        assert client.ask(write(0, b"L" * (32 * MIB))) == 0
        assert client.ask_read(0, 32 * MIB) == b"L" * (32 * MIB)
        assert client.ask(read(0, 32 * MIB + 1)) == nbd.NBD_EINVAL


@pytest.mark.covers("nbd/missing-payload")
def test_announced_payloads_cost_no_memory_until_they_arrive(
    server: ServerProcess, honest: Honest
) -> None:
    before = server.resident_bytes()
    clients = []
    for _ in range(24):
        client = RawClient.to_unix(server.socket)
        client.go()
        client.send(write(0, bytes(32 * MIB))[:28])
        clients.append(client)
    honest.works()
    assert server.resident_bytes() - before < 24 * MIB
    for client in clients:
        client.sock.close()


@pytest.mark.covers("nbd/flood-unread")
def test_reader_that_takes_nothing_hurts_no_other_client(
    server: ServerProcess, honest: Honest
) -> None:
    before = server.resident_bytes()
    count = 2000
    with RawClient.to_unix(server.socket) as client:
        client.go()
        sent = 0
        client.sock.setblocking(False)
        flood = b"".join(read(i % 32 * MIB, MIB, cookie=i) for i in range(count))
        try:
            while sent < len(flood):
                sent += client.sock.send(flood[sent:])
        except BlockingIOError:
            pass  # The server stopped reading, as it should.
        for _ in range(20):
            honest.works()
        # The limits allow 80 MiB in flight and unsent; the allocator keeps some of what they
        # replaced. Without the limits it would be all that was asked for, six times this bound.
        assert sent // 28 == count
        assert server.resident_bytes() - before < 320 * MIB
        client.sock.setblocking(True)
        answered = set()
        for _ in range(100):
            error, cookie = client.reply()
            assert (error, client.receive(MIB)) == (0, bytes(MIB))
            answered.add(cookie)
        assert len(answered) == 100
        assert max(answered) < sent // 28


@pytest.mark.covers("nbd/payload-stall")
def test_sender_that_stalls_in_a_payload_hurts_no_other_client(
    server: ServerProcess, honest: Honest
) -> None:
    with RawClient.to_unix(server.socket) as client:
        client.go()
        data = write(0, os.urandom(100_000), cookie=3)
        client.send(data[:50_000])
        for _ in range(20):
            honest.works()
        assert honest.client.ask_read(0, 100_000) == bytes(100_000)
        client.send(data[50_000:])
        assert client.reply() == (0, 3)


@pytest.mark.covers("nbd/disc")
def test_disconnect_with_junk_answers_what_came_before(
    server: ServerProcess, honest: Honest
) -> None:
    with RawClient.to_tcp(server.port) as client:
        client.go()
        before = b"".join(write(i * 100, b"d" * 100, cookie=i) for i in range(100))
        junk = request(nbd.NBD_CMD_DISC, 5, 6, flags=0xFFFF) + write(0, b"late") + b"\xff" * 100
        client.send(before + junk)
        for cookie in range(100):
            assert client.reply() == (0, cookie)
        assert client.is_closed_by_server()
    assert honest.client.ask_read(0, 10_000) == b"d" * 10_000


@pytest.mark.covers("nbd/half-close")
def test_half_close_still_gets_every_answer(server: ServerProcess, honest: Honest) -> None:
    with RawClient.to_tcp(server.port) as client:
        client.go()
        client.send(
            b"".join(read(0, 1000, cookie=i) for i in range(300)) + write(0, b"cut off")[:30]
        )
        client.sock.shutdown(socket.SHUT_WR)
        for cookie in range(300):
            assert client.reply() == (0, cookie)
            client.receive(1000)
        assert client.is_closed_by_server()
    assert honest.client.ask_read(0, 8) == bytes(8)


@pytest.mark.covers("nbd/reset")
def test_reset_with_replies_pending_disturbs_no_sibling(
    server: ServerProcess, honest: Honest
) -> None:
    for _ in range(20):
        client = RawClient.to_tcp(server.port)
        client.go()
        client.send(read(0, 8 * MIB) * 8 + write(0, bytes(MIB)) * 2)
        reset(client)
        honest.works()


@pytest.mark.covers("nbd/garbage")
def test_seeded_garbage_in_transmission_never_reaches_another_client(
    server: ServerProcess, honest: Honest
) -> None:
    chance = random.Random(11)
    for _ in range(40):
        with RawClient.to_unix(server.socket) as client:
            client.go()
            garbage = b"".join(
                request(
                    chance.choice((2, 3, 5, 7, 8, 0xFFFF)),
                    chance.getrandbits(64),
                    chance.getrandbits(32),
                    flags=chance.getrandbits(16),
                )
                for _ in range(5)
            )
            client.send(garbage + chance.randbytes(100) + disc())
            assert client.is_closed_by_server()
    honest.works()
