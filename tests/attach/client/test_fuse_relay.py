"""The relay between a stand-in for /dev/fuse and a scripted server, with either loop."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import socket
from collections.abc import Iterator

import pytest

from nbdserver import protocol as nbd
from repl.attach.client import fuse_file
from repl.attach.client.fuse_file import FALLOCATE_IN, TRANSFER_IN
from repl.attach.client.relay_loop import SERVE
from repl.attach.client.replay_buffer import PENDING_BYTES_MAX, RECEIVE_BYTES
from repl.system.tls.files import TlsFiles
from tests.attach.client.relay_rig import Rig, pair


@pytest.fixture(params=["python", "native"])
def rig(request: pytest.FixtureRequest, tls: TlsFiles | None) -> Iterator[Rig]:
    with contextlib.closing(Rig(tls, is_native=request.param == "native")) as made:
        yield made


ZEROES, NO_HOLE = nbd.NBD_CMD_WRITE_ZEROES, nbd.NBD_CMD_FLAG_NO_HOLE


@pytest.mark.parametrize(
    ("opcode", "body", "request_"),
    [
        (fuse_file.WRITE, TRANSFER_IN.pack(512, 2) + b"ab", (nbd.NBD_CMD_WRITE, 0, 512, 2, b"ab")),
        (fuse_file.READ, TRANSFER_IN.pack(512, 2), (nbd.NBD_CMD_READ, 0, 512, 2, b"")),
        (fuse_file.FSYNC, bytes(16), (nbd.NBD_CMD_FLUSH, 0, 0, 0, b"")),
        (fuse_file.FALLOCATE, FALLOCATE_IN.pack(512, 9, 0x03), (ZEROES, 0, 512, 9, b"")),
        (fuse_file.FALLOCATE, FALLOCATE_IN.pack(512, 9, 0x11), (ZEROES, NO_HOLE, 512, 9, b"")),
    ],
)
@pytest.mark.parametrize(("error", "passed_on"), [(nbd.NBD_ENOSPC, errno.ENOSPC), (999, errno.EIO)])
def test_request_reaches_the_server_and_its_error_reaches_the_kernel(
    rig: Rig, opcode: int, body: bytes, request_: object, error: int, passed_on: int
) -> None:
    rig.ask(opcode, 8, body)
    cookie, found = rig.request()
    assert found == request_
    rig.reply(cookie, error)
    assert rig.answer() == (8, passed_on, b"")


@pytest.mark.parametrize("end", ["closed within a reply", "shutting down", "unknown cookie"])
def test_unanswered_requests_are_sent_again_in_order_and_answered_once(rig: Rig, end: str) -> None:
    rig.ask(fuse_file.READ, 2, TRANSFER_IN.pack(0, 4))
    for number in (4, 6):
        rig.ask(fuse_file.WRITE, number, TRANSFER_IN.pack(number, 1) + b"x")
    read, answered, write = (rig.request() for _ in range(3))
    rig.reply(answered[0])
    assert rig.answer() == (4, 0, bytes([1]) + bytes(7))
    if end == "closed within a reply":
        rig.reply(read[0], data=b"ol")
        rig.server.shutdown(socket.SHUT_RDWR)
    else:
        rig.reply(write[0] if end == "shutting down" else b"whatever", nbd.NBD_ESHUTDOWN)
    assert rig.link.recv(999).startswith(b"lost")
    rig.hang_up()
    rig.ask(fuse_file.FSYNC, 8, bytes(16))
    rig.connect()
    assert [rig.request(), rig.request()] == [read, write]
    assert rig.request()[1][0] == nbd.NBD_CMD_FLUSH
    rig.reply(read[0], data=b"new!")
    assert rig.answer() == (2, 0, b"new!")


def test_server_that_is_gone_before_the_first_replay_is_only_lost(rig: Rig) -> None:
    rig.ask(fuse_file.FSYNC, 2, bytes(16))
    rig.request()
    rig.hang_up()
    assert rig.link.recv(64)
    ours, theirs = pair(socket.SOCK_STREAM)
    ours.close()
    with theirs:
        socket.send_fds(rig.link, [SERVE], [theirs.fileno()])
    assert rig.link.recv(64)
    rig.connect()
    rig.reply(rig.request()[0])
    assert rig.answer() == (2, 0, b"")


def test_relay_ends_quietly_if_the_monitor_leaves_a_message_unread(rig: Rig) -> None:
    rig.hang_up()
    assert rig.link.recv(999, socket.MSG_PEEK).startswith(b"lost")


def test_writes_arrive_whole_at_a_server_that_reads_late(rig: Rig) -> None:
    data = [random.Random(size).randbytes(size) for size in (512, 150_000, 20_000, 190_000)] * 30
    for number, each in enumerate(data):
        rig.ask(fuse_file.WRITE, number, TRANSFER_IN.pack(0, len(each)) + each)
    assert [rig.request()[1][4] for _ in data] == data


@pytest.mark.parametrize("tls", ["tls"], indirect=True)
def test_altered_record_drops_the_connection_and_the_read_is_sent_again(rig: Rig) -> None:
    rig.ask(fuse_file.READ, 2, TRANSFER_IN.pack(0, 4))
    read = rig.request()
    os.write(rig.server.fileno(), b"\x17\x03\x03\x00\x25" + bytes(0x25))
    assert rig.link.recv(999).startswith(b"lost")
    rig.hang_up()
    rig.connect()
    assert rig.request() == read


@pytest.mark.parametrize("tls", ["tls"], indirect=True)
@pytest.mark.parametrize("end", ["rejected", "another is validated"])
def test_no_request_takes_a_connection_that_is_not_validated(rig: Rig, end: str) -> None:
    rig.hang_up()
    assert rig.link.recv(999).startswith(b"lost")
    rig.ask(fuse_file.FSYNC, 2, bytes(16))
    ours, theirs = pair(socket.SOCK_STREAM)
    with rig.dial() as far, ours, theirs:
        far.sendall(b"ticket")
        assert rig.server.recv(99) == b"ticket"
        if end == "rejected":
            far.close()
        else:
            socket.send_fds(rig.link, [SERVE], [theirs.fileno()])
            assert len(ours.recv(99)) == nbd.REQUEST_BYTES
        # On Debian 13, TLS reports the closed connection as a broken pipe.
        with contextlib.suppress(BrokenPipeError):
            assert rig.server.recv(99) == b""


def test_relay_takes_no_request_while_too_much_is_outstanding(rig: Rig) -> None:
    rig.ask(fuse_file.FSYNC, 6, bytes(16))
    rig.ask(fuse_file.READ, 2, TRANSFER_IN.pack(0, PENDING_BYTES_MAX))
    rig.ask(fuse_file.GETATTR, 4, bytes(16))
    rig.request()
    rig.reply(rig.request()[0], nbd.NBD_EIO)
    assert [rig.answer()[0], rig.answer()[0]] == [2, 4]


@pytest.mark.parametrize("seed", range(5))
def test_reads_of_any_size_keep_their_data_however_the_replies_are_cut(rig: Rig, seed: int) -> None:
    chance = random.Random(seed)
    sizes = [1, 4096, 4096, RECEIVE_BYTES - 17, RECEIVE_BYTES - 16, RECEIVE_BYTES, 400_000] * 2
    chance.shuffle(sizes)
    data = [chance.randbytes(size) for size in sizes]
    for number, size in enumerate(sizes):
        rig.ask(fuse_file.READ, number, TRANSFER_IN.pack(0, size))
    magic = nbd.NBD_SIMPLE_REPLY_MAGIC
    stream = b"".join(nbd.SIMPLE_REPLY.pack(magic, 0, rig.request()[0]) + each for each in data)
    while stream:
        count = chance.choice([7, 5000, 300_000])
        rig.server.sendall(stream[:count])
        stream = stream[count:]
    assert [rig.answer() for _ in data] == [(number, 0, each) for number, each in enumerate(data)]
