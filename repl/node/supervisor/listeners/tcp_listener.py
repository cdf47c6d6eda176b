"""The listener for one configured TCP address, bound as soon as the machine has that address.

At boot an address may be unconfigured or tentative, and a host name may not resolve yet. The daemon
runs without the listener meanwhile, and reports that in status and events. It polls instead of
binding with IP_FREEBIND, which would silently accept a mistyped address.

For a host name, it listens on each resolved address that this machine has, and rebinds when the
addresses change. It never closes established connections.
"""

from __future__ import annotations

import asyncio
import errno
import shlex
import socket
from collections.abc import Callable, Coroutine
from typing import Any, Final

from repl.api.schema import ListenerStatus
from repl.config.addresses import Address, numeric_host
from repl.config.resolver import Endpoint, Resolver
from repl.messages.errors import ReplError
from repl.messages.steps import Advice, Step
from repl.node.supervisor.listeners.sockets import listen_failure, listen_tcp
from repl.node.tasks import Tasks
from repl.system.background import spawn

#: The interval between checks: `RETRY_S` while not listening, `RECHECK_S` while listening.
RETRY_S: Final = 0.5
RECHECK_S: Final = 3.0
#: How long one check, and so the daemon's start, waits for the name service.
LOOKUP_S: Final = 1.0
#: Errors of `bind` which mean that the machine lacks the address, its interface, or IPv6.
ABSENT: Final = frozenset({errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENXIO, errno.EAFNOSUPPORT})

#: Accepts connections on a listening socket until it is cancelled.
Serve = Callable[[socket.socket], Coroutine[Any, Any, None]]


class TcpListener:
    """The sockets of one `listen` or `metrics` setting. Call `open`, `start`, then `close`."""

    def __init__(self, address: Address, setting: str, emit: Callable[..., None]) -> None:
        """`setting` is the configuration key. `emit(code, text, **fields)` emits an event."""
        self.address = address
        self._setting = setting
        self._emit = emit
        self._resolver = Resolver(address)
        self._bound: dict[Endpoint, socket.socket] = {}
        self._accepting: dict[Endpoint, asyncio.Task[None]] = {}
        #: The bound endpoints that the address currently resolves to and that this machine has.
        self._usable: list[Endpoint] = []
        #: Why no socket is listening: the bare cause, the sentence, and the command to run. All are
        #: empty while one listens.
        self.obstacle = self._why = ""
        self._next = Advice()
        self._watching = Tasks()

    async def open(self) -> None:
        """Bind what can be bound now. Raises ReplError for a failure that waiting cannot fix."""
        failure = await self._check()
        if failure is not None:
            raise failure

    def start(self, serve: Serve) -> None:
        """Run `serve` for each socket, also for those that are bound later."""
        self._watching.start(self._watch(serve), f"watch {self._setting}", essential=True)

    async def close(self) -> None:
        """Stop accepting and close the sockets. Idempotent."""
        await self._watching.close()
        for endpoint in list(self._bound):
            await self._unbind(endpoint)

    def status(self) -> ListenerStatus:
        """Return this listener's element of `listeners` in the status."""
        return {
            "setting": self._setting,
            "address": str(self.address),
            "listening": [str(endpoint) for endpoint in self._usable],
            "waiting": bool(self._why),
            "why": self._why,
            **self._next.to_json(),
        }

    async def _watch(self, serve: Serve) -> None:
        loop = asyncio.get_running_loop()
        # Emit no event for a numeric address that works from the start.
        is_numeric = numeric_host(self.address.host) is not None
        reported = ("", set(self._usable) if is_numeric else set())
        while True:
            for endpoint, sock in self._bound.items():
                if endpoint not in self._accepting:
                    task = spawn(loop, serve(sock), f"accept on {endpoint}", essential=True)
                    self._accepting[endpoint] = task
            if reported != (self._why, set(self._usable)):
                reported = (self._why, set(self._usable))
                self._emit_state()
            await asyncio.sleep(RETRY_S if self._why else RECHECK_S)
            await self._check()

    def _emit_state(self) -> None:
        fields = {"setting": self._setting, "address": str(self.address)}
        if self._why:
            self._emit("ADDRESS_WAITING", f"{self._why}. Next: {self._next}", **fields)
        else:
            where = ", ".join(map(str, self._usable))
            self._emit("ADDRESS_READY", f"{self._setting}: listening on {where}", **fields)

    async def _check(self) -> ReplError | None:
        """Make the sockets match the address. Return a failure that needs an operator, if any."""
        host = self.address.host
        try:
            async with asyncio.timeout(LOOKUP_S):
                wanted = await self._resolver.resolve(LOOKUP_S / 2)
        except OSError as error:
            # Sockets that were bound under the name's last addresses still work.
            self._usable = [endpoint for endpoint in self._usable if _is_present(endpoint)]
            command = "ip address" if "%" in host else f"getent ahosts {shlex.quote(host)}"
            self._note(error.strerror or f"the lookup of {host} has not finished", command)
            return None
        failure = None
        for endpoint in wanted:
            failure = self._bind(endpoint) or failure
        self._usable = [each for each in wanted if each in self._bound and _is_present(each)]
        if failure is not None:
            self._note(failure.why, f"ss -ltnp 'sport = :{self.address.port}'")
        else:
            hosts = " or ".join(sorted(endpoint.host for endpoint in wanted))
            self._note(f"no network interface of this machine is ready with {hosts}", "ip address")
        if self._usable:
            for endpoint in self._bound.keys() - wanted:
                await self._unbind(endpoint)
        return failure

    def _note(self, reason: str, command: str) -> None:
        """If no socket is listening, record the reason and the command to run. Else clear them."""
        self.obstacle = self._why = ""
        self._next = Advice()
        if not self._usable:
            self.obstacle = reason
            self._why = f"{self._setting} waits for {self.address}: {reason}"
            self._next = Advice(
                Step(command=command),
                Step(
                    f"repld keeps trying; if the address is wrong, correct {self._setting}, then",
                    "replctl config reload",
                ),
            )

    def _bind(self, endpoint: Endpoint) -> ReplError | None:
        if endpoint not in self._bound:
            try:
                self._bound[endpoint] = listen_tcp(endpoint)
            except OSError as error:
                if error.errno not in ABSENT:
                    return listen_failure(error, endpoint, self._setting)
        return None

    async def _unbind(self, endpoint: Endpoint) -> None:
        if (task := self._accepting.get(endpoint)) is not None:
            task.cancel()
            await asyncio.wait([task])
            del self._accepting[endpoint]
        self._bound.pop(endpoint).close()


def _is_present(endpoint: Endpoint) -> bool:
    """Return whether the machine still has the address. A bound socket survives its removal."""
    if endpoint.host == "::":
        return True
    try:
        with socket.socket(endpoint.family, socket.SOCK_STREAM) as probe:
            probe.bind(endpoint._replace(port=0).sockaddr)
    except OSError as error:
        return error.errno not in ABSENT
    return True
