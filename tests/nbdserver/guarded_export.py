"""An export behind a reconnect barrier. Each of its clients has a backend of its own."""

from __future__ import annotations

import asyncio
import socket

from nbdserver.connection import Connection
from nbdserver.limits import Limits
from nbdserver.ordering.reconnect_barrier import ReconnectBarrier
from tests.nbdserver.held_backend import Served
from tests.nbdserver.raw_client import write


class GuardedExport:
    """The connections to one export, started through a `ReconnectBarrier`."""

    def __init__(self, leave_s: float = 20.0) -> None:
        self.gone: list[Connection] = []
        self.barrier = ReconnectBarrier(asyncio.get_running_loop(), leave_s, self.gone.append)

    def connect(
        self,
        limits: Limits | None = None,
        *,
        tcp: bool = False,
        wire: socket.socket | None = None,
    ) -> Served:
        served = Served(limits, tcp=tcp, start=False, wire=wire)
        self.barrier.begin(served.connection)
        return served

    def assert_empty(self, *everybody: Served) -> None:
        assert not self.barrier.connections
        assert len(self.gone) == len(everybody)
        for each in everybody:
            each.client.close()


async def works(served: Served) -> None:
    await served.client.send(write(0, b"x", cookie=9))
    await served.held(1)
    served.backend.answer()
    assert await served.client.reply() == (0, 9)
