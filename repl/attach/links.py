"""A connection to a volume's export on any node, over the path that devices take."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator, Sequence
from typing import Final

from repl.api.client import Client
from repl.attach.client.connect import NoConnection
from repl.attach.holding import route_to
from repl.attach.monitor.holder_link import Replica, ReplicaLink, dial, dial_locally
from repl.messages.errors import ReplError
from repl.system.tls.files import Contexts

ADMISSION_S: Final = 10.0


@contextlib.contextmanager
def linked(
    client: Client, volume: str, nodes: Sequence[str], ticket: str
) -> Iterator[socket.socket]:
    """Yield a blocking socket, before NBD's handshake, to one of `nodes` that admits the ticket.

    This node is asked first. Raises NoConnection or ReplError.
    """
    files, replicas = route_to(client, volume)
    contexts = None if files is None else Contexts(files)
    asked = [each for each in replicas if each.node in nodes]
    asked.sort(key=lambda each: not each.local_path)
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        link = loop.run_until_complete(_first_admitted(asked, ticket, contexts))
        # The loop goes on, because it runs the connection's TLS.
        thread = threading.Thread(target=loop.run_forever, name="link", daemon=True)
        thread.start()
        try:
            link.sock.setblocking(True)
            yield link.sock
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            link.cut()


async def _first_admitted(
    replicas: Sequence[Replica], ticket: str, contexts: Contexts | None
) -> ReplicaLink:
    failures = {each.node: "it has no address" for each in replicas}
    for replica in replicas:
        for address in [None] if replica.local_path else replica.addresses:
            try:
                async with asyncio.timeout(ADMISSION_S):
                    return await _admitted(replica, address, ticket, contexts)
            except ReplError as error:
                failures[replica.node] = error.why or error.what
            except (OSError, ValueError, KeyError, TypeError) as error:
                failures[replica.node] = str(error) or "no answer"
    told = "; ".join(f"{node}: {why}" for node, why in failures.items())
    raise NoConnection(told or "no node is known to have it")


async def _admitted(
    replica: Replica, address: tuple[str, int] | None, ticket: str, contexts: Contexts | None
) -> ReplicaLink:
    """Connect to an address, or without one to this node's own daemon."""
    link = dial_locally(replica) if address is None else await dial(replica, address)
    if link is None:
        raise ConnectionError("its daemon does not listen")
    try:
        await link.ask_admission(ticket, contexts)
    except BaseException:
        link.cut()
        raise
    return link
