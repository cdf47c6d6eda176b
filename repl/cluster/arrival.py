"""Waiting until a node that has just joined can get a replica, as the next command may expect."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path
from typing import Final

from repl.cluster import files
from repl.cluster.description import VOTER_CLIENT_PORT, Cluster, Machine
from repl.config.settings import load_config
from repl.tls.files import TlsFiles

WAIT_S: Final = 15.0
POLL_PAUSE_S: Final = 0.2
CONNECT_TIMEOUT_S: Final = 0.5


def wait_listed(cluster: Cluster, node: Machine) -> None:
    """Wait until `node`, and the nodes whose voters run, have reported their room to etcd.

    Give up after `WAIT_S`. Without a majority of the voters, as on a cluster's first machine,
    return at once. `node` must be installed on this machine.
    """
    running = [each for each in cluster.voters if each.name == node.name or _has_voter(each)]
    if 2 * len(running) > len(cluster.voters):
        wanted = {node.name, *(each.name for each in running if each.is_node)}
        with contextlib.suppress(TimeoutError):
            asyncio.run(_wait(running, node, wanted))


def _has_voter(machine: Machine) -> bool:
    address = (machine.address, VOTER_CLIENT_PORT)
    with contextlib.suppress(OSError), socket.create_connection(address, CONNECT_TIMEOUT_S):
        return True
    return False


async def _wait(voters: list[Machine], node: Machine, wanted: set[str]) -> None:
    # Imported here, because aiohttp would slow down every other join.
    from repl.cluster.membership import connected
    from repl.etcd.catalogue import EtcdCatalogue
    from repl.etcd.causes import EtcdError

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
