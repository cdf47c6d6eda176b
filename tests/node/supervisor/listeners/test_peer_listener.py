"""The listener for peers: whose connection it is, what is refused and how, and what costs what."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from repl.api.commands import Stop
from repl.link import preamble
from repl.link.causes import code_of_refusal
from repl.link.preamble import PREAMBLE_BYTES, Preamble
from repl.node.supervisor.listeners import peer_listener
from repl.node.supervisor.listeners.peer_listener import PeerListener, is_loopback
from repl.node.supervisor.supervisor import Supervisor
from tests.node.daemon_parts import configuration, run, running, until, with_node

WELCOME = Preamble(volume="r0", sender="beta", expected="alpha")


async def dial(supervisor: Supervisor) -> socket.socket:
    listen = supervisor._config.node.listen
    assert listen is not None
    sock = socket.socket()
    sock.setblocking(False)
    await asyncio.get_running_loop().sock_connect(sock, (listen.host, listen.port))
    return sock


async def received_until_closed(sock: socket.socket) -> bytes:
    received = b""
    while part := await asyncio.get_running_loop().sock_recv(sock, 4096):
        received += part
    return received


async def received(sock: socket.socket, size_bytes: int) -> bytes:
    data = b""
    while len(data) < size_bytes:
        part = await asyncio.get_running_loop().sock_recv(sock, size_bytes - len(data))
        assert part, f"closed after {data!r}"
        data += part
    return data


async def answer_to(supervisor: Supervisor, data: bytes) -> bytes:
    """Dial, send `data`, and return everything until the front closes."""
    with await dial(supervisor) as sock:
        await asyncio.get_running_loop().sock_sendall(sock, data)
        return await received_until_closed(sock)


async def welcomed(supervisor: Supervisor, *, extra: bytes = b"") -> None:
    """Dial as the peer that is expected and talk with the worker behind the front."""
    loop = asyncio.get_running_loop()
    with await dial(supervisor) as sock:
        await loop.sock_sendall(sock, preamble.encode(WELCOME) + extra)
        greeting = b"beta|" + extra
        assert await received(sock, len(greeting)) == greeting
        await loop.sock_sendall(sock, b"frames")
        assert await received(sock, 6) == b"frames"


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_verified_connection_reaches_the_worker_with_every_byte_behind_the_preamble(
    tmp_path: Path, loop: str
) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            await welcomed(supervisor)
            await welcomed(supervisor, extra=b"the hello, sent along")

    run(scenario, loop)


@pytest.mark.parametrize(
    ("export", "asked", "code"),
    [
        ("any", Preamble("r0", "beta", "alpha", forwarding=True), ""),
        ("primary", Preamble("r0", "beta", "alpha", forwarding=True), "export-primary"),
        ("any", Preamble("r0", "gamma", "alpha", forwarding=True), "unknown-sender"),
        ("any", Preamble("r0", "beta", "alpha", tls=True, forwarding=True), "tls-unknown"),
    ],
)
def test_forwarding_connection_is_for_a_peer_of_a_volume_that_either_node_serves(
    tmp_path: Path, export: str, asked: Preamble, code: str
) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path, export=export)) as supervisor:
            with await dial(supervisor) as sock:
                await asyncio.get_running_loop().sock_sendall(sock, preamble.encode(asked))
                if code:
                    assert f'"{code}"'.encode() in await received_until_closed(sock)
                else:
                    assert await received(sock, 5) == b"beta>"

    run(scenario)


def test_preamble_may_come_byte_by_byte(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            with await dial(supervisor) as sock:
                for byte in preamble.encode(WELCOME):
                    await asyncio.get_running_loop().sock_sendall(sock, bytes([byte]))
                    await asyncio.sleep(0)
                assert await received(sock, 5) == b"beta|"

    run(scenario)


@pytest.mark.parametrize(
    ("asked", "code", "named"),
    [
        (Preamble("r9", "beta", "alpha"), "unknown-volume", "r9"),
        (Preamble("r0", "gamma", "alpha"), "unknown-sender", "gamma"),
        (Preamble("r0", "beta", "gamma"), "wrong-node", "gamma"),
        (Preamble("r0", "alpha", "beta"), "own-address", "beta"),
    ],
)
def test_refused_preamble_gets_one_frame_and_one_log_line(
    tmp_path: Path, asked: Preamble, code: str, named: str
) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            with capture_logs() as lines:
                answer = await answer_to(supervisor, preamble.encode(asked) + b"x" * 5000)
                again = await answer_to(supervisor, preamble.encode(asked))
            said = [line for line in lines if line.get("code") == code]
            assert len(said) == 1, "the repetition is held back"
            assert answer == again
            sentence = said[0]["event"].partition(": ")[2]
            assert named in sentence
            assert answer == preamble.encode_refusal(code, sentence)
            [volume] = (await supervisor.status())["volumes"]
            assert sentence.rstrip(".") not in volume["why"], "another connection is up"
            volume["peers"][0]["connection_state"] = "disconnected"
            shown = supervisor._completed(volume)["why"]
            assert sentence.rstrip(".") in shown, "the status says so too"
            await welcomed(supervisor)

    run(scenario)


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n\r\n" + bytes(PREAMBLE_BYTES),
        bytes(PREAMBLE_BYTES),
        preamble.encode(WELCOME)[:-1] + b"\0",
        preamble.encode(WELCOME)[:8] + b"\0\x63" + preamble.encode(WELCOME)[10:],
    ],
    ids=["another protocol", "zeroes", "checksum", "version"],
)
def test_malformed_preamble_is_closed_without_an_answer_and_hurts_no_other_client(
    tmp_path: Path, data: bytes
) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            # A reset where it had sent more than 256 bytes: those were never read.
            with capture_logs() as lines, contextlib.suppress(ConnectionResetError):
                assert await answer_to(supervisor, data) == b""
            assert [line["log_level"] for line in lines] == ["warning"]
            await welcomed(supervisor)
            assert supervisor.workers["r0"].starts == 1

    run(scenario)


def test_hang_up_in_the_preamble_is_dropped_quietly(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            for size_bytes in (0, 1, 255):
                with await dial(supervisor) as sock:
                    await asyncio.get_running_loop().sock_sendall(
                        sock, preamble.encode(WELCOME)[:size_bytes]
                    )
            await welcomed(supervisor)

    run(scenario)


def test_silent_connections_end_at_the_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(peer_listener, "PREAMBLE_TIMEOUT_S", 0.2)
        async with running(configuration(tmp_path)) as supervisor:
            with await dial(supervisor) as sock:
                assert await received_until_closed(sock) == b""

    run(scenario)


def test_many_silent_connections_keep_no_peer_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(peer_listener, "PREAMBLE_TIMEOUT_S", 600.0)
        monkeypatch.setattr(peer_listener, "UNVERIFIED_CONNECTIONS_MAX", 4)
        async with running(configuration(tmp_path)) as supervisor:
            crowd = [await dial(supervisor) for _ in range(10)]
            await welcomed(supervisor)
            for sock in crowd[:6]:
                assert await received_until_closed(sock) == b"", "the oldest were closed"
            for sock in crowd:
                sock.close()

    run(scenario)


def test_connection_waits_for_a_worker_that_is_being_replaced(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            worker = supervisor.workers["r0"]
            exits = asyncio.create_task(worker.request("exit", {}, 30.0))
            await until(worker, lambda: not worker.is_responsive)
            await welcomed(supervisor)
            assert worker.starts == 2
            assert isinstance((await asyncio.gather(exits, return_exceptions=True))[0], Exception)

    run(scenario)


def test_connection_that_waits_for_a_worker_is_refused_when_the_volume_is_stopped(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            worker = supervisor.workers["r0"]
            await worker.stop()
            waiting = len(worker._change._waiters)
            answer = asyncio.create_task(answer_to(supervisor, preamble.encode(WELCOME)))
            while len(worker._change._waiters) == waiting:
                await asyncio.sleep(0.001)
            await supervisor.run(Stop(drop_clients=True), "r0")
            assert b'"stopped"' in await answer

    run(scenario)


def test_stop_closes_connections_that_are_not_verified(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            with await dial(supervisor) as sock:
                await welcomed(supervisor)
                await supervisor.stop()
                assert await received_until_closed(sock) == b""

    run(scenario)


def test_plaintext_from_beyond_loopback_needs_insecure(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            for insecure, code in ((False, "plaintext"), (True, None)):
                # The decision itself: no test may open a listener to the outside.
                config = with_node(supervisor.reloader.config, insecure=insecure)
                front = PeerListener(config, supervisor.workers)
                refusal = front._refusal(WELCOME, "192.0.2.7")
                assert (refusal[0] if refusal else None) == code
                assert refusal is None or code_of_refusal(refusal[0]) == "LINK_PLAINTEXT"
                assert front._refusal(WELCOME, "127.0.0.1") is None

    run(scenario)


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        ("::1", True),
        ("::ffff:127.0.0.1", True),
        ("::ffff:192.0.2.1", False),
        ("192.0.2.1", False),
        ("fe80::1%eth0", False),
    ],
)
def test_loopback_is_recognised_in_every_notation(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected
