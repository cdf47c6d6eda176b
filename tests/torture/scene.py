"""What the torture plays on: two nodes, the link between them, the book, the clients, an operator.

The operator heals everything at the end of a round and gives plain commands only; he vouches for a
dead node (`faults.fail_over`) only where he knows that it is dead and that nothing was acknowledged
without the other. So every violation that the ledger finds is a bug.

The nodes of a scene with `Hardware` can get sick.

With the etcd engine there are three voters too, and no command is ever given.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import (
    MIB,
    CommandFailed,
    Json,
    Node,
    VolumeSpec,
    process_group_members,
    wait_for,
)
from tests.support.etcd import Voters
from tests.support.lab import is_ready
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair, is_in_sync
from tests.support.probes import no_network_namespaces
from tests.support.small_disk import small_disk
from tests.support.wire import CountingProxy
from tests.torture import io_limits, lane, priorities
from tests.torture.backups import Backups
from tests.torture.book import Book
from tests.torture.hardware import Hardware
from tests.torture.plan import Load, RoundPlan
from tests.torture.rules import HINDERED, VOLUME, WELL_DEADLINE_S, TortureFailed
from tests.torture.snapshots import Snapshots

SIZE_BYTES = 16 * MIB
BLOCK_BYTES = 4096
#: Short, so that a round of seconds outlasts them; the configuration takes no less for a worker.
TIMEOUTS = {"peer_timeout_s": 2.0, "reconnect_grace_s": 0.5, "worker_timeout_s": 3.0}
SICK_TIMEOUTS = TIMEOUTS | {"disk_timeout_s": 3.0}
LEASE_S = 1.0
#: Each node's probe has so many blocks at the end of the volume.
PROBE_BLOCKS = 32
#: The blocks before those belong to no client, and are damaged silently.
COLD = range(SIZE_BYTES // BLOCK_BYTES - 2 * PROBE_BLOCKS)[-64:]
#: The blocks before those get so few writes that many are a block's first since a snapshot.
QUIET_BLOCKS = 1024
QUIET_PAUSE_S = 0.1
#: What no log may hold: a process that ended by a bug of its own.
BUG_MARKS = ("Traceback (most recent call last)", "AssertionError")

Mend = Callable[[], None]


class QuietClient(LedgerClient):
    """A client that rarely writes. Beside the others alone, every change map would be full."""

    _due_s = 0.0

    def _issue(self, handle: Any, open_versions: set[int]) -> bool:
        if time.monotonic() < self._due_s:
            return False
        self._due_s = time.monotonic() + QUIET_PAUSE_S
        return super()._issue(handle, open_versions)


def can_mount() -> bool:
    """Whether this user may mount a small disk to fill up."""
    return os.geteuid() == 0


def can_sicken() -> bool:
    """Whether this user may give the nodes `Hardware`."""
    has_devices = all(map(os.path.exists, ("/dev/fuse", "/dev/loop-control")))
    return can_mount() and has_devices and not no_network_namespaces()


@dataclass
class Scene:
    """Two nodes that run, one of them primary."""

    pair: Pair
    wire: CountingProxy
    ledger: Book
    snapshots: Snapshots
    backups: Backups
    #: The node that was last known as primary.
    primary: Node
    #: None if failover is manual.
    voters: Voters | None = None
    #: Whether no other fault of this round is at work.
    calm: bool = True
    #: Nodes of which the supervisor is stopped: they answer no command.
    frozen: set[str] = field(default_factory=set)
    clients: list[LedgerClient] = field(default_factory=list)
    #: Under an engine: a client that waits at the secondary, and writes at once after a takeover.
    standby: LedgerClient | None = None
    quiet: QuietClient | None = None
    #: The clients with which service is demanded.
    probes: list[LedgerClient] = field(default_factory=list)
    #: By the node's name. Empty if the nodes cannot get sick.
    hardware: dict[str, Hardware] = field(default_factory=dict)
    #: By the node's name: what ends the fault of its disks. A node has one such fault at a time.
    cures: dict[str, Mend] = field(default_factory=dict)
    #: Nodes whose disks hang or crawl. Their processes do not end before the cure.
    stuck: set[str] = field(default_factory=set)
    _log_read_bytes: dict[str, int] = field(default_factory=dict)

    @classmethod
    @contextlib.contextmanager
    def make(cls, seed: int, engine: str = "manual", *, sicken: bool = False) -> Iterator[Scene]:
        """Start two nodes with alpha primary; take everything down at the end."""
        specs = (
            VolumeSpec(VOLUME, SIZE_BYTES, (priorities.OPTION, lane.OPTION, io_limits.OPTION)),
        )
        with (
            priorities.short_resyncs_paced(),
            Voters.make() if engine == "etcd" else contextlib.nullcontext() as voters,
            Pair.make(specs, SICK_TIMEOUTS if sicken else TIMEOUTS, counted=True) as pair,
        ):
            if voters is not None:
                voters.serve(pair, LEASE_S)
            hardware = {}
            for node in pair.nodes:
                if sicken:
                    hardware[node.name] = Hardware.install(node, pair.mounts)
                elif can_mount():
                    disk = small_disk(node.folder / "disk")
                    node.disk_folder = pair.mounts.enter_context(disk)
                    node.write_config()
            pair.start_in_sync(primary=pair.alpha if voters is None else None)
            assert pair.wire is not None
            book = Book(SIZE_BYTES // BLOCK_BYTES, seed=seed, block_bytes=BLOCK_BYTES)
            snapshots = Snapshots(pair, book)
            backups = Backups(pair, book, snapshots)
            scene = cls(
                pair, pair.wire, book, snapshots, backups, pair.alpha, voters, hardware=hardware
            )
            scene.become_well(pair.alpha)
            try:
                yield scene
            finally:
                scene.cure(*pair.nodes)
                backups.close()

    @property
    def secondary(self) -> Node:
        return self.pair.other(self.primary)

    def answers(self, node: Node) -> bool:
        """Whether the node can be given a command now."""
        return node.process is not None and node.name not in self.frozen | self.stuck

    def cure(self, *nodes: Node) -> None:
        """End the faults of these nodes' disks, if they have any."""
        for node in nodes:
            self.stuck.discard(node.name)
            if (cure := self.cures.pop(node.name, None)) is not None:
                cure()

    def worker_pids(self, node: Node) -> list[int]:
        """The node's worker processes, found without asking it."""
        assert node.process is not None
        return [pid for pid in process_group_members(node.process.pid) if _is_worker(pid)]

    # -- clients -----------------------------------------------------------------------------

    def start_clients(self, plan: RoundPlan) -> None:
        """Start one client per load, each on a part of the volume of its own, so that no write of
        a dead connection can meet another client's."""
        block_count = COLD.start - QUIET_BLOCKS
        self.quiet = QuietClient(
            self.ledger,
            [self.primary.uri(), self.secondary.uri()],
            seed=self.ledger.last_version,
            depth=1,
            zero_every=5,
            region=range(block_count, block_count + QUIET_BLOCKS),
            reconnect=True,
        ).start()
        share = block_count // (len(plan.loads) + (self.voters is not None))
        for place, load in enumerate(plan.loads):
            region = range(place * share, (place + 1) * share)
            self.clients.append(self._client(load, region, plan.number, place).start())
        if self.voters is not None:
            region, uri = (
                range(len(plan.loads) * share, block_count),
                self.secondary.uri(),
            )
            self.standby = LedgerClient(
                self.ledger, uri, seed=-plan.number, depth=4, region=region, reconnect=True
            ).start()

    def start_probe(self, node: Node) -> LedgerClient:
        """Start a new client of this node alone, which sends one small write at a time."""
        end = self.ledger.block_count - self.pair.nodes.index(node) * PROBE_BLOCKS
        region = range(end - PROBE_BLOCKS, end)
        self.probes.append(
            LedgerClient(
                self.ledger, node.uri(), depth=1, run_blocks=1, region=region, reconnect=True
            ).start()
        )
        return self.probes[-1]

    def _client(self, load: Load, region: range, number: int, place: int) -> LedgerClient:
        first, second = self.primary, self.secondary
        uris = [first.uri(), second.tcp_uri()] if place == 0 else [first.tcp_uri(), second.uri()]
        return LedgerClient(
            self.ledger,
            uris,
            seed=2 * number + place,
            depth=load.depth,
            run_blocks=load.run_blocks,
            flush_every=load.flush_every,
            fua_every=load.fua_every,
            zero_every=load.zero_every,
            trims=not self.hardware,  # a disk that can get sick punches no holes
            overlapping=load.overlapping,
            region=region,
            reconnect=True,
        )

    def stop_clients(self) -> None:
        """Let every client get its answers and go; none of them may have seen an error."""
        clients = [*self.clients, *self.probes, self.standby, self.quiet]
        self.clients, self.probes, self.standby, self.quiet = [], [], None, None
        for client in filter(None, clients):
            client.stop()
            assert_no_error_reached(client)

    # -- the operator ------------------------------------------------------------------------

    def order(self, node: Node, *command: str) -> bool:
        """Give a command; return whether it was carried out. Hindered by a fault is no error."""
        done = node.ctl(*command)
        if done.returncode not in (0, *HINDERED):
            raise CommandFailed(
                f"replctl {' '.join(command)} on {node.name} exited with {done.returncode}:\n"
                f"{done.stdout}{done.stderr}"
            )
        return done.returncode == 0

    def promote(self, node: Node, *options: str) -> bool:
        """Try to promote; return whether it was granted."""
        granted = self.order(node, "promote", VOLUME, *options)
        if granted:
            self.primary = node
        return granted

    def become_well(self, preferred: Node) -> None:
        """Start what does not run and wait until both copies are in sync and one is served.

        If nobody is primary, give plain `promote` commands, first on `preferred`. Under an engine,
        give none, and also wait until a failover would work again.
        """
        for node in self.pair.nodes:
            if node.process is None:
                node.start(wait=False)
        for node in self.pair.nodes:
            node.wait_answering()
        candidates = [preferred, self.pair.other(preferred)]

        def well() -> bool:
            volumes = {node.name: node.volume(VOLUME) for node in self.pair.nodes}
            primaries = [n for n in self.pair.nodes if volumes[n.name]["role"] == "primary"]
            if not primaries and self.voters is None:
                candidates.reverse()
                self.promote(candidates[-1])
            assert len(primaries) == 1, f"primaries: {[node.name for node in primaries]}"
            self.primary = primaries[0]
            assert all(is_in_sync(volume) for volume in volumes.values()), brief(volumes)
            assert self.voters is None or all(map(is_ready, volumes.values())), brief(volumes)
            return True

        wait_for(well, WELL_DEADLINE_S, "both copies are in sync and one is served")

    # -- the judge ---------------------------------------------------------------------------

    def judge(self) -> None:
        """Judge the export and both backing files by the book; look for bugs in the logs."""
        assert_promises_kept(self.pair, self.primary, self.ledger)
        for node in self.pair.nodes:
            said = node.log_path.read_bytes()
            new = said[self._log_read_bytes.get(node.name, 0) :].decode(errors="replace")
            self._log_read_bytes[node.name] = len(said)
            for mark in BUG_MARKS:
                if mark in new:
                    raise TortureFailed(f"{node.name}'s log shows a bug of its own: {mark}")


def _is_worker(pid: int) -> bool:
    try:
        command, name = (Path(f"/proc/{pid}/{each}").read_bytes() for each in ("cmdline", "comm"))
        return b"repl.node.worker" in command and b"forker" not in name
    except OSError:
        return False


def brief(volumes: dict[str, Json]) -> str:
    """Return what matters of the volume's status on each node, as one line."""
    shown = {
        name: {
            "role": volume["role"],
            "disk_state": volume["disk_state"],
            "peers": [
                {key: peer[key] for key in ("connection_state", "replication_state", "disk_state")}
                for peer in volume["peers"]
            ],
            "why": volume["why"],
            **{key: volume.get(key) for key in ("failover", "fitness", "services")},
        }
        for name, volume in volumes.items()
    }
    return json.dumps(shown)


def send(number: signal.Signals, pids: list[int]) -> None:
    """Send a signal to processes of ours, some of which may have ended meanwhile."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
