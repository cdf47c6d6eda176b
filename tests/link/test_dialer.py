"""The dialer: keeps trying, says who calls, hands the socket over, stops when told."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from repl.link.causes import LinkCause
from repl.link.dialer import BACKOFF_S_MIN, Dialer
from repl.link.preamble import PREAMBLE_BYTES, Preamble, decode
from repl.system.tls.stream import TlsSocket
from tests.support.patience import PATIENCE

DEADLINE_S = 15.0 * PATIENCE
HELLO = Preamble("r0", "alpha", "beta")


class Caller:
    """A dialer and all that it reported."""

    def __init__(self, *addresses: tuple[str, int], timeout_s: float = 2.0) -> None:
        self.sockets: list[socket.socket | TlsSocket] = []
        self.failures: list[str] = []
        self.codes: list[str] = []
        self.failed_at_s: list[float] = []
        self.dialer = Dialer(
            asyncio.get_running_loop(),
            HELLO,
            list(addresses),
            self.sockets.append,
            self._failed,
            connect_timeout_s=timeout_s,
            backoff_max_s=4 * BACKOFF_S_MIN,
        )

    def _failed(self, _address: str, cause: LinkCause) -> None:
        self.failures.append(cause.why)
        self.codes.append(cause.code)
        self.failed_at_s.append(asyncio.get_running_loop().time())

    def close(self) -> None:
        self.dialer.stop()
        for sock in self.sockets:
            sock.close()


@contextlib.contextmanager
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        yield server


def address(sock: socket.socket) -> tuple[str, int]:
    host, port = sock.getsockname()[:2]
    return host, port


def closed_address() -> tuple[str, int]:
    """An address on which nobody listens."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return address(server)


def play(script: Callable[[], Awaitable[None]]) -> None:
    async def run() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await script()

    asyncio.run(run())


async def until(holds: Callable[[], Any]) -> None:
    while not holds():
        await asyncio.sleep(0.005)


async def accept(server: socket.socket) -> bytes:
    """Take one call and return its preamble."""
    loop = asyncio.get_running_loop()
    sock, _ = await loop.sock_accept(server)
    with sock:
        sock.setblocking(False)
        data = b""
        while len(data) < PREAMBLE_BYTES:
            part = await loop.sock_recv(sock, PREAMBLE_BYTES - len(data))
            assert part
            data += part
    return data


def test_a_call_opens_with_the_preamble_and_hands_the_socket_over() -> None:
    async def script() -> None:
        with listener() as server:
            caller = Caller(address(server))
            caller.dialer.start()
            assert decode(await accept(server)) == HELLO
            await until(lambda: caller.sockets)
            assert not caller.failures
            (sock,) = caller.sockets
            assert isinstance(sock, socket.socket) and not sock.getblocking()
            caller.close()

    play(script)


@pytest.mark.covers("drbd/connect", "field/port-taken")
def test_it_tries_again_until_somebody_listens() -> None:
    async def script() -> None:
        place = closed_address()
        caller = Caller(place)
        caller.dialer.start()
        await until(lambda: len(caller.failures) >= 2)
        assert f"{place[0]}:{place[1]}" in caller.failures[0]
        with socket.create_server(place) as server:
            server.setblocking(False)
            assert decode(await accept(server)) == HELLO
            await until(lambda: caller.sockets)
        caller.close()

    play(script)


@pytest.mark.covers("field/starved-demotion")
def test_pauses_between_calls_grow_up_to_the_limit() -> None:
    async def script() -> None:
        caller = Caller(closed_address())
        begun_s = asyncio.get_running_loop().time()
        caller.dialer.start()
        await until(lambda: len(caller.failures) >= 4)
        caller.close()
        passed_s = caller.failed_at_s[3] - begun_s
        # A pause is never shorter than told: 1 + 2 + 4 + 4 times the shortest.
        assert passed_s >= 11 * BACKOFF_S_MIN * 0.95

    play(script)


@pytest.mark.covers("drbd/multi-path", "field/failed-path")
def test_addresses_are_tried_in_turn() -> None:
    async def script() -> None:
        with listener() as server:
            caller = Caller(closed_address(), closed_address(), address(server))
            caller.dialer.start()
            await accept(server)
            await until(lambda: caller.sockets)
            assert str(caller.dialer.address) == f"127.0.0.1:{address(server)[1]}"
            caller.close()

    play(script)


async def winners(caller: Caller, count: int, *, is_usable: bool) -> list[int]:
    """Return the ports of so many connections in a row."""
    ports = []
    for number in range(1, count + 1):
        caller.dialer.start()
        await until(lambda: len(caller.sockets) == number)  # noqa: B023
        assert caller.dialer.address is not None
        ports.append(caller.dialer.address.port)
        if is_usable:
            caller.dialer.established()
    caller.close()
    return ports


@pytest.mark.parametrize(("is_usable", "expected"), [(True, [0, 0, 0]), (False, [0, 1, 0])])
def test_the_first_address_is_preferred_unless_its_connection_was_useless(
    is_usable: bool, expected: list[int]
) -> None:
    async def script() -> None:
        with listener() as first, listener() as second:
            places = [address(first), address(second)]
            ports = await winners(Caller(*places), 3, is_usable=is_usable)
            assert ports == [places[index][1] for index in expected]

    play(script)


def test_a_refusal_by_the_peer_does_not_turn_the_dialer_from_a_probed_path() -> None:
    async def script() -> None:
        with listener() as first, listener() as second:
            caller = Caller(address(first), address(second), timeout_s=60)
            caller.dialer.rank([f"127.0.0.1:{address(each)[1]}" for each in (second, first)])
            assert await winners(caller, 2, is_usable=False) == [address(second)[1]] * 2

    play(script)


def test_a_name_with_several_addresses_is_reached_at_any_of_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A name may resolve to ::1 first while the peer listens on 127.0.0.1 only."""

    async def script() -> None:
        with listener() as server:
            infos = [
                (socket.AF_INET, socket.SOCK_STREAM, 6, "", place)
                for place in (closed_address(), address(server))
            ]

            def resolve(*_args: object, **_kinds: object) -> list[Any]:
                return infos

            monkeypatch.setattr(socket, "getaddrinfo", resolve)
            caller = Caller(("beta.example", 7790))
            caller.dialer.start()
            await until(lambda: caller.sockets or len(caller.failures) >= 5)
            caller.close()
            assert len(caller.sockets) == 1, caller.failures

    play(script)


def test_a_silent_address_of_a_name_costs_no_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two nodes meet within a time that was reckoned for one attempt."""

    async def script() -> None:
        with listener() as server:
            loop = asyncio.get_running_loop()
            silent, real = ("127.0.0.1", 9), loop.sock_connect
            infos = [
                (socket.AF_INET, socket.SOCK_STREAM, 6, "", place)
                for place in (silent, address(server))
            ]

            def resolve(*_args: object, **_kinds: object) -> list[Any]:
                return infos

            async def connect(sock: socket.socket, place: Any) -> None:
                if place == silent:
                    await asyncio.Event().wait()
                await real(sock, place)

            monkeypatch.setattr(socket, "getaddrinfo", resolve)
            monkeypatch.setattr(loop, "sock_connect", connect)
            caller = Caller(("beta.example", 7790))
            caller.dialer.start()
            await until(lambda: caller.sockets)
            caller.close()
            assert caller.failures == []

    play(script)


def test_a_name_that_does_not_resolve_is_a_failure_like_any(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def script() -> None:
        def resolve(*_args: object, **_kinds: object) -> list[Any]:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

        monkeypatch.setattr(socket, "getaddrinfo", resolve)
        caller = Caller(("nobody.invalid", 7790))
        caller.dialer.start()
        await until(lambda: len(caller.failures) >= 2)
        caller.close()
        assert "nobody.invalid:7790" in caller.failures[0]
        assert "Name or service not known" in caller.failures[0]

    play(script)


@pytest.mark.covers("drbd/multi-path")
def test_an_address_that_never_answers_times_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def script() -> None:
        async def silence(*_args: object) -> None:
            await asyncio.Event().wait()

        monkeypatch.setattr(asyncio.get_running_loop(), "sock_connect", silence)
        caller = Caller(("127.0.0.1", 9), timeout_s=0.05)
        caller.dialer.start()
        await until(lambda: len(caller.failures) >= 2)
        caller.close()
        assert caller.codes[0] == "LINK_TIMEOUT" and "0.05 s" in caller.failures[0]

    play(script)


@pytest.mark.covers("drbd/del-path-during-connect")
def test_a_stop_ends_the_calls_and_a_start_begins_them_again() -> None:
    async def script() -> None:
        place = closed_address()
        caller = Caller(place)
        caller.dialer.start()
        await until(lambda: caller.failures)
        caller.dialer.stop()
        count = len(caller.failures)
        with socket.create_server(place) as server:
            server.setblocking(False)
            await asyncio.sleep(6 * BACKOFF_S_MIN)
            with pytest.raises(BlockingIOError):
                server.accept()
            assert (len(caller.failures), caller.sockets) == (count, [])
            caller.dialer.start()
            await accept(server)
            await until(lambda: caller.sockets)
        caller.close()

    play(script)


def test_a_second_start_does_not_call_twice() -> None:
    async def script() -> None:
        with listener() as server:
            caller = Caller(address(server))
            caller.dialer.start()
            caller.dialer.start()
            await accept(server)
            await until(lambda: caller.sockets)
            await asyncio.sleep(4 * BACKOFF_S_MIN)
            with pytest.raises(BlockingIOError):
                server.accept()
            assert len(caller.sockets) == 1
            caller.close()

    play(script)


def test_a_lost_connection_is_dialled_again_and_a_good_one_resets_the_pause() -> None:
    async def script() -> None:
        with listener() as server:
            caller = Caller(address(server))
            caller.dialer.start()
            for count in (1, 2, 3):
                await accept(server)
                await until(lambda: len(caller.sockets) == count)  # noqa: B023
                caller.dialer.established()
                assert caller.dialer._backoff_s == BACKOFF_S_MIN
                caller.dialer.start()
            await accept(server)
            await until(lambda: len(caller.sockets) == 4)
            caller.close()

    play(script)


def test_slow_or_failing_name_service_does_not_keep_the_peers_apart(monkeypatch):
    async def script():
        with listener() as server:
            may_answer, real = threading.Event(), socket.getaddrinfo

            def slow(*_args, **kinds):
                may_answer.wait(DEADLINE_S)
                return real(*address(server), **kinds)

            def failing(*_args, **_kinds):
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

            monkeypatch.setattr(socket, "getaddrinfo", slow)
            caller = Caller(("beta.example", 7790), timeout_s=0.2)
            caller.dialer.start()
            await until(lambda: caller.failures)
            assert caller.codes[0] == "LINK_ADDRESS"
            # Only the lookup that outlived its attempt ever succeeds.
            monkeypatch.setattr(socket, "getaddrinfo", failing)
            may_answer.set()
            await until(lambda: caller.sockets)
            caller.dialer.start()
            await until(lambda: len(caller.sockets) == 2)
            caller.close()

    play(script)


@pytest.mark.parametrize(("host", "hint"), [("a..b", "name"), ("fe80::1", "%INTERFACE")])
def test_address_that_can_never_work_is_reported(host, hint):
    async def script():
        caller = Caller((host, 7790))
        caller.dialer.start()
        await until(lambda: len(caller.failures) >= 2)
        caller.close()
        assert caller.codes[0] == "LINK_ADDRESS" and hint in caller.failures[0]

    play(script)
