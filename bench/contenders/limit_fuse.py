"""The C baseline behind our driver `fuse`. It shows what the device path costs without `repld`."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator
from dataclasses import replace

from bench.contender import Place, Served
from bench.contenders.limit import Limit
from repl.attach.client.connect import dial
from repl.attach.client.fuse_relay import RelayLink
from repl.attach.drivers.fuse import FuseDriver

EXPORT = "baseline"
HANDSHAKE_S = 10.0


class LimitThroughFuse(Limit):
    """The baseline serves one client at a time, so the device also takes the place of its URI."""

    def missing(self) -> str:
        if os.geteuid() != 0:
            return "attaching a device needs root"
        return super().missing()

    @contextlib.contextmanager
    def serve(self, place: Place) -> Iterator[Served]:
        with super().serve(place) as served, asyncio.Runner() as runner:
            address = served.uri.partition("socket=")[2]
            connection, _offer = dial(address, EXPORT, HANDSHAKE_S)
            link = RelayLink(spin=True)
            driver = FuseDriver(place.folder)
            driver.link = link
            driver.size_bytes = place.size_bytes
            runner.run(link.take_server(connection))
            try:
                device = driver.attach(address, EXPORT)
                yield replace(served, uri=str(device))
            finally:
                driver.force_detach(None)
                runner.run(_close(link))


async def _close(link: RelayLink) -> None:
    link.drop_server()
