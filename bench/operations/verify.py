"""How fast a verify reads, the space of its digests, and what it leaves to a busy client.

Both backings are on one disk. So the disk's speed is that of fio reading both files at once, with
direct I/O. Each sample is a ratio of two measurements that directly follow each other.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

from bench import fio
from bench.operations.figure import Figure
from repl.api.client import Client
from repl.api.commands import VerifyShow, VerifyStart, VerifyStop
from tests.support.daemon import Node, VolumeSpec
from tests.support.pair import Pair

SIZE_BYTES = 2 << 30
ROUNDS = 3
CLIENT_S = 2
POLL_S = 0.02
WORKLOADS = {
    "4 KiB random writes, depth 16": fio.Workload("randwrite", 4096, 16),
    "1 MiB reads, depth 4": fio.Workload("read", 1 << 20, 4),
}


def measure(directory: Path) -> list[Figure]:
    """Return the verify's share of the disk's speed, and each client's share of its own."""
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        for node in pair.nodes:
            node.disk_folder = directory / f"verify-{node.name}"
            node.disk_folder.mkdir()
            node.write_config()
        pair.start_in_sync(pair.alpha)
        first, rates = [], []
        for _ in range(ROUNDS):
            fio.run(fio.fill_arguments(pair.alpha.uri(), SIZE_BYTES))  # this drops all digests
            os.sync()
            disk = _disk_rate(pair)
            first.append(verify_rate(pair.alpha) / disk)
            rates.append((_disk_rate(pair), verify_rate(pair.alpha)))
        digests_bytes = (pair.alpha.state_dir / "digests/r0").stat().st_blocks * 512
        figures = [
            Figure("Digests / the data", [100 * digests_bytes / SIZE_BYTES], "%", at_most=0.1),
            Figure("Idle verify that stores all digests / the disk", first, at_least=0.7),
            Figure("Idle verify / the disk", [ours / disk for disk, ours in rates], at_least=0.7),
            Figure("Idle verify, on each node", [ours / (1 << 20) for _, ours in rates], "MiB/s"),
        ]
        for name, workload in WORKLOADS.items():
            shares = [_client_share(pair.alpha, workload) for _ in range(ROUNDS)]
            figures.append(Figure(f"{name}: during a verify / alone", shares, at_least=0.7))
    return figures


def _disk_rate(pair: Pair) -> float:
    command = ["fio", "--readonly", "--rw=read", "--bs=1m", "--direct=1", "--ioengine=libaio"]
    command += ["--iodepth=4", f"--size={SIZE_BYTES}", "--output-format=json"]
    for node in pair.nodes:
        command += [f"--name={node.name}", f"--filename={node.backing()}"]
    return float(min(job["read"]["bw_bytes"] for job in json.loads(fio.run(command))["jobs"]))


def verify_rate(node: Node, volume: str = "r0") -> float:
    """Verify the whole volume, and return the bytes per second."""
    client = Client(str(node.control))
    size_bytes = int(node.volume(volume)["size_bytes"])
    client.run(VerifyStart(), volume)
    begun_s = time.monotonic()
    while (found := client.run(VerifyShow(), volume)["verify"])["run"]["state"] == "running":
        time.sleep(POLL_S)
    assert (found["run"]["done_bytes"], found["differing_bytes"]) == (size_bytes, 0), found
    return size_bytes / (time.monotonic() - begun_s)


def _client_share(node: Node, workload: fio.Workload) -> float:
    client, command = (
        Client(str(node.control)),
        fio.arguments(workload, node.uri(), SIZE_BYTES, CLIENT_S),
    )
    alone = fio.parse(fio.run(command)).iops

    def keep_verifying() -> None:
        client.run(VerifyStart(), "r0")  # it joins a verify that still runs

    keep_verifying()
    during = fio.parse(fio.run(command, watch=keep_verifying)).iops
    client.run(VerifyStop(), "r0")
    return during / alone
