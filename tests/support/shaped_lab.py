"""A `Lab` whose links can be made slow, and clients that keep a deep queue of large writes.

    with shaped_lab(volumes=8, has_tls=True) as lab:
        lab.shape(10)
        with flooding(lab.uris()):
            lab.carry(seconds=6)
            lab.unshape()

The bottlenecks are the switch's ports towards the two nodes. All volumes and etcd share them.
"""

from __future__ import annotations

import contextlib
import json
import random
import subprocess
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from repl.cli.main import main
from repl.cluster.setup.voter import HEARTBEATS_PER_ELECTION, election_timeout_ms
from repl.core.model.failover import LEASE_DEFAULT_S
from tests.support import libnbd
from tests.support.daemon import MIB, Node, VolumeSpec, wait_for
from tests.support.lab import Lab
from tests.support.lab_machine import NETWORKS
from tests.support.patience import PATIENCE

#: A bottleneck queues this much before it drops a packet, so only the senders keep the queue short.
QUEUE = "3s"
DEADLINE_S = 60 * PATIENCE


class ShapedLab(Lab):
    """Each of its volumes is primary on alpha."""

    _bytes_per_s = 0.0

    @property
    def names(self) -> list[str]:
        return [volume.name for volume in self.alpha.volumes]

    def uris(self, node: Node | None = None) -> list[str]:
        return [(node or self.alpha).uri(name) for name in self.names]

    def shape(self, mbit_per_s: int) -> None:
        """Limit what reaches each node to this rate."""
        self._bytes_per_s = mbit_per_s * 1e6 / 8
        bucket = ("tbf", "rate", f"{mbit_per_s}mbit", "burst", "16kb", "latency", QUEUE)
        for node in self.nodes:
            self._tc("qdisc", "replace", "dev", f"{node.name}0", "root", *bucket)

    def unshape(self) -> None:
        """Lift the limit. Deleting the queues would lose their packets."""
        self.shape(10_000)

    def carry(self, seconds: float) -> None:
        """Wait until one of the links has carried as much as it can in that time."""
        before = self._carried_bytes()

        def is_carried() -> bool:
            most_bytes = max(
                now - then for now, then in zip(self._carried_bytes(), before, strict=True)
            )
            return most_bytes >= seconds * self._bytes_per_s

        disconnections = self.disconnections()
        wait_for(
            lambda: is_carried() or self.disconnections() != disconnections,
            DEADLINE_S,
            "the link is busy",
        )

    def disconnections(self) -> list[dict[str, object]]:
        """Return alpha's events of lost connections."""
        return self.alpha.events("PEER_DISCONNECTED")

    def generations(self) -> list[object]:
        """Return each volume's generation, which changes when a replica leaves or joins."""
        return [volume["generation"] for volume in self.alpha.status()["volumes"]]

    def etcd_term(self) -> int:
        """Return a number that grows with each election."""
        return int(self.voters["witness"].status()["raftTerm"])

    def _carried_bytes(self) -> list[int]:
        queues = json.loads(self._tc("-s", "-j", "qdisc", "show"))
        return [queue["bytes"] for queue in queues if queue["kind"] == "tbf"]

    def _tc(self, *arguments: str) -> bytes:
        command = self.switch.inside("tc", *arguments)
        return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout


@contextlib.contextmanager
def shaped_lab(
    *, volumes: int, has_tls: bool, size_bytes: int = 64 * MIB, options: tuple[str, ...] = ()
) -> Iterator[ShapedLab]:
    """Yield a running lab with the lease and etcd's timing of a new cluster."""
    specs = tuple(VolumeSpec(f"r{number}", size_bytes, options) for number in range(volumes))
    with ShapedLab.make(specs, {"peer_timeout_s": 5.0}, lease_s=LEASE_DEFAULT_S) as lab:
        election_ms = election_timeout_ms(LEASE_DEFAULT_S)
        for voter in lab.voters.values():
            voter.options = [
                f"--heartbeat-interval={election_ms // HEARTBEATS_PER_ELECTION}",
                f"--election-timeout={election_ms}",
            ]
        if has_tls:
            assert main(["tls", "init", str(lab.folder / "tls"), "alpha", "beta"]) == 0
        for node in lab.nodes:
            node.tls_folder = lab.folder / "tls" if has_tls else None
            node.write_config()
            # Debian's default fills a bottleneck's queue. The host's own may be a gentler one.
            route = ("route", "change", f"{NETWORKS[0]}.0/24", "dev", "eth0", "congctl", "cubic")
            changed = node.machine.call("ip", *route)
            assert changed.returncode == 0, changed.stderr
        lab.start()
        for name in lab.names:
            if lab.wait_serving(name) is not lab.alpha:
                lab.alpha.ctl_ok("switch", name, "--to", "alpha")
                lab.wait_ready(name)
        yield lab


@contextlib.contextmanager
def flooding(
    uris: Sequence[str], *, request_bytes: int = MIB, depth: int = 64, reads: bool = False
) -> Iterator[None]:
    """Keep `depth` sequential requests in flight on each export. At the end, await them."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(uris)) as pool:
        clients = [pool.submit(_flood, uri, request_bytes, depth, reads, stop) for uri in uris]
        try:
            yield
        finally:
            stop.set()
        for client in clients:
            client.result(DEADLINE_S)


def _flood(uri: str, request_bytes: int, depth: int, reads: bool, stop: threading.Event) -> None:
    nbd = libnbd.load()
    handle = nbd.NBD()
    handle.connect_uri(uri)
    # Each block differs from its neighbours, so a piece that lands in the wrong place shows.
    data = random.randbytes(request_bytes)
    in_flight: list[int] = []
    offset = 0
    while in_flight or not stop.is_set():
        while len(in_flight) < depth and not stop.is_set():
            if reads:
                in_flight.append(handle.aio_pread(nbd.Buffer(request_bytes), offset))
            else:
                in_flight.append(handle.aio_pwrite(data, offset))
            offset = (offset + request_bytes) % handle.get_size()
        handle.poll(100)
        in_flight = [each for each in in_flight if not handle.aio_command_completed(each)]
    handle.shutdown()
