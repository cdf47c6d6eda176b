"""Two connectors that both dial end up with one connection, the same on both sides."""

import asyncio
import contextlib
import random
import socket

import pytest

from repl.config.addresses import Address
from repl.config.settings import TimeoutSettings
from repl.link import challenge, dialer, preamble
from repl.node.event_loop import new_event_loop
from repl.node.worker.connector import Connector
from repl.node.worker_settings import WorkerPeer, WorkerSettings, WorkerVolume
from repl.system.tls.files import TlsFiles
from repl.system.tls.stream import TlsSocket
from tests.support.certificates import make_certificates
from tests.support.daemon import PORTS
from tests.support.patience import PATIENCE

DEADLINE_S = 60.0 * PATIENCE
TIMEOUTS = TimeoutSettings(
    peer_timeout_s=DEADLINE_S, connect_timeout_s=DEADLINE_S, reconnect_backoff_max_s=0.01
)


class Side:
    """A connector behind a listener that takes up to `delay_s` to pass a connection on."""

    def __init__(self, name, stack):
        self.name, self.delay_s, self.stack = name, 0.0, stack
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.setblocking(False)
        self.port = self.listener.getsockname()[1]
        self.current, self.used, self.arrived, self.failures = None, 0, 0, []
        #: How the current connection reacts to a ping. None: it is still in its handshake.
        self.answers, self.pings = None, 0

    def start(self, peer, port, folder):
        loop, name = asyncio.get_running_loop(), self.name
        tls = folder and TlsFiles(
            f"{folder}/{name}.crt", f"{folder}/{name}.key", f"{folder}/ca.crt"
        )
        other = WorkerPeer(peer, (Address("127.0.0.1", port),))
        self.connector = Connector(
            loop,
            WorkerSettings(name, WorkerVolume("r0", 1, ""), "", other, tls, timeouts=TIMEOUTS),
            forwarding=False,
            is_connected=lambda: self.current is not None,
            ping=self.ping,
            connected=self.use,
            failed=lambda _source, cause: self.failures.append(cause.code),
        )
        self.connector.allow(accepts=True, dials=True)
        self.stack.callback(self.use, None, False)
        self.stack.callback(self.connector.allow, accepts=False, dials=False)
        self.stack.callback(loop.create_task(self.listen()).cancel)

    async def listen(self):
        loop, dice = asyncio.get_running_loop(), random.Random(self.name)
        while True:
            with (await loop.sock_accept(self.listener))[0] as sock:
                if await loop.sock_recv(sock, preamble.PREAMBLE_BYTES):
                    await asyncio.sleep(dice.random() * self.delay_s)
                    self.connector.take(sock.dup())
                    self.arrived += 1

    def ping(self):
        self.pings += 1
        return None if self.answers is None else lambda: self.answers

    def use(self, sock, _is_dialled):
        if self.current is not None:
            self.current.close()
        self.current = sock
        self.used += sock is not None

    def lose(self):
        self.use(None, False)
        self.connector.update()

    @property
    def ends(self):
        raw = self.current.raw if isinstance(self.current, TlsSocket) else self.current
        return {raw.getsockname(), raw.getpeername()}


def play(script):
    async def run():
        with contextlib.ExitStack() as stack:
            async with asyncio.timeout(DEADLINE_S):
                await script(Side("alpha", stack), Side("beta", stack))

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(run())


async def until(holds):
    while not holds():
        await asyncio.sleep(0.001)


@pytest.fixture(params=["plain", "tls"])
def folder(request, tmp_path, monkeypatch):
    """The certificates, or None. Both nodes dial at once, so that their dials cross."""
    monkeypatch.setattr(dialer, "BACKOFF_S_MIN", 0.002)
    monkeypatch.setattr(dialer, "OFFER_BACKOFF_S_MIN", 0.002)
    return make_certificates(tmp_path, "alpha", "beta") if request.param == "tls" else None


@pytest.mark.parametrize("can_dial", ["alpha", "beta", "alpha beta"])
def test_each_loss_is_followed_by_exactly_one_connection(folder, can_dial):
    async def script(alpha, beta):
        for side, other in ((alpha, beta), (beta, alpha)):
            side.start(other.name, other.port if side.name in can_dial else PORTS.take(), folder)
            side.delay_s = 0.004
        dice = random.Random(1)
        for count in range(1, 16):
            await until(lambda: alpha.current and beta.current)
            await asyncio.sleep(0.01)
            assert (alpha.used, beta.used) == (count, count)
            assert alpha.ends == beta.ends
            for side in dice.sample([alpha, beta], 2):
                side.connector.established()
                side.use(None, False)
            for side in dice.sample([alpha, beta], 2):
                side.connector.update()
                await asyncio.sleep(dice.random() * 0.01)

    play(script)


def test_offer_replaces_no_handshake_but_is_taken_when_that_ends(folder):
    async def script(alpha, beta):
        alpha.start("beta", PORTS.take(), folder)
        beta.start("alpha", alpha.port, folder)
        await until(lambda: alpha.current and beta.current)
        beta.lose()
        await until(lambda: alpha.connector._waiting)
        assert (alpha.used, beta.current) == (1, None)
        alpha.lose()
        await until(lambda: beta.current)
        assert (alpha.arrived, alpha.ends) == (2, beta.ends)

    play(script)


def test_connection_that_was_given_up_replaces_no_other(folder):
    async def script(alpha, beta):
        alpha.start("beta", beta.port, folder)
        beta.start("alpha", PORTS.take(), folder)
        await until(lambda: alpha.current and beta.current)
        with socket.create_connection(("127.0.0.1", beta.port)) as stale:
            stale.sendall(bytes(preamble.PREAMBLE_BYTES) + b"an old HELLO")
        await until(lambda: beta.arrived == 2)
        assert (beta.used, beta.ends) == (1, alpha.ends)

    play(script)


async def with_newcomer(alpha, beta, folder, name, *, answers):
    """Connect the two, and let a second machine dial the one called `name`. Return both."""
    host, other = (alpha, beta) if name == "alpha" else (beta, alpha)
    host.start(other.name, PORTS.take(), folder)
    other.start(host.name, host.port, folder)
    await until(lambda: alpha.current and beta.current)
    host.answers = answers
    newcomer = Side(other.name, host.stack)
    newcomer.start(host.name, host.port, folder)
    await until(lambda: host.pings)
    return host, newcomer


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_connection_that_answers_is_not_replaced(folder, name):
    async def script(alpha, beta):
        host, _newcomer = await with_newcomer(alpha, beta, folder, name, answers=True)
        await until(lambda: host.connector._waiting is None)
        assert (host.used, alpha.ends) == (1, beta.ends)

    play(script)


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_silent_connection_is_replaced(folder, name, monkeypatch):
    monkeypatch.setattr(challenge, "SILENCE_S", 0.01)

    async def script(alpha, beta):
        host, newcomer = await with_newcomer(alpha, beta, folder, name, answers=False)
        await until(lambda: host.used == 2 and newcomer.current)
        assert host.ends == newcomer.ends

    play(script)


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_connection_that_is_reset_is_replaced_without_the_wait(folder, name, monkeypatch):
    monkeypatch.setattr(challenge, "SILENCE_S", 2 * DEADLINE_S)

    async def script(alpha, beta):
        host, newcomer = await with_newcomer(alpha, beta, folder, name, answers=False)
        (beta if host is alpha else alpha).use(None, False)
        await until(lambda: host.used == 2 and newcomer.current)
        assert host.ends == newcomer.ends

    play(script)
