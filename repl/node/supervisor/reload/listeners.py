"""The daemon's TCP listeners, which a reload adds, moves and removes.

Closing a listener ends no connection that it has accepted.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass

from repl.api.schema import ListenerStatus
from repl.config.addresses import Address
from repl.config.settings import Config
from repl.messages.errors import ConfigInvalid, ReplError
from repl.node.supervisor.listeners.tcp_listener import Serve, TcpListener
from repl.node.supervisor.reload_steps import Commit


@dataclass(slots=True, eq=False)
class _Setting:
    name: str
    address_of: Callable[[Config], Address | None]
    make_serve: Callable[[], Awaitable[Serve]]
    is_optional: bool
    serve: Serve | None = None
    listener: TcpListener | None = None

    @property
    def address(self) -> Address | None:
        return None if self.listener is None else self.listener.address

    async def server(self) -> Serve:
        if self.serve is None:
            self.serve = await self.make_serve()
        return self.serve


class Listeners:
    """One listener for each setting that has an address. Call `add`, `open`, `start`, `close`."""

    def __init__(self, emit: Callable[..., None]) -> None:
        self._emit = emit
        self._settings: list[_Setting] = []

    def add(
        self,
        setting: str,
        address_of: Callable[[Config], Address | None],
        make_serve: Callable[[], Awaitable[Serve]],
        *,
        is_optional: bool = False,
    ) -> None:
        """Declare a setting. `make_serve` is called once, when the setting first has an address.

        If the port of an optional setting is busy or forbidden, the daemon starts without it.
        """
        self._settings.append(_Setting(setting, address_of, make_serve, is_optional))

    async def open(self, config: Config) -> None:
        """Bind what can be bound now. Raises ReplError for a failure that waiting cannot fix."""
        for setting in self._settings:
            if (address := setting.address_of(config)) is not None:
                setting.listener = TcpListener(address, setting.name, self._emit)
                try:
                    await setting.listener.open()
                except ReplError:
                    if not setting.is_optional:  # Otherwise the listener reports it, and retries.
                        raise

    async def start(self) -> None:
        """Accept connections."""
        for setting in self._settings:
            if setting.listener is not None:
                setting.listener.start(await setting.server())

    async def close(self) -> None:
        """Stop accepting and close the sockets. Idempotent."""
        for setting in self._settings:
            if setting.listener is not None:
                await setting.listener.close()

    def status(self) -> list[ListenerStatus]:
        """Return `listeners` of the node's status."""
        return [each.listener.status() for each in self._settings if each.listener is not None]

    async def check(self, config: Config) -> None:
        """Raise ReplError if a new address cannot be used, as far as that shows without a move."""
        async with AsyncExitStack() as probes:
            for setting, address in self._moves(config).items():
                if address is not None and not self._holders(address):
                    await self._bind(setting, address, probes)

    async def prepare(self, config: Config, undo: AsyncExitStack) -> Commit:
        """Bind the new addresses. An old one is given up first only if it is in the way."""
        moves, bound = self._moves(config), dict[_Setting, TcpListener]()
        wanted = {setting: address for setting, address in moves.items() if address is not None}
        in_the_way = {each for address in wanted.values() for each in self._holders(address)}
        for setting in in_the_way & moves.keys():
            assert setting.listener is not None
            undo.push_async_callback(self._restore, setting)
            await setting.listener.close()
        for setting, address in wanted.items():
            await setting.server()
            bound[setting] = await self._bind(setting, address, undo)

        async def commit() -> None:
            for setting in moves:
                old, setting.listener = setting.listener, bound.get(setting)
                if setting.listener is not None:
                    setting.listener.start(await setting.server())
                if old is not None:
                    await old.close()

        return commit

    def _moves(self, config: Config) -> dict[_Setting, Address | None]:
        wanted = {setting: setting.address_of(config) for setting in self._settings}
        return {each: address for each, address in wanted.items() if address != each.address}

    def _holders(self, address: Address) -> list[_Setting]:
        """Return the settings with the port of `address`. Two host names may mean one address."""
        return [
            each for each in self._settings if each.address and each.address.port == address.port
        ]

    async def _bind(self, setting: _Setting, address: Address, undo: AsyncExitStack) -> TcpListener:
        listener = TcpListener(address, setting.name, self._emit)
        undo.push_async_callback(listener.close)
        await listener.open()
        if listener.obstacle:
            # At boot the address may still come. Here it would replace a listener that works.
            advice = f"correct {setting.name} or add the address, then:  replctl config reload"
            raise ConfigInvalid(f"cannot listen on {address}", listener.obstacle, advice)
        return listener

    async def _restore(self, setting: _Setting) -> None:
        assert setting.address is not None
        setting.listener = TcpListener(setting.address, setting.name, self._emit)
        with contextlib.suppress(ReplError):  # the listener reports it, and keeps trying
            await setting.listener.open()
        setting.listener.start(await setting.server())
