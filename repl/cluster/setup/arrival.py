"""Waiting until a machine that has just joined shows that its voter and its daemon work."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from repl.cluster.setup import files, host
from repl.cluster.setup.description import VOTER_CLIENT_PORT, VOTER_PEER_PORT, Machine
from repl.config.settings import load_config
from repl.messages.errors import ReplError
from repl.messages.steps import Advice, Step
from repl.system.tls.files import TlsFiles

if TYPE_CHECKING:
    from repl.cluster.etcd.catalogue import EtcdCatalogue

#: How long the nodes get to report free space, which the next command may expect.
WAIT_S: Final = 15.0
#: After this long without a sign of its own voter or daemon, the join fails.
DEADLINE_S: Final = 60.0
POLL_PAUSE_S: Final = 0.2


def wait_for_voter(machine: Machine) -> None:
    """Return once the machine's voter listens. Raises ReplError.

    systemd calls the unit started as soon as its script runs, also if etcd then exits.
    """
    until_s = time.monotonic() + DEADLINE_S
    while not _has_voter(machine):
        if time.monotonic() >= until_s:
            raise ReplError(
                f"{machine.name} is installed, but its voter does not run.",
                f"nothing listens on port {VOTER_CLIENT_PORT} after {DEADLINE_S:g} s",
                Advice(
                    Step("find the cause", "journalctl -e -u repl-voter"), "then repeat the command"
                ),
                code="CLUSTER_START_FAILED",
            )
        time.sleep(POLL_PAUSE_S)


def wait_listed(voters: Sequence[Machine], node: Machine) -> list[str]:
    """Wait until `node` reports to etcd, and return the warnings. Raises ReplError if it does not.

    Without a majority of the voters, as on a cluster's first machine, no node can report, so
    return at once. `node` must be installed on this machine.
    """
    running = [each for each in voters if _has_voter(each)]
    if 2 * len(running) > len(voters):
        asyncio.run(_connect_and_wait(running, node))
        return []
    if any(each.name == node.name for each in voters):
        return []
    return [
        f"{node.name} reaches only {len(running)} of {len(voters)} voters on port "
        f"{VOTER_CLIENT_PORT}. It gets no volume until it reaches a majority."
    ]


def _has_voter(machine: Machine) -> bool:
    return host.is_listening(machine.address, VOTER_CLIENT_PORT)


async def _connect_and_wait(voters: list[Machine], node: Machine) -> None:
    # Imported here, because aiohttp would slow down every other join.
    from repl.cluster.etcd.catalogue import EtcdCatalogue
    from repl.cluster.setup.membership import connected

    prefix = load_config(Path("/", files.CONFIGURATION)).failover.prefix
    tls = TlsFiles(*files.tls_names(f"/{files.VOTER_TLS}", node.name))
    async with connected(voters, tls) as client:
        others = [each.name for each in voters if each.is_node]
        await wait_for_report(EtcdCatalogue(client, prefix), node.name, others)


async def wait_for_report(etcd: EtcdCatalogue, node: str, others: Collection[str]) -> None:
    """Return once `node` has renewed its report. Raises ReplError after `DEADLINE_S`.

    A report that is there already may be from the lost machine that this one replaces. For up to
    `WAIT_S`, also wait until `node` and the `others` report free space.
    """
    from repl.cluster.etcd.causes import EtcdError

    began_s = time.monotonic()
    while True:
        why = "etcd answers, and has no new report from its daemon"
        try:
            await etcd.poll()
            await etcd.read_reports()
        except EtcdError as error:
            why = f"etcd cannot be used: {error}"
        waited_s = time.monotonic() - began_s
        if node in etcd.reports and node not in etcd.unconfirmed():
            with_space = {name for name, each in etcd.reports.items() if each.capacity_bytes}
            if {node, *others} <= with_space or waited_s >= WAIT_S:
                return
        elif waited_s >= DEADLINE_S:
            raise ReplError(
                f"{node} is installed and started, but has not reported to the cluster.",
                why,
                Advice(
                    Step(
                        f"let the voters reach port {VOTER_PEER_PORT} of each other, and read",
                        "replctl status",
                    ),
                    "then repeat the command",
                ),
                code="CLUSTER_START_FAILED",
            )
        await asyncio.sleep(POLL_PAUSE_S)
