"""The connections of a machine that may be a stranger. None goes beyond the preamble."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Collection, Sequence
from typing import Final

from repl.config.addresses import Address, numeric_host
from repl.config.resolver import Resolver
from repl.config.settings import Config
from repl.link import preamble
from repl.link.causes import LinkFailure
from repl.link.dialer import Dialer
from repl.link.preamble import Preamble, PreambleError

#: A node behind NAT may wait this long at each start, so it is short.
CONNECT_TIMEOUT_S: Final = 0.5
ANSWER_TIMEOUT_S: Final = 2.0
ACCEPT_PAUSE_S: Final = 0.5


async def does_namesake_answer(config: Config, address: Address, *, is_stranger: bool) -> bool:
    """Return whether a daemon with this node's name answers at an address.

    is_stranger: also tell that daemon that this machine is one.
    """
    if await _leads_to_loopback(address):
        return False
    volume = preamble.FROM_STRANGER if is_stranger else preamble.NO_VOLUME
    return await _refusal_of(config, config.node.name, [address], volume) == "own-address"


async def announce(config: Config, node: str, addresses: Sequence[Address]) -> None:
    """Tell another node that this machine is a stranger, so that its status shows that."""
    await _refusal_of(config, node, addresses, preamble.FROM_STRANGER)


async def _leads_to_loopback(address: Address) -> bool:
    """Return whether a name means "this machine" on every machine, as /etc/hosts can make it."""
    if address.is_loopback or numeric_host(address.host) is not None:
        return False
    with contextlib.suppress(OSError):
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            endpoints = await Resolver(address).resolve(CONNECT_TIMEOUT_S)
        return any(Address(each.host, each.port).is_loopback for each in endpoints)
    return False


async def _refusal_of(config: Config, node: str, addresses: Sequence[Address], volume: str) -> str:
    """Send the preamble of a call. Return the code with which it is refused, or ""."""
    dialer = Dialer(
        asyncio.get_running_loop(),
        Preamble(volume, config.node.name, node, config.tls is not None, call=True),
        [(each.host, each.port) for each in addresses],
        lambda _sock: None,
        lambda _address, _cause: None,
        connect_timeout_s=CONNECT_TIMEOUT_S,
        backoff_max_s=0,
        offer_s=ANSWER_TIMEOUT_S,
    )
    try:
        (await dialer.connect_once()).close()
    except LinkFailure as failure:
        return failure.cause.refusal[0] if failure.cause.refusal else ""
    return ""


async def watch_dials(
    node: str, senders: Collection[str], on_dialled: Callable[[], None], listening: socket.socket
) -> None:
    """Call `on_dialled` for each connection from one of `senders` to `node`, and close it."""
    loop = asyncio.get_running_loop()
    while True:
        try:
            sock, _remote = await loop.sock_accept(listening)
        except OSError:
            await asyncio.sleep(ACCEPT_PAUSE_S)
            continue
        with sock, contextlib.suppress(OSError, PreambleError):
            sock.setblocking(False)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                asked = await _read_preamble(sock)
            # A device of this machine dials its own node, wherever the node's address leads.
            if asked.expected == node and asked.sender in senders and not asked.device:
                on_dialled()


async def _read_preamble(sock: socket.socket) -> Preamble:
    loop = asyncio.get_running_loop()
    received = b""
    while missing_bytes := preamble.PREAMBLE_BYTES - len(received):
        part = await loop.sock_recv(sock, missing_bytes)
        if not part:
            break
        received += part
    return preamble.decode(received)
