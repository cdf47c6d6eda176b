"""The C baseline behind our driver `fuse`. It shows what the device path costs without `repld`."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from bench.contender import Place, Served
from bench.contenders.limit import NODE, Limit, tls_files
from bench.contenders.ours import Tls
from bench.processes import ContenderBroke
from repl.attach.client.connect import NoConnection, connected, dial
from repl.attach.client.fuse_relay import RelayLink
from repl.attach.client.tls_opening import secure_order
from repl.attach.drivers.fuse import FuseDriver
from repl.system.tls.files import TlsFiles

EXPORT = "baseline"
HANDSHAKE_S = 10.0
REASON_BYTES_MAX = 4096


class LimitThroughFuse(Limit):
    """The baseline serves one client at a time, so the device also takes the place of its URI.

    With `Tls.EVERYWHERE`, the driver's relay encrypts, as it does for a holder without a replica.
    """

    def missing(self) -> str:
        if os.geteuid() != 0:
            return "attaching a device needs root"
        return super().missing()

    @contextlib.contextmanager
    def serve(self, place: Place) -> Iterator[Served]:
        with super().serve(place) as served, asyncio.Runner() as runner:
            address = served.uri.rpartition("socket=")[2]
            files = tls_files(place) if self._tls is Tls.EVERYWHERE else None
            link = RelayLink(spin=True)
            driver = FuseDriver(place.folder)
            driver.link = link
            driver.size_bytes = place.size_bytes
            try:
                # `attach` starts the relay, which TLS needs, and then waits for the connection.
                with ThreadPoolExecutor(1) as thread:
                    joining = thread.submit(runner.run, _join(link, address, files))
                    try:
                        device = driver.attach(address, EXPORT)
                    finally:
                        joining.result()
                yield replace(served, uri=str(device))
            finally:
                driver.force_detach(None)
                runner.run(_close(link))


async def _join(link: RelayLink, address: str, files: TlsFiles | None) -> None:
    """Give the relay its connection to the baseline. Or else end it, and raise ContenderBroke."""
    connect = None if files is None else functools.partial(_secured, link, address, files)
    try:
        connection, _offer = dial(address, EXPORT, HANDSHAKE_S, connect)
    except NoConnection as error:
        link.drop_client()
        raise ContenderBroke(f"the relay cannot reach the C baseline: {error}") from error
    await link.take_server(connection)


def _secured(link: RelayLink, address: str, files: TlsFiles, timeout_s: float) -> socket.socket:
    """Have the relay shake hands, and return a socket that leads into its session."""
    near, far = socket.socketpair()
    with contextlib.ExitStack() as on_failure:
        on_failure.enter_context(far)
        with near, connected(address, timeout_s) as wire:
            link.secure(secure_order(files, NODE, "", far), wire, near)
        far.settimeout(timeout_s)
        if (first := far.recv(1)) != b"\n":
            raise ConnectionError((first + far.recv(REASON_BYTES_MAX)).decode(errors="replace"))
        on_failure.pop_all()
    return far


async def _close(link: RelayLink) -> None:
    link.drop_server()
