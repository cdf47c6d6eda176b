"""The server's side of its TLS proxy processes.

TLS never runs in the process that negotiates or serves. After STARTTLS is accepted, the client's
socket is passed to a proxy process (see `Proxy`). The proxy returns the client's identity and one
end of a socket pair that carries the plaintext.

If a proxy dies, only its own clients are disconnected. The loss is reported, and the process is
replaced when the next client needs it. A proxy that does not report a handshake's result in time is
killed.

Spec: proto.md, "TLS support"; NBD_OPT_STARTTLS.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import signal
import socket
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from nbdserver.admission import Credentials
from nbdserver.linux.signals import IGNORED_BY_PROXIES
from nbdserver.tls import TlsRefused, TlsServerFiles

#: The largest packet on the channel to a proxy. The server sends a request number with the client's
#: descriptor, and the proxy replies with one JSON object per packet.
PACKET_BYTES_MAX: Final = 64 << 10
#: The descriptor number of the channel in the proxy process.
CHANNEL_FD: Final = 3
#: The time that a proxy gets after the handshake deadline to report the failure.
REPORT_TIMEOUT_S: Final = 5.0
#: At shutdown, a proxy has `DRAIN_S` to deliver the server's last replies to its clients. It is
#: killed after `KILL_AFTER_S`.
DRAIN_S: Final = 3.0
KILL_AFTER_S: Final = 5.0
#: The most proxies that are tried for one client, if each dies before it starts the handshake.
TRIES: Final = 2


class _NotStarted(Exception):
    """The proxy died before reading from the client, so another proxy can take the client."""


class TlsProxies:
    """A pool of TLS proxy processes, bound to the running event loop.

    `lost` is called with a message when a proxy ends unexpectedly.
    """

    def __init__(
        self,
        files: TlsServerFiles,
        handshake_s: float,
        processes: int,
        lost: Callable[[str], None],
    ) -> None:
        assert processes > 0
        self._files = files
        self._handshake_s = handshake_s
        self._lost = lost
        self._proxies: list[_Proxy | None] = [None] * processes
        self._round_robin = itertools.cycle(range(processes))

    def start(self) -> None:
        """Start the processes now, so that the first clients do not wait for them."""
        for index in range(len(self._proxies)):
            self._running_proxy(index)

    def use_files(self, files: TlsServerFiles) -> None:
        """Load these files for the clients to come. Connected clients are not affected."""
        self._files = files
        for proxy in self._proxies:
            if proxy is not None and proxy.alive:
                proxy.use_files(files)

    async def secure(self, sock: socket.socket) -> tuple[socket.socket, Credentials]:
        """Run the TLS handshake on `sock`. Return the plaintext socket and the client's identity.

        The caller keeps `sock`, but must no longer read from it or write to it. The caller must not
        have received any bytes after the client's STARTTLS. Raises TlsRefused.
        """
        index = next(self._round_robin)
        for _ in range(TRIES):
            try:
                proxy = self._running_proxy(index)
            except OSError as error:
                raise TlsRefused(f"cannot start a TLS proxy process: {error}") from error
            number = proxy.take(sock)
            if number is not None:
                with contextlib.suppress(_NotStarted):
                    return await proxy.answer(number)
        raise TlsRefused("no TLS proxy accepted the client")

    @property
    def pids(self) -> list[int]:
        """The process ids of the running proxies."""
        return [proxy.pid for proxy in self._proxies if proxy is not None and proxy.alive]

    async def close(self) -> None:
        """Stop the proxies, giving each up to `DRAIN_S` to deliver the server's last replies."""
        await asyncio.gather(*(proxy.close() for proxy in self._proxies if proxy is not None))

    def _running_proxy(self, index: int) -> _Proxy:
        proxy = self._proxies[index]
        if proxy is None or not proxy.alive:
            proxy = self._proxies[index] = _Proxy(self._files, self._handshake_s, self._lost)
        return proxy


class _Proxy:
    """The server's handle on one proxy process."""

    def __init__(
        self, files: TlsServerFiles, handshake_s: float, lost: Callable[[str], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._handshake_s = handshake_s
        self._lost = lost
        self._numbers = itertools.count(1)
        self._new_files: TlsServerFiles | None = None
        self._waiting: dict[int, asyncio.Future[tuple[socket.socket, Credentials]]] = {}
        #: Requests whose handshake the proxy has not started, and which can therefore be retried.
        #: When a proxy is killed, all its clients reconnect at once. Some of them are passed to it
        #: before the channel reports EOF.
        self._not_started: set[int] = set()
        #: For each outstanding request, the timer that kills the proxy if no result arrives. It
        #: keeps running even if the caller has stopped waiting.
        self._timeouts: dict[int, asyncio.TimerHandle] = {}
        self._closing = False
        self.alive = True
        self._ended = asyncio.Event()
        near, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        near.setblocking(False)
        self._channel = near
        try:
            with far:
                self.pid = _spawn(json.dumps(asdict(files) | {"handshake_s": handshake_s}), far)
        except OSError:
            near.close()
            raise
        self._loop.add_reader(near.fileno(), self._on_readable)

    def use_files(self, files: TlsServerFiles) -> None:
        """Tell the proxy to load `files`: now, or else before it gets the next client."""
        self._new_files = files
        with contextlib.suppress(OSError):
            self._send_files()

    def _send_files(self) -> None:
        if self._new_files is not None:
            self._channel.send(json.dumps(asdict(self._new_files)).encode())
            self._new_files = None

    def take(self, sock: socket.socket) -> int | None:
        """Pass `sock` to the proxy. Return the request's number, or None if sending failed."""
        number = next(self._numbers)
        try:
            self._send_files()
            socket.send_fds(self._channel, [str(number).encode()], [sock.fileno()])
        except BlockingIOError:
            return None
        except OSError:
            self._on_exit("ended")
            return None
        self._waiting[number] = self._loop.create_future()
        self._not_started.add(number)
        self._timeouts[number] = self._loop.call_later(
            self._handshake_s + REPORT_TIMEOUT_S, self._on_exit, "stopped responding"
        )
        return number

    async def answer(self, number: int) -> tuple[socket.socket, Credentials]:
        """Wait for the result of request `number`. Raises TlsRefused or _NotStarted."""
        answer = self._waiting[number]
        try:
            return await answer
        except asyncio.CancelledError:
            if answer.done() and not answer.cancelled() and answer.exception() is None:
                answer.result()[0].close()
            raise
        finally:
            self._waiting.pop(number, None)

    def _on_readable(self) -> None:
        try:
            data, fds = receive_packet(self._channel)
        except (BlockingIOError, InterruptedError):
            return
        if data:
            self._on_message(json.loads(data), fds)
        else:
            self._on_exit("ended")

    def _on_message(self, message: dict[str, Any], fds: list[int]) -> None:
        self._not_started.discard(message["number"])
        if "begun" not in message:
            self._on_result(message, fds)

    def _on_result(self, message: dict[str, Any], fds: list[int]) -> None:
        timer = self._timeouts.pop(message["number"], None)
        if timer is not None:
            timer.cancel()
        answer = self._waiting.get(message["number"])
        if answer is None or answer.done():
            for fd in fds:
                os.close(fd)
        elif fds:
            plain = socket.socket(fileno=fds[0])
            plain.setblocking(False)
            names, fingerprint = tuple(message["names"]), str(message["fingerprint"])
            credentials = Credentials(
                encrypted=True,
                names=names,
                fingerprint=fingerprint,
                expires_time_s=message.get("expires_time_s", 0.0),
                dns_names=tuple(message.get("dns_names", ())),
            )
            answer.set_result((plain, credentials))
        else:
            answer.set_exception(TlsRefused(str(message.get("error", "no socket was received"))))

    def _on_exit(self, how: str) -> None:
        if not self.alive:
            return
        self.alive = False
        self._ended.set()
        self._loop.remove_reader(self._channel.fileno())
        with contextlib.suppress(BlockingIOError, InterruptedError):
            while (message := receive_packet(self._channel))[0]:
                self._on_message(json.loads(message[0]), message[1])
        self._channel.close()
        for timer in self._timeouts.values():
            timer.cancel()
        self._timeouts.clear()
        for number, answer in self._waiting.items():
            if not answer.done():
                not_started = number in self._not_started
                ended = TlsRefused("the TLS proxy process ended")
                answer.set_exception(_NotStarted() if not_started else ended)
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)
        if not self._closing:
            self._lost(f"TLS proxy process {self.pid} {how}; its clients are disconnected")

    async def close(self) -> None:
        """Ask the proxy to exit, and kill it if it has not done so within `KILL_AFTER_S`."""
        if not self.alive:
            return
        self._closing = True
        # Half-close the channel. The proxy sees EOF, and this side can still detect its exit.
        self._channel.shutdown(socket.SHUT_WR)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._ended.wait(), KILL_AFTER_S)
        self._on_exit("was closed")


def receive_packet(channel: socket.socket) -> tuple[bytes, list[int]]:
    """Return the next packet and the descriptor sent with it, if any. At EOF the packet is b"".

    Raises BlockingIOError if no packet is waiting.
    """
    try:
        data, fds, _flags, _address = socket.recv_fds(channel, PACKET_BYTES_MAX, 1)
    except (BlockingIOError, InterruptedError):
        raise
    except OSError:
        return b"", []
    for fd in fds:
        # A child started later, such as the next proxy, would inherit it and keep the connection
        # open.
        os.set_inheritable(fd, False)
    return data, fds


def _spawn(settings: str, channel: socket.socket) -> int:
    """Start a proxy process with `channel` as descriptor `CHANNEL_FD`. Return its process id."""
    environment = dict(os.environ)
    # The proxy must run the same code as the server, wherever the server imported it from.
    package = str(Path(__file__).resolve().parents[2])
    paths = [package, *filter(None, [environment.get("PYTHONPATH")])]
    environment["PYTHONPATH"] = os.pathsep.join(paths)
    command = [sys.executable, "-P", "-m", "nbdserver.tls_proxy"]
    arguments = ["--channel-fd", str(CHANNEL_FD), "--settings", settings]
    actions = [(os.POSIX_SPAWN_DUP2, channel.fileno(), CHANNEL_FD)]
    # The embedding program may have replaced `sys.stderr`, or have none.
    with contextlib.suppress(AttributeError, OSError, ValueError):
        actions[:0] = [(os.POSIX_SPAWN_DUP2, sys.stderr.fileno(), number) for number in (1, 2)]
    return os.posix_spawn(
        sys.executable,
        [*command, *arguments],
        environment,
        file_actions=actions,
        # Keep these signals blocked until the new interpreter has set them to be ignored.
        setsigmask=IGNORED_BY_PROXIES,
    )
