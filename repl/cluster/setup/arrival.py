"""Waiting until a node that has just joined can get a replica, as the next command may expect."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from repl.cluster.setup import files, host
from repl.cluster.setup.description import VOTER_CLIENT_PORT, Machine
from repl.config.settings import load_config
from repl.system.tls.files import TlsFiles

WAIT_S: Final = 15.0
POLL_PAUSE_S: Final = 0.2


def wait_listed(voters: Sequence[Machine], node: Machine) -> None:
    """Wait until `node`, and the nodes whose voters run, have reported their room to etcd.

    Give up after `WAIT_S`. Without a majority of the voters, as on a cluster's first machine,
    return at once. `node` must be installed on this machine.
    """
    running = [each for each in voters if each.name == node.name or _has_voter(each)]
    if 2 * len(running) > len(voters):
        wanted = {node.name, *(each.name for each in running if each.is_node)}
        with contextlib.suppress(TimeoutError):
            asyncio.run(_wait(running, node, wanted))


def _has_voter(machine: Machine) -> bool:
    return host.is_listening(machine.address, VOTER_CLIENT_PORT)


async def _wait(voters: list[Machine], node: Machine, wanted: set[str]) -> None:
    # Imported here, because aiohttp would slow down every other join.
    from repl.cluster.etcd.catalogue import EtcdCatalogue
    from repl.cluster.etcd.causes import EtcdError
    from repl.cluster.setup.membership import connected

    prefix = load_config(Path("/", files.CONFIGURATION)).failover.prefix
    tls = TlsFiles(*files.tls_names(f"/{files.VOTER_TLS}", node.name))
    async with connected(voters, tls) as client, asyncio.timeout(WAIT_S):
        etcd = EtcdCatalogue(client, prefix)
        while True:
            with contextlib.suppress(EtcdError):
                await etcd.poll()
                await etcd.read_reports()
            if wanted <= {name for name, each in etcd.reports.items() if each.capacity_bytes}:
                return
            await asyncio.sleep(POLL_PAUSE_S)
