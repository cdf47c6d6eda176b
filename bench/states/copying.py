"""Writes while a volume is being copied, by a resync or by a move.

Both versions' copies are paused. A turn resumes one client, and then its copy. It is much
longer than the usual turn, because a copy and its clients alternate several times a second.
"""

from __future__ import annotations

import contextlib
import math
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from bench import cells, fio, lane_share, rounds
from bench.contender import Served
from bench.contenders.ours import VOLUME
from bench.operations import resync_priority
from bench.operations.figure import Figure
from bench.processes import ContenderBroke
from bench.resync import set_priority
from bench.states.comparison import (
    DEFAULT_STATE_MIN,
    NEW,
    WARM_UP_S,
    WRITES,
    Comparison,
    compared,
    pair_with,
    rates_of,
    uris_of,
    watch_lane,
)
from repl.api.client import Client
from repl.api.cluster_commands import ClusterMove
from repl.api.commands import ResyncPause, ResyncResume
from repl.core.model.budget import PRESENT_S
from repl.core.model.failover import LEASE_DEFAULT_S
from tests.support.daemon import Json, Node
from tests.support.listing import wait_all_up, wait_healthy
from tests.support.nodes import Nodes

TURN_S = 1.0
#: A node notices its client within this time. A copy that was resumed sooner would not rest for it.
LEAD_IN_S = 0.25
#: The samples without a client together copy this part of what the peer has missed.
IDLE_DIVISOR = 6
ENDED_EARLY = "the copy ended before its samples: raise --size-mib"

#: Returns the context in which a version's copy runs.
Resumer = Callable[[str], contextlib.AbstractContextManager[None]]


def during_a_resync(comparison: Comparison) -> list[Figure]:
    """Measure the client and the resync. The peer has missed a part that the client leaves alone.

    The target applies to `resync_priority = "clients"`, the only pace that release 0.4 has. The
    default, `balanced`, takes up to half of the client's time on purpose, and is only reported.
    """
    client_bytes = comparison.size_bytes // 2
    missed_bytes = comparison.size_bytes * 2
    with comparison.serving(pair_with(), client_bytes + missed_bytes) as up:
        comparison.fill(uris_of(up).values(), client_bytes + missed_bytes)
        primaries = {key: served.nodes[0] for key, served in up.items()}
        for node in primaries.values():
            resync_priority.begin_resync(node, client_bytes, missed_bytes)
        figures = [_idle_resync(primaries, comparison.rounds, missed_bytes // IDLE_DIVISOR)]
        for priority, at_least, round_count in (
            ("clients", DEFAULT_STATE_MIN, comparison.rounds),
            ("balanced", None, math.ceil(comparison.rounds / 2)),
        ):
            for node in primaries.values():
                set_priority(node, priority)
            for title, load in WRITES:
                name = f"During a resync, `{priority}`: {title}"
                client, resync = _beside_a_resync(up, name, load, client_bytes, round_count)
                figures += [replace(client, at_least=at_least), resync]
    return figures


def _idle_resync(primaries: Mapping[str, Node], round_count: int, total_bytes: int) -> Figure:
    """Return the figure of the resync alone. Its samples together copy about `total_bytes`."""
    copied: dict[str, list[float]] = defaultdict(list)
    time.sleep(PRESENT_S)  # until the nodes have noticed that no client is left
    for key in rounds.order(primaries, round_count):
        rates = resync_priority.let_copy(primaries[key], total_bytes // round_count)
        copied[key].append(rates.resync / 1e6)
    return compared("The resync without a client", copied, " MB/s")


def _beside_a_resync(
    up: Mapping[str, Served], name: str, load: fio.Workload, size_bytes: int, round_count: int
) -> tuple[Figure, Figure]:
    """Return the figure of a client, and that of the resync beside it."""
    copied: dict[str, list[float]] = defaultdict(list)

    @contextlib.contextmanager
    def resumed(key: str) -> Iterator[None]:
        primary = up[key].nodes[0]
        with _resumed(primary, _is_resyncing):
            first = resync_priority.counts_of(primary)
            yield
            last = resync_priority.counts_of(primary)
        copied[key].append(resync_priority.rates_between(first, last).resync / 1e6)

    lane = watch_lane(up)
    rates = _take_turns(load, uris_of(up), size_bytes, round_count, resumed, lane)
    # A resync can rest for a whole turn, so only its mean over all turns says something.
    means = {key: [statistics.mean(each)] for key, each in copied.items()}
    client = compared(name, rates, lane=lane.in_words())
    return client, compared("The resync beside that client", means, " MB/s")


def during_a_move(comparison: Comparison) -> list[Figure]:
    """Measure the client while a cluster with TLS moves the secondary's replica to a third node."""
    size_bytes = comparison.size_bytes
    with contextlib.ExitStack() as stack:
        clusters = {
            key: stack.enter_context(_cluster(root, size_bytes))
            for key, root in comparison.roots.items()
        }
        uris = {key: nodes["alpha"].uri(VOLUME) for key, nodes in clusters.items()}
        comparison.fill(uris.values(), size_bytes)
        for nodes in clusters.values():
            _begin_move(nodes["alpha"])

        def resumed(key: str) -> contextlib.AbstractContextManager[None]:
            return _resumed(clusters[key]["alpha"], _is_moving)

        lane = lane_share.Watch(clusters[NEW].all, VOLUME)
        # The first part of a copy does not rest for clients, so an uncounted round runs it.
        _take_turns(cells.WRITE, uris, size_bytes, 1, resumed, lane)
        figures = []
        for title, load in WRITES:
            rates = _take_turns(load, uris, size_bytes, comparison.rounds, resumed, lane)
            name = f"During a move: {title}"
            figures.append(compared(name, rates, at_least=DEFAULT_STATE_MIN, lane=lane.in_words()))
    return figures


def _take_turns(
    load: fio.Workload,
    uris: Mapping[str, str],
    size_bytes: int,
    round_count: int,
    resumed: Resumer,
    lane: lane_share.Watch,
) -> dict[str, list[float]]:
    """Return the rates of one load, whose turns run inside `resumed`. `lane` counts only those."""
    taken = rounds.take(
        load,
        uris,
        size_bytes,
        round_count,
        TURN_S,
        lane.begin,
        warm_up_s=WARM_UP_S,
        turn_s=TURN_S,
        around_turn=resumed,
    )
    return rates_of(taken)


@contextlib.contextmanager
def _resumed(primary: Node, is_copying: Callable[[Json], bool]) -> Iterator[None]:
    """Let a paused copy run throughout the block. Raises ContenderBroke if it ends meanwhile."""
    control = Client(str(primary.control))
    time.sleep(LEAD_IN_S)
    control.run(ResyncResume(), VOLUME)
    yield
    control.run(ResyncPause(), VOLUME)
    if not is_copying(control.volume(VOLUME)):
        raise ContenderBroke(ENDED_EARLY)


def _is_resyncing(volume: Json) -> bool:
    resync = volume["peers"][0]["resync"]
    return bool(resync and resync["remaining_bytes"])


def _is_moving(volume: Json) -> bool:
    move = volume.get("move")
    return bool(move and move["progress"] and move["progress"]["remaining_bytes"])


@contextlib.contextmanager
def _cluster(root: Path, size_bytes: int) -> Iterator[Nodes]:
    """Yield three nodes of one version, with a volume on the first two whose primary is alpha."""
    with Nodes.make(3, tls=True, lease_s=LEASE_DEFAULT_S) as nodes:
        for node in nodes:
            node.root = root
        nodes.start()
        wait_all_up(nodes.all)
        alpha = nodes["alpha"]
        alpha.ctl_ok("create", VOLUME, str(size_bytes), "--nodes=alpha,beta")
        if wait_healthy(alpha, VOLUME)["primary"] != alpha.name:
            alpha.ctl_ok("switch", VOLUME, "--to", alpha.name)
        yield nodes


def _begin_move(primary: Node) -> None:
    """Request the move from beta to gamma, and leave its copy paused."""
    control = Client(str(primary.control))
    control.run(ResyncPause(), VOLUME)
    control.run(ClusterMove(name=VOLUME, leaving="beta", to="gamma", wait_s=0))
    primary.wait_volume(_is_moving, "copies to the newcomer", VOLUME)
