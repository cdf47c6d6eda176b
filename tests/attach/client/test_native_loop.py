"""The relay's native loop carries the ordinary requests, with the Python loop's results.

A script plays the kernel, the server and the monitor. It sends the next part of the server's bytes
only when the relay has received the last one, so both loops meet the same splits.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
import random
import select
import socket
import sys
import termios
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from unittest import mock

import pytest

from nbdserver import protocol as nbd
from repl.attach.client import fuse_file
from repl.attach.client.fuse_file import FALLOCATE_IN, TRANSFER_IN, FuseFile
from repl.attach.client.native import native_loop
from repl.attach.client.relay_loop import LOST, SERVE, SIZE, Relay
from repl.attach.client.replay_buffer import PENDING_BYTES_MAX, RECEIVE_BYTES
from repl.system.tls import stream as tls_stream
from repl.system.tls.files import TlsFiles
from tests.attach.client.relay_rig import DEADLINE_S, Rig, pair

INTERRUPT = 36
RECORD_OVERHEAD_BYTES = 22
#: So many bytes arrive together, with TLS too.
ATOMIC_BYTES = 16_000
SMALL_SIZES = [0, 1, 512, 4096, 4096, 4096, 20_000]
LARGE_READS = [RECEIVE_BYTES - 32, RECEIVE_BYTES - 31, RECEIVE_BYTES - 16, 400_000]
LARGE_WRITES = [120_000, 190_000]


@dataclass(frozen=True)
class Asked:
    """A request as the server has received it."""

    cookie: bytes
    command: int
    length: int


def reply_header(cookie: bytes, error: int = 0, magic: int = nbd.NBD_SIMPLE_REPLY_MAGIC) -> bytes:
    return nbd.SIMPLE_REPLY.pack(magic, error, cookie)


class Script:
    """Drives one relay, and records all that the kernel, the server and the monitor see."""

    def __init__(self, rig: Rig, seed: int = 0) -> None:
        self.rig = rig
        self.chance = random.Random(seed)
        self.seen: list[object] = []
        #: The requests that the kernel has no answer to, by number, in their order.
        self.open: dict[int, Asked] = {}
        #: For each of those that has a reply on this connection, the answer that the kernel is due.
        self._due: dict[int, tuple[int, bytes]] = {}
        self._numbers = itertools.count(2, 2)

    # The kernel.

    def ask(self, messages: list[tuple[int, bytes]]) -> None:
        """Make requests that need the server, and receive them there."""
        numbers = [next(self._numbers) for _ in messages]
        for number, (opcode, body) in zip(numbers, messages, strict=True):
            self.rig.ask(opcode, number, body)
        for number in numbers:
            self.open[number] = self._receive_request()

    def draw_message(self) -> tuple[int, bytes]:
        chance = self.chance
        offset = chance.randrange(1 << 50)
        is_large = chance.random() < 0.1
        opcodes = [fuse_file.READ, fuse_file.WRITE, fuse_file.FSYNC, fuse_file.FALLOCATE]
        (opcode,) = chance.choices(opcodes, [10, 6, 3, 1])
        if opcode == fuse_file.READ:
            size = chance.choice(LARGE_READS if is_large else SMALL_SIZES)
            return opcode, TRANSFER_IN.pack(offset, size)
        if opcode == fuse_file.WRITE:
            size = chance.choice(LARGE_WRITES if is_large else SMALL_SIZES)
            return opcode, TRANSFER_IN.pack(offset, size) + chance.randbytes(size)
        if opcode == fuse_file.FSYNC:
            return opcode, bytes(16)
        return opcode, FALLOCATE_IN.pack(offset, 4096, 0x03)

    def ask_the_relay(self, opcode: int) -> None:
        """Make a request that the relay answers by itself."""
        number = next(self._numbers)
        self.rig.ask(opcode, number, bytes(16))
        while self._take_answer(own_number=number) != number:
            pass

    def take_all_answers(self) -> None:
        while self._due:
            self._take_answer()

    def _take_answer(self, own_number: int = 0) -> int:
        """Check the kernel's next message. A notification has the number 0."""
        number, error, body = self.rig.answer()
        self.seen.append((number, error, body))
        if number not in (0, own_number):
            assert (error, body) == self._due.pop(number)
            del self.open[number]
        return number

    # The server.

    def _receive_request(self) -> Asked:
        cookie, fields = self.rig.request()
        self.seen.append((cookie, fields))
        command, _flags, _offset, length, _data = fields
        return Asked(cookie, command, length)

    def reply_to(self, number: int, error: int = 0) -> bytes:
        """Return the bytes of a valid reply, and note what the kernel may then be told."""
        asked = self.open[number]
        data = body = b""
        if not error and asked.command == nbd.NBD_CMD_READ:
            data = body = self.chance.randbytes(asked.length)
        elif not error and asked.command == nbd.NBD_CMD_WRITE and asked.length:
            body = asked.length.to_bytes(4, sys.byteorder) + bytes(4)
        self._due[number] = (error, body)
        return reply_header(asked.cookie, error) + data

    def send(self, part: bytes) -> None:
        """Send bytes, and wait until the relay has received them."""
        self.rig.server.sendall(part)
        deadline_s = time.monotonic() + DEADLINE_S
        while fcntl.ioctl(self.rig.server, termios.TIOCOUTQ, bytes(4)) != bytes(4):
            assert time.monotonic() < deadline_s, "the relay does not receive"
            time.sleep(20e-6)

    def send_in_parts(self, stream: bytes) -> None:
        """Send bytes in random parts, with other events between some of them."""
        while stream:
            count = self.chance.choice([1, 7, 16, 17, 4112, 5000, 40_000, 300_000])
            self.send(stream[:count])
            stream = stream[count:]
            event = self.chance.random()
            if event < 0.15:
                self.ask([self.draw_message()])
            elif event < 0.18:
                self.ask_the_relay(self.chance.choice([fuse_file.GETATTR, INTERRUPT]))
            elif event < 0.20:
                self.enlarge()

    def draw_violation(self, answered: list[int]) -> bytes:
        """Return a header that ends the connection if it follows the replies to `answered`."""
        cookie = next(iter(self.open.values())).cookie
        choices = [
            reply_header(cookie, magic=nbd.NBD_STRUCTURED_REPLY_MAGIC),
            reply_header(cookie, nbd.NBD_ESHUTDOWN),
            reply_header(b"whatever"),
        ]
        choices += [reply_header(self.open[number].cookie) for number in answered[-2:]]
        return self.chance.choice(choices)

    # The monitor.

    def enlarge(self) -> None:
        message = SIZE + str(self.chance.randrange(1 << 30, 1 << 40)).encode()
        self.rig.link.send(message)
        assert self.rig.link.recv(999) == message
        while self._take_answer() != 0:
            pass

    def reconnect(self) -> None:
        """Wait until the relay has lost its connection. It must resend the open requests."""
        message = self.rig.link.recv(999)
        assert message.startswith(LOST)
        self.seen.append(message)
        while select.select([self.rig.kernel], [], [], 0)[0]:
            self._take_answer()
        self._due.clear()
        self.rig.hang_up()
        self.rig.connect()
        assert [self._receive_request() for _ in self.open] == list(self.open.values())

    # Whole runs.

    def play_round(self) -> None:
        chance = self.chance
        self.ask([self.draw_message() for _ in range(chance.choice([1, 1, 3, 12]))])
        answered = chance.sample(list(self.open), chance.randint(1, len(self.open)))
        errors = chance.choices([0, nbd.NBD_EIO, nbd.NBD_ENOSPC], [30, 1, 1], k=len(answered))
        stream = b"".join(map(self.reply_to, answered, errors))
        (ending,) = chance.choices(["complete", "closed", "violation"], [6, 1, 2])
        if ending == "complete":
            self.send_in_parts(stream)
            self.take_all_answers()
        elif ending == "closed":
            self.send_in_parts(stream[: chance.randint(0, len(stream))])
            self.rig.server.shutdown(socket.SHUT_RDWR)
            self.reconnect()
        else:
            stream += self.draw_violation(answered)
            last_bytes = chance.choice([1, 16, 40, ATOMIC_BYTES])
            self.send_in_parts(stream[:-last_bytes])
            self.send(stream[-last_bytes:])
            self.reconnect()

    def finish(self) -> list[object]:
        """Answer what is open, check that nothing is left over, and return all that was seen."""
        for number in list(self.open):
            self.send(self.reply_to(number))
        self.take_all_answers()
        self.ask_the_relay(fuse_file.GETATTR)
        assert self.rig.relay._replay.free_bytes == PENDING_BYTES_MAX
        return self.seen


def play(seed: int, tls: TlsFiles | None, *, is_native: bool) -> list[object]:
    with contextlib.closing(Rig(tls, is_native=is_native)) as rig:
        script = Script(rig, seed)
        for _ in range(12):
            script.play_round()
        return script.finish()


SEEDS = [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 40))]


@pytest.mark.parametrize("seed", SEEDS)
def test_kernel_and_server_see_the_same_with_both_loops(seed: int, tls: TlsFiles | None) -> None:
    assert play(seed, tls, is_native=True) == play(seed, tls, is_native=False)


@pytest.fixture
def script(tls: TlsFiles | None) -> Iterator[Script]:
    """Yield the script of a relay whose native loop is running."""
    with contextlib.closing(Rig(tls, is_native=True)) as rig:
        made = Script(rig)
        made.ask_the_relay(fuse_file.GETATTR)
        for _ in range(2):
            made.ask([FSYNC])
            made.send(made.reply_to(*made.open))
            made.take_all_answers()
        yield made


READ = (fuse_file.READ, TRANSFER_IN.pack(512, 5))
WRITE = (fuse_file.WRITE, TRANSFER_IN.pack(1024, 3) + b"abc")
FSYNC = (fuse_file.FSYNC, bytes(16))
#: Where the replies to those three end.
REPLY_ENDS = (21, 37, 53)


@pytest.mark.parametrize(
    "tls", ["plain", pytest.param("tls", marks=pytest.mark.slow)], indirect=True
)
def test_connection_that_ends_at_any_byte_leaves_the_incomplete_replies_open(
    script: Script,
) -> None:
    for count in range(REPLY_ENDS[-1] + 1):
        script.ask([READ, WRITE, FSYNC])
        script.send(b"".join(map(script.reply_to, script.open))[:count])
        script.rig.server.shutdown(socket.SHUT_RDWR)
        script.reconnect()
        assert len(script.open) == sum(end > count for end in REPLY_ENDS)
        script.finish()


@pytest.mark.parametrize("second", ["the same again", "a wrong magic"])
def test_reply_that_arrives_with_a_violation_is_not_passed_on(script: Script, second: str) -> None:
    script.ask([READ])
    reply = script.reply_to(*script.open)
    script.send(reply + (reply if second == "the same again" else bytes(16)))
    script.reconnect()
    assert len(script.open) == 1


def test_ordinary_requests_and_split_replies_need_no_python(script: Script) -> None:
    with (
        mock.patch.object(FuseFile, "request_in", side_effect=AssertionError),
        mock.patch.object(FuseFile, "reply_to", side_effect=AssertionError),
    ):
        script.ask([READ, WRITE, FSYNC] * 10)
        stream = b"".join(map(script.reply_to, script.open))
        for start in range(0, len(stream), 25):
            script.send(stream[start : start + 25])
        script.take_all_answers()
    assert not script.open


def test_native_loop_takes_over_within_a_stream_of_large_replies(script: Script) -> None:
    script.ask([(fuse_file.READ, TRANSFER_IN.pack(0, 400_000))] * 3)
    stream = b"".join(map(script.reply_to, script.open))
    script.send(stream[:20])
    script.ask_the_relay(fuse_file.GETATTR)
    script.send(stream[20:40])
    script.ask([FSYNC])
    with mock.patch.object(FuseFile, "reply_to", side_effect=AssertionError):
        script.send(stream[40:] + script.reply_to(max(script.open)))
        script.take_all_answers()
    assert not script.open


@pytest.mark.parametrize("tls", ["tls"], indirect=True)
@pytest.mark.parametrize("excess_bytes", [-1, 0, 1])
def test_reply_that_fills_a_receive_just_before_the_end_is_passed_on(
    script: Script, excess_bytes: int
) -> None:
    overhead_bytes = nbd.SIMPLE_REPLY_BYTES + 7 * RECORD_OVERHEAD_BYTES
    length = tls_stream.RECEIVE_BYTES - overhead_bytes + excess_bytes
    script.ask([(fuse_file.READ, TRANSFER_IN.pack(0, length))])
    has_ended = threading.Event()
    # The relay asks this before it receives, so it finds all bytes and the end at once.
    waiting = property(lambda _tls: not has_ended.wait(DEADLINE_S))
    with mock.patch.object(tls_stream.TlsSocket, "is_flooded", waiting):
        script.rig.server.sendall(script.reply_to(*script.open))
        script.rig.server.shutdown(socket.SHUT_WR)
        has_ended.set()
        script.reconnect()
    assert not script.open


@pytest.mark.parametrize("tls", ["tls"], indirect=True)
def test_server_that_floods_the_session_with_key_updates_is_dropped(script: Script) -> None:
    script.ask([READ])
    with mock.patch.object(tls_stream, "OWN_BYTES_MAX", -1):
        script.rig.server.sendall(script.reply_to(*script.open))
        assert script.rig.link.recv(999).startswith(LOST)
    assert not select.select([script.rig.kernel], [], [], 0)[0]


def test_native_loop_resumes_while_requests_are_outstanding(script: Script) -> None:
    script.ask([READ, WRITE])
    script.ask_the_relay(INTERRUPT)
    script.ask([FSYNC])
    script.ask([FSYNC])
    with mock.patch.object(FuseFile, "reply_to", side_effect=AssertionError):
        script.send(b"".join(map(script.reply_to, script.open)))
        script.take_all_answers()
    assert not script.open


def test_write_that_overfills_the_socket_is_sent_to_its_end(script: Script) -> None:
    assert script.rig.relay._server is not None
    script.rig.relay._server.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    data = script.chance.randbytes(100_000)
    script.rig.ask(fuse_file.WRITE, 99, TRANSFER_IN.pack(0, len(data)) + data)
    _cookie, fields = script.rig.request()
    assert fields == (nbd.NBD_CMD_WRITE, 0, 0, len(data), data)


def test_replies_behind_one_that_fills_the_buffer_need_no_further_bytes(script: Script) -> None:
    script.ask([(fuse_file.READ, TRANSFER_IN.pack(0, RECEIVE_BYTES - 32)), READ, WRITE])
    stream = b"".join(map(script.reply_to, script.open))
    script.send(stream[:-100])
    script.send(stream[-100:])
    script.take_all_answers()
    assert not script.open


def test_more_replies_than_one_batch_holds_are_all_passed_on(script: Script) -> None:
    for _ in range(3):
        script.ask([FSYNC] * 100)
    script.send(b"".join(map(script.reply_to, script.open)))
    script.take_all_answers()
    assert not script.open


def test_native_loop_keeps_no_object_of_an_answered_request(script: Script) -> None:
    def blocks_gained() -> int:
        blocks = sys.getallocatedblocks()
        for _ in range(300):
            script.ask([READ])
            script.rig.server.sendall(script.reply_to(*script.open))
            script.take_all_answers()
            script.seen.clear()
        return sys.getallocatedblocks() - blocks

    # A leak shows in every round. The interpreter's caches and free lists fill only once.
    assert any(blocks_gained() < 150 for _ in range(3))


def test_failure_of_the_kernels_descriptor_ends_the_relay_with_its_error() -> None:
    kernel, fuse = pair(socket.SOCK_SEQPACKET)
    monitor, link = pair(socket.SOCK_SEQPACKET)
    server, theirs = pair(socket.SOCK_STREAM)
    with kernel, fuse, monitor, link, server, theirs:
        relay = Relay(fuse.fileno(), link, 1 << 30)
        relay._replay.keep(nbd.REQUEST.pack(0, 0, nbd.NBD_CMD_FLUSH, b"whatever", 0, 0))
        socket.send_fds(monitor, [SERVE], [theirs.fileno()])
        server.sendall(reply_header(b"whatever"))
        kernel.shutdown(socket.SHUT_RD)
        with contextlib.closing(relay), pytest.raises(OSError, match=os.strerror(errno.EPIPE)):
            relay.run()


def test_python_loop_serves_alone_without_the_extension(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("REPL_LANE", raising=False)
    monkeypatch.setitem(sys.modules, "repl.attach.client.native._relay", None)
    assert native_loop() is None
