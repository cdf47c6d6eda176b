"""How long changes of state take, what a resync moves, and what a pair costs that does nothing.

Each function takes one sample of one line. Times are seen from outside: by a client's longest
request, or by asking the daemon every 10 ms (every 50 ms during a resync).
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench import accounting, fio
from bench.fio import Workload
from bench.processes import ContenderBroke, running
from bench.scale.curves import Figures
from bench.scale.pairs import groups, start_serving, two_nodes, until
from repl.api.client import Client
from repl.api.commands import COMMANDS
from tests.support.daemon import Node, VolumeSpec, process_group_members
from tests.support.pair import Pair, is_in_sync

VOLUME_BYTES = 256 << 20
RESYNC_BYTES = 1 << 30
MISSED_BYTES = 16 << 20
BLOCK_BYTES = 4096
#: A client writes this long around a peer's death, which comes after the first so many seconds.
AROUND_S = 10
BEFORE_S = 2.0
IDLE_SETTLED_S = 6.0
IDLE_S = 20.0
#: Each question takes over a millisecond of the processors that copy.
RESYNC_POLL_PAUSE_S = 0.05
#: Beside a client, a resync may get only a sixteenth of the time.
RESYNC_DEADLINE_S = 1200

VOLUMES = (VolumeSpec("r0", VOLUME_BYTES),)


@dataclass(frozen=True)
class Event:
    """One line of the table: what happens, how one sample is taken, and in which figures."""

    label: str
    sample: Callable[[Path], Figures]


def act(node: Node, verb: str, arguments: dict[str, Any]) -> float:
    """Carry out a verb; return how many seconds that took."""
    began_s = time.monotonic()
    Client(str(node.control)).run(COMMANDS[verb](**arguments), "r0")
    return time.monotonic() - began_s


def promote(node: Node, peer_dead: str | None = None) -> float:
    arguments = {"peer_dead": peer_dead, "lose_data": False, "accept_half_copied": False}
    return act(node, "promote", arguments)


def start(folder: Path) -> Figures:
    """From the start of both daemons on their own files until the volume may be promoted."""
    with two_nodes(folder, VOLUMES) as pair:
        start_serving(pair, VOLUMES)
        act(pair.alpha, "demote", {"drop_clients": False})
        for node in pair.nodes:
            node.stop()
        began_s = time.monotonic()
        for node in pair.nodes:
            node.start(wait=False)
        until(pair.beta, lambda volume: is_in_sync(volume) and volume["promotable"]["ok"])
        return {"s": time.monotonic() - began_s}


def switch(folder: Path) -> Figures:
    """Demote here, promote there, both in sync."""
    with two_nodes(folder, VOLUMES) as pair:
        start_serving(pair, VOLUMES)
        demoted_s = act(pair.alpha, "demote", {"drop_clients": False})
        return {"s": demoted_s + promote(pair.beta)}


def failover(folder: Path) -> Figures:
    """The primary's processes are killed; `promote --peer-dead` on the other node."""
    with two_nodes(folder, VOLUMES) as pair:
        start_serving(pair, VOLUMES)
        pair.alpha.kill()
        until(pair.beta, lambda volume: volume["peers"][0]["connection_state"] != "connected")
        return {"s": promote(pair.beta, "alpha")}


def _pause_of_a_client(folder: Path, strike: Callable[[Node], None]) -> Figures:
    with two_nodes(folder, VOLUMES) as pair:
        start_serving(pair, VOLUMES)
        began_s = time.monotonic()
        struck = threading.Event()

        def watch() -> None:
            if not struck.is_set() and time.monotonic() - began_s > BEFORE_S:
                struck.set()
                strike(pair.beta)

        workload = Workload("randwrite", BLOCK_BYTES, 1)
        command = fio.arguments(workload, pair.alpha.uri(), VOLUME_BYTES, AROUND_S)
        measured = fio.parse(fio.run(command, AROUND_S + fio.DEADLINE_EXTRA_S, watch=watch))
        assert struck.is_set()
        return {"s": measured.longest_us / 1e6}


def killed_peer(folder: Path) -> Figures:
    """The longest write of a client while the secondary's processes are killed."""
    return _pause_of_a_client(folder, Node.kill)


def silent_peer(folder: Path) -> Figures:
    """The longest write of a client while the secondary stops answering."""
    return _pause_of_a_client(folder, Node.freeze)


def come_back(folder: Path) -> Figures:
    """From the start of a killed secondary until it is in sync again, 16 MiB having changed."""
    with two_nodes(folder, VOLUMES) as pair:
        start_serving(pair, VOLUMES)
        pair.beta.kill()
        until(pair.alpha, lambda volume: volume["peers"][0]["connection_state"] != "connected")
        fio.run(fio.fill_arguments(pair.alpha.uri(), MISSED_BYTES))
        began_s = time.monotonic()
        pair.beta.start(wait=False)
        until(pair.alpha, is_in_sync)
        return {"s": time.monotonic() - began_s}


EVENTS = (
    Event("start both, until promotable", start),
    Event("switch: demote, promote on the other node", switch),
    Event("failover: `promote --peer-dead`", failover),
    Event("a client's pause when the secondary is killed", killed_peer),
    Event("a client's pause when the secondary falls silent", silent_peer),
    Event("killed secondary: started until in sync, 16 MiB missed", come_back),
)


def resync(folder: Path) -> Figures:
    """Overwrite 1 GiB on both nodes. Then resync as much, without and with a client."""
    volumes = (VolumeSpec("r0", RESYNC_BYTES),)
    with two_nodes(folder, volumes) as pair:
        start_serving(pair, volumes)
        fill = fio.fill_arguments(pair.alpha.uri(), RESYNC_BYTES)
        fio.run(fill)  # so that the stream and the resyncs both replace data
        os.sync()
        stream_rate = fio.parse_fill(fio.run(fill)) / 1e6
        rate = _resync_rate(pair, nullcontext())
        beside_rate = _resync_rate(pair, client(pair, folder))
    return {
        "resync_MB_per_s": rate,
        "stream_MB_per_s": stream_rate,
        "of_a_stream": rate / stream_rate,
        "beside_writes_MB_per_s": beside_rate,
        "beside_writes_of_idle": beside_rate / rate,
    }


def _resync_rate(pair: Pair, beside: AbstractContextManager[int | None]) -> float:
    """Let the peer miss the whole volume; return the MB/s of copying it beside a client.

    `beside` yields the client's process group. Raises ContenderBroke if it did not stay.
    """
    pair.alpha.ctl_ok("disconnect", "r0")
    fio.run(fio.fill_arguments(pair.alpha.uri(), RESYNC_BYTES))
    os.sync()
    with beside as group:
        act(pair.alpha, "connect", {"peer": None})
        began_s = time.monotonic()
        until(pair.alpha, is_in_sync, pause_s=RESYNC_POLL_PAUSE_S, within_s=RESYNC_DEADLINE_S)
        took_s = time.monotonic() - began_s
        if group is not None and not process_group_members(group):
            raise ContenderBroke("the client ended before the resync")
        return RESYNC_BYTES / took_s / 1e6


@contextmanager
def client(pair: Pair, folder: Path) -> Iterator[int]:
    """Let a client write single blocks throughout the block. Yields its process group."""

    def written_bytes() -> int:
        return int(pair.alpha.volume()["nbd"]["bytes_written"])

    before = written_bytes()
    load = Workload("randwrite", BLOCK_BYTES, 32)
    command = fio.arguments(load, pair.alpha.uri(), RESYNC_BYTES, RESYNC_DEADLINE_S)
    with running(command, folder / "client.log", lambda: written_bytes() > before) as group:
        yield group


def idle(folder: Path, count: int) -> Figures:
    """So many volumes in sync, no client, nothing to do."""
    volumes = tuple(VolumeSpec(f"r{number}", VOLUME_BYTES) for number in range(count))
    with two_nodes(folder, volumes) as pair:
        start_serving(pair, volumes)
        time.sleep(IDLE_SETTLED_S)
        before_s = accounting.cpu_s(groups(pair))
        time.sleep(IDLE_S)
        used_s = accounting.cpu_s(groups(pair)) - before_s
        members = accounting.members(groups(pair))
        memory_mib = sum(map(accounting.pss_bytes, members)) / fio.MIB
        return {"percent_of_a_processor": used_s / IDLE_S * 100, "memory_MiB": memory_mib}
